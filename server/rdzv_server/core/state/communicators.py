"""The NCCL unique ids of a generation, and the ranks that mint and fetch them.

An attempt to create a communicator goes OPEN → MINTING → PUBLISHED → SPENT, and can become FAILED
at any point before that. When it ends, its ids are dropped and only names and counts remain.

An id is a secret, because its first eight bytes are all that guards NCCL's bootstrap. Messages and
logs show only its fingerprint and the address of its root.
"""

import enum
import hashlib
import ipaddress
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice

import msgspec
from msgspec import Struct

from rdzv_proto import limits
from rdzv_proto.addresses import host_port
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.state.int_map import IntMap
from rdzv_server.core.state.keys import Waiter
from rdzv_server.core.state.paged import Paged
from rdzv_server.core.state.quotas import BoundedTable, shrunk, text_bytes
from rdzv_server.core.state.records import Key, StoredSeen
from rdzv_server.core.state.refusal import Refused

ATTEMPTS_KEPT = 4
"""This many finished attempts of a communicator are kept. Older ones only raise `Group.floor`."""

ATTEMPT_BYTES = 3_000
ID_BYTES = 250
RANK_BYTES = 550
WAIT_BYTES = 650
NEXT_BYTES = 100
"""The memory of an attempt, of each of its ids, ranks and waits, and of a `Group.next` entry."""

SHOWN_MAX = 8
"""Messages name at most this many ranks, because people do not read longer lists."""

IDS_SEEN_MAX = 65_536
"""This many fingerprints are kept for each run, which covers days of communicators."""

COMM_ID_MAGIC = 0x0280028002800280
"""`ncclGetUniqueId` returns this magic if NCCL_COMM_ID is set. It starts no root in that case."""

_AF_INET, _AF_INET6 = 2, 10
"""These are the Linux values. An id holds a Linux `sockaddr`, whatever the server runs on."""


class Root(Struct, frozen=True):
    """The address in a unique id, to which the ranks of the communicator connect."""

    host: str = ""
    """Empty if the address family is unknown."""
    port: int = 0

    @property
    def known(self) -> bool:
        return bool(self.host)

    @property
    def loopback(self) -> bool:
        return self.known and ipaddress.ip_address(self.host).is_loopback

    def __str__(self) -> str:
        if not self.known:
            return "root of an unknown address family"
        return host_port(self.host, self.port)


def digest(raw: bytes) -> bytes:
    """Return a fingerprint that identifies an id without revealing it."""
    return hashlib.sha256(raw).digest()


def show(raw: bytes) -> str:
    """Describe an id for the log."""
    return f"sha256 {digest(raw).hex()[:8]} at {root_of(raw)}"


def root_of(raw: bytes) -> Root:
    """Parse the root's address from an id of the right size."""
    family = int.from_bytes(raw[8:10], "little")
    port = int.from_bytes(raw[10:12], "big")
    if family == _AF_INET:
        return Root(str(ipaddress.IPv4Address(raw[12:16])), port)
    if family == _AF_INET6:
        address = ipaddress.IPv6Address(raw[16:32])
        return Root(str(address.ipv4_mapped or address), port)
    return Root()


def check(raw: bytes) -> None:
    """Refuse an id that is malformed or certainly unreachable, without quoting its secret."""
    if len(raw) != limits.NCCL_ID_BYTES:
        raise Refused(
            ErrorCode.MALFORMED,
            f"a unique id has {limits.NCCL_ID_BYTES} bytes, this one has {len(raw)}",
            "Pass the whole ncclUniqueId, as raw bytes.",
        )
    if not any(raw):
        raise Refused(
            ErrorCode.MALFORMED,
            f"the unique id is {limits.NCCL_ID_BYTES} zero bytes: it was never minted",
            "Check the return code of ncclGetUniqueId on the minter.",
        )
    if int.from_bytes(raw[:8], "little") == COMM_ID_MAGIC:
        raise Refused(
            ErrorCode.UNROUTABLE_ROOT,
            "NCCL_COMM_ID is set on the minter: its unique id names that address and nothing "
            "listens there",
            "Unset NCCL_COMM_ID on the minter (check nccl.conf too).",
        )
    root = root_of(raw)
    if root.known and root.port == 0:
        raise Refused(
            ErrorCode.UNROUTABLE_ROOT,
            f"the unique id's root has port 0 (at {root.host}): nothing listens there",
            "Mint the id with ncclGetUniqueId on the minter.",
        )


