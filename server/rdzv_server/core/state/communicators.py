"""The unique ids of one generation's communicators: who asked, who mints, what was handed out.

A record is one attempt to make one communicator. It goes OPEN → MINTING → PUBLISHED → SPENT, or to
FAILED from anywhere before the end. Communicators are held only until it is over, and never again after that:
a spent or failed record keeps names and counts. The requests on it are in `nccl`.

What can be seen of a NCCL unique id from outside: its size, its root's address, its fingerprint.

An id is a secret: its first eight bytes are all that guards the bootstrap. Nothing here puts them into
a text; people are shown the fingerprint and the address of the root.

Which unique ids were taken already: none serves twice, whatever became of its run or of the server since (S18).
"""

import enum
import hashlib
import ipaddress
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.state.keys import Waiter
from rdzv_server.core.state.quotas import BoundedTable
from rdzv_server.core.state.records import StoredSeen
from rdzv_server.core.state.refusal import Refused

COMM_ID_MAGIC = 0x0280028002800280
"""What `ncclGetUniqueId` returns as magic when NCCL_COMM_ID is set; then nobody has started a root."""

_AF_INET, _AF_INET6 = 2, 10
"""As Linux numbers them; the id holds a `sockaddr` of Linux whatever the server runs on."""


@dataclass(frozen=True, slots=True)
class Root:
    """Where the ranks of a communicator report, as far as it can be read."""

    host: str = ""
    """Empty: of a family that is not known here."""
    port: int = 0

    @property
    def known(self) -> bool:
        """It could be read."""
        return bool(self.host)

    @property
    def loopback(self) -> bool:
        """Only processes on the same host can reach it."""
        return self.known and ipaddress.ip_address(self.host).is_loopback

    def __str__(self) -> str:
        if not self.known:
            return "root of an unknown address family"
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def digest(raw: bytes) -> bytes:
    """Tells ids apart without being one."""
    return hashlib.sha256(raw).digest()


def show(raw: bytes) -> str:
    """For the log: fingerprint and root."""
    return f"sha256 {digest(raw).hex()[:8]} at {root_of(raw)}"


def root_of(raw: bytes) -> Root:
    """The root's address in an id of the right size."""
    family = int.from_bytes(raw[8:10], "little")
    port = int.from_bytes(raw[10:12], "big")
    if family == _AF_INET:
        return Root(str(ipaddress.IPv4Address(raw[12:16])), port)
    if family == _AF_INET6:
        address = ipaddress.IPv6Address(raw[16:32])
        return Root(str(address.ipv4_mapped or address), port)
    return Root()


def check(raw: bytes) -> None:
    """Refuse what cannot be an id, or leads nowhere for certain.

    Raises:
        Refused: MALFORMED, UNROUTABLE_ROOT; neither text holds a byte of it.
    """
    if len(raw) != limits.NCCL_ID_BYTES:
        raise Refused(
            ErrorCode.MALFORMED,
            f"a unique id has {limits.NCCL_ID_BYTES} bytes, this one has {len(raw)}",
            "Hand over the whole ncclUniqueId, as raw bytes.",
        )
    if not any(raw):
        raise Refused(
            ErrorCode.MALFORMED,
            f"the unique id is {limits.NCCL_ID_BYTES} zero bytes: it was never minted",
            "Look at the return code of ncclGetUniqueId on the minter.",
        )
    if int.from_bytes(raw[:8], "little") == COMM_ID_MAGIC:
        raise Refused(
            ErrorCode.UNROUTABLE_ROOT,
            "NCCL_COMM_ID is set on the minter: its unique id names that address and nobody "
            "listens there",
            "Unset NCCL_COMM_ID on the minter (also look into nccl.conf).",
        )
    root = root_of(raw)
    if root.known and root.port == 0:
        raise Refused(
            ErrorCode.UNROUTABLE_ROOT,
            f"the unique id's root has port 0 (at {root.host}): nobody listens there",
            "Mint the id with ncclGetUniqueId on the minter.",
        )


ATTEMPTS_KEPT = 4
"""Finished attempts of one communicator that are remembered one by one; older ones only as a number."""

RECORD_BYTES = 3_000
ID_BYTES = 250
RANK_BYTES = 550
WAIT_BYTES = 650
NEXT_BYTES = 100
"""Memory of an attempt; of each of its ids, ranks and waits; and of a rank's count of attempts."""

SHOWN_MAX = 8
"""Ranks that are named one by one; a list that is longer is not read."""


class AttemptState(enum.Enum):
    """Of a record."""

    OPEN = "open"
    MINTING = "minting"
    """A rank was told to mint."""
    PUBLISHED = "published"
    SPENT = "spent"
    """All ranks are ready."""
    FAILED = "failed"

    @property
    def over(self) -> bool:
        """Nothing more can happen to it."""
        return self is AttemptState.SPENT or self is AttemptState.FAILED


