"""Test certificates, as files and as a server's TLS context."""

import datetime
import ssl
from pathlib import Path
from unittest.mock import patch

import trustme

from rdzv.credentials import Credentials
from rdzv_proto import auth

NAMES = ("localhost", "127.0.0.1")
NOW = datetime.datetime.now(datetime.UTC)
DAY = datetime.timedelta(days=1)


class Authority:
    """A certificate authority that writes its files to `folder`."""

    def __init__(
        self, folder: Path, name: str = "ca", until: datetime.datetime | None = None
    ) -> None:
        self._folder, self._name, self._count = folder, name, 0
        with patch.object(trustme, "DEFAULT_EXPIRY", until or trustme.DEFAULT_EXPIRY):
            self.ca = trustme.CA()
        self.file = str(folder / f"{name}.pem")
        self.ca.cert_pem.write_to_path(self.file)

    def issue(self, *names: str, valid: bool = True) -> trustme.LeafCert:
        """Issue a certificate. An invalid one has expired."""
        if valid:
            return self.ca.issue_cert(*names)
        return self.ca.issue_cert(*names, not_before=NOW - 9 * DAY, not_after=NOW - DAY)

    def files(self, *names: str, valid: bool = True) -> tuple[str, str]:
        """A certificate and its key, as files with the right modes."""
        self._count += 1
        leaf = self.issue(*names, valid=valid)
        cert = self._folder / f"{self._name}-{self._count}.cert"
        key = self._folder / f"{self._name}-{self._count}.key"
        leaf.cert_chain_pems[0].write_to_path(str(cert))
        leaf.private_key_pem.write_to_path(str(key))
        key.chmod(0o600)
        return str(cert), str(key)

    def client(self, *names: str, valid: bool = True) -> Credentials:
        """Return credentials that trust this authority and include one of its certificates."""
        cert, key = self.files(*(names or ("node-1@example.com",)), valid=valid)
        return Credentials(tls_ca=self.file, tls_cert=cert, tls_key=key)


def server_context(leaf: trustme.LeafCert, clients: Authority | None = None) -> ssl.SSLContext:
    """Build a context like rdzv-server's. With `clients`, it requires a client certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    leaf.configure_cert(context)
    if clients is not None:
        clients.ca.configure_trust(context)
        context.verify_mode = ssl.CERT_REQUIRED
    return context


def digest(leaf: trustme.LeafCert) -> bytes:
    return auth.certificate_digest(
        ssl.PEM_cert_to_DER_cert(leaf.cert_chain_pems[0].bytes().decode())
    )
