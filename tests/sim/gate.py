"""The real challenge and proof of authentication, with nonces drawn from the seed."""

import random

from rdzv_proto import auth
from rdzv_proto import messages as msg
from rdzv_proto.auth import Grant, Token
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.events import Authenticated
from rdzv_server.net.auth import Challenge, Gate, Hello, TokenBook


class _Book(TokenBook):
    """A token book without a file."""

    def __init__(self, tokens: list[Token]) -> None:
        self._tokens = tokens
        self._decoy = Token(auth.EVERYTHING, bytes(auth.SECRET_BYTES))


class SimGate:
    """Authenticates the clients of a simulated server. Without tokens it admits all of them."""

    def __init__(self, rng: random.Random, tokens: list[Token]) -> None:
        self._rng = rng
        self._gate = Gate(_Book(tokens)) if tokens else None
        self._asked: dict[int, Challenge] = {}
        self._hellos: dict[int, Hello] = {}
        self._proofs: dict[int, bytes] = {}
        self._greeted: set[int] = set()

    def admit(
        self, conn: int, message: msg.AnyRequest, body: bytes
    ) -> msg.AnyRequest | Authenticated | msg.Welcome | msg.Error:
        """Return the request to pass on, the proven identity, a challenge or a refusal."""
        gate = self._gate
        if gate is None or conn in self._greeted:
            return message
        if isinstance(message, Hello):
            nonce = self._rng.randbytes(auth.NONCE_BYTES)
            self._asked[conn] = Challenge(message, body, nonce)
            return msg.Welcome(server="rdzv", instance="", epoch=0, challenge=nonce)
        asked = self._asked.pop(conn, None)
        passed = None
        if isinstance(message, msg.Authenticate) and asked is not None:
            passed = gate.check(asked, message, b"")
        if passed is None:
            return msg.Error(code=ErrorCode.UNAUTHENTICATED, message="the token is not in force")
        self._hellos[conn], self._proofs[conn] = passed.hello, passed.proof
        grant: Grant = passed.grant
        return Authenticated(conn, grant)

    def hello(self, conn: int) -> Hello:
        return self._hellos.pop(conn)

    def proof(self, conn: int, *, welcomed: bool) -> bytes | None:
        """Return the server's proof for the reply to a hello. A welcome ends authentication."""
        if welcomed and conn in self._proofs:
            self._greeted.add(conn)
        return self._proofs.pop(conn, None)

    def gone(self, conn: int) -> None:
        for held in (self._asked, self._hellos, self._proofs):
            held.pop(conn, None)
        self._greeted.discard(conn)
