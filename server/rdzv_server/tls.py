"""TLS 1.3 for the main port, with certificates that can be replaced while the server runs."""

import os
import ssl
from pathlib import Path
from typing import Any

from rdzv_proto.auth import certificate_digest, check_private


def load_chain(context: ssl.SSLContext, cert: Path, key: Path | None) -> None:
    """Load a certificate and its key. The key must be private and unencrypted."""
    key_file = key or cert
    check_private(os.stat(key_file).st_mode, "it holds the key", str(key_file))
    context.load_cert_chain(cert, key, password=_no_password)


def _no_password() -> str:
    raise ValueError("the key is encrypted; the server cannot ask for a password")


class TlsContext(ssl.SSLContext):
    """A context that knows its own certificate."""

    digest: bytes
    """SHA-256 of the certificate (DER), for `auth.Transcript`."""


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
        self.context = self._load()

    def _load(self) -> TlsContext:
        context = TlsContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # A ticket would admit a client for hours after its certificate became invalid.
        context.num_tickets = 0
        context.options |= ssl.OP_NO_RENEGOTIATION
        what, path = "certificate", self.cert
        try:
            context.digest = certificate_digest(_first_certificate(self.cert))
            if self.key is not None:  # the loader's error does not say which file it means
                what, path = "key", self.key
            load_chain(context, self.cert, self.key)
            if self.client_ca is not None:
                what, path = "client CA", self.client_ca
                context.load_verify_locations(path)
                context.verify_mode = ssl.CERT_REQUIRED
        except ssl.SSLError as error:
            raise ValueError(f"TLS {what} {path}: {_reason(error)}") from None
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise ValueError(f"TLS {what} {path}: {reason}") from None
        return context


def own_digest(ssl_object: Any) -> bytes:
    """Return the digest of the server's certificate on a connection. It is empty without TLS."""
    context = getattr(ssl_object, "context", None)
    return context.digest if isinstance(context, TlsContext) else b""


def peer_names(ssl_object: Any) -> tuple[str, ...] | None:
    """Return the names in the client's certificate, or None if none was required.

    The common name counts only if there are no DNS, address or URI names.
    """
    if ssl_object is None or ssl_object.context.verify_mode is not ssl.CERT_REQUIRED:
        return None
    found = ssl_object.getpeercert() or {}
    names = [value for kind, value in found.get("subjectAltName", ()) if kind != "email"]
    if not names:
        names = [v for part in found.get("subject", ()) for k, v in part if k == "commonName"]
    return tuple(names)


def _first_certificate(path: Path) -> bytes:
    text = path.read_text("ascii", "replace")
    begin, end = text.find(ssl.PEM_HEADER), text.find(ssl.PEM_FOOTER)
    if not 0 <= begin < end:
        raise ValueError("it contains no PEM certificate")
    return ssl.PEM_cert_to_DER_cert(text[begin : end + len(ssl.PEM_FOOTER)])


def _reason(error: ssl.SSLError) -> str:
    return {
        "KEY_VALUES_MISMATCH": "the key does not match the certificate",
        "NO_CERTIFICATE_OR_CRL_FOUND": "the expected PEM data is missing",
        "PEM lib": "the expected PEM data is missing",
    }.get(error.reason or error.args[-1].removeprefix("[SSL] ").partition(" (")[0], str(error))
