"""What the acceptor and TLS need from the protocol of a connection."""

import asyncio

from rdzv_server.net.pacing import Share


class Abortable(asyncio.Protocol):
    """A protocol whose connection can be closed at once, in order to evict it."""

    def payer(self) -> Share | None:
        """Return the share of each turn that its input uses, if it has one."""
        return None

    def count_encrypted(self, size: int) -> None:
        """Note how much of its input TLS has yet to decrypt."""

    def note_old_input(self) -> None:
        """Note that its next input waits in the server, or has waited."""

    def abort(self) -> None:
        raise NotImplementedError
