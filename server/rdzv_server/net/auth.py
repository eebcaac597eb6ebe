"""Token authentication: a hello reaches the core only after a challenge and its proof.

A wrong proof is answered late, and later still if its address has failed recently, which limits
guessing. A correct proof is never delayed, even if it shares that address.
"""

import random
import secrets
from collections import OrderedDict
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from rdzv_proto import auth, files
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token, Transcript
from rdzv_proto.errors import ERRORS, ErrorCode
from rdzv_proto.messages import (
    Authenticate,
    Error,
    HelloAdmin,
    HelloNode,
    HelloWorker,
    Ticket,
    Welcome,
)
from rdzv_server.net.admission import Stage

NO_PROOF = Welcome(server="", instance="", epoch=0)
"""This opens no session. A client with a token rejects it, and can say which file it has used."""


class TokenBook:
    """The tokens in the token file.

    Loading raises ValueError if the file is unreadable, is open to other users, or holds no valid
    token. The message gives advice and never shows a secret.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._decoy = Token(EVERYTHING, secrets.token_bytes(auth.SECRET_BYTES))
        self._tokens = self._read()

    @property
    def keys(self) -> list[str]:
        """The ids of the tokens. They are not secret."""
        return [token.key for token in self._tokens]

    def reload(self) -> None:
        """Read the file again, keeping the old tokens on failure. Open connections stay valid."""
        self._tokens = self._read()

    def secret(self, key: str, grant: Grant) -> tuple[bytes, bool]:
        """Return the secret of the token that a client claims, and whether that token is known.

        An unknown token gets a random secret, so that checking it takes the same time.
        """
        found = self._decoy
        for token in self._tokens:
            if token.key == key and (token.master or token.grant == grant):
                found = token
        known = found is not self._decoy
        return (found.derive(grant) if found.master else found).secret, known

    def _read(self) -> list[Token]:
        try:
            return files.read_tokens(str(self.path))
        except OSError as error:
            missing = isinstance(error, FileNotFoundError)  # Otherwise that would overwrite it.
            hint = (
                f"`rdzv token new > {self.path}` makes one"
                if missing
                else "check its owner and its disk"
            )
            raise ValueError(
                f"cannot read token file {self.path}: {error.strerror or error} ({hint})"
            ) from None


Hello = HelloNode | HelloWorker | HelloAdmin

DELAY_S = (0.1, 0.3)
"""A wrong proof is answered after a delay in this range, which hides how long the check took."""

DELAY_S_MAX = 3.0
"""This is below the hello timeout, so that the client still gets its answer."""

FORGOTTEN_S = 10.0
"""An address's wrong proofs are forgotten after this long."""

ADDRESSES_MAX = 1_024
"""Wrong proofs are counted for this many addresses. The least recent one is dropped first."""


class Authentication(NamedTuple):
    """The result of a correct proof."""

    hello: Hello
    grant: Grant
    proof: bytes
    """This shows the client that the server knows the token too."""


class Challenge(Struct, frozen=True):
    """A hello that waits for its proof. It allows one attempt."""

    hello: Hello
    body: bytes
    """The hello's frame, exactly as it was received."""
    nonce: bytes

    def message(self) -> Welcome:
        return Welcome(server="rdzv", instance="", epoch=0, challenge=self.nonce)


class Delays:
    """Chooses how long each refusal is delayed."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._failures: OrderedDict[str, tuple[float, int]] = OrderedDict()
        """The time of each address's last refusal, and how many it has had in a row."""

    def next_s(self, host: str, now: float) -> float:
        """Count a refusal of this address, and return its delay."""
        last, count = self._failures.pop(host, (now, 0))
        if now - last > FORGOTTEN_S:
            count = 0
        self._failures[host] = now, count + 1
        while len(self._failures) > ADDRESSES_MAX:
            self._failures.popitem(last=False)
        return min(self._rng.uniform(*DELAY_S) * (1 + count / 8), DELAY_S_MAX)


def holder(shown: Ticket | Authenticate | None) -> tuple[bytes, str] | None:
    """Return whose places an opening uses. A key's tokens for one run count as one."""
    return None if shown is None else (shown.key, shown.run)


class Gate:
    """Issues challenges and checks proofs."""

    def __init__(self, tokens: TokenBook) -> None:
        self._tokens = tokens
        self._keys = frozenset(tokens.keys)

    def removed(self) -> frozenset[str]:
        """Return the key ids that reloads have removed since the last call."""
        before, self._keys = self._keys, frozenset(self._tokens.keys)
        return before - self._keys

    def challenge(self, hello: Hello, body: bytes) -> Challenge:
        return Challenge(hello, body, secrets.token_bytes(auth.NONCE_BYTES))

    def stage(self, hello: Hello) -> Stage:
        """Rate a hello. With a valid ticket, its connection keeps its place during a flood."""
        ticket = hello.ticket
        if ticket is None:
            return Stage.SPOKE
        secret, known = self._tokens.secret(
            ticket.key.hex(), Grant(Scope(ticket.scope), ticket.run)
        )
        good = auth.same(auth.ticket_mac(secret), ticket.mac) and known
        return Stage.CREDIBLE if good else Stage.SPOKE

    def check(
        self, challenge: Challenge, answer: Authenticate, certificate: bytes
    ) -> Authentication | None:
        """Check a proof, and return None if it is wrong. The challenge must not be used again.

        `certificate` is the digest of the server's certificate. It is empty without TLS.
        """
        grant = Grant(Scope(answer.scope), answer.run)
        secret, known = self._tokens.secret(answer.key.hex(), grant)
        transcript = Transcript(challenge.body, challenge.nonce, answer.nonce, grant, certificate)
        if auth.same(transcript.client_proof(secret), answer.proof) and known:
            return Authentication(challenge.hello, grant, transcript.server_proof(secret))
        return None

    def wrong_proof(self, challenge: Challenge, answer: Authenticate) -> Error:
        """Build the refusal. It does not reveal if the key was unknown or the secret was wrong."""
        run = f"run {answer.run!r}" if answer.run else "all runs"
        text = (
            f"the token with key id {answer.key.hex()} (scope {answer.scope!r}, {run}) "
            "is not valid on this server"
        )
        code = ErrorCode.UNAUTHENTICATED
        if self.stage(challenge.hello) is Stage.CREDIBLE:  # The proof also covers the certificate.
            text = f"the token is right, but {auth.TLS_ENDS_EARLY}"
            return Error(code=code, message=text, action=auth.PASS_TLS_THROUGH)
        return Error(code=code, message=text, action=ERRORS[code].action)
