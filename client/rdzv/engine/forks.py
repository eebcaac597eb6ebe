"""Disables inherited clients in a forked child, and closes their connections there."""

import os
import socket
import weakref
from typing import Protocol

ACTION = "Create a new client in this process."


class Owned(Protocol):
    """An object that works only in the process that created it."""

    def forked(self) -> None:
        """Called in the child after a fork."""


_owned: weakref.WeakSet[Owned] = weakref.WeakSet()
_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def register(one: Owned) -> None:
    """Call `forked()` on this object in every forked child. The reference is weak."""
    _owned.add(one)


def close_in_child(sock: socket.socket) -> None:
    """Close the socket in forked children. A copy would hide the parent's death from the server."""
    _sockets.add(sock)


def reason() -> str:
    return f"this client belongs to the process from which process {os.getpid()} was forked"


def _after_fork() -> None:
    for sock in list(_sockets):
        sock.close()  # This sends nothing, so the parent's TLS session is unaffected.
    for one in list(_owned):
        one.forked()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