@dataclass(frozen=True, slots=True)
class Shape:
    """What all ranks of a communicator must agree on."""

    nranks: int
    n_ids: int
    minter: int | None
    """The rank that mints all ids; None: the first rank of each block mints one."""

    @staticmethod
    def of(nranks: int, n_ids: int, minter: int | None) -> "Shape":
        """A single id is rank 0's to mint, whether that is said or not.

        Raises:
            Refused: MALFORMED; the numbers cannot be those of a communicator.
        """
        if n_ids > nranks:
            raise Refused(
                ErrorCode.MALFORMED, f"{n_ids} ids for {nranks} ranks: at most one for each rank"
            )
        if minter is not None and minter >= nranks:
            raise Refused(
                ErrorCode.MALFORMED, f"minter {minter} is not among the ranks 0 to {nranks - 1}"
            )
        return Shape(nranks, n_ids, 0 if minter is None and n_ids == 1 else minter)

    def leader(self, index: int) -> int:
        """The rank that mints an id: the first of the block of ranks that reports to its root."""
        if self.minter is not None:
            return self.minter
        size, larger = divmod(self.nranks, self.n_ids)
        return index * size + min(index, larger)

    def slots(self, rank: int) -> list[int]:
        """The ids that a rank has to mint."""
        if self.minter is not None:
            return list(range(self.n_ids)) if rank == self.minter else []
        size, larger = divmod(self.nranks, self.n_ids)
        in_larger = larger * (size + 1)
        index = rank // (size + 1) if rank < in_larger else larger + (rank - in_larger) // size
        return [index] if self.leader(index) == rank else []

    def __str__(self) -> str:
        minter = "" if self.minter in (None, 0) else f", minter {self.minter}"
        return f"nranks {self.nranks}, n_ids {self.n_ids}{minter}"


@dataclass(slots=True)
class Rank:
    """A rank of a communicator that asked for its ids."""

    session_id: int
    who: str
    """The process, for texts."""
    host: str
    asked_at: float
    told_at: float | None = None
    """When it was told to mint."""
    fetched: bool = False
    ready: bool = False


@dataclass(frozen=True, slots=True)
class IdWait:
    """A request that waits for ids."""

    waiter: Waiter
    rank: int
    timeout_s: float


@dataclass(slots=True, eq=False)
class Attempt:
    """One attempt to make one communicator."""

    group: str
    number: int
    serial: int
    """Names its deadline."""
    shape: Shape
    by: str
    """Who fixed the shape, for the text of a refusal."""
    opened_at: float
    init_timeout_s: float
    version: int = 0
    version_by: str = ""
    state: AttemptState = AttemptState.OPEN
    since: float = 0.0
    """When its state last changed."""
    ids: list[bytes] = field(default_factory=list, repr=False)
    """By index; empty where one is not there yet. Cleared when it is over."""
    digests: list[bytes] = field(default_factory=list, repr=False)
    ranks: dict[int, Rank] = field(default_factory=dict)
    of_session: dict[int, list[int]] = field(default_factory=dict)
    """Ranks by session id."""
    gone: dict[int, str] = field(default_factory=dict)
    """Ranks whose process was lost before the ids were there."""
    hosts: Counter[str] = field(default_factory=Counter)
    """How many of its ranks run on each host, as far as they asked."""
    loopback: str = ""
    """A root that only its own host can reach."""
    unready: int = 0
    """Ranks that are not ready yet; those that never asked too."""
    waits: dict[Waiter, IdWait] = field(default_factory=dict)
    failure: Refused | None = None
    revoked: set[int] = field(default_factory=set)
    """Sessions that hold ids of a failed attempt and have not said that they know."""

    @property
    def to_mint(self) -> list[int]:
        """The first ids that are not there, as many as are shown."""
        found: list[int] = []
        for _ in range(min(self.unminted, SHOWN_MAX)):
            found.append(self.digests.index(b"", found[-1] + 1 if found else 0))
        return found

    @property
    def unminted(self) -> int:
        """How many ids are not there."""
        return self.digests.count(b"")

    def size(self) -> int:
        """The memory that it takes."""
        ranks = RANK_BYTES * (len(self.ranks) + len(self.gone))
        return RECORD_BYTES + ID_BYTES * self.shape.n_ids + ranks + WAIT_BYTES * len(self.waits)

    def count(self, flag: str) -> int:
        """Ranks with a flag: `fetched` or `ready`."""
        return sum(getattr(rank, flag) for rank in self.ranks.values())

    def without(self, flag: str) -> tuple[list[int], int]:
        """Ranks that lack a flag (`asked`, `fetched`, `ready`): the first ones, and how many."""
        have = {r for r, at in self.ranks.items() if flag == "asked" or getattr(at, flag)}
        lack = (rank for rank in range(self.shape.nranks) if rank not in have)
        return list(islice(lack, SHOWN_MAX)), self.shape.nranks - len(have)


