"""Client-side TLS: contexts, handshakes and readable errors.

Only TLS 1.3 is used, and the server's certificate and name are always verified. Files are reloaded
when they change, so certificates can be rotated while a job runs.
"""

import errno
import os
import socket
import ssl
import time
from pathlib import Path

from rdzv.credentials import SYSTEM, Credentials
from rdzv.engine import forks
from rdzv.engine.handshake import Handshake
from rdzv_proto import certificates
from rdzv_proto.auth import check_private

ACTION = (
    "Check tls_ca, tls_cert and tls_server_name of this client (--rdzv-conf, RDZV_TLS_CA, "
    "--tls-ca, …), and the certificate and client CA of rdzv-server."
)

_NO_NAME, _NO_ADDRESS = 62, 64
_VERIFY = {
    9: "the server's certificate is not valid yet; are the clocks right?",
    10: "the server's certificate has expired, or an issuer's, which may be the one in {ca}",
    18: "the server's certificate is self-signed, and is not in {ca}",
    19: "the server's certificate comes from an authority that is not in {ca}",
    20: "the server's certificate comes from an authority that is not in {ca}",
    21: "the server's certificate comes from an authority that is not in {ca}",
}
"""The keys are OpenSSL's X509_V_ERR codes."""

_ALERTS = {
    "CERTIFICATE_REQUIRED": "the server requires a client certificate (tls_cert, tls_key)",
    "UNKNOWN_CA": "the server does not know the authority of this client's certificate {cert}",
    "CERTIFICATE_EXPIRED": "this client's certificate {cert} has expired",
    "CERTIFICATE_REVOKED": "this client's certificate {cert} is revoked",
    "BAD_CERTIFICATE": "the server refuses this client's certificate {cert}",
    "CERTIFICATE_UNKNOWN": "the server refuses this client's certificate {cert}",
    "UNSUPPORTED_CERTIFICATE": "the server refuses this client's certificate {cert}",
    "ACCESS_DENIED": "the server refuses this client's certificate {cert}",
}
"""The keys are the suffixes of OpenSSL's alert names."""

NOT_TLS = (
    "the server does not speak TLS: leave tls_ca and tls_cert out, or start it with --tls-cert"
)
HUNG_UP = (
    "the server closed the connection during the TLS handshake: if it runs without --tls-cert, "
    "leave tls_ca and tls_cert out; otherwise it may wait for etcd, have no connection left, "
    "or be a proxy without a healthy server"
)
STILL_BUSY = "its last TLS handshake is still being worked on; another program may have this port"


class CertificateError(OSError):
    """One side rejected the other's certificate. Retrying alone will not help."""


