"""Network namespaces, which give each test its own ports and can simulate several hosts."""

import contextlib
import fcntl
import os
import socket
import struct
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

_CURRENT = "/proc/thread-self/ns/net"
_SIOCSIFFLAGS, _SIOCSIFADDR, _IFF_UP = 0x8914, 0x8916, 1


def enter(path: str) -> None:
    """Move this thread into the network namespace at a path, unless it is already there."""
    if not os.path.samefile(path, _CURRENT):
        with open(path) as file:
            os.setns(file, os.CLONE_NEWNET)


@contextlib.contextmanager
def private_network() -> Iterator[None]:
    """Run this thread, and everything that it starts, in a new network namespace.

    Other tests then cannot take a port while a server restarts. Where this is not possible, for
    example without root, the block runs on the machine's network.
    """
    with open(_CURRENT) as original:
        outside = f"/proc/self/fd/{original.fileno()}"
        try:
            with contextlib.suppress(OSError):
                os.unshare(os.CLONE_NEWNET)
                if not _set_up_loopback():
                    enter(outside)
            yield
        finally:
            enter(outside)


def _set_up_loopback() -> bool:
    with contextlib.suppress(OSError), socket.socket() as sock:
        fcntl.ioctl(sock, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))
        # torch connects to the machine's host name, so its address must exist here too.
        own = socket.inet_aton(socket.gethostbyname(socket.gethostname()))
        if own[0] != 127:
            request = struct.pack("16sH2x4s16x", b"lo:1", socket.AF_INET, own)
            fcntl.ioctl(sock, _SIOCSIFADDR, request)
        return True
    return False


def _ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True, capture_output=True)


@dataclass
class Host:
    """A simulated machine."""

    namespace: str
    address: str
    switch: str

    def prefix(self, hostname: str | None = None) -> list[str]:
        """Return the wrapper that runs a command on this host, optionally under a host name."""
        words = ["ip", "netns", "exec", self.namespace]
        if hostname is not None:
            words += ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', hostname]
        return words

    def run(self, *command: str, stdin: str = "") -> None:
        subprocess.run([*self.prefix(), *command], input=stdin, text=True, check=True)

    def cut(self) -> None:
        """Take its port on the switch down. No FIN or reset reaches either side."""
        _ip(f"-n {self.switch} link set {self.namespace} down")


@contextlib.contextmanager
def inside(host: Host) -> Iterator[None]:
    """Run this thread on a host. Its sockets stay there."""
    with open(_CURRENT) as original:
        try:
            enter(f"/run/netns/{host.namespace}")
            yield
        finally:
            enter(f"/proc/self/fd/{original.fileno()}")


class Net:
    """A switch with hosts, all in namespaces of their own. It needs root and iproute2."""

    def __init__(self, subnet: str) -> None:
        self._subnet = subnet
        self._namespaces: list[str] = []
        self._switch = self._add_namespace()
        _ip(f"-n {self._switch} link add br0 up type bridge")

    def host(self, number: int) -> Host:
        """Add a host with the address `SUBNET.number` on eth0."""
        host = Host(self._add_namespace(), f"{self._subnet}.{number}", self._switch)
        self.attach(host, number, "eth0")
        return host

    def attach(self, host: Host, number: int, device: str) -> None:
        """Connect a host, which may belong to another network, to this switch."""
        name = host.namespace
        _ip(f"-n {self._switch} link add {name} type veth peer name {device} netns {name}")
        _ip(f"-n {self._switch} link set {name} master br0 up")
        _ip(f"-n {name} addr add {self._subnet}.{number}/24 dev {device}")
        _ip(f"-n {name} link set {device} up")

    def set_port(self, host: Host, setting: str) -> None:
        """Change a host's port on the switch, as with `mtu 1000` or `nomaster`."""
        _ip(f"-n {self._switch} link set {host.namespace} {setting}")

    def _add_namespace(self) -> str:
        name = f"rz{os.urandom(5).hex()}"
        _ip(f"netns add {name}")
        self._namespaces.append(name)
        _ip(f"-n {name} link set lo up")
        return name

    def close(self) -> None:
        for name in self._namespaces:
            _ip(f"netns del {name}")