class AttemptState(enum.Enum):
    """The progress of an attempt."""

    OPEN = "open"
    MINTING = "minting"
    """A rank was asked to mint."""
    PUBLISHED = "published"
    SPENT = "spent"
    """All ranks are ready."""
    FAILED = "failed"

    @property
    def over(self) -> bool:
        return self is AttemptState.SPENT or self is AttemptState.FAILED


class Shape(Struct, frozen=True):
    """The parameters on which all ranks of a communicator must agree."""

    nranks: int
    n_ids: int
    minter: int | None
    """The rank that mints all ids. With None, the first rank of each block mints one."""

    @staticmethod
    def of(nranks: int, n_ids: int, minter: int | None) -> Shape:
        """Validate the parameters. Rank 0 mints a single id unless another minter is given."""
        if n_ids > nranks:
            raise Refused(
                ErrorCode.MALFORMED, f"{n_ids} ids for {nranks} ranks: at most one for each rank"
            )
        if minter is not None and minter >= nranks:
            raise Refused(
                ErrorCode.MALFORMED, f"minter {minter} is not among the ranks 0 to {nranks - 1}"
            )
        return Shape(nranks, n_ids, 0 if minter is None and n_ids == 1 else minter)

    def minter_of(self, index: int) -> int:
        """Return the rank that mints an id: the first of the block that connects to its root."""
        if self.minter is not None:
            return self.minter
        size, larger = divmod(self.nranks, self.n_ids)
        return index * size + min(index, larger)

    def slots(self, rank: int) -> list[int]:
        """Return the indexes of the ids that a rank must mint."""
        if self.minter is not None:
            return list(range(self.n_ids)) if rank == self.minter else []
        size, larger = divmod(self.nranks, self.n_ids)
        in_larger = larger * (size + 1)
        index = rank // (size + 1) if rank < in_larger else larger + (rank - in_larger) // size
        return [index] if self.minter_of(index) == rank else []

    def __str__(self) -> str:
        minter = "" if self.minter in (None, 0) else f", minter {self.minter}"
        return f"nranks {self.nranks}, n_ids {self.n_ids}{minter}"


class Rank(Struct):
    """A rank of a communicator that asked for its ids."""

    session_id: int
    who: str
    """The process, as messages name it."""
    host: str
    asked_at: float
    mint_asked_at: float | None = None
    """The time at which it was asked to mint."""
    fetched: bool = False
    ready: bool = False


class IdWait(Struct, frozen=True):
    """A request that waits for ids."""

    waiter: Waiter
    rank: int
    timeout_s: float


@dataclass(slots=True, eq=False)
class Attempt:
    """One attempt to create a communicator."""

    group: str
    number: int
    serial: int
    """Identifies its deadline."""
    shape: Shape
    by: str
    """The rank that set the shape. A refusal names it."""
    opened_at: float
    init_timeout_s: float
    version: int = 0
    version_by: str = ""
    state: AttemptState = AttemptState.OPEN
    since: float = 0.0
    """The time of the last change of state."""
    ids: list[bytes] = field(default_factory=list, repr=False)
    """An id that is not minted yet is empty. The list is cleared when the attempt ends."""
    digests: list[bytes] = field(default_factory=list, repr=False)
    ranks: IntMap[Rank] = field(default_factory=IntMap)
    of_session: dict[int, list[int]] = field(default_factory=dict)
    """Ranks by session id."""
    gone: IntMap[str] = field(default_factory=IntMap)
    """Ranks whose process was lost before the ids were published."""
    hosts: Counter[str] = field(default_factory=Counter)
    """The number of known ranks on each host."""
    loopback: str = ""
    """A root that only its own host can reach."""
    unready: int = 0
    """The number of ranks that are not ready, including those that never asked."""
    waits: dict[Waiter, IdWait] = field(default_factory=dict)
    failure: Refused | None = None
    holders: Paged = field(default_factory=Paged)
    """The session of each rank that has fetched the ids, until the attempt ends."""
    revoked: Paged = field(default_factory=Paged)
    """Its keys are the sessions that hold ids of this failed attempt and have not confirmed it."""
    texts_bytes: int = 0
    """The memory of the names and reasons that clients have caused."""

    @property
    def part(self) -> Key:
        return ("nccl_attempt", self.group, self.number)

    def parts(self) -> Iterator[Key]:
        """Yield the keys of its records, without the run id."""
        yield self.part
        for kind, table in (("nccl_holders", self.holders), ("nccl_revoked", self.revoked)):
            yield from ((kind, self.group, self.number, page) for page in range(len(table.pages)))

    @property
    def to_mint(self) -> list[int]:
        """The indexes of the first `SHOWN_MAX` missing ids."""
        found: list[int] = []
        for _ in range(min(self.unminted, SHOWN_MAX)):
            found.append(self.digests.index(b"", found[-1] + 1 if found else 0))
        return found

    @property
    def unminted(self) -> int:
        return self.digests.count(b"")

    def size(self) -> int:
        """Estimate its memory use in bytes."""
        ranks = RANK_BYTES * (len(self.ranks) + len(self.gone)) + self.texts_bytes
        return ATTEMPT_BYTES + ID_BYTES * self.shape.n_ids + ranks + WAIT_BYTES * len(self.waits)

    def count(self, flag: str) -> int:
        """Count the ranks that are `fetched` or `ready`."""
        return sum(getattr(rank, flag) for rank in self.ranks.values())

    def without(self, flag: str) -> tuple[list[int], int]:
        """Return the first ranks that are not `asked`, `fetched` or `ready`, and their total."""

        def lacks(number: int) -> bool:
            rank = self.ranks.get(number)
            return rank is None or not (flag == "asked" or getattr(rank, flag))

        nranks, have = self.shape.nranks, len(self.ranks) if flag == "asked" else self.count(flag)
        return list(islice(filter(lacks, range(nranks)), SHOWN_MAX)), nranks - have


