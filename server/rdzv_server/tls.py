"""TLS 1.3 for the main port, with certificates that can be replaced while the server runs."""

import contextlib
import os
import ssl
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

from rdzv_proto import certificates
from rdzv_proto.auth import certificate_digest, check_private
from rdzv_proto.framing import Opening, sniff

TLS_HEADER_BYTES = 5
"""A TLS record begins with its type, two bytes of version and two of length."""

RECORD_BYTES_MAX = 1 << 14
"""A record holds at most this much data, so a larger read only allocates more."""

RECORD_TYPES = range(20, 25)
"""Any other first byte is not TLS, and the length behind it would mean nothing."""

HANDSHAKE_RECORD = 22
"""The type of record that carries a ClientHello. TLS 1.3 uses it for nothing else from a client."""

CLIENT_HELLO_BYTES_MAX = 8 << 10
"""Two hellos with post-quantum keys take half of this. One of 64 KB can cost OpenSSL 80 ms."""

PLAIN_MESSAGES_MAX = 8
"""A client sends two hellos at most. A record of zeros would count as 2,000, and cost 4 ms."""

EXTENSIONS_MAX = 128
"""Real hellos have about twenty. Reading the 2,000 that fit would take 3 ms."""

KEPT_LISTS = (5, 47)
"""The extensions `status_request` and `certificate_authorities`. OpenSSL keeps their entries for as
long as the connection lives, at up to fifty times their size.
"""

KEPT_LIST_BYTES_MAX = 256
"""Real clients send the first one empty, and the second not at all. This allows a few names."""

HANDSHAKE_BYTES_MAX = 16 << 10
"""A real client's certificate chain takes a few KiB. One of 90 KB can cost OpenSSL 130 ms."""

GROUPS = ("X25519MLKEM768", "X25519", "P-256", "P-384")
"""A stranger chooses the group. These cost 1 to 4 ms, but P-521 costs 8 and `ffdhe8192` 180."""

RECORDS_MAX = 128
"""A client needs about 10 records to authenticate. This many cost about as much as a handshake."""

BYTES_PER_EMPTY_RECORD = 64 << 10
"""This much data earns one more record without data. Honest peers update keys after gigabytes."""


def now() -> float:
    return time.time()  # noqa: TID251 (certificates are dated by the wall clock)


def load_chain(context: ssl.SSLContext, cert: Path, key: Path | None) -> None:
    """Load a certificate and its key. The key must be private and unencrypted."""
    key_file = key or cert
    check_private(os.stat(key_file).st_mode, "it holds the key", str(key_file))
    context.load_cert_chain(cert, key, password=_no_password)


def _use_cheap_groups(context: ssl.SSLContext) -> None:
    """An old OpenSSL lacks some of them, and so does one in FIPS mode."""
    usable = []
    for group in GROUPS:
        with contextlib.suppress(ssl.SSLError):
            context.set_groups(group)
            usable.append(group)
    context.set_groups(":".join(usable))


def client_hello(host: str) -> bytes:
    """Return a client's first bytes. A proxy may route by their name, which has no final dot."""
    output = ssl.MemoryBIO()
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    _use_cheap_groups(client)
    with contextlib.suppress(ssl.SSLWantReadError):
        client.wrap_bio(ssl.MemoryBIO(), output, server_hostname=host.rstrip(".")).do_handshake()
    return output.read()


def _check_handshake(context: ssl.SSLContext) -> None:
    """OpenSSL also loads keys with which TLS 1.3 cannot sign."""
    hello = ssl.MemoryBIO()
    hello.write(client_hello("localhost"))
    try:
        with contextlib.suppress(ssl.SSLWantReadError):
            context.wrap_bio(hello, ssl.MemoryBIO(), server_side=True).do_handshake()
    except ssl.SSLError as error:
        raise ValueError(
            f"TLS 1.3 cannot use this key ({error.reason}); use RSA, P-256, P-384 or Ed25519, "
            "and check that this host's openssl.cnf allows both"
        ) from None