class ClientTls:
    """The TLS state of one client. An unusable file raises ValueError.

    Sessions are never resumed, because a ticket would admit a certificate after it has expired.
    """

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._stamp: object = None
        self.expiries: dict[str, float] = {}
        """The Unix times at which the files of `tls_cert` and `tls_ca` become useless."""
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._left_behind: dict[object, Handshake] = {}
        """An address gets no further handshake while its last one still takes a core."""
        self.reload()

    def handshake(self, sock: socket.socket, host: str) -> ssl.SSLSocket:
        """Wrap a connected socket within its timeout. The socket is taken over or closed."""
        # A host's final dot only stops the resolver's search list.
        name = self._credentials.tls_server_name or host.partition("%")[0].removesuffix(".")
        try:
            with sock:  # Once it is wrapped, closing it has no effect.
                peer = sock.getpeername()
                if (earlier := self._left_behind.get(peer)) and earlier.running:
                    raise OSError(errno.EPROTO, STILL_BUSY)
                wrapped = self._context.wrap_socket(
                    sock, server_hostname=name, do_handshake_on_connect=False
                )
            forks.close_in_child(wrapped)
            attempt = Handshake(wrapped)
            try:
                attempt.complete()
            except TimeoutError:
                self._left_behind[peer] = attempt
                raise
        except ssl.SSLError as error:
            raise self.explain(error, name) from None
        except ConnectionError:
            raise ConnectionAbortedError(errno.ECONNABORTED, HUNG_UP) from None
        return wrapped

    def explain(self, error: ssl.SSLError, name: str = "") -> OSError:
        """Translate an OpenSSL error into a readable one."""
        files = {"ca": self._ca, "cert": self._credentials.tls_cert or "(it has none)"}
        if isinstance(error, ssl.SSLCertVerificationError):
            text = _VERIFY.get(error.verify_code, "the server's certificate is refused: {why}")
            if error.verify_code in (_NO_NAME, _NO_ADDRESS):
                text = "the server's certificate is not for {name} (see tls_server_name)"
            words = text.format(**files, name=repr(name), why=error.verify_message)
            return CertificateError(errno.EACCES, words)
        reason = error.reason or ""
        alert = reason.partition("_ALERT_")[2]
        if alert in _ALERTS:
            return CertificateError(errno.EACCES, _ALERTS[alert].format(**files))
        if alert == "PROTOCOL_VERSION":
            return OSError(errno.EPROTO, "the server does not offer TLS 1.3")
        # An end during the handshake may be abrupt or orderly.
        ended = isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError)
        if ended or reason == "UNEXPECTED_EOF_WHILE_READING":
            return OSError(errno.EPROTO, HUNG_UP)
        if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "UNEXPECTED_MESSAGE"):
            return OSError(errno.EPROTO, NOT_TLS)
        return OSError(errno.EPROTO, f"TLS: {reason.replace('_', ' ').lower() or error.strerror}")

    @property
    def _ca(self) -> str:
        ca = self._credentials.tls_ca or SYSTEM
        return "the system's trust store (tls_ca)" if ca == SYSTEM else f"{ca} (tls_ca)"

    def expired(self) -> set[tuple[str, float]]:
        return {row for row in self.expiries.items() if row[1] < time.time()}  # noqa: TID251 (a date)

    def reload(self) -> None:
        """Rebuild the context only if a file has changed. Loading a trust store is slow."""
        stamp = [_stamp(path) for path in self._files()]
        if stamp != self._stamp:
            made = context(self._credentials)
            cert, ca = self._credentials.tls_cert, self._credentials.tls_ca or SYSTEM
            ends = {
                ca: None if ca == SYSTEM else certificates.last_expiry(Path(ca)),
                cert: self._checked_expiry(cert) if cert else None,
            }
            self.expiries = {path: at for path, at in ends.items() if at is not None}
            self._context, self._stamp = made, stamp

    def _checked_expiry(self, cert: str) -> float | None:
        """A renewal may come early. The server would refuse it, and the last one still works."""
        try:
            chain = certificates.read(Path(cert))
        except OSError, ValueError:  # OpenSSL has accepted the file.
            return None
        fault = certificates.date_fault(chain, time.time(), self.expiries.get(cert))  # noqa: TID251 (a date)
        if fault and self._stamp is not None:
            raise ValueError(f"tls_cert {cert}: {fault}")
        return certificates.first_expiry(chain)

    def _files(self) -> list[str]:
        named = self._credentials
        # OpenSSL reads the system's file only once. It searches the system's folder on demand.
        system = (named.tls_ca or SYSTEM) == SYSTEM
        ca = ssl.get_default_verify_paths().cafile if system else named.tls_ca
        return [path for path in (ca, named.tls_cert, named.tls_key) if path]


def context(credentials: Credentials) -> ssl.SSLContext:
    ctx = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # This verifies certificates and names.
    ctx.minimum_version = ssl.TLSVersion.TLSv1_3
    ctx.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # The authority need not be a root.
    ca = credentials.tls_ca or SYSTEM
    if ca == SYSTEM:
        ctx.load_default_certs(ssl.Purpose.SERVER_AUTH)
    else:
        try:
            ctx.load_verify_locations(cafile=ca)
        except ssl.SSLError:
            raise ValueError(f"tls_ca {ca}: there is no PEM certificate in it") from None
        except OSError as error:
            raise ValueError(f"tls_ca {ca}: {error.strerror}") from None
    if credentials.tls_cert:
        _load_certificate(ctx, credentials.tls_cert, credentials.tls_key)
    return ctx


def _load_certificate(ctx: ssl.SSLContext, cert: str, key: str) -> None:
    _stamp(cert, "tls_cert")
    where = f"tls_key {key}" if key else f"tls_cert {cert}"
    try:
        mode = os.stat(key or cert).st_mode
    except OSError as error:
        raise ValueError(f"{where}: {error.strerror}") from None
    check_private(mode, where, key or cert)
    try:
        ctx.load_cert_chain(cert, key or None, password=_no_password)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            why = f"{where}: the key does not belong to the certificate {cert}"
        elif key:
            why = f"tls_cert {cert}, tls_key {key}: the PEM certificate or the key is missing"
        else:
            why = f"tls_cert {cert}: it must hold a PEM certificate and its key, or give tls_key"
        raise ValueError(why) from None
    except OSError as error:
        raise ValueError(f"tls_cert {cert}, {where}: {error.strerror}") from None
    except _EncryptedError:
        raise ValueError(
            f"{where}: the key is encrypted, and passphrases are not supported"
        ) from None


class _EncryptedError(Exception):
    """OpenSSL asked for a passphrase."""


def _no_password() -> str:
    raise _EncryptedError


def _stamp(path: str, what: str = "TLS file") -> tuple[int, ...]:
    """Return a value that changes whenever the file does."""
    try:
        found = os.stat(path)
    except OSError as error:
        raise ValueError(f"{what} {path}: {error.strerror}") from None
    return found.st_mtime_ns, found.st_size, found.st_ino
