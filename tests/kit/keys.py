"""Tokens and certificates for one test."""

import os
from pathlib import Path

import trustme

from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token
from tests.kit import leaks


class Keys:
    """Writes tokens and certificates to a folder that the search for leaks skips."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / leaks.HOME
        self.folder.mkdir(mode=0o700)
        self.ca = trustme.CA()
        self.ca_file = self.folder / "ca.pem"
        self.ca.cert_pem.write_to_path(str(self.ca_file))
        self._count = 0

    def master(self) -> tuple[Token, Path]:
        """Create a master token and its file."""
        token = Token(EVERYTHING, os.urandom(32))
        return token, self.file(token)

    def file(self, *tokens: Token) -> Path:
        self._count += 1
        path = self.folder / f"token-{self._count}"
        self.rewrite(path, *tokens)
        return path

    @staticmethod
    def rewrite(path: Path, *tokens: Token) -> None:
        leaks.note(*(token.secret for token in tokens))
        path.touch(mode=0o600)
        path.write_text("".join(f"{token.text()}\n" for token in tokens))

    def of_run(self, master: Token, run: str, scope: Scope = Scope.JOIN) -> Path:
        """Write a file with a token for one run."""
        return self.file(master.derive(Grant(scope, run)))

    def cert(self, *names: str, ca: trustme.CA | None = None, **more: object) -> Path:
        """Write a certificate and its key to one file."""
        self._count += 1
        path = self.folder / f"cert-{self._count}.pem"
        self.reissue(path, *names, ca=ca, **more)
        return path

    def reissue(
        self, path: Path, *names: str, ca: trustme.CA | None = None, **more: object
    ) -> None:
        """Replace the certificate in a file."""
        leaf = (ca or self.ca).issue_cert(*names, **more)  # type: ignore[arg-type]
        path.touch(mode=0o600)
        leaf.private_key_and_cert_chain_pem.write_to_path(str(path))

    def node(self, *names: str) -> dict[str, str]:
        """Return the TLS settings of a node that has a certificate for these names."""
        return {"tls_ca": str(self.ca_file), "tls_cert": str(self.cert(*names))}
