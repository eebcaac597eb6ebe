"""Backpressure for each run, on changes that are not stored and answers that are not sent.

Small requests can cause a lot of both. A run that has too much of either waits until it has less.
Nothing is refused, and heartbeats overtake the waiting requests, so the run keeps its nodes.
"""

import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from rdzv_proto import messages as msg
from rdzv_proto.limits import NCCL_ID_BYTES
from rdzv_server.core.events import Broadcast, Effect, Persist, Release, Send
from rdzv_server.core.requests import HANDLERS, QUERIES
from rdzv_server.core.state.quotas import text_bytes
from rdzv_server.core.state.sessions import Role
from rdzv_server.net.pacing import GAP_S, SOCKETS_PER_TURN, Action, Debts, Pace, Share

UNSENT_BYTES_MAX = 128 << 20
"""A run's unsent answers may fill a 10 Gbit/s link for 100 ms. Two dozen clients that stop reading
stay below this, so the others need not wait until those are dropped.
"""

UNSTORED_BYTES_MAX = 4 << 20
"""This limits a run's changes and the answers that wait for them. Other runs wait for the same
commit, and etcd needs about half a second for this much.
"""

OVERDRAWN_BYTES = 16 << 20
"""Beyond this much unstored, a run gets no new sessions and its urgent requests wait too. Otherwise
it could write without limit through new connections. This leaves room for thousands of joins.
"""

ABANDONED_HELLOS_MAX = 256
"""This many new clients of a run may be gone before their sessions are stored. They count against
no quota of connections, so their records would pile up behind a slow commit.
"""

PILED_BYTES_MAX = 64 << 20
"""Pushes and small answers never wait, so they pile up behind full sockets. A run may have this
much, which is a few pushes of the longest texts for each node of the largest world.
"""

WRITE_BYTES_PER_S, WRITE_BURST_BYTES = 512 << 10, 128 << 20
"""etcd keeps old versions for up to ten minutes with the advised compaction, and has room for 8 GiB
as advised. With staged commits and bundles, a record takes up to five times its size there.
At this rate a run then fills about a quarter of it. The burst is twice what its keys can hold.
"""

INPUT_BYTES_MAX = 256 << 20
"""A run's requests that are incomplete or wait for their turn: four times what its keys can hold.
Waiting for room would not help here, because half a frame frees its memory only by growing.
"""

INPUT_FREE_BYTES = 16 << 10
"""A connection with less input is not counted and never cut, so heartbeats always get through."""

BURST_CUTS = 2 * SOCKETS_PER_TURN
"""After this many cuts for input in one turn, the run's other sockets take turns. The loop would
otherwise read all of them first, and 256 KB from each of 17,000 takes seconds.
"""

BULK_KEYS = 256
"""A request that changes more keys is a bulk write. One alone can far exceed its run's limit, so
the bulk writes of all runs also share one room. Otherwise a commit would hold one from every run.
"""

ITEM_BYTES = 1_000
"""Each record or waiting answer counts this much extra, because storage takes time per record."""

ROW_BYTES = 100
"""The memory overhead of a row in a page."""

ANSWER_BYTES = 500
"""A waiting answer counts twice its memory, because each full collection has to visit it."""

MEMBER_BYTES = 300
"""The overhead of a member's row, which has many more fields than other rows."""

RECIPIENT_BYTES = 64
"""Each recipient of a message counts this much, because the answers of other runs wait behind it.
A run that is overdrawn then has a quarter of a million, which take 0.2 s.
"""

SMALL_BYTES_MAX = 4_096
"""This much unsent output costs less than its connection, and need not be counted."""

COPIED_BYTES_MAX = 256
"""A value or text of this size costs less than a waiting request, so each may get its own copy."""

REPORTS = frozenset((msg.ServerStatus, msg.Runs, msg.GenerationStatus, msg.HistoryPage))

REPORT_BYTES = 512 << 10
"""Behind a commit, each of those answers counts as a page of the longest texts."""

UNPINNED_AT_ONCE_MAX = 64
"""A closed connection's waiting answers may name millions of values. Later turns free the rest."""

PACED = frozenset(QUERIES) | frozenset(
    kind
    for kind in HANDLERS[Role.NODE]
    if kind is msg.Barrier or kind.op.startswith(("kv_", "nccl_"))
)
"""These requests wait for room. Joins and leaves do not, because a world must form in time."""

