"""The token and TLS settings of a client.

Secrets come only from files, because other users may see arguments and environment variables.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

from rdzv import arguments
from rdzv_proto import auth, files
from rdzv_proto.auth import Grant, Token
from rdzv_proto.text import visible

SYSTEM = "system"
"""This value of `tls_ca` selects the machine's trust store."""

_PATHS = ("token_file", "tls_ca", "tls_cert", "tls_key")


@dataclass(frozen=True)
class Credentials:
    """Token and TLS settings. Each field has an environment variable, such as `RDZV_TLS_CA`.

    Paths are made absolute, because the files are read again for each connection.
    """

    token_file: str = ""
    """One token per line (`rdzv token new`). The server must prove that it knows the token too."""
    tls_ca: str = ""
    """A PEM file of trusted certificate authorities, or `system`. Setting it turns TLS on."""
    tls_cert: str = ""
    """A PEM file with the client's certificate. It turns TLS on, by default with `system`."""
    tls_key: str = ""
    """A PEM file with the certificate's key, unless the key is in `tls_cert`."""
    tls_server_name: str = ""
    """The name in the server's certificate, if it differs from the endpoint's host."""

    def __post_init__(self) -> None:
        arguments.instance(self.tls_server_name, str, "tls_server_name")
        for name in _PATHS:
            path = getattr(self, name)
            if path and not (name == "tls_ca" and path == SYSTEM):
                whole = os.path.abspath(os.path.expanduser(os.fspath(path)))
                object.__setattr__(self, name, whole)
        if self.tls_key and not self.tls_cert:
            raise ValueError("tls_key is given, but its certificate (tls_cert) is not")
        if self.tls_server_name and not self.tls:
            raise ValueError("tls_server_name is given, but TLS is off (set tls_ca=FILE or system)")

    @property
    def tls(self) -> bool:
        return bool(self.tls_ca or self.tls_cert)

    @classmethod
    def find(cls, environ: Mapping[str, str] | None = None, **given: str | None) -> Credentials:
        """Use the given values, and take the missing ones from the environment."""
        environ = os.environ if environ is None else environ
        names = [field.name for field in fields(cls)]
        return cls(**{n: given.get(n) or environ.get(variable(n), "") for n in names})

    @classmethod
    def take(cls, options: dict[str, Any]) -> Credentials:
        """Remove `credentials`, or the individual fields, from a client's options."""
        ready: Credentials | None = options.pop("credentials", None)
        given = {f.name: options.pop(f.name) for f in fields(cls) if f.name in options}
        if ready is None:
            return cls.find(**given)
        if given:
            raise ValueError(f"credentials and {', '.join(given)} cannot be combined")
        return arguments.instance(ready, cls, "credentials")

    def environment(self) -> dict[str, str]:
        """Return the variables for a child process. The caller should unset the empty ones."""
        return {variable(field.name): getattr(self, field.name) for field in fields(self)}

    def tokens(self) -> list[Token]:
        """Read the token file, if any. Raise ValueError if it is missing, public or invalid."""
        if not self.token_file:
            return []
        try:
            return files.read_tokens(self.token_file)
        except OSError as error:
            raise ValueError(f"token file {self.token_file}: {error.strerror}") from None

    def token(self, wanted: Grant) -> Token | None:
        """Return a token that allows `wanted`, or None if there is no token file.

        If `wanted` names no run, a token for all runs is preferred, but one for any run will do.
        """
        tokens = self.tokens()
        found = auth.choose(tokens, wanted)
        if found is None and not wanted.run:
            allowed = (token for token in tokens if token.grant.scope.includes(wanted.scope))
            found = next(allowed, None)
        if found is None and tokens:
            there = ", ".join(shown(token.grant) for token in tokens)
            raise ValueError(
                f"token file {self.token_file}: no token in it allows "
                f"{shown(wanted) if wanted.run else wanted.scope.value}; it contains: {there}"
            )
        return found


def variable(name: str) -> str:
    return f"RDZV_{name.upper()}"


def shown(grant: Grant) -> str:
    """Format a grant, as in `join for run llama`."""
    return f"{grant.scope.value} for " + (f"run {visible(grant.run)}" if grant.run else "all runs")
