"""How the server and the commands read the names of nodes and hosts."""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from typing import Protocol

GENERATED_SUFFIX = re.compile(r"-\d+-[0-9a-f]{6}")
"""A generated node id is the name, the process id and `auth.node_id_suffix`."""

DOTS_MAX = 8
"""A name with more dots matches only itself. A pod's full name has five. Without a limit, a run
could nest a hundred names, and one drain would search its members as often.
"""


class Named(Protocol):
    """Anything that describes a node."""

    @property
    def node_id(self) -> str: ...

    @property
    def name(self) -> str: ...


def label(node: Named) -> str:
    """Return the name if the node id was generated from it, or else the id."""
    return node.name if node.node_id.startswith(node.name) else node.node_id


def _is_indivisible(host: str) -> bool:
    return host.count(".") > DOTS_MAX or host.rpartition(".")[2].isdigit()


def _short_forms(host: str) -> list[str]:
    """Schedulers leave out a DNS domain. An IP address has none."""
    if _is_indivisible(host):
        return [host]
    return [host[:at] for at, letter in enumerate(f"{host}.") if letter == "."]


def same_host(host: str, known: Sequence[str]) -> list[str]:
    """Return the names of a sorted list that differ from `host` at most by a DNS domain."""
    shorter = [s for s in _short_forms(host) if bisect_left(known, s) < bisect_right(known, s)]
    if host.count(".") >= DOTS_MAX:
        return shorter
    longer = known[bisect_left(known, f"{host}.") : bisect_left(known, f"{host}/")]
    return shorter + [name for name in longer if not _is_indivisible(name)]


def one_host(names: Collection[str]) -> bool:
    """Return True if all these names can belong to the same host."""
    return set(names) <= set(_short_forms(max(names, key=len, default="")))


def speaks_for(names: tuple[str, ...], node_id: str) -> bool:
    """Return True if the node id is one of a certificate's names, or was generated from one.

    Wildcard names match nothing.
    """
    node_id = node_id.lower()
    for name in (name.lower() for name in names):
        if node_id.startswith(name):
            rest = node_id[len(name) :]
            if not rest or GENERATED_SUFFIX.fullmatch(rest):
                return True
    return False
