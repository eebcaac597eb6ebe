"""What a member knows of a generation, shared by both client classes."""

from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec.structs import replace

from rdzv import arguments
from rdzv.engine import engine
from rdzv.engine.dispatch import call_listener, start_listener
from rdzv.engine.latch import Latch
from rdzv.operations import BarrierKind
from rdzv_proto.messages import Address, Ended, Fence, Joined, MemberStatus, View
from rdzv_proto.text import visible


class Lifetime:
    """What the server has said about one generation.

    The engine's thread refers to this and not to the generation, so a client that the program has dropped
    can be collected.

    Args:
        fence: of the generation.
        joins: the member is a node. A worker cannot let newcomers in; its agent does that.
    """

    def __init__(self, fence: Fence, *, joins: bool) -> None:
        self._fence, self._joins = fence, joins
        self.waiting = 0
        self.ended: Latch[Ended] = Latch()
        self.over: Latch[Ended] = Latch()
        engine.tell(self)

    def see(self, view: View) -> None:
        """Take a view: of this generation, or of a later one (then this one has ended)."""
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
            reason = visible(view.reason) or "more nodes want in"
            self.ended.set(Ended(kind="scale_up", reason=reason))

    def end(self, ended: Ended) -> None:
        """The generation is over. The first reason stays."""
        self.ended.set(ended)
        self.over.set(ended)

    def forked(self) -> None:
        """A child hears nothing from the server, so it must not wait. Listeners belong to the parent."""
        self.ended.cancel_all()
        self.over.cancel_all()
        self.end(Ended(kind="disconnected", reason=engine.reason()))


class Follower:
    """Passes the views of an engine to the client's newest generation."""

    def __init__(self) -> None:
        self.lifetime: Lifetime | None = None
        self.keep_open: object = None
        """Keeps a participant's client from being collected, which would end the generation for all."""

    def see(self, view: View) -> None:
        """Take a view."""
        lifetime = self.lifetime
        if lifetime is not None:
            lifetime.see(view)
            if lifetime.over.is_set() and lifetime is self.lifetime:
                self.keep_open = None


class EndedFlag:
    """Is set when the generation ends, with the one reason for it.

    Waiting blocks the calling thread; in asyncio code use `AsyncGeneration.wait_ended`.

    Args:
        end: the state behind the flag.
        owner: stays alive as long as the flag is in use, and keeps the client open.
    """

    def __init__(self, end: Latch[Ended] | None = None, owner: object = None) -> None:
        self._end: Latch[Ended] = end or Latch()
        self._owner = owner

    def __bool__(self) -> bool:
        return self._end.is_set()

    def is_set(self) -> bool:
        """True once the generation has ended."""
        return self._end.is_set()

    def wait(self, timeout: float | None = None) -> bool:
        """Block until it has ended, or for `timeout` seconds; True if it has."""
        return self._end.wait(None if timeout is None else arguments.seconds(timeout))

    @property
    def kind(self) -> str:
        """`lost`, `failed`, `scale_up`, …; empty while the generation lives."""
        return "" if self._end.value is None else self._end.value.kind

    @property
    def reason(self) -> str:
        """One sentence: who, why, when; empty while the generation lives."""
        return "" if self._end.value is None else self._end.value.reason

    def set(self, ended: Ended) -> None:
        """Set the flag in this process; the first reason stays."""
        self._end.set(ended)

    def when_set(self, listener: Callable[[], object]) -> None:
        """Call a listener once the flag is set, on a thread of its own: it may block and use the client.

        If the flag is set already, the listener is called here. What it raises is logged.
        """
        arguments.function(listener, "listener")
        if self:
            call_listener(listener)
        else:  # The reference to the flag keeps the client open for the listener.
            self._end.then(lambda: self._start(listener))

    def _start(self, listener: Callable[[], object]) -> None:
        start_listener(listener)


@dataclass(frozen=True)
class Member:
    """A participant of a generation."""

    node_id: str
    name: str
    rank: int
    """Group rank."""
    address: Address


@dataclass
class GenerationState:
    """One agreed membership, as one of its members sees it."""

    run: str
    rank: int
    """Group rank of a node; global rank of a worker."""
    world_size: int
    """Nodes for a node; workers for a worker."""
    fence: Fence
    reason: str = ""
    """The quorum decision in one sentence."""
    digest: bytes = b""
    """Of the member table: equal on all members."""
    master: Address = field(default_factory=Address)
    """Address of group rank 0."""
    master_reason: str = ""
    worker_token: bytes = field(default=b"", repr=False)
    store_port: int = 0
    """Where the server serves the workers' store, on the address it was reached at; 0: it does not."""
    barrier_kind: BarrierKind = "nodes"
    """Whom this member meets at barriers: other nodes, or other workers."""

    def __post_init__(self) -> None:
        self.lifetime = Lifetime(self.fence, joins=self.barrier_kind == "nodes")
        self._members: tuple[Member, ...] = ()

    @property
    def ended(self) -> EndedFlag:
        """Is set when it is time to join again: the generation is `over`, or newcomers want in."""
        return EndedFlag(self.lifetime.ended, self)

    @property
    def over(self) -> EndedFlag:
        """Is set when the server has ended the generation. Newcomers who wait do not set it."""
        return EndedFlag(self.lifetime.over, self)

    @property
    def waiting(self) -> int:
        """Nodes that would be admitted if the participants rejoined now; positive after an end."""
        return self.lifetime.waiting

    @property
    def number(self) -> int:
        """Counts the run's generations."""
        return self.fence.generation


def fields_of(run: str, joined: Joined) -> dict[str, object]:
    """The constructor arguments that an assignment gives; texts of the server are escaped, since
    they go into logs."""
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
    """The rows of a member page that have a rank."""
    return [
        Member(row.node_id, row.name, row.group_rank, row.address)
        for row in rows
        if row.group_rank is not None
    ]
