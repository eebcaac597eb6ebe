"""The etcd URL and the credentials of a cluster."""

import asyncio
import contextlib
import ssl
from dataclasses import dataclass, field, replace
from pathlib import Path

from rdzv_proto import certificates, files
from rdzv_proto.auth import check_private
from rdzv_server.background import SingleFlight
from rdzv_server.storage.base import StorageError
from rdzv_server.tls import load_chain, now

SCHEME = "etcd://"
PORT_DEFAULT = 2379
SECRET_BYTES_MAX = 4096
"""A longer password file was probably named by mistake."""

READ_S = 0.25
"""A working disk returns a small file within this time, and most of a lease is left for etcd."""


@dataclass(frozen=True, slots=True)
class Place:
    """A parsed `etcd://h1:2379,h2:2379/prefix`. The prefix has no slash at either end."""

    endpoints: tuple[str, ...]
    prefix: str
    shards: int = 1

    @property
    def name(self) -> str:
        return f"{SCHEME}{','.join(self.endpoints)}/{self.prefix}"

    def key(self, *parts: bytes) -> bytes:
        return b"/".join((b"/" + self.prefix.encode(), *parts))

    def of_shard(self, shard: int) -> Place:
        """Return the place of a shard's records."""
        return self if self.shards == 1 else replace(self, prefix=f"{self.prefix}/shard/{shard}")

    @property
    def leader_keys(self) -> list[bytes]:
        """The leader key of each shard. They are neighbours, so one request reads them all."""
        if self.shards == 1:
            return [self.key(b"leader")]
        return [self.key(b"leader", b"%d" % shard) for shard in range(self.shards)]


def parse(text: str, shards: int = 1) -> Place:
    """Parse `--state etcd://…`, or raise `ValueError` with the expected form."""
    form = "must be etcd://HOST:PORT[,HOST:PORT…]/PREFIX"
    hosts, slash, prefix = text.removeprefix(SCHEME).partition("/")
    prefix = prefix.strip("/")
    endpoints = tuple(_endpoint(host, text, form) for host in hosts.replace(",", " ").split())
    if not text.startswith(SCHEME) or not endpoints:
        raise ValueError(f"--state {text}: {form}")
    if not slash or not prefix:
        raise ValueError(
            f"--state {text}: {form}; the prefix keeps this cluster's keys apart from those of "
            "others"
        )
    if "," in prefix:
        raise ValueError(f"--state {text}: {form}, with the prefix only behind the last member")
    if not prefix.isprintable():
        raise ValueError(f"--state {text!r}: the prefix must be printable")
    return Place(endpoints, prefix, shards)


def _endpoint(host: str, text: str, form: str) -> str:
    name, colon, port = host.rpartition(":")
    if not colon or host.endswith("]"):
        name, port = host, str(PORT_DEFAULT)
    try:
        name.encode("idna")
    except UnicodeError:
        raise ValueError(f"--state {text}: {name!r} is not a valid host name") from None
    bare = ":" in name and not (name.startswith("[") and name.endswith("]"))
    if not name or bare or not (port.isascii() and port.isdigit() and 0 < int(port) <= 65535):
        raise ValueError(f"--state {text}: {host!r} is not an address; {form}")
    return f"{name}:{port}"