class Group(Struct):
    """One communicator's attempts."""

    attempts: dict[int, Attempt] = msgspec.field(default_factory=dict)
    next: Paged = msgspec.field(default_factory=Paged)
    """The first attempt that each rank has not finished."""
    floor: int = 0
    """Attempts below this number have ended and are forgotten."""

    def parts(self, name: str) -> Iterator[Key]:
        """Yield the keys of its records, without the run id."""
        yield ("nccl", name)
        yield from (("nccl_next", name, page) for page in range(len(self.next.pages)))
        for attempt in self.attempts.values():
            yield from attempt.parts()

    def size(self) -> int:
        """Estimate its memory use in bytes."""
        return NEXT_BYTES * len(self.next) + sum(
            attempt.size() for attempt in self.attempts.values()
        )


class Communicators:
    """The communicators of one generation."""

    def __init__(self) -> None:
        self.groups: dict[str, Group] = {}
        self.changed: dict[Key, None] = {}
        """The parts whose records must still be written or removed."""
        self.revoked: dict[int, dict[tuple[str, int], None]] = {}
        """The (communicator, attempt) of each session's unconfirmed revocations, oldest first."""
        self.due: dict[int, dict[tuple[str, int], None]] = {}
        """Those of them that were not repeated since the session resumed."""
        self._active: dict[int, Attempt] = {}
        self._waits: dict[Waiter, Attempt] = {}
        self._serial = 0
        self.bytes_used = 0

    def attempts(self) -> list[Attempt]:
        """Return all attempts that are kept, oldest group first."""
        return [one for group in self.groups.values() for one in group.attempts.values()]

    def active(self) -> list[Attempt]:
        """Return the attempts that have not ended, oldest first."""
        return list(self._active.values())

    def by_serial(self, serial: int) -> Attempt | None:
        return self._active.get(serial)

    def find(self, group: str, number: int) -> Attempt | None:
        known = self.groups.get(group)
        return None if known is None else known.attempts.get(number)

    def attempt_of(self, group: str, rank: int) -> int:
        """Return the default attempt of a rank, which is the first one that it has not finished."""
        known = self.groups.get(group)
        return 0 if known is None else max(known.next.get(rank, 0), known.floor)

    def forgotten(self, group: str, number: int) -> bool:
        known = self.groups.get(group)
        return known is not None and number < known.floor

    def restore(self, name: str, group: Group) -> None:
        self.groups[name] = group
        self.bytes_used += group.size()
        self.changed.update(dict.fromkeys(group.parts(name)))
        for attempt in group.attempts.values():
            self.revoke(attempt, list(attempt.revoked))

    def reserve(self, group: str) -> None:
        """Make room for a request by evicting finished communicators, or raise `Refused`."""
        finished = self._finished(but=group)
        while self.bytes_used >= limits.NCCL_BYTES_MAX:
            if not self._drop_next(finished):
                raise Refused(
                    ErrorCode.LIMIT_EXCEEDED,
                    f"communicator {group!r}: the communicators of this generation take "
                    f"{limits.NCCL_BYTES_MAX} bytes of the server's memory, which is the limit",
                    "Create fewer communicators at a time.",
                )

    def open(self, attempt: Attempt) -> Attempt:
        """Add a new attempt, or raise `Refused` if there are too many."""
        if len(self._active) >= limits.NCCL_GROUPS_MAX:
            raise Refused(
                ErrorCode.LIMIT_EXCEEDED,
                f"{limits.NCCL_GROUPS_MAX} communicators of this generation are being created",
            )
        group = self.groups.get(attempt.group)
        if group is None:
            self._make_room()
            group = self.groups[attempt.group] = Group()
        self._serial += 1
        attempt.serial = self._serial
        attempt.ids = [b""] * attempt.shape.n_ids
        attempt.digests = [b""] * attempt.shape.n_ids
        attempt.unready = attempt.shape.nranks
        group.attempts[attempt.number] = self._active[attempt.serial] = attempt
        self.bytes_used += attempt.size()
        over = [one for one in sorted(group.attempts) if group.attempts[one].state.over]
        for number in over[:-ATTEMPTS_KEPT]:
            self.bytes_used -= group.attempts[number].size()
            self._forget(group.attempts.pop(number))
            group.floor = max(group.floor, number + 1)
        self.changed["nccl", attempt.group] = None
        return attempt

    def enter(self, attempt: Attempt, number: int, rank: Rank) -> Rank:
        """Add a rank or return the known one. Raises `Refused` if another process has it."""
        known = attempt.ranks.get(number)
        if known is None:
            attempt.ranks[number] = known = rank
            if not rank.who.isascii() and rank.session_id not in attempt.of_session:
                self._count_text(attempt, rank.who)  # `RANK_BYTES` covers a plain name.
            attempt.of_session.setdefault(rank.session_id, []).append(number)
            if attempt.gone.pop(number, None) is None:
                self.bytes_used += RANK_BYTES
            attempt.hosts[rank.host] += 1
        elif known.session_id != rank.session_id:
            raise Refused(
                ErrorCode.DUPLICATE_RANK,
                f"rank {number} of communicator {attempt.group!r} is already taken by {known.who}; "
                f"{rank.who} asks for the same rank",
                "Give each process its own rank in the communicator.",
            )
        return known

    def wait(self, attempt: Attempt, wait: IdWait) -> None:
        attempt.waits[wait.waiter] = wait
        self._waits[wait.waiter] = attempt
        self.bytes_used += WAIT_BYTES

    def waiters(self) -> list[Waiter]:
        return list(self._waits)

    def drop(self, waiter: Waiter) -> tuple[Attempt, IdWait] | None:
        attempt = self._waits.pop(waiter, None)
        if attempt is None:
            return None
        self.bytes_used -= WAIT_BYTES
        wait = attempt.waits.pop(waiter)
        attempt.waits = shrunk(attempt.waits)
        return attempt, wait

    def minting(self, attempt: Attempt, at: float) -> None:
        attempt.state, attempt.since = AttemptState.MINTING, at
        self.changed[attempt.part] = None

    def fetch(self, attempt: Attempt, number: int) -> None:
        """Note that a rank is given the ids."""
        rank = attempt.ranks[number]
        if not rank.fetched:
            rank.fetched = True
            page = attempt.holders.put(number, rank.session_id)
            self.changed["nccl_holders", attempt.group, attempt.number, page] = None

    def revoke(self, attempt: Attempt, session_ids: list[int]) -> None:
        """Note that these sessions must learn of the attempt's failure."""
        name = (attempt.group, attempt.number)
        for session_id in session_ids:
            self.changed[("nccl_revoked", *name, attempt.revoked.put(session_id, 0))] = None
            self.revoked.setdefault(session_id, {})[name] = None

    def confirm(self, attempt: Attempt, session_id: int) -> None:
        """Note that a session needs no revocation any more."""
        if session_id in attempt.revoked:
            name = (attempt.group, attempt.number)
            self.changed[("nccl_revoked", *name, attempt.revoked.remove(session_id))] = None
            for table in (self.revoked, self.due):
                if names := table.pop(session_id, None):
                    names.pop(name, None)
                    if names:
                        table[session_id] = shrunk(names)

    def take_due(self, session_id: int, count: int) -> list[Attempt]:
        """Return the attempts of the newest revocations that are due, oldest first."""
        due = self.due.pop(session_id, {})
        names = [due.popitem()[0] for _ in range(min(count, len(due)))]
        if due:
            self.due[session_id] = shrunk(due)
        return [attempt for name in reversed(names) if (attempt := self.find(*name))]

    def put(self, attempt: Attempt, index: int, raw: bytes, at: float) -> bool:
        """Add an id. Returns True if it was the last missing one."""
        attempt.ids[index], attempt.digests[index] = raw, digest(raw)
        root = root_of(raw)
        if root.loopback:
            attempt.loopback = str(root)
        if attempt.unminted:
            return False
        attempt.state, attempt.since = AttemptState.PUBLISHED, at
        return True

    def release(self, attempt: Attempt, session_id: int, text: str) -> None:
        """Free the ranks of a lost process, so that another one can take them."""
        self._count_text(attempt, text)
        for number in attempt.of_session.pop(session_id, ()):
            rank = attempt.ranks.pop(number)
            attempt.gone[number] = text
            attempt.hosts[rank.host] -= 1
            if not attempt.hosts[rank.host]:
                del attempt.hosts[rank.host]

    def ready(self, attempt: Attempt, number: int) -> bool:
        """Mark a rank as ready. Returns True if it was the last one."""
        rank = attempt.ranks[number]
        attempt.unready -= not rank.ready
        rank.ready = True
        self.finish(attempt, number)
        return not attempt.unready

    def finish(self, attempt: Attempt, number: int) -> None:
        """Move a rank to the next attempt, after it became ready or learned of a failure."""
        group = self.groups[attempt.group]
        if number not in group.next:
            self.bytes_used += NEXT_BYTES
        elif group.next[number] > attempt.number:
            return
        self.changed["nccl_next", attempt.group, group.next.put(number, attempt.number + 1)] = None

    def close(
        self, attempt: Attempt, state: AttemptState, at: float, why: Refused | None = None
    ) -> list[IdWait]:
        """End an attempt, drop its ids and return the requests that still waited."""
        attempt.state, attempt.since, attempt.failure = state, at, why
        self.changed.update(dict.fromkeys(attempt.parts()))
        attempt.ids, attempt.holders = [], Paged()
        self._count_text(attempt, "" if why is None else why.message)
        waits, attempt.waits = list(attempt.waits.values()), {}
        self.bytes_used -= WAIT_BYTES * len(waits)
        for wait in waits:
            del self._waits[wait.waiter]
        self._active.pop(attempt.serial, None)
        return waits

    def _count_text(self, attempt: Attempt, text: str) -> None:
        attempt.texts_bytes += text_bytes(text)
        self.bytes_used += text_bytes(text)

    def _forget(self, attempt: Attempt) -> None:
        self.changed.update(dict.fromkeys(attempt.parts()))
        for session_id in list(attempt.revoked):
            self.confirm(attempt, session_id)

    def _make_room(self) -> None:
        """Evict a finished communicator, so that numbered names cannot fill the memory."""
        if len(self.groups) >= limits.NCCL_GROUPS_MAX and not self._drop_next(self._finished()):
            raise Refused(
                ErrorCode.LIMIT_EXCEEDED,
                f"this generation has {limits.NCCL_GROUPS_MAX} unfinished communicators",
            )

    def _finished(self, but: str = "") -> Iterator[str]:
        """Yield the finished communicators, oldest first. One pass serves many evictions."""
        busy = {but, *(attempt.group for attempt in self._active.values())}
        yield from [name for name in self.groups if name not in busy]

    def _drop_next(self, finished: Iterator[str]) -> bool:
        """Evict a finished communicator. Returns False if there is none."""
        if (name := next(finished, None)) is None:
            return False
        group = self.groups.pop(name)
        self.bytes_used -= group.size()
        self.changed.update(dict.fromkeys(group.parts(name)))
        for attempt in group.attempts.values():
            self._forget(attempt)
        return True


class SeenIds:
    """The fingerprints of used ids, each under the number of its stored record.

    They outlive runs and restarts, because NCCL hangs if an id is used twice.
    """

    def __init__(self) -> None:
        self.by_number: BoundedTable[int, StoredSeen] = BoundedTable()
        self._last = 0
        self._numbers: dict[bytes, int] = {}

    def find(self, digest: bytes) -> StoredSeen | None:
        number = self._numbers.get(digest)
        return None if number is None else self.by_number[number]

    def enter(self, number: int, seen: StoredSeen) -> None:
        self.by_number.add(seen.run, number, seen)
        self._numbers[seen.digest] = number
        self._last = max(self._last, number)

    def add(self, seen: StoredSeen) -> list[int]:
        """Add a fingerprint and return the numbers of the records that change."""
        changed = [self._last + 1]
        self.enter(changed[0], seen)
        for oldest, old in self.by_number.trim(seen.run, IDS_SEEN_MAX):
            del self._numbers[old.digest]
            changed.append(oldest)
        return changed