@dataclass(slots=True)
class Group:
    """One communicator's attempts."""

    attempts: dict[int, Attempt] = field(default_factory=dict)
    next: dict[int, int] = field(default_factory=dict)
    """By rank: the attempt that it has not finished yet."""
    floor: int = 0
    """Attempts below are over and forgotten."""

    def size(self) -> int:
        """The memory that it takes."""
        return NEXT_BYTES * len(self.next) + sum(
            attempt.size() for attempt in self.attempts.values()
        )


class Communicators:
    """All records of one generation."""

    def __init__(self) -> None:
        self.groups: dict[str, Group] = {}
        self.dropped: list[str] = []
        """Groups that made way, for whoever keeps records of them."""
        self._active: dict[int, Attempt] = {}
        self._waits: dict[Waiter, Attempt] = {}
        self._serial = 0
        self.bytes_used = 0

    def __repr__(self) -> str:
        return f"Ids({len(self.groups)} groups, {len(self._active)} active)"

    # --- looking ------------------------------------------------------------------------------

    def attempts(self) -> list[Attempt]:
        """All that are remembered, oldest group first."""
        return [r for group in self.groups.values() for r in group.attempts.values()]

    def active(self) -> list[Attempt]:
        """Those that are not over, oldest first."""
        return list(self._active.values())

    def by_serial(self, serial: int) -> Attempt | None:
        """The active record of a deadline."""
        return self._active.get(serial)

    def find(self, group: str, number: int) -> Attempt | None:
        """One record, over or not."""
        known = self.groups.get(group)
        return None if known is None else known.attempts.get(number)

    def attempt_of(self, group: str, rank: int) -> int:
        """The attempt that a rank means if it does not say: the first it has not finished."""
        known = self.groups.get(group)
        return 0 if known is None else max(known.next.get(rank, 0), known.floor)

    def forgotten(self, group: str, number: int) -> bool:
        """That attempt is over for so long that only its number is known."""
        known = self.groups.get(group)
        return known is not None and number < known.floor

    def of_session(self, session_id: int) -> Iterator[Attempt]:
        """Active records with ranks of a session."""
        return (r for r in self.active() if session_id in r.of_session)

    # --- rules --------------------------------------------------------------------------------

    def restore(self, name: str, group: Group) -> None:
        """Enter a communicator that was stored."""
        self.groups[name] = group
        self.bytes_used += group.size()

    def reserve(self, group: str) -> None:
        """Make room for one more request on a communicator. Finished communicators make way, the oldest first.

        Raises:
            Refused: LIMIT_EXCEEDED.
        """
        while self.bytes_used >= limits.NCCL_BYTES_MAX:
            if not self._drop_finished(but=group):
                raise Refused(
                    ErrorCode.LIMIT_EXCEEDED,
                    f"communicator {group!r}: the communicators of this generation take "
                    f"{limits.NCCL_BYTES_MAX} bytes of the server's memory, which is the limit",
                    "Make fewer communicators at a time.",
                )

    def open(self, attempt: Attempt) -> Attempt:
        """Enter a new record.

        Raises:
            Refused: LIMIT_EXCEEDED.
        """
        if len(self._active) >= limits.NCCL_GROUPS_MAX:
            raise Refused(
                ErrorCode.LIMIT_EXCEEDED,
                f"{limits.NCCL_GROUPS_MAX} communicators of this generation are in the making",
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
        over = [r for r in sorted(group.attempts) if group.attempts[r].state.over]
        for number in over[:-ATTEMPTS_KEPT]:
            self.bytes_used -= group.attempts.pop(number).size()
            group.floor = max(group.floor, number + 1)
        return attempt

    def enter(self, attempt: Attempt, number: int, rank: Rank) -> Rank:
        """A rank asks, for the first time or again.

        Raises:
            Refused: DUPLICATE_RANK; another process has that rank.
        """
        known = attempt.ranks.get(number)
        if known is None:
            attempt.ranks[number] = known = rank
            attempt.of_session.setdefault(rank.session_id, []).append(number)
            if attempt.gone.pop(number, None) is None:
                self.bytes_used += RANK_BYTES
            attempt.hosts[rank.host] += 1
        elif known.session_id != rank.session_id:
            raise Refused(
                ErrorCode.DUPLICATE_RANK,
                f"rank {number} of communicator {attempt.group!r} is {known.who} already; "
                f"{rank.who} asks for the same rank",
                "Give each process its own rank in the communicator.",
            )
        return known

    def wait(self, attempt: Attempt, wait: IdWait) -> None:
        """Enter a request that waits."""
        attempt.waits[wait.waiter] = wait
        self._waits[wait.waiter] = attempt
        self.bytes_used += WAIT_BYTES

    def waiting(self, waiter: Waiter) -> bool:
        """That request waits."""
        return waiter in self._waits

    def waiters(self) -> list[Waiter]:
        """All requests that wait."""
        return list(self._waits)

    def drop(self, waiter: Waiter) -> tuple[Attempt, IdWait] | None:
        """Remove a request that waits, if it is there."""
        attempt = self._waits.pop(waiter, None)
        if attempt is None:
            return None
        self.bytes_used -= WAIT_BYTES
        return attempt, attempt.waits.pop(waiter)

    def put(self, attempt: Attempt, index: int, raw: bytes, at: float) -> bool:
        """An id is there; True if it was the last one that was missing."""
        attempt.ids[index], attempt.digests[index] = raw, digest(raw)
        root = root_of(raw)
        if root.loopback:
            attempt.loopback = str(root)
        if attempt.unminted:
            return False
        attempt.state, attempt.since = AttemptState.PUBLISHED, at
        return True

    def release(self, attempt: Attempt, session_id: int, why: str) -> None:
        """A process is lost that the communicator can still do without: another may take its place."""
        for number in attempt.of_session.pop(session_id, ()):
            rank = attempt.ranks.pop(number)
            attempt.gone[number] = f"{rank.who}: {why}"
            attempt.hosts[rank.host] -= 1
            if not attempt.hosts[rank.host]:
                del attempt.hosts[rank.host]

    def ready(self, attempt: Attempt, number: int) -> bool:
        """A rank's communicator stands; True if it was the last one."""
        rank = attempt.ranks[number]
        attempt.unready -= not rank.ready
        rank.ready = True
        self.finish(attempt, number)
        return not attempt.unready

    def finish(self, attempt: Attempt, number: int) -> None:
        """A rank is done with an attempt: it got ready, or learned that it failed."""
        group = self.groups[attempt.group]
        if number not in group.next:
            self.bytes_used += NEXT_BYTES
        group.next[number] = max(group.next.get(number, 0), attempt.number + 1)

    def close(
        self, attempt: Attempt, state: AttemptState, at: float, why: Refused | None = None
    ) -> list[IdWait]:
        """The record is over; its ids are forgotten. Returns the requests that still waited."""
        attempt.state, attempt.since, attempt.failure = state, at, why
        attempt.ids = []
        waits = list(attempt.waits.values())
        for wait in waits:
            self.drop(wait.waiter)
        self._active.pop(attempt.serial, None)
        return waits

    def _make_room(self) -> None:
        """A communicator whose attempts are all over makes way, so that names with a step number in
        them cannot fill the memory."""
        if len(self.groups) >= limits.NCCL_GROUPS_MAX and not self._drop_finished():
            raise Refused(
                ErrorCode.LIMIT_EXCEEDED,
                f"this generation has {limits.NCCL_GROUPS_MAX} communicators in the making",
            )

    def _drop_finished(self, but: str = "") -> bool:
        """Forget the oldest communicator whose attempts are all over. Returns False if there is none."""
        for name, group in self.groups.items():
            if name != but and all(attempt.state.over for attempt in group.attempts.values()):
                self.bytes_used -= self.groups.pop(name).size()
                self.dropped.append(name)
                return True
        return False


IDS_SEEN_MAX = 65_536
"""Fingerprints of one run that are remembered: days of communicators."""


class SeenIds:
    """Fingerprints in the order of their coming, each under a number that names its record."""

    def __init__(self) -> None:
        self.by_number: BoundedTable[int, StoredSeen] = BoundedTable()
        self._last = 0
        self._numbers: dict[bytes, int] = {}

    def find(self, digest: bytes) -> StoredSeen | None:
        """What the id with this fingerprint was taken for."""
        number = self._numbers.get(digest)
        return None if number is None else self.by_number[number]

    def enter(self, number: int, seen: StoredSeen) -> None:
        """One that was stored."""
        self.by_number.add(seen.run, number, seen)
        self._numbers[seen.digest] = number
        self._last = max(self._last, number)

    def add(self, seen: StoredSeen) -> list[int]:
        """A new one; returns the numbers of the records that change."""
        changed = [self._last + 1]
        self.enter(changed[0], seen)
        for oldest, old in self.by_number.trim(seen.run, IDS_SEEN_MAX):
            del self._numbers[old.digest]
            changed.append(oldest)
        return changed
