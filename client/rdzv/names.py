"""How a node calls itself."""

import os
import re
import socket

from rdzv import arguments
from rdzv_proto import __version__, auth, limits
from rdzv_proto.messages import PRINTABLE

CLIENT = f"rdzv {__version__}"

NODE_ID_VARIABLE = "RDZV_NODE_ID"
"""The node id of a torchrun agent. No other client takes it as its own."""

_PRINTABLE = re.compile(PRINTABLE)


def host_name() -> str:
    """This machine's name, without asking any name service."""
    return socket.gethostname()[: limits.NAME_CHARS_MAX] or "localhost"


def unique_node_id(name: str, incarnation: bytes) -> str:
    """An id no other process has: two agents on one host (or in containers with equal names and
    pids) never take each other's place by accident. It is tied to the incarnation, so the server
    refuses anybody who tries on purpose."""
    tail = f"-{os.getpid()}{auth.node_id_suffix(incarnation)}"
    return name[: limits.NAME_CHARS_MAX - len(tail)] + tail


def checked(text: str, what: str) -> str:
    """A name as the protocol allows it.

    Raises:
        ValueError: naming what is wrong.
    """
    arguments.instance(text, str, what)
    if not 0 < len(text) <= limits.NAME_CHARS_MAX:
        raise ValueError(
            f"{what} must have 1 to {limits.NAME_CHARS_MAX} characters, {text[:40]!r} has {len(text)}"
        )
    if not _PRINTABLE.fullmatch(text):
        raise ValueError(f"{what} must not contain control characters: {text!r}")
    if text.encode(errors="replace").decode() != text:
        raise ValueError(f"{what} contains bytes that are not UTF-8: {text!r}")
    return text