@dataclass(slots=True)
class EtcdCredentials:
    """The credentials for etcd.

    A file that is bad on first use raises `StorageError`. Later, its last good value applies.
    """

    ca: Path | None = None
    """The default is the system's authorities."""
    cert: Path | None = None
    key: Path | None = None
    """By default the key is in the certificate's file."""
    user: str = ""
    password_file: Path | None = None
    expires_at: float | None = field(default=None, init=False)
    """The Unix time at which `cert` expires, or an issuer's in its file."""
    ca_expires_at: float | None = field(default=None, init=False)
    accepted: str = field(default="", init=False, repr=False)
    """The password that etcd took last. The file may get a new one before etcd does."""
    _context: ssl.SSLContext | None = field(default=None, init=False, repr=False)
    _newest: ssl.SSLContext | None = field(default=None, init=False, repr=False)
    _proven: ssl.SSLContext | None = field(default=None, init=False, repr=False)
    _password: str = field(default="", init=False, repr=False)
    _reading: SingleFlight[str] = field(
        default_factory=lambda: SingleFlight("rdzv-password"), init=False, repr=False
    )

    @property
    def tls(self) -> bool:
        return self.ca is not None or self.cert is not None

    @property
    def tls_files(self) -> list[Path]:
        return [path for path in (self.ca, self.cert, self.key) if path]

    def context(self) -> ssl.SSLContext | None:
        if self.tls and self._context is None:
            self._context = self._newest = self._read_context()
        return self._context

    def reload(self) -> None:
        """Reload the TLS files from any thread, or keep the old ones and raise `ValueError`."""
        # A new context closes the connections, and this one would leave no leader.
        if self._context is not None and (fault := self.date_fault()):
            raise ValueError(f"certificate for etcd {self.cert}: {fault}")
        try:
            self._context = self._newest = self._read_context()
        except StorageError as error:
            raise ValueError(str(error)) from None

    def answered(self, context: ssl.SSLContext | None) -> None:
        if context is self._newest:
            self._proven = context

    def refused(self, context: ssl.SSLContext | None, *, by_etcd: bool) -> bool:
        """Try the other files, and return True if those are the old ones.

        A renewal may come before etcd trusts its issuer. But an authority that was removed is not
        trusted again, so only etcd's refusal leads back.
        """
        if context is self._context:
            goes_back = by_etcd and context is self._newest and self._proven is not None
            self._context = self._proven if goes_back else self._newest
        return context is self._newest and self._context is not context

    def certificate_unused(self) -> str:
        """Say why the newest certificate is not in use, if it is not."""
        if self._context is self._newest:
            return ""
        return "etcd has refused it. Check its issuer and its common name; SIGHUP tries it again"

    def password_unused(self) -> str:
        if self.accepted in ("", self._password):
            return ""
        return "etcd still takes the old one. Change it there too, with `etcdctl user passwd`"

    def date_fault(self) -> str:
        with contextlib.suppress(OSError, ValueError):  # Loading the file says more about those.
            if self.cert is not None:
                return certificates.date_fault(certificates.read(self.cert), now(), self.expires_at)
        return ""

    def reload_password(self) -> None:
        """Like `reload`. A bad file would otherwise show only at the next sign-in or start."""
        try:
            self._password = self._read_password()
        except StorageError as error:
            raise ValueError(str(error)) from None

    async def fresh_password(self, timeout_s: float) -> str:
        """Read the file in a thread, because its disk may hang. Then the last value applies."""
        with contextlib.suppress(OSError):
            timeout_s = READ_S if self._password else timeout_s
            return await asyncio.wait_for(self._reading.run(self.password), timeout_s)
        if not self._password:
            raise StorageError(f"{self.password_file}: cannot be read: its disk hangs", "io")
        return self._password

    def password(self) -> str:
        """Read the file on each call, because etcd refuses the old password once it is changed."""
        try:
            self._password = self._read_password()
        except StorageError:  # The next reload reports it.
            if not self._password:
                raise
        return self._password

    def _read_context(self) -> ssl.SSLContext:
        try:
            context = ssl.create_default_context(cafile=None if self.ca is None else str(self.ca))
            # Python would refuse a CA from a plain `openssl req`, which etcdctl accepts.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
            if self.cert is not None:
                load_chain(context, self.cert, self.key)
                self.expires_at = certificates.first_expiry(certificates.read(self.cert))
            if self.ca is not None:
                self.ca_expires_at = certificates.last_expiry(self.ca)
        except (OSError, ssl.SSLError, ValueError) as error:
            names = ", ".join(str(path) for path in self.tls_files)
            why = getattr(error, "strerror", None) or str(error)
            raise StorageError(f"{names}: cannot set up TLS for etcd: {why}", "access") from None
        return context

    def _read_password(self) -> str:
        path = self.password_file
        assert path is not None, "an etcd user without a password file"
        try:
            content, mode = files.read(path, SECRET_BYTES_MAX + 1)
            check_private(mode, f"password file {path}", str(path))
            secret = content.decode().rstrip("\r\n")
        except UnicodeDecodeError:
            raise StorageError(f"{path}: cannot be read: it is not text", "access") from None
        except OSError as error:
            raise StorageError(f"{path}: cannot be read: {error.strerror}", "access") from None
        except ValueError as error:
            raise StorageError(str(error), "access") from None
        if not secret or len(secret) > SECRET_BYTES_MAX:
            what = "is empty" if not secret else "is not a password: it is too long"
            raise StorageError(f"{path}: {what}", "access")
        return secret
