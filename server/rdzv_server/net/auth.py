"""Who may come in: challenge and proof of one connection, before the core hears its hello.

A hello is held here until the client has proved that it knows a token. A wrong proof is answered late,
and the later the more of them came from the same address of late, so that nobody can try many; a right
one is never delayed, whoever else shares its address (T19).

The tokens in force: read from a file, read again when it changes.
"""

import random
import secrets
from collections import OrderedDict
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from rdzv_proto import auth, files
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token, Transcript
from rdzv_proto.errors import ERRORS, ErrorCode
from rdzv_proto.messages import Authenticate, Error, HelloAdmin, HelloNode, HelloWorker, Welcome
from rdzv_server.net.admission import Stage


class TokenBook:
    """What the token file holds.

    Args:
        path: of the file.

    Raises:
        ValueError: it cannot be read, is open to others, or holds no good token; the text says what
            to do, and shows no secret.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._nobodys = Token(EVERYTHING, secrets.token_bytes(auth.SECRET_BYTES))
        self._tokens = self._read()

    @property
    def keys(self) -> list[str]:
        """Ids of the tokens in force; not secret."""
        return [token.key for token in self._tokens]

    def reload(self) -> None:
        """Take what the file holds now. Connections that stand are not asked again.

        Raises:
            ValueError: as at the start; the tokens of before stay in force.
        """
        self._tokens = self._read()

    def secret(self, key: str, grant: Grant) -> tuple[bytes, bool]:
        """The secret of a token that somebody says to have.

        Returns:
            The secret, and True; or for a token that is not in force another one, that nobody knows,
            and False: so that the answer takes the same time.
        """
        found = self._nobodys
        for token in self._tokens:
            if token.key == key and (token.master or token.grant == grant):
                found = token
        known = found is not self._nobodys
        return (found.derive(grant) if found.master else found).secret, known

    def _read(self) -> list[Token]:
        try:
            return files.read_tokens(str(self.path))
        except OSError as error:
            raise ValueError(
                f"cannot read token file {self.path}: {error.strerror or error} (`rdzv token new > "
                f"{self.path}` makes one)"
            ) from None


Hello = HelloNode | HelloWorker | HelloAdmin

DELAY_S = (0.1, 0.3)
"""Before a wrong proof is answered: hides how long the check took."""

DELAY_S_MAX = 3.0
"""Below the time for a hello, so that an answer still comes; a rate of a few tries a second."""

FORGOTTEN_S = 10.0
"""Wrong proofs of an address count for so long."""

ADDRESSES_MAX = 1_024
"""Addresses whose wrong proofs are counted; the ones that tried longest ago make way."""


class Passed(NamedTuple):
    """Somebody proved who he is."""

    hello: Hello
    grant: Grant
    proof: bytes
    """That the server knows the token as well."""


@dataclass(frozen=True)
class Challenge:
    """A hello that waits for its proof. Good for one try."""

    hello: Hello
    body: bytes
    """Of the hello's frame, as it came."""
    nonce: bytes

    def message(self) -> Welcome:
        """What the client is sent."""
        return Welcome(server="rdzv", instance="", epoch=0, challenge=self.nonce)


class Delays:
    """How late refusals are.

    Args:
        rng: source of jitter.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._failures: OrderedDict[str, tuple[float, int]] = OrderedDict()
        """By address: time of the last refusal, and how many came in a row."""

    def next_s(self, host: str, now: float) -> float:
        """Of the next refusal of an address; counts one."""
        last, count = self._failures.pop(host, (now, 0))
        if now - last > FORGOTTEN_S:
            count = 0
        self._failures[host] = now, count + 1
        while len(self._failures) > ADDRESSES_MAX:
            self._failures.popitem(last=False)
        return min(self._rng.uniform(*DELAY_S) * (1 + count / 8), DELAY_S_MAX)


class Gate:
    """Challenges and proofs.

    Args:
        tokens: in force.
    """

    def __init__(self, tokens: TokenBook) -> None:
        self._tokens = tokens

    def challenge(self, hello: Hello, body: bytes) -> Challenge:
        """Ask the sender of a hello for a proof."""
        return Challenge(hello, body, secrets.token_bytes(auth.NONCE_BYTES))

    def stage(self, hello: Hello) -> Stage:
        """How far a connection has come with this hello: a good ticket keeps its place during a flood."""
        ticket = hello.ticket
        if ticket is None:
            return Stage.SPOKE
        secret, known = self._tokens.secret(
            ticket.key.hex(), Grant(Scope(ticket.scope), ticket.run)
        )
        good = auth.same(auth.ticket_mac(secret), ticket.mac) and known
        return Stage.CREDIBLE if good else Stage.SPOKE

    def check(self, asked: Challenge, answer: Authenticate, certificate: bytes) -> Passed | None:
        """Whether the answer is right.

        Args:
            asked: what was asked; must not be used again.
            answer: what came.
            certificate: digest of the server's own on this connection; empty without TLS.
        """
        grant = Grant(Scope(answer.scope), answer.run)
        secret, known = self._tokens.secret(answer.key.hex(), grant)
        transcript = Transcript(asked.body, asked.nonce, answer.nonce, grant, certificate)
        if auth.same(transcript.client_proof(secret), answer.proof) and known:
            return Passed(asked.hello, grant, transcript.server_proof(secret))
        return None


def wrong_proof(answer: Authenticate) -> Error:
    """The same for a token that is not known and a wrong secret (T19)."""
    run = f"run {answer.run!r}" if answer.run else "all runs"
    return Error(
        code=ErrorCode.UNAUTHENTICATED,
        message=(
            f"the token with key id {answer.key.hex()} (scope {answer.scope!r}, {run}) is not in force "
            "on this server"
        ),
        action=ERRORS[ErrorCode.UNAUTHENTICATED].action,
    )
