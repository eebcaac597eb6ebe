"""Finds the network interfaces that this node's workers will use."""

import ctypes
import functools
import ipaddress
import socket
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from rdzv_proto import bounds, limits
from rdzv_proto.messages import Interface

VARIABLES = {"nccl": "NCCL_SOCKET_IFNAME", "gloo": "GLOO_SOCKET_IFNAME"}

_ADDRESS_AT: dict[int, tuple[int, int]] = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}
"""The offset and the length of the address in a `struct sockaddr` of each family."""

_IFF_UP, _IFF_RUNNING = 0x1, 0x40


class _Entry(ctypes.Structure):
    """The beginning of a `struct ifaddrs`. Python has no function that lists addresses."""

    _fields_ = (  # type: ignore[mutable-override]
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
        ("mask", ctypes.c_void_p),
    )


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)


def addresses(flags: int = _IFF_UP) -> list[tuple[str, str]]:
    """Return pairs like `("eth0", "10.0.0.3/24")`, IPv4 first. Return none if they are unknown."""
    linux = sys.platform == "linux"
    first = ctypes.c_void_p()
    if not linux or (libc := _libc()).getifaddrs(ctypes.byref(first)):
        return []
    try:
        return list(_read(first.value, flags))
    finally:
        libc.freeifaddrs(first)


def _read(pointer: int | None, flags: int) -> Iterator[tuple[str, str]]:
    while pointer:
        entry = _Entry.from_address(pointer)
        pointer = entry.next
        usable = entry.address and entry.mask and entry.flags & flags == flags
        if usable and (family := ctypes.c_ushort.from_address(entry.address).value) in _ADDRESS_AT:
            offset, length = _ADDRESS_AT[family]
            address = socket.inet_ntop(family, ctypes.string_at(entry.address + offset, length))
            bits = int.from_bytes(ctypes.string_at(entry.mask + offset, length), "big").bit_count()
            yield entry.name.decode(errors="replace"), f"{address}/{bits}"


def in_use(host: str, environ: Mapping[str, str]) -> list[Interface]:
    """Return the interface that has the address `host`, and those that the variables select."""
    present = addresses()
    own = [row for row in present if row[1].partition("/")[0] == host.partition("%")[0]]
    found = {"host": own[0]} if own else {}
    for use, variable in VARIABLES.items():
        if present and (setting := environ.get(variable)):
            found[use] = next(_selected(use, setting, present), (setting, ""))
    return [
        Interface(use, bounds.cut(name, limits.NAME_CHARS_MAX), address)
        for use, (name, address) in found.items()
    ]


def dead_link(environ: Mapping[str, str], uses: Iterable[str] = VARIABLES) -> str:
    """Name an interface that a variable asks for, and that lacks a link or an address.

    A network manager removes the addresses of a dead link, so they do not show what exists.
    """
    if not (running := addresses(_IFF_UP | _IFF_RUNNING)):  # A sandbox may show no link at all.
        return ""
    present = [(name, "") for _, name in socket.if_nameindex()]
    for use in uses:
        setting = environ.get(variable := VARIABLES[use], "")
        # gloo needs each interface of its list. NCCL takes those that work.
        for needed in filter(None, setting.split(",") if use == "gloo" else [setting]):
            first = next(_selected(use, needed, present), None)
            if first and not any(_selected(use, needed, running)):
                return f"{first[0]} ({variable})"
    return ""


def settings_of(backend: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of a backend like `cpu:gloo,cuda:nccl`, with NCCL's first."""
    return {name: environ.get(name, "") for use, name in VARIABLES.items() if use in backend}


class TrainingAddress(NamedTuple):
    """Both are empty if the address is unknown."""

    host: str = ""
    fault: str = ""


def training_address(settings: Mapping[str, str], earlier: str = "") -> TrainingAddress:
    """Return the address that the first backend of `settings_of` uses.

    Without its variable, that is certain only if there is no other. NCCL also reads files.
    `earlier` is a host that has worked. Only an address that is as good can replace it.
    """
    uses = [use for use, variable in VARIABLES.items() if variable in settings]
    if dead := dead_link(settings, uses):
        return TrainingAddress(fault=f"the interface {dead} has no link or no address")
    if not (uses and (rows := addresses())):
        return TrainingAddress()
    if setting := settings[variable := VARIABLES[uses[0]]]:
        first = setting.partition(",")[0] if uses[0] == "gloo" else setting
        if not (rows := list(_selected(uses[0], first, rows))):
            return TrainingAddress(fault=f"{variable} selects no interface that has an address")
    else:
        rows = list(_selected("nccl", "^lo,docker", rows))
        if len({name for name, _ in rows}) != 1:
            return TrainingAddress()
    name, host = rows[0][0], rows[0][1].partition("/")[0]
    if earlier and all(_inferiority(address) > _inferiority(earlier) for _, address in rows):
        return TrainingAddress(fault=f"the interface {name} has lost its address {earlier}")
    return TrainingAddress(f"{host}%{name}" if host.startswith("fe80:") else host)


def _inferiority(address: str) -> tuple[bool, int]:
    """When DHCP fails, an interface keeps the addresses that it has made up for itself."""
    parsed = ipaddress.ip_address(address.partition("/")[0])
    return parsed.is_link_local, 0 if parsed.is_link_local else parsed.version


def _selected(use: str, setting: str, rows: list[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    pattern = f"={setting}" if use == "gloo" else setting
    return (row for row in rows if _selects(pattern, row[0]))


def _selects(pattern: str, name: str) -> bool:
    """Follow NCCL: the pattern lists prefixes, `=` makes them whole names, and `^` inverts it."""
    listed = pattern.removeprefix("^")
    words = tuple(filter(None, listed.removeprefix("=").split(",")))
    matches = name in words if listed.startswith("=") else name.startswith(words)
    return matches != pattern.startswith("^")
