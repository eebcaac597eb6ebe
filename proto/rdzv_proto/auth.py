"""Tokens, and how both sides of a connection prove that they know one without sending it.

A *master token* is created once for a server (`rdzv token new`). Tokens with fewer rights derive
from it (HKDF, RFC 5869), so the server needs no list of them. A token is written as one line:

    rdzv1:<key id>:<scope>:<run or *>:<secret>

Opening a connection takes one more round trip than without a token:

    client                                server
    hello                          ->
                                   <-     welcome(challenge)          32 random bytes, nothing else
    authenticate(key, scope, run,
                 nonce, proof)     ->     verifies the proof, then opens the session
                                   <-     welcome(..., proof)
    verifies the server's proof

Each proof is an HMAC-SHA256 under the token's secret over the same transcript and the prover's
side, so neither can be sent back as the other. The transcript contains the exact bytes of the
hello, so it covers the protocol version, role, run and node id. With TLS it also contains the
server's certificate, which binds the proof to this server (RFC 5929 `tls-server-end-point`, because
Python offers no exporter). The server proves nothing to a client that has not proved itself first.
If it refuses the hello of a client that has, the `error` or `goodbye` carries its proof. A client
ignores a refusal without one.
"""

import base64
import enum
import functools
import hashlib
import hmac
import re
import stat
from collections.abc import Iterable
from dataclasses import dataclass, field
from urllib.parse import quote, unquote

SECRET_BYTES = 32
"""The size of an HMAC-SHA256, which is far too large to guess."""

TLS_ENDS_EARLY = "the client's TLS connection ends at another program"
PASS_TLS_THROUGH = "A proxy or load balancer must pass TLS through, and not terminate it."
"""A refusal with the first words is not about the token, so the client gives this advice."""

NONCE_BYTES = 32
"""Long enough that a random nonce never repeats."""

TOKENS_MAX = 16
"""Tokens in one file. A rotation needs two, and a user may keep one for each of a few runs."""

FILE_BYTES_MAX = 64 * 1024
"""A token file has a few hundred bytes, so a larger one is the wrong file."""

ALL_RUNS = ""
"""The `run` of a token that is valid for every run."""

_PREFIX, _STAR = "rdzv1", "*"
KEY_BYTES = 8
"""The size of a key id, which only has to tell a few tokens apart."""

_KEY_ID = re.compile(r"[0-9a-f]{16}")


class Scope(enum.Enum):
    """The operations that a token allows. Each scope includes the ones before it."""

    READ = "read"
    """See status, runs and members."""
    JOIN = "join"
    """Take part in runs: nodes, workers, keys, barriers."""
    ADMIN = "admin"
    """Manage runs without being a member."""

    def includes(self, other: Scope) -> bool:
        return _SCOPES.index(self) >= _SCOPES.index(other)


_SCOPES = tuple(Scope)


@dataclass(frozen=True)
class Grant:
    """The permissions of a token: a scope, for one run or for all."""

    scope: Scope
    run: str = ALL_RUNS

    def covers(self, run: str) -> bool:
        return self.run in (ALL_RUNS, run)

    def within(self, other: Grant) -> bool:
        """Return True if this grant allows no more than the other."""
        return other.scope.includes(self.scope) and other.run in (ALL_RUNS, self.run)


EVERYTHING = Grant(Scope.ADMIN)
"""The grant of a master token, and of every client if the server has no tokens."""


@dataclass(frozen=True)
class Token:
    """A secret and the permissions that it gives."""

    grant: Grant
    secret: bytes = field(repr=False)
    key: str = ""
    """The id of the master token that this one was derived from, or its own. It is not secret."""

    def __post_init__(self) -> None:
        if not self.key:
            digest = hashlib.sha256(b"rdzv key " + self.secret).digest()
            object.__setattr__(self, "key", digest[:KEY_BYTES].hex())

    @property
    def master(self) -> bool:
        return self.grant == EVERYTHING

    def derive(self, grant: Grant) -> Token:
        """Derive a token with fewer permissions. Only a master token can do that."""
        if grant == self.grant:
            return self
        if not self.master:
            raise ValueError("tokens are derived from a master token, and this is not one")
        info = f"rdzv {grant.scope.value}\0{grant.run}".encode()
        extracted = hmac.digest(b"rdzv token 1", self.secret, "sha256")
        return Token(grant, hmac.digest(extracted, info + b"\x01", "sha256"), self.key)

    def text(self) -> str:
        """Return the line for a token file. It contains the secret."""
        run = quote(self.grant.run, safe="") if self.grant.run else _STAR
        secret = base64.urlsafe_b64encode(self.secret).rstrip(b"=").decode()
        return f"{_PREFIX}:{self.key}:{self.grant.scope.value}:{run}:{secret}"