def _is_pem(cert: Path) -> bool:
    """`certificates.read` overlooks a block that is cut short. OpenSSL does not."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_verify_locations(cert)
    except OSError:
        return False
    return True


def _no_password() -> str:
    raise ValueError("the key is encrypted; the server cannot ask for a password")


def _refusal(reason: str, text: str) -> ssl.SSLError:
    error = ssl.SSLError(ssl.SSL_ERROR_SSL, text)
    error.reason = reason
    return error


def _extensions(hello: bytes) -> Iterator[tuple[int, int]]:
    """Yield the kind and size of each extension. OpenSSL refuses a hello that makes no sense."""
    at = 38  # The message's header, the version and the random bytes come first.
    for width in (1, 2, 1):  # The session id, the ciphers and the compression have these lengths.
        at += width + int.from_bytes(hello[at : at + width])
    at += 2
    while at < len(hello):
        size = int.from_bytes(hello[at + 2 : at + 4])
        yield int.from_bytes(hello[at : at + 2]), size
        at += 4 + size


class TlsConnection(ssl.SSLObject):
    """Bounds the work of one call, because pacing can only stop between calls.

    OpenSSL would work through any number of key updates in one call, so it gets one record at a
    time. Every record counts until the peer has authenticated, and then only those without data.
    """

    received: ssl.MemoryBIO
    """The transport writes to this."""
    admitted: ssl.MemoryBIO
    """OpenSSL reads from this."""
    authenticated = False

    _records_left: float = RECORDS_MAX
    _messages_left = PLAIN_MESSAGES_MAX
    _hello_bytes = 0
    _hello = b""
    """The part of a hello that has arrived. It may span many records."""
    _in_hello = False
    _handshake_bytes_left: float = HANDSHAKE_BYTES_MAX
    _header = b""
    _body_bytes_left = 0

    def do_handshake(self) -> None:
        self._drive(super().do_handshake)
        self._handshake_bytes_left = float("inf")

    def read(self, size: int = 1024, buffer: Any = None) -> Any:
        if self.pending():
            return super().read(size, buffer)
        data = self._drive(super().read, min(size, RECORD_BYTES_MAX), buffer)
        if self.authenticated:
            earned = 1 + (len(data) if buffer is None else data) / BYTES_PER_EMPTY_RECORD
            self._records_left = min(self._records_left + earned, RECORDS_MAX)
        return data

    def _drive(self, operation: Callable[..., Any], *args: object) -> Any:
        """Admit records until the operation succeeds or the input runs out."""
        while True:
            self._admit_record()
            try:
                return operation(*args)
            except ssl.SSLWantReadError:
                if not self.received.pending:
                    raise

    def _admit_record(self) -> None:
        """Pass on as much of one record as has arrived."""
        if not self._body_bytes_left:
            part = self.received.read(TLS_HEADER_BYTES - len(self._header))
            self.admitted.write(part)
            self._header += part
            if len(self._header) < TLS_HEADER_BYTES:
                return
            if sniff(self._header) is Opening.PROXY:
                raise _refusal("PROXY_HEADER_BEFORE_TLS", "turn off the proxy's send-proxy")
            if self._header[0] not in RECORD_TYPES:
                raise _refusal("CLIENT_WITHOUT_TLS", "the client does not speak TLS")
            self._body_bytes_left = int.from_bytes(self._header[3:], "big")
            self._handshake_bytes_left -= self._body_bytes_left
            self._in_hello = self._header[0] == HANDSHAKE_RECORD
            if self._in_hello:
                self._hello_bytes += self._body_bytes_left
            self._header = b""
            self._records_left -= 1
        if self._records_left < 0:
            raise _refusal("TOO_MANY_RECORDS", "too many TLS records with little or no data")
        if self._hello_bytes > CLIENT_HELLO_BYTES_MAX:
            raise _refusal("CLIENT_HELLO_TOO_LARGE", "the ClientHello is too large")
        if self._handshake_bytes_left < 0:
            raise _refusal("HANDSHAKE_TOO_LARGE", "the handshake is too large")
        part = self.received.read(self._body_bytes_left)
        if self._in_hello:
            self._check_hello(part)
        self._body_bytes_left -= self.admitted.write(part)

    def _check_hello(self, part: bytes) -> None:
        """Look at a hello when its end arrives. OpenSSL does not parse it before that."""
        self._hello += part
        while len(self._hello) >= (end := 4 + int.from_bytes(self._hello[1:4])):
            hello, self._hello = self._hello[:end], self._hello[end:]
            self._messages_left -= 1
            if self._messages_left < 0:
                raise _refusal("TOO_MANY_MESSAGES", "too many messages in the TLS handshake")
            for count, (kind, size) in enumerate(_extensions(hello)):
                if count >= EXTENSIONS_MAX:
                    raise _refusal("TOO_MANY_EXTENSIONS", "the ClientHello has too many extensions")
                if kind in KEPT_LISTS and size > KEPT_LIST_BYTES_MAX:
                    text = "the ClientHello lists too many CAs or OCSP responders"
                    raise _refusal("CLIENT_HELLO_LIST_TOO_LONG", text)


class TlsContext(ssl.SSLContext):
    """A context that knows its own certificate, and limits the records of its connections."""

    sslobject_class: type[ssl.SSLObject] = TlsConnection

    digest: bytes
    """SHA-256 of the certificate (DER), for `auth.Transcript`."""
    chain: list[certificates.Certificate]
    expires_at: float
    """The Unix time at which the certificate expires, or an issuer's in its file."""
    ca_expires_at: float | None = None

    def wrap_bio(self, incoming: ssl.MemoryBIO, *args: Any, **kw: Any) -> TlsConnection:
        admitted = ssl.MemoryBIO()
        connection = cast("TlsConnection", super().wrap_bio(admitted, *args, **kw))
        connection.received, connection.admitted = incoming, admitted
        return connection


