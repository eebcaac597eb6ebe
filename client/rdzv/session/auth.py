"""The client side of mutual authentication. `rdzv_proto.auth` describes the protocol."""

from collections.abc import Callable

from rdzv_proto import auth
from rdzv_proto.auth import Token, Transcript
from rdzv_proto.errors import ErrorCode, info
from rdzv_proto.messages import Authenticate, Error, Ticket, Welcome

Draw = Callable[[], bytes]
"""Returns `auth.NONCE_BYTES` fresh random bytes."""


def unauthenticated(message: str, action: str = "") -> Error:
    action = action or info(ErrorCode.UNAUTHENTICATED).action
    return Error(code=ErrorCode.UNAUTHENTICATED, message=message, action=action)


class Prover:
    """Proves the client's token on one connection, and verifies the server's proof.

    Args:
        draw: The source of nonces. It is required with a token.
        certificate: The digest of the server's certificate, or empty without TLS.
        source: The token's file, for error messages.
    """

    def __init__(
        self,
        token: Token | None = None,
        draw: Draw | None = None,
        *,
        certificate: bytes = b"",
        source: str = "",
    ) -> None:
        self._token, self._draw = token, draw
        self._certificate = certificate
        self._source = f" in {source}" if source else ""
        self._hello = b""
        self._expected: bytes | None = None
        """The proof that the server must send, or None before its challenge."""

    @property
    def required(self) -> bool:
        """True if the server must prove itself before any of its messages is trusted."""
        return self._token is not None

    @property
    def awaits_challenge(self) -> bool:
        """True if the last hello cannot open or resume a session until we have sent more."""
        return self.required and self._expected is None

    def ticket(self) -> Ticket | None:
        token = self._token
        if token is None:
            return None
        mac = auth.ticket_mac(token.secret)
        return Ticket(bytes.fromhex(token.key), token.grant.scope.value, token.grant.run, mac)

    def accepts(self, proof: bytes | None) -> bool:
        """Return True if this is the server's proof for the last hello."""
        return proof is not None and self._expected is not None and auth.same(proof, self._expected)

    def hello(self, body: bytes) -> None:
        """Record the bytes of an outgoing hello. This invalidates earlier proofs."""
        self._hello, self._expected = body, None

    def answer(self, welcome: Welcome) -> Authenticate | None:
        """Answer the first challenge to a hello, if there is a token. Otherwise return None."""
        token, draw = self._token, self._draw
        if not welcome.challenge or token is None or draw is None or self._expected is not None:
            return None
        nonce = draw()
        transcript = Transcript(
            self._hello, welcome.challenge, nonce, token.grant, self._certificate
        )
        self._expected = transcript.server_proof(token.secret)
        return Authenticate(
            key=bytes.fromhex(token.key),
            scope=token.grant.scope.value,
            run=token.grant.run,
            nonce=nonce,
            proof=transcript.client_proof(token.secret),
        )

    def verify(self, welcome: Welcome, where: str) -> Error | None:
        """Check the final welcome. Return an error if the server cannot be trusted."""
        if self._token is None:
            if not welcome.challenge:
                return None
            return unauthenticated(f"{where} requires authentication; this client has no token")
        if self._expected is None:
            return unauthenticated(
                f"{where} did not ask for proof of the token{self._source}: it is not the "
                "server that the token belongs to, or it runs without --token-file",
                "Check the address; if the server is the right one, start it with --token-file.",
            )
        # A second challenge has no proof either.
        if not self.accepts(welcome.proof):
            return unauthenticated(
                f"{where} could not prove that it knows the token{self._source}: it is a "
                "different server, or the connection is being intercepted",
                "Check the address and the service behind it. Its messages were ignored.",
            )
        return None