def parse(text: str) -> Token:
    """Parse a token, or raise ValueError. The error never quotes the text, which may be secret."""
    parts = text.split(":")
    if len(parts) != 5 or parts[0] != _PREFIX or not _KEY_ID.fullmatch(parts[1]):
        raise ValueError("that is not an rdzv token (`rdzv token new` makes one)")
    _, key, scope, run, secret = parts
    try:
        grant = Grant(Scope(scope), ALL_RUNS if run == _STAR else unquote(run, errors="strict"))
        raw = base64.b64decode(secret + "=" * (-len(secret) % 4), altchars=b"-_", validate=True)
    except ValueError:
        raise ValueError("the rdzv token is damaged") from None
    token = Token(grant, raw, key)
    whole = len(raw) == SECRET_BYTES and token.text() == text
    if not whole or (token.master and Token(grant, raw).key != key):
        raise ValueError("the rdzv token is damaged")
    return token


def check_private(mode: int, what: str, path: str) -> None:
    """Raise a ValueError if other users can read or change a file that holds a secret.

    The group may read it, because that is how containers pass secrets to a non-root user.
    """
    if not stat.S_ISREG(mode):
        raise ValueError(f"{what}: that is not a regular file")
    if mode & (stat.S_IRWXO | stat.S_IWGRP):
        raise ValueError(
            f"{what}: others can read or change it (mode {stat.S_IMODE(mode):04o}); "
            f"`chmod 600 {path}`"
        )


def read(content: bytes, mode: int, path: str) -> list[Token]:
    """Parse a token file, which has one token per line. Blank lines and # comments are skipped.

    Raises a ValueError if the file is damaged or if its `mode` is too open.
    """
    check_private(mode, f"token file {path}", path)
    if len(content) > FILE_BYTES_MAX:
        raise ValueError(f"token file {path}: longer than {FILE_BYTES_MAX} bytes")
    tokens = []
    for number, line in enumerate(content.decode("utf-8", "replace").splitlines(), 1):
        text = line.strip()
        if text and not text.startswith("#"):
            try:
                tokens.append(parse(text))
            except ValueError as error:
                raise ValueError(f"token file {path}, line {number}: {error}") from None
    if not 0 < len(tokens) <= TOKENS_MAX:
        raise ValueError(
            f"token file {path}: {len(tokens)} tokens; there must be 1 to {TOKENS_MAX}"
        )
    return tokens


def choose(tokens: Iterable[Token], wanted: Grant) -> Token | None:
    """Return the first token that allows `wanted`."""
    return next((token for token in tokens if wanted.within(token.grant)), None)


@dataclass(frozen=True)
class Transcript:
    """The data of one handshake. Both sides compute their proofs over it."""

    hello: bytes
    """Body of the hello's frame, as it was sent."""
    challenge: bytes
    nonce: bytes
    """The client's counterpart of the challenge."""
    grant: Grant
    certificate: bytes = b""
    """SHA-256 of the server's certificate (DER); empty without TLS."""

    @functools.cached_property
    def _joined(self) -> bytes:
        parts = (
            self.hello, self.challenge, self.nonce, self.grant.scope.value.encode(),
            self.grant.run.encode(), self.certificate,
        )  # fmt: skip
        # The lengths ensure that different transcripts never have the same bytes.
        return b"".join(len(part).to_bytes(4, "big") + part for part in parts)

    def client_proof(self, secret: bytes) -> bytes:
        return hmac.digest(secret, b"rdzv auth 1 client" + self._joined, "sha256")

    def server_proof(self, secret: bytes) -> bytes:
        return hmac.digest(secret, b"rdzv auth 1 server" + self._joined, "sha256")


def ticket_mac(secret: bytes) -> bytes:
    """Compute the MAC of a hello's ticket. Its own prefix makes it useless as a proof."""
    return hmac.digest(secret, b"rdzv auth 1 ticket", "sha256")


def node_id_suffix(incarnation: bytes) -> str:
    """Return the suffix that ties a node id to one process.

    While that process has a session, the server lets no other process take the id.
    """
    return "-" + hashlib.sha256(b"rdzv node id " + incarnation).hexdigest()[:6]


def same(one: bytes, other: bytes) -> bool:
    """Compare in constant time."""
    return hmac.compare_digest(one, other)


def certificate_digest(der: bytes | None) -> bytes:
    return hashlib.sha256(der).digest() if der else b""