class ServerTls:
    """The server's TLS context. Loading raises `ValueError` if a file is unusable.

    Without `key`, the key is in the certificate's file. With `client_ca`, clients need
    certificates.
    """

    def __init__(self, cert: Path, key: Path | None, client_ca: Path | None) -> None:
        self.cert, self.key, self.client_ca = cert, key, client_ca
        self.context = self._load()

    @property
    def paths(self) -> list[Path]:
        return [path for path in (self.cert, self.key, self.client_ca) if path is not None]

    def reload(self) -> None:
        """Use the current files for new connections. On failure the old certificate stays."""
        context = self._load()
        if fault := certificates.date_fault(context.chain, now(), self.context.expires_at):
            raise ValueError(f"TLS certificate {self.cert}: {fault}")
        self.context = context

    def _load(self) -> TlsContext:
        context = TlsContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # A ticket would admit a client for hours after its certificate became invalid.
        context.num_tickets = 0
        context.options |= ssl.OP_NO_RENEGOTIATION
        _use_cheap_groups(context)
        what, path = "certificate", self.cert
        for one in self.paths:  # To open a FIFO would block this reload, and all later ones.
            if one.exists() and not one.is_file():
                raise ValueError(f"TLS file {one}: that is not a regular file")
        try:
            own, *_ = chain = certificates.read(self.cert)
            context.digest, context.chain = certificate_digest(own.der), chain
            context.expires_at = certificates.first_expiry(chain)
            if self.key is not None:  # the loader's error does not say which file it means
                what, path = "key", self.key
            load_chain(context, self.cert, self.key)
            _check_handshake(context)
            if self.client_ca is not None:
                what, path = "client CA", self.client_ca
                context.load_verify_locations(path)
                if not context.cert_store_stats()["x509"]:
                    raise ValueError("it holds no certificate, so no client would get in")
                context.verify_mode = ssl.CERT_REQUIRED
                context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # It need not be a root.
                context.ca_expires_at = certificates.last_expiry(path)
        except ssl.SSLError as error:
            if what == "key" and not _is_pem(self.cert):
                raise ValueError(f"TLS certificate {self.cert}: a part of it is damaged") from None
            raise ValueError(f"TLS {what} {path}: {_reason(error)}") from None
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise ValueError(f"TLS {what} {path}: {reason}") from None
        if own.expires_at < now():
            raise ValueError(f"TLS certificate {self.cert}: it has expired; renew it")
        return context


def mark_authenticated(ssl_object: Any) -> None:
    """Allow the peer any number of records that hold data."""
    if isinstance(ssl_object, TlsConnection):
        ssl_object.authenticated = True


def own_digest(ssl_object: Any) -> bytes:
    """Return the digest of the server's certificate on a connection. It is empty without TLS."""
    context = getattr(ssl_object, "context", None)
    return context.digest if isinstance(context, TlsContext) else b""


def peer_names(ssl_object: Any) -> tuple[str, ...] | None:
    """Return the names in the client's certificate, or None if none was required."""
    if ssl_object is None or ssl_object.context.verify_mode is not ssl.CERT_REQUIRED:
        return None
    try:
        found = ssl_object.getpeercert() or {}
    except ValueError:  # A CA may sign any bytes, and a bad record may have ended TLS meanwhile.
        return ()
    return certificates.names(found)


def _reason(error: ssl.SSLError) -> str:
    return {
        "KEY_VALUES_MISMATCH": "the key does not match the certificate",
        "NO_CERTIFICATE_ASSIGNED": "the key does not match the certificate",  # Their types differ.
        "NO_CERTIFICATE_OR_CRL_FOUND": "the expected PEM data is missing",
        "PEM lib": "the expected PEM data is missing",
    }.get(error.reason or error.args[-1].partition("] ")[2].partition(" (")[0], str(error))