URGENT_MAX = 4
"""A connection may send this many other requests while its run has no room, and then they wait too.
A node needs that many to join and to report its workers.
"""

MOSTLY_SMALL = frozenset((msg.Error, msg.NcclIds, msg.KvMissing))
ONE_VALUE = (msg.KvValue, msg.KvSwapped)
MAY_BE_LARGE = frozenset(
    (*ONE_VALUE, *MOSTLY_SMALL, *REPORTS, msg.KvValues, msg.KvPage, msg.MemberPage, msg.Released)
)


Answer = msg.AnyReply | msg.AnyPush | bytes
"""An answer that waits may be encoded already."""


class Room:
    """A limit on bytes, with a queue of steps that wait for it. One step may overshoot it."""

    def __init__(self, pace: Pace, share: Share, bytes_max: int) -> None:
        self._pace, self._share, self._bytes_max = pace, share, bytes_max
        self.used = 0
        self.full = False
        """New work must join the queue."""
        self.times_full = 0
        self._waiting: dict[Action, None] = {}
        self._scheduled = False

    @property
    def exceeded(self) -> bool:
        """True if even the head of the queue must wait."""
        return self.used > self._bytes_max

    def add(self, size: int) -> None:
        """Take bytes; a negative number gives them back."""
        self.used += size
        self._changed()

    def wait(self, step: Action) -> None:
        """Call `step` once, when there is room."""
        self._waiting[step] = None
        self._changed()

    def hold(self, held: bool) -> None:
        """Fill the room so that all steps wait, or undo that once."""
        self.add((self._bytes_max + 1) * (1 if held else -1))

    def pause(self, for_s: float) -> None:
        self.hold(True)
        self._pace.later(for_s, partial(self.hold, False))

    def cancel(self, step: Action) -> None:
        self._waiting.pop(step, None)
        self._changed()

    def _serve(self) -> None:
        """Run waiting steps while there is room and the share of this turn lasts."""
        pace, share = self._pace, self._share
        try:
            while self._waiting and not self.exceeded:
                pace.begin()
                if pace.left_s(share) <= 0 or not self._waiting:
                    break
                step = next(iter(self._waiting))
                del self._waiting[step]
                pace.spend(share, step)
        finally:
            self._scheduled = False
            self._changed()

    def _changed(self) -> None:
        over = self.exceeded
        was_full, self.full = self.full, over or bool(self._waiting)
        self.times_full += self.full and not was_full
        if self._waiting and not over and not self._scheduled:
            self._scheduled = True
            self._pace.defer(self._share, self._serve)


class Pinned:
    """Counts the memory of waiting answers, which can keep overwritten values alive.

    A value that many answers share counts once.
    """

    def __init__(self) -> None:
        self.used = 0
        self._holders: dict[int, int] = {}

    def change(self, message: Answer, by: int) -> None:
        """Count an answer that begins to wait (1) or stops waiting (-1)."""
        values = _values(message)
        self.used += by * (ANSWER_BYTES + (_rows_bytes(message) or 8 * len(values)))
        for value in filter(None, values):
            before = self._holders.pop(id(value), 0)
            if after := before + by:
                self._holders[id(value)] = after
            if not (before and after):
                size = text_bytes(value) if isinstance(value, str) else len(value)
                self.used += by * (ROW_BYTES + size)


def _values(message: Answer) -> Sequence[bytes | str | None]:
    match message:
        case bytes():
            return (message,)
        case msg.KvValue(value=value) | msg.KvSwapped(value=value):
            return (value,)
        case msg.KvValues():
            return message.values
        case msg.KvPage():
            return [one for entry in message.entries for one in (entry.key, entry.value)]
        case msg.MemberPage():  # Its nodes may have left.
            return [text for row in message.members for text in _texts(row)]
        case msg.Released():
            return message.payloads
        case msg.NcclIds():
            return message.ids
        case msg.KvMissing():
            return message.keys
        case msg.Error():
            return (message.message,)
        case _:
            return ()


def _texts(row: msg.MemberStatus) -> Iterable[str]:
    yield from (row.node_id, row.name, row.client, row.domain, row.address.host)
    for interface in row.address.interfaces:
        yield from (interface.use, interface.name, interface.address)


