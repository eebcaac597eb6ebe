"""A member's view of its generation, shared by the blocking and the asyncio client."""

from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec.structs import replace

from rdzv import arguments
from rdzv.engine import forks
from rdzv.engine.background import call_listener, start_listener
from rdzv.engine.latch import Latch
from rdzv.operations import BarrierKind
from rdzv_proto.messages import Address, Ended, Fence, Joined, MemberStatus, View
from rdzv_proto.text import visible


class Lifetime:
    """Tracks whether a generation has ended.

    The engine's thread refers to this object instead of the generation, so that an unused client
    can be garbage collected. `joins` is False for a worker, whose agent admits newcomers.
    """

    def __init__(self, fence: Fence, *, joins: bool) -> None:
        self._fence, self._joins = fence, joins
        self.waiting = 0
        self.ended: Latch[Ended] = Latch()
        self.over: Latch[Ended] = Latch()
        self.was_noticed = False
        """The program has learned of the end from a flag."""
        forks.register(self)

    def apply(self, view: View) -> None:
        """Apply a view. A view of a later generation means that this one has ended."""
        if view.fence is None or view.fence < self._fence:
            return
        if view.fence > self._fence:
            self.waiting = max(1, self.waiting)
            self.end(Ended(kind="superseded", reason=f"generation {view.fence} has formed"))
            return
        self.waiting = view.waiting
        if view.ended is not None:
            self.end(replace(view.ended, reason=visible(view.ended.reason)))
        elif view.waiting and self._joins:
            reason = visible(view.reason) or "more nodes are waiting to join"
            self.ended.set(Ended(kind="scale_up", reason=reason))

    def end(self, ended: Ended) -> None:
        """Mark the generation as over. The first reason wins."""
        self.ended.set(ended)
        self.over.set(ended)

    def forked(self) -> None:
        """End the generation in a child, which gets no updates. Listeners belong to the parent."""
        self.ended.cancel_all()
        self.over.cancel_all()
        self.end(Ended(kind="disconnected", reason=forks.reason()))


class ViewRouter:
    """Passes the views of an engine to the client's newest generation."""

    def __init__(self) -> None:
        self.lifetime: Lifetime | None = None
        self.keep_open: object = None
        """Keeps a participant's client alive. Collecting it would end the generation for all."""

    def apply(self, view: View) -> None:
        """Apply a view, and release the client once the generation is over."""
        lifetime = self.lifetime
        if lifetime is not None:
            lifetime.apply(view)
            if lifetime.over.is_set() and lifetime is self.lifetime:
                self.keep_open = None


class EndedFlag:
    """A flag that is set when the generation ends.

    `wait` blocks the calling thread. In asyncio code, use `AsyncGeneration.wait_ended`.
    """

    def __init__(
        self, end: Latch[Ended] | None = None, owner: GenerationState | None = None
    ) -> None:
        self._end: Latch[Ended] = end or Latch()
        self._owner = owner  # This keeps the client open while the flag is in use.

    def _read(self) -> Ended | None:
        if (ended := self._end.value) is not None and self._owner is not None:
            self._owner.lifetime.was_noticed = True
        return ended

    def __bool__(self) -> bool:
        return self._read() is not None

    def __repr__(self) -> str:
        return f"<ended, {self.kind}: {self.reason}>" if self else "<not ended>"

    def is_set(self) -> bool:
        """Return True if the generation has ended."""
        return bool(self)

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds for the end. Return True if the generation has ended."""
        self._end.wait(None if timeout is None else arguments.seconds(timeout))
        return bool(self)

    @property
    def kind(self) -> str:
        """The kind of end, such as `lost`, `failed` or `scale_up`. It is empty until the end."""
        return "" if (ended := self._read()) is None else ended.kind

    @property
    def reason(self) -> str:
        """A sentence that explains the end. It is empty until the end."""
        return "" if (ended := self._read()) is None else ended.reason

    def set(self, ended: Ended) -> None:
        """Set the flag in this process only. The first reason wins."""
        self._end.set(ended)

    def when_set(self, listener: Callable[[], object]) -> None:
        """Call `listener` on a new thread when the flag is set. It may block and use the client.

        If the flag is already set, it runs on the calling thread. Its exceptions are logged.
        """
        arguments.function(listener, "listener")
        if self:
            call_listener(listener)
        else:  # The reference to the flag keeps the client open for the listener.
            self._end.then(lambda: self._start(listener))

    def _start(self, listener: Callable[[], object]) -> None:
        self._read()
        start_listener(listener)


@dataclass(frozen=True)
class Member:
    """A participant of a generation."""

    node_id: str
    name: str
    rank: int
    """The group rank."""
    address: Address


@dataclass
class GenerationState:
    """One agreed membership, as one of its members sees it."""

    run: str
    rank: int
    """The group rank of a node, or the global rank of a worker."""
    world_size: int
    """The number of nodes or, for a worker, the number of workers."""
    fence: Fence
    reason: str = ""
    """The quorum decision in one sentence."""
    digest: bytes = b""
    """A hash of the member table. It is the same on all members."""
    master: Address = field(default_factory=Address)
    """The address of group rank 0."""
    master_reason: str = ""
    worker_token: bytes = field(default=b"", repr=False)
    store_port: int = 0
    """The server's port for the workers' store, or 0 if it serves none."""
    barrier_kind: BarrierKind = "nodes"
    """At barriers, nodes meet nodes and workers meet workers."""

    def __post_init__(self) -> None:
        self.lifetime = Lifetime(self.fence, joins=self.barrier_kind == "nodes")
        self._members: tuple[Member, ...] = ()

    @property
    def ended(self) -> EndedFlag:
        """Set when it is time to join again: the generation is `over`, or new nodes are waiting."""
        return EndedFlag(self.lifetime.ended, self)

    @property
    def over(self) -> EndedFlag:
        """Set when the generation is no longer usable. Waiting nodes do not set it."""
        return EndedFlag(self.lifetime.over, self)

    @property
    def waiting(self) -> int:
        """The number of nodes that a rejoin would admit. It is at least 1 after the end."""
        return max(self.lifetime.waiting, int(self.over.is_set()))

    @property
    def number(self) -> int:
        """The number of this generation within its run."""
        return self.fence.generation


def fields_of(run: str, joined: Joined) -> dict[str, object]:
    """Return a generation's fields. The server's texts are escaped, because they end up in logs."""
    return {
        "run": run,
        "rank": joined.group_rank,
        "world_size": joined.world_size,
        "fence": joined.fence,
        "reason": visible(joined.reason),
        "digest": joined.digest,
        "master": joined.master,
        "master_reason": visible(joined.master_reason),
        "worker_token": joined.worker_token,
        "store_port": joined.store_port,
    }


def participants(rows: list[MemberStatus]) -> list[Member]:
    """Return the members that have a rank."""
    return [
        Member(row.node_id, row.name, row.group_rank, row.address)
        for row in rows
        if row.group_rank is not None
    ]
