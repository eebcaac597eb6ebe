"""Supplies the token and TLS context for each connection, so both can be rotated during a job."""

import secrets
import socket
import ssl

from rdzv.credentials import Credentials
from rdzv.engine.background import Refresher
from rdzv.engine.tls import CertificateError, ClientTls
from rdzv.session.auth import Prover
from rdzv_proto import auth
from rdzv_proto.auth import Grant, Token

READ_S = 0.25
"""The files are often on a shared file system. If that hangs, the node must still reconnect within
its grace.
"""


class ClientAccess:
    """Loads a client's credentials. An unusable file or token raises ValueError."""

    def __init__(self, credentials: Credentials, wanted: Grant) -> None:
        self._credentials, self._wanted = credentials, wanted
        self.tls = ClientTls(credentials) if credentials.tls else None
        self._load_token()
        self._trouble, self._reader = "", Refresher("rdzv-credentials", self._read)
        self._expired: set[tuple[str, float]] = set()

    def reload(self) -> str:
        """Read the files again, and return what is wrong with them. The last good ones stay."""
        if not (self.tls or self._credentials.token_file):
            return ""
        done = self._reader.run(READ_S)
        return self._trouble if done else "reading the token and TLS files takes long"

    def expiry_warning(self) -> str:
        """Say once that a certificate was not renewed. An open connection hides that."""
        if self.tls is None or not (new := self.tls.expired() - self._expired):
            return ""
        self._expired |= new
        advice = self.reload() or "renew the file, which needs no restart"
        files = " and ".join(sorted(path for path, _ in new & self.tls.expired()))
        return files and (
            f"the certificate that this client has read from {files} has expired. This connection "
            f"stays, but the next one may fail: {advice}"
        )

    def _read(self) -> None:
        troubles = []
        for load in (self._load_token, *([self.tls.reload] if self.tls else [])):
            try:
                load()
            except ValueError as error:
                troubles.append(str(error))
        self._trouble = "; ".join(troubles)

    def _load_token(self) -> None:
        self._token = self._credentials.token(self._wanted)

    def token(self) -> Token | None:
        return self._token

    def prover(self, token: Token | None, sock: socket.socket) -> Prover:
        certificate = sock.getpeercert(True) if isinstance(sock, ssl.SSLSocket) else None
        return Prover(
            token,
            lambda: secrets.token_bytes(auth.NONCE_BYTES),
            certificate=auth.certificate_digest(certificate),
            source=self._credentials.token_file,
        )

    def hint(self, reason: str, error: Exception) -> str:
        """Add the likely cause when a server hangs up before its welcome."""
        if isinstance(error, CertificateError):
            return reason
        guess = "want TLS (tls_ca)"
        if self.tls is not None:
            own = self._credentials.tls_cert
            guess = (
                f"accept the certificate {own}"
                if own
                else "require a client certificate (tls_cert)"
            )
        proxy = "Or is it a proxy without a healthy server?"
        return f"{reason} during the hello; does it {guess}? {proxy}"