def carried_bytes(message: msg.AnyReply | msg.AnyPush) -> int:
    """Estimate the size of an answer that is `MOSTLY_SMALL`."""
    if isinstance(message, msg.NcclIds):
        return NCCL_ID_BYTES * (len(message.ids) + len(message.mint))
    if isinstance(message, msg.KvMissing):
        return sum(ROW_BYTES + text_bytes(key) for key in message.keys)
    return text_bytes(message.message) if isinstance(message, msg.Error) else 0


class Backlog:
    """The limits for a run's sessions, its stores or its tools."""

    def __init__(self, pace: Pace, share: Share, bulk: Room) -> None:
        self._pace, self._share = pace, share
        self.unsent = Room(pace, share, UNSENT_BYTES_MAX)
        self.unstored = Room(pace, share, UNSTORED_BYTES_MAX)
        self.abandoned = Room(pace, share, ABANDONED_HELLOS_MAX)
        """This counts hellos instead of bytes."""
        self.pinned = Pinned()
        self.input_bytes = self.piled_bytes = self._cuts = 0
        self.readers: dict[int, Action] = {}
        """Each connection's way to put off its next read, unless that is put off already."""
        self.held = False
        """The core is in the middle of one of its requests, so all but heartbeats wait."""
        self.bulk = bulk
        self._bulk_steps: dict[Action, None] = {}

    @property
    def overdrawn(self) -> bool:
        return self.unstored.used > OVERDRAWN_BYTES

    def add(self, size: int) -> None:
        """Count unstored bytes. Whoever will give them back keeps this backlog alive."""
        self.unstored.add(size)

    def note_input_cut(self) -> None:
        if not self._cuts:
            self._pace.later(0.0, self._forget_cuts)
        self._cuts += 1
        if self._cuts == BURST_CUTS:
            readers, self.readers = self.readers, {}
            for put_off in readers.values():
                put_off()

    def _forget_cuts(self) -> None:
        self._cuts = 0

    def hold(self, portion: Action, unfinished: Callable[[], bool]) -> None:
        """Hold back the run's requests, and use its turns to finish some work in portions."""

        def step() -> None:
            try:
                self._pace.spend(self._share, portion)
            finally:  # A bug in one portion must not block the run forever.
                self.held = unfinished()
                if self.held:
                    self._pace.defer(self._share, step)
                else:
                    self.unstored.hold(False)

        self.held = True
        self.unstored.hold(True)
        self._pace.defer(self._share, step)

    def unpin(self, answers: list[Answer]) -> None:
        """Stop counting answers that will never be sent."""
        left = UNPINNED_AT_ONCE_MAX
        while answers and (left := left - 1 - len(_values(answers[-1]))) >= 0:
            self.pinned.change(answers.pop(), -1)
        if answers:
            self._pace.spend_later(self._share, partial(self._unpin_next, answers))

    def _unpin_next(self, answers: list[Answer]) -> None:
        self.pinned.change(answers.pop(), -1)
        if answers:
            self._pace.spend_later(self._share, partial(self._unpin_next, answers))

    def wait_for_bulk(self, step: Action) -> None:
        """Queue a bulk write. A run holds one place in the shared queue, so runs take turns."""
        self._bulk_steps[step] = None
        self.bulk.wait(self._next_bulk)

    def cancel(self, step: Action) -> None:
        self.unsent.cancel(step)
        self.unstored.cancel(step)
        self._bulk_steps.pop(step, None)

    def _next_bulk(self) -> None:
        """The shared room is a line of its own. A run that had to get through that of the heavy
        runs at the same moment might never write.
        """
        if self._pace.is_in_debt(self._share):  # The room does not know whose time it uses.
            self._pace.defer(self._share, partial(self.bulk.wait, self._next_bulk))
        elif self._bulk_steps:
            step = next(iter(self._bulk_steps))
            del self._bulk_steps[step]
            if self._bulk_steps:
                self.bulk.wait(self._next_bulk)
            self._pace.spend(self._share, step)
            if self._pace.is_in_gap:
                self.bulk.pause(GAP_S)


class Overtaking:
    """Lets a few urgent requests of one connection pass each time that its run's room is full."""

    __slots__ = ("_count", "_times_full")

    def __init__(self) -> None:
        self._times_full = self._count = 0

    def allows(self, backlog: Backlog) -> bool:
        room = backlog.unstored
        if not room.full:
            return True
        self._count = self._count + 1 if self._times_full == room.times_full else 1
        self._times_full = room.times_full
        return self._count <= URGENT_MAX and not backlog.overdrawn


