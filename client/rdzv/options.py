"""What a node wants, checked once, and turned into messages. Shared by both client classes.

How a node calls itself.
"""

import os
import re
import secrets
import socket
from collections.abc import Sequence
from dataclasses import dataclass, field, fields

from rdzv import arguments
from rdzv_proto import __version__, auth, limits
from rdzv_proto.messages import PRINTABLE, Address, Fence, HelloNode, Join, Launch, Policy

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


@dataclass(frozen=True)
class NodeOptions:
    """How a node takes part in a run. Durations in seconds; invalid values raise ValueError."""

    run: str
    min_nodes: int = 1
    max_nodes: int | None = None
    """None: as `min_nodes`."""
    node_id: str = ""
    """Unique within the run. Empty: made up for this process. A node id given here opts into
    replacement: a new process with the same id takes the old one's place."""
    name: str = ""
    """What people call the node; empty: its host name."""
    rank: int | None = None
    """Wished order among the nodes."""
    node_unit: int = 1
    """World sizes are multiples of this."""
    worker_store: str = "rank0"
    expected_nodes: tuple[str, ...] = ()
    """Names or ids: the first last call ends early when all of them are in."""
    join_timeout_s: float = 600.0
    last_call_timeout_s: float = 30.0
    below_min: str = "stop"
    """`stop` or `wait`: what the others do after an orderly failure that leaves too few nodes."""
    lease_s: float = 15.0
    """How long this node may be silent before it counts as lost."""
    connect_timeout_s: float = 300.0
    """How long to try before the server was ever reached."""
    reconnect_timeout_s: float = 300.0
    """How long to try after contact was lost."""
    launch: Launch | None = None
    """Who started this node, and to run what. The torch plug-in fills it in."""
    incarnation: bytes = field(default_factory=lambda: secrets.token_bytes(16))

    def __post_init__(self) -> None:
        self._check_types()
        checked(self.run, "run id")
        checked(self.worker_store, "worker_store")
        name = checked(self.name or host_name(), "node name")
        object.__setattr__(self, "name", name)
        # All processes of a pod see the agent's id, and one that took it would fence the agent.
        # As a prefix it still matches the pod's certificate.
        prefix = os.environ.get(NODE_ID_VARIABLE) or name
        node_id = self.node_id or unique_node_id(prefix, self.incarnation)
        object.__setattr__(self, "node_id", checked(node_id, "node id"))
        if self.max_nodes is None:
            object.__setattr__(self, "max_nodes", self.min_nodes)
        self._check_numbers()

    @property
    def most_nodes(self) -> int:
        """`max_nodes`, never None."""
        return self.min_nodes if self.max_nodes is None else self.max_nodes

    def hello(self) -> HelloNode:
        """The first frame."""
        # Every job in a pod inherits the variable, so it does not show the intent to replace a node.
        inherited = self.node_id == os.environ.get(NODE_ID_VARIABLE)
        return HelloNode(
            run=self.run,
            node_id=self.node_id,
            name=self.name,
            incarnation=self.incarnation,
            lease_ms=_ms(self.lease_s),
            client=CLIENT,
            script=self.launch.script if self.launch and inherited else "",
        )

    def join(self, last: Fence | None, address: Address, timeout_s: float | None = None) -> Join:
        """A join.

        Args:
            last: the last generation this node was in.
            address: what the others are told when this node gets group rank 0.
            timeout_s: of this join alone; None leaves it to the run's `join_timeout_s`.
        """
        arguments.instance(address, Address, "address")
        arguments.instance(address.host, str, "address.host")
        arguments.instance(address.port, int, "address.port")
        return Join(
            policy=Policy(
                min_nodes=self.min_nodes,
                max_nodes=self.most_nodes,
                node_unit=self.node_unit,
                worker_store=self.worker_store,
                join_timeout_ms=_ms(self.join_timeout_s),
                last_call_timeout_ms=_ms(self.last_call_timeout_s),
                below_min="wait" if self.below_min == "wait" else "stop",
            ),
            last=last,
            timeout_ms=None if timeout_s is None else _ms(arguments.seconds(timeout_s)),
            rank_hint=self.rank,
            launch=self.launch,
            address=address,
            expected_nodes=list(self.expected_nodes),
        )

    def _check_types(self) -> None:
        for one in fields(self):
            value = getattr(self, one.name)
            if one.type is int or (one.type == int | None and value is not None):
                value = arguments.integer(value, one.name)
            elif one.type is float:
                arguments.seconds(value, one.name)
            elif one.type == tuple[str, ...]:
                value = tuple(arguments.several(value, one.name))
            elif isinstance(one.type, type):
                arguments.instance(value, one.type, one.name)
            object.__setattr__(self, one.name, value)

    def _check_numbers(self) -> None:
        if not 1 <= self.min_nodes <= self.most_nodes <= limits.MEMBERS_PER_RUN_MAX:
            raise ValueError(
                f"min_nodes and max_nodes must be 1 <= {self.min_nodes} <= {self.most_nodes} <= "
                f"{limits.MEMBERS_PER_RUN_MAX}"
            )
        if not 1 <= self.node_unit <= self.most_nodes:
            raise ValueError(f"node_unit must be from 1 to max_nodes, not {self.node_unit}")
        if self.rank is not None and not 0 <= self.rank <= limits.GENERATION_MAX:
            raise ValueError(f"rank must be from 0 to {limits.GENERATION_MAX}, not {self.rank}")
        if self.below_min not in ("stop", "wait"):
            raise ValueError(f"below_min must be 'stop' or 'wait', not {self.below_min!r}")
        if len(self.expected_nodes) > limits.EXPECTED_NODES_MAX:
            raise ValueError(f"expected_nodes has more than {limits.EXPECTED_NODES_MAX} names")
        _check_names(self.expected_nodes)
        for name in ("join_timeout_s", "last_call_timeout_s", "connect_timeout_s",
                     "reconnect_timeout_s"):  # fmt: skip
            if not 0 <= getattr(self, name) <= limits.DURATION_MS_MAX / 1000:
                raise ValueError(f"{name} must be from 0 to ten years, not {getattr(self, name)!r}")
        if not 0 < self.lease_s <= limits.DURATION_MS_MAX / 1000:
            raise ValueError(f"lease_s must be above 0, to ten years, not {self.lease_s!r}")


def _check_names(expected: Sequence[str]) -> None:
    for name in expected:
        checked(name, "a name in expected_nodes")


def _ms(duration_s: float) -> int:
    """For the wire; a patience below 0 is none."""
    return min(max(0, round(duration_s * 1000)), limits.DURATION_MS_MAX)
