"""Decides when a client closes a connection that it has given up."""

from typing import Protocol


class SilentConnection(Protocol):
    """A real or a simulated one."""

    def receive(self) -> bytes:
        """Return the available bytes, if any. Raise OSError if the connection has ended."""

    def close(self) -> None: ...


class Abandoned:
    """Holds a connection that has fallen silent. The server would take its close for a death."""

    def __init__(self) -> None:
        self._connection: SilentConnection | None = None
        self._answers = False

    def keep(self, connection: SilentConnection) -> None:
        self.close()
        self._connection = connection

    def before_attempt(self) -> None:
        """Close it if the last attempt failed although the server was back. It may be full."""
        if self._answers:
            self.close()
        elif self._connection is not None:
            try:
                self._answers = bool(self._connection.receive())
            except OSError:
                self.close()

    def close(self) -> None:
        connection, self._connection, self._answers = self._connection, None, False
        if connection is not None:
            connection.close()