class Backlogs:
    """The backlogs of all runs. Each lives as long as a connection refers to it."""

    def __init__(self, pace: Pace) -> None:
        self._pace = pace
        self._bulk = Room(pace, Share(), UNSTORED_BYTES_MAX)
        self._by_run = weakref.WeakValueDictionary[tuple[str, bool], Backlog]()

    def hold_bulk(self, held: bool) -> None:
        """Fill or free the room for bulk writes, while the storage still works on the last one."""
        self._bulk.hold(held)

    def of(self, run: str, share: Share, *, stores: bool = False) -> Backlog | None:
        """Return the backlog of a run or of its tools. The shared store has none."""
        if not run:
            return None
        backlog = self._by_run.get((run, stores))
        if backlog is None:
            backlog = self._by_run[run, stores] = Backlog(self._pace, share, self._bulk)
        return backlog

    def takes_sessions(self, run: str) -> bool:
        backlog = self._by_run.get((run, False))
        return backlog is None or not (backlog.overdrawn or backlog.abandoned.exceeded)


class WriteRate:
    """Slows down a run that would fill a storage which keeps every version of a record."""

    def __init__(self, pace: Pace) -> None:
        self._pace, self._debts = pace, Debts()

    def charge(self, run: str, backlog: Backlog, effects: Iterable[Effect]) -> bool:
        """Keep what is beyond the rate in the run's room until it is due. Return True if any is."""
        changes = (one.changes for one in effects if isinstance(one, Persist))
        size = sum(map(_stored_bytes, changes))
        if not size:
            return False
        owed_s = self._debts.add(run, size / WRITE_BYTES_PER_S, self._pace.now())
        if (early_s := owed_s - WRITE_BURST_BYTES / WRITE_BYTES_PER_S) > 0:
            backlog.unstored.add(size)
            self._pace.later(early_s, lambda: backlog.unstored.add(-size))
        return early_s > 0


def _stored_bytes(changes: Mapping[bytes, bytes | None]) -> int:
    """A write also pays for its deletion, which stores the key again and may have no payer."""
    return sum(
        ROW_BYTES + (len(key) if record is None else 2 * len(key) + len(record))
        for key, record in changes.items()
    )


def write_s(changes: Mapping[bytes, bytes | None]) -> float:
    """Return how long a run needs to write this at its rate."""
    return _stored_bytes(changes) / WRITE_BYTES_PER_S


def is_bulk(message: msg.AnyRequest) -> bool:
    return isinstance(message, (msg.KvMultiSet, msg.KvDelete)) and len(message.keys) > BULK_KEYS


def has_shared_result(message: msg.AnyRequest) -> bool:
    """A shared result never waits for room, so the requests that make it large must."""
    if isinstance(message, msg.NcclGet):
        return message.n_ids > 1
    return isinstance(message, msg.Barrier) and bool(message.payload)


def weight(effects: Iterable[Effect]) -> int:
    """Estimate the bytes that one request's effects hold while they wait for a commit."""
    size = ITEM_BYTES
    for effect in effects:
        if isinstance(effect, Persist):
            for key, record in effect.changes.items():
                size += ITEM_BYTES + len(key) + len(record or b"")
        elif isinstance(effect, Broadcast):
            size += RECIPIENT_BYTES * len(effect.conns)
        elif isinstance(effect, Release):
            size += RECIPIENT_BYTES * len(effect.to)
        elif isinstance(effect, Send):
            size += RECIPIENT_BYTES + _own_bytes(effect.message)
    return size


def _own_bytes(message: msg.AnyReply | msg.AnyPush) -> int:
    """An answer shares its values with the state."""
    if type(message) is msg.Notice:
        return text_bytes(message.message)
    if type(message) is msg.MemberPage:  # With more, a large job's pages would need many commits.
        return ROW_BYTES * len(message.members)
    return carried_bytes(message) if type(message) in MOSTLY_SMALL else _rows_bytes(message)


def _rows_bytes(message: Answer) -> int:
    """Estimate the memory of what was built for this answer alone."""
    if type(message) is msg.KvValues:
        return 8 * len(message.values)
    if type(message) is msg.KvPage:
        return ROW_BYTES * len(message.entries)
    if type(message) is msg.MemberPage:
        return MEMBER_BYTES * len(message.members)
    return REPORT_BYTES if type(message) in REPORTS else 0
