"""How the server and the commands read the names of nodes and hosts."""

import re
from typing import Protocol

GENERATED_SUFFIX = re.compile(r"-\d+-[0-9a-f]{6}")
"""A generated node id is the name, the process id and `auth.node_id_suffix`."""


class Named(Protocol):
    """Anything that describes a node."""

    @property
    def node_id(self) -> str: ...

    @property
    def name(self) -> str: ...


def label(node: Named) -> str:
    """Return the name if the node id was generated from it, or else the id."""
    return node.name if node.node_id.startswith(node.name) else node.node_id
