"""Clients in a forked child: none of them works there, and none keeps a connection of its parent open."""

import os
import socket
import weakref
from typing import Protocol

ACTION = "Make a new client in this process."


class Owned(Protocol):
    """What belongs to the process that made it."""

    def forked(self) -> None:
        """This process is a child of the one that made it."""


_owned: "weakref.WeakSet[Owned]" = weakref.WeakSet()
_sockets: "weakref.WeakSet[socket.socket]" = weakref.WeakSet()


def tell(one: Owned) -> None:
    """Let it know when this process is forked, in the child, as long as it lives."""
    _owned.add(one)


def close_in_child(sock: socket.socket) -> None:
    """Have a forked child close its copy, which would otherwise hide the parent's death from the server."""
    _sockets.add(sock)


def reason() -> str:
    """Why an inherited client does not work."""
    return f"this client belongs to the process from which process {os.getpid()} was forked"


def _after_fork() -> None:
    for sock in list(_sockets):
        sock.close()  # This sends nothing, so the parent's TLS goes on.
    for one in list(_owned):
        one.forked()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
