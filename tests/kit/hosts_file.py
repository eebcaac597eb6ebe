"""Host names that only the processes of one test can resolve. This needs root."""

from pathlib import Path

_MOUNT = (
    'mount --bind "$0/hosts" /etc/hosts && '
    'mount --bind "$0/nsswitch.conf" /etc/nsswitch.conf && exec "$@"'
)


class HostsFile:
    """Commands that start with `prefix` see this file as /etc/hosts, and use no name server."""

    def __init__(self, folder: Path, *names: str) -> None:
        self._path = folder / "hosts"
        (folder / "nsswitch.conf").write_text("hosts: files\n")
        self.prefix = ["unshare", "--mount", "sh", "-c", _MOUNT, str(folder)]
        self.add("localhost", *names)

    def add(self, *names: str) -> None:
        """Make names resolve to loopback, also for commands that are already running."""
        with open(self._path, "a") as file:
            file.writelines(f"127.0.0.1 {name}\n" for name in names)
