"""Brings all ranks of a new world to the same training state.

Each rank's state has a version, which grows with every step. The newest version that has all shards
wins, and its holders send it to the ranks that need it.
"""

import contextlib
import enum
import logging
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager
from copy import deepcopy
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch.optim.lr_scheduler import LRScheduler

from rdzv.exits import raised_by_signal
from rdzv.torch.inprocess.checks.builds import Build, build_of, match_build
from rdzv.torch.inprocess.checks.forgotten import load_in_place
from rdzv.torch.inprocess.checks.origin import Origin, check_origin, own_origin
from rdzv.torch.inprocess.state.packing import Courier, Packed, is_equal, pack, unpack
from rdzv.torch.inprocess.state.parts import Capture, Parts
from rdzv.torch.inprocess.state.state_dicts import load_object, read_state

log = logging.getLogger("rdzv")

BUILT = 0
"""The state as the script built or loaded it. It may differ from rank to rank."""
OUTDATED = -1
"""The job has gone on since, so its checkpoint may be newer."""
TORN = -2
"""A step or a load was interrupted."""
UNSENDABLE = -3
"""The checkpoint has brought something that cannot be sent."""

EXCHANGE_FORMAT = 14
"""Raise this with any change to the collectives that begin a world, to the agents' barriers, or to
what they carry. Nodes that disagree on those abort or await each other. Only the first collective,
which compares this, and the barrier before it never change.
"""

UNEVEN_LOAD = (
    "rank {} has passed `load` to elastic(), and rank {} has not, so the job cannot load a "
    "checkpoint. All nodes need a `load`. It may do nothing while there is no checkpoint"
)


class StateLostError(Exception):
    """No rank can provide the state."""


class Doubt(enum.IntEnum):
    """Why a worker may have left the loop over its data before the others, and counted on."""

    NONE = 0
    COUNTED = 1
    """It has moved a counter without a step. A healthy rank may do so before its first step."""
    COMPLETED = 2
    """It has completed the block without a step, or after a signal."""


class Offer(NamedTuple):
    """The shard that a rank has, and the one that it needs in this world."""

    version: int
    has: int
    needs: int
    by_hand: int = 0
    """1 if it names its shard, as a stage of a pipeline does."""
    checksum: int = 0
    statistics: int = 0
    """The checksum of its batch norms. If only they differ, only they are sent."""
    loads: int = 0
    """1 if its script has passed `load`."""
    doubted: int = 0
    """Its `Doubt`."""


class Handover(NamedTuple):
    """The version that all ranks get, and a rank that has it for each shard."""

    version: int
    sources: dict[int, int]

    def receives(self, rank: int, offer: Offer) -> bool:
        if self.version == BUILT:
            return rank != self.sources[offer.needs]
        return (offer.version, offer.has) != (self.version, offer.needs)

    def sources_of_statistics(self, offers: Sequence[Offer]) -> list[int]:
        """Return the sources of the ranks that need nothing but their batch norms."""
        whole = (one for rank, one in enumerate(offers) if not self.receives(rank, one))
        pairs = ((one, self.sources[one.needs]) for one in whole)
        return sorted({rank for one, rank in pairs if one.statistics != offers[rank].statistics})


def without_strays(offers: Sequence[Offer]) -> list[Offer]:
    """Let the first holder of each version define it.

    A script may change its weights between two steps, and the world may end before all ranks have.
    """
    first = {one[:2]: one.checksum for one in reversed(offers)}
    return [one if one.checksum == first[one[:2]] else one._replace(version=TORN) for one in offers]


def without_doubted(offers: Sequence[Offer]) -> list[Offer]:
    """Use such a state only if no other rank has it. All its holders may have had a signal."""
    least = {one[:2]: one.doubted for one in sorted(offers, key=lambda one: -one.doubted)}
    return [one._replace(version=TORN) if one.doubted > least[one[:2]] else one for one in offers]


def choose(offers: Sequence[Offer]) -> Handover | None:
    """Return the newest complete state, if there is a usable one."""
    needed = sorted({offer.needs for offer in offers})
    for version in sorted({o.version for o in offers if o.version >= BUILT}, reverse=True):
        holders: dict[int, int] = {}
        for rank, offer in enumerate(offers):
            if offer.version == version:
                holders.setdefault(offer.has, rank)
        if all(shard in holders for shard in needed):
            return Handover(version, {shard: holders[shard] for shard in needed})
    return None


def has_all_stages(offers: Sequence[Offer]) -> bool:
    """Return True if each stage of a pipeline has survived, at whatever step."""
    has_all = {one.needs for one in offers} <= {one.has for one in offers if one.version > BUILT}
    return has_all and any(one.by_hand for one in offers)


def check_format(rows: Sequence[Sequence[int]]) -> None:
    """Fail unless the newest state has our format. Each row is a format and a version."""
    theirs, _ = max(rows, key=lambda row: row[1])
    if theirs != EXCHANGE_FORMAT:
        raise ValueError(
            f"this worker's rdzv exchanges state in format {EXCHANGE_FORMAT}, and that of the job "
            f"in format {theirs}. Install the same version of rdzv on all nodes. To upgrade an "
            "elastic job, stop all its nodes and start them again"
        )


def uneven_load(offers: Sequence[Offer]) -> str:
    """A `load` may call collectives, so it runs on all ranks or on none."""
    loads = [one.loads for one in offers]
    return UNEVEN_LOAD.format(loads.index(1), loads.index(0)) if len({*loads}) > 1 else ""


class _Saved(NamedTuple):
    """The state of a scheduler, and the learning rates."""

    state: Packed
    rates: Packed


class FirstSchedules:
    """A load is repeated if the world ends meanwhile. It must not advance a scheduler twice."""

    def __init__(self) -> None:
        self._built: WeakKeyDictionary[LRScheduler, _Saved] = WeakKeyDictionary()

    @contextlib.contextmanager
    def rewound(self, parts: Parts) -> Iterator[None]:
        """Give the schedulers and their rates the values that they had at the first call.

        A `load` that leaves a scheduler alone may have skipped a checkpoint that it has read
        before. That scheduler then gets its values back.
        """
        own = [one for one in parts.given if isinstance(one, LRScheduler)]
        before = {one: _schedule(one, parts) for one in own if isinstance(one, Hashable)}
        again = [one for one in before if one in self._built]
        for one, schedule in before.items():
            self._built.setdefault(one, schedule)
        for one in again:
            _set_schedule(one, parts, self._built[one])
        rewound = {one: _schedule(one, parts) for one in again}
        try:
            yield
        finally:
            loaded = {one: _schedule(one, parts) for one in again}
            for one in again:
                _undo_rewind(one, parts, before[one], rewound[one], loaded[one])


def _undo_rewind(
    scheduler: LRScheduler, parts: Parts, before: _Saved, rewound: _Saved, loaded: _Saved
) -> None:
    if is_equal(loaded.state, rewound.state) and not is_equal(before.state, rewound.state):
        rates = before.rates if is_equal(loaded.rates, rewound.rates) else loaded.rates
        _set_schedule(scheduler, parts, _Saved(before.state, rates))
        log.warning(
            "rdzv: `load` was called again and did not set the %s, so that stays where the earlier "
            "call left it. If that is wrong, let `load` set it each time",
            type(scheduler).__name__,
        )


def _rated_groups(parts: Parts) -> list[dict[str, Any]]:
    return [group for group in parts.param_groups() if "lr" in group]


def _schedule(scheduler: LRScheduler, parts: Parts) -> _Saved:
    rates = [group["lr"] for group in _rated_groups(parts)]
    return deepcopy(_Saved(read_state(scheduler), pack(rates, "lr")))


def _set_schedule(scheduler: LRScheduler, parts: Parts, schedule: _Saved) -> None:
    state, rates = deepcopy(schedule)
    load_object(scheduler, state, parts.given_dicts)
    for group, rate in zip(_rated_groups(parts), unpack(rates, {}, to_gpu=True), strict=False):
        group["lr"] = rate


class TrainingState:
    """This rank's state between two worlds."""

    def __init__(self, courier: Courier) -> None:
        self._courier = courier
        self.version = BUILT
        self.replicated_shard = ""
        """It is empty for a whole model, and for a shard that no other rank has."""
        self.has_replica = False
        """Another rank of the last world has the same weights."""
        self.doubt = Doubt.NONE
        self._own = self._origin = own_origin()
        self._parts: Parts | None = None
        self._capture: Capture | None = None
        self._rebuilt = self._loads = self._has_warned = False
        self._as_built = True
        """No step and no other rank's state has come since the script built or loaded its own."""
        self.has_begun = False
        """The objects have been in a world. Without a checkpoint, `load` may reset only a part."""
        self._schedules = FirstSchedules()
        self.unsendable = ""
        """If all ranks went on with what they had loaded, this says why they could not share it."""

    def put_aside(
        self, steps: int | None, with_group: Callable[[], AbstractContextManager[None]]
    ) -> None:
        """Keep the state of a world that has ended with this progress, or in a torn step."""
        if self._parts is not None:
            self.version = TORN if steps is None else self.version + steps
            self._as_built &= steps == 0
            capture = self._parts.capture_apart if self._rebuilt else self._parts.capture
            try:
                self._capture = capture()
            except Exception as error:  # A `state_dict()` may have asked for its rank.
                if raised_by_signal(error):
                    raise
                with with_group():
                    self._capture = capture()
            self._parts = None

    def release(self) -> None:
        """Forget the script's objects for good."""
        self._parts = self._capture = None

    def restore(self, parts: Parts, load: Callable[[], object] | None, *, rebuilt: bool) -> str:
        """Fill `parts`, and return where the state came from. `rebuilt` objects are new ones."""
        check_format(self._courier.gather((EXCHANGE_FORMAT, self.version)))
        self._rebuilt, self._loads, self.unsendable = rebuilt, load is not None, ""
        if self.version == OUTDATED and load is not None and not self.has_begun:
            self.version = BUILT  # A spare's objects are as good as new.
        self._capture = self._capture or self._capture_anew(parts)
        offers = self._gather(self._capture.shard, parts)
        newest = max(offer.version for offer in offers)
        handover = choose(offers)
        live = handover is not None and handover.version > BUILT
        self._check_loads(offers, is_needed=not live)
        if not live and has_all_stages(offers) and dist.get_rank() == 0:
            log.warning(
                "rdzv: all stages have survived, but they stopped at different steps and make no "
                "model. Call dist.barrier() between the backward pass and optimizer.step()"
            )
        if not live and load is not None:
            if not rebuilt and any(one.version == OUTDATED for one in offers):
                raise StateLostError
            offers, rebuilt = self._load(parts, load, rebuilt), False
            handover = None if self.unsendable else choose(offers)
        if handover is None and not self.unsendable:
            raise StateLostError
        received = handover is not None and self._hand_over(parts, offers, handover, rebuilt)
        # A version must never name two different states.
        is_newest = live and handover is not None and handover.version == newest
        self.version = newest if is_newest else max(newest, BUILT) + 1
        self._parts, self.has_begun, self.doubt = parts, True, Doubt.NONE
        holders = [one.needs for one in offers].count(shard := parts.shard)
        self.has_replica = holders > 1
        self.replicated_shard = str(shard) if 1 < holders < len(offers) else ""
        return ("peer" if received else "memory") if live else "checkpoint"

    def _check_loads(self, offers: list[Offer], *, is_needed: bool) -> None:
        if (problem := uneven_load(offers)) and is_needed:
            raise ValueError(problem)
        if problem and not self._has_warned and dist.get_rank() == 0:
            self._has_warned = True
            log.warning("rdzv: %s", problem)

    def _capture_anew(self, parts: Parts) -> Capture:
        try:
            return parts.capture()
        except TypeError, ValueError:
            if self.version == TORN and not self._rebuilt:  # The last world ended during `load`.
                raise StateLostError from None
            raise

    def _load(self, parts: Parts, load: Callable[[], object], rebuilt: bool) -> list[Offer]:
        """Return to the checkpoint, and return what the ranks have then."""
        # Without a checkpoint, `load` may do nothing. It then cannot mend torn objects.
        is_torn = self.version == TORN and not rebuilt
        self.version, self._capture = TORN, None
        with contextlib.nullcontext() if self.has_begun else self._schedules.rewound(parts):
            load_in_place(load, parts)
        parts.note_load()
        self._origin, self._as_built = self._own, True
        try:
            self._capture = parts.capture()
        except (TypeError, ValueError) as error:
            if is_torn:
                raise StateLostError from None
            mine = Offer(UNSENDABLE, parts.shard, parts.shard)
            offers, why = [Offer(*row) for row in self._courier.gather(mine)], str(error)
        else:
            self.version = TORN if is_torn else BUILT
            offers, why = self._gather(parts.shard, parts), "another rank's state cannot be sent"
        versions = {one.version for one in offers}
        if UNSENDABLE in versions:  # Each rank keeps what it has loaded, as in an ordinary job.
            if TORN in versions:
                raise StateLostError
            self.unsendable, self._capture = why, None
        return offers

    def _gather(self, has: int, parts: Parts) -> list[Offer]:
        assert self._capture is not None, "an offer without this rank's state"
        compares = self.version > BUILT and dist.get_world_size() > 1
        values = self._capture.compared(), [Packed(b"", self._capture.statistics)]
        checksums = map(self._courier.checksum, values) if compares else ()
        mine = Offer(self.version, has, parts.shard, int(parts.split_by_hand), *checksums)
        mine = mine._replace(loads=int(self._loads), doubted=int(self.doubt) if compares else 0)
        return without_strays(without_doubted([Offer(*row) for row in self._courier.gather(mine)]))

    def _hand_over(
        self, parts: Parts, offers: list[Offer], handover: Handover, rebuilt: bool
    ) -> bool:
        assert self._capture is not None, "a handover without this rank's state"
        me = dist.get_rank()
        _, weights, rest, statistics = self._capture
        wanted = {one.needs for rank, one in enumerate(offers) if handover.receives(rank, one)}
        receives = handover.receives(me, offers[me])
        mine = handover.sources[offers[me].needs]
        sources = [handover.sources[shard] for shard in sorted(wanted)]
        weights = self._broadcast(weights, sources, mine if receives else None)
        sources = handover.sources_of_statistics(offers)
        (sent,) = self._broadcast([Packed(b"", statistics)], sources, None if receives else mine)
        sources = list(handover.sources.values())
        by_hand = any(one.by_hand for one in offers)
        if not by_hand:  # A stage has its own settings and averages.
            sources = [mine := min(sources, key=lambda rank: (offers[rank].doubted, rank))]
        own_build = build_of(parts)
        about = pack(self._origin, "origin"), pack(own_build, "build")
        *rest, origin, build = self._broadcast([*rest, *about], sources, mine)
        if (found := Origin(*unpack(origin, {}, to_gpu=False))) != self._origin:
            check_origin(self._own, found)
            self._origin = found
        if not by_hand or offers[mine].needs == offers[me].needs:  # It may build another stage now.
            their_build = Build(*unpack(build, {}, to_gpu=False))
            match_build(parts, own_build, their_build, rebuilt=self._rebuilt)
        if handover.version == BUILT:
            self._compare_built(parts, handover, mine, rest)
        self._as_built &= self.version == handover.version and not rebuilt
        self._capture, self.version = None, TORN
        if sent.tensors is not statistics:
            for own, theirs in zip(statistics, sent.tensors, strict=True):
                own.copy_(theirs)
        if receives or rebuilt:
            loaded_steps = parts.steps_taken() if handover.version == BUILT else 0
            parts.load_weights(weights, rebuilt=self._rebuilt)
            if loaded_steps and loaded_steps > parts.steps_taken():
                log.warning(
                    "rdzv: rank %d had loaded a later checkpoint than rank %d, and goes on with "
                    "the state of that rank. All nodes must see the same checkpoints", me, mine,
                )  # fmt: skip
        parts.load_rest(rest, as_built=self._as_built)
        return receives

    def _compare_built(
        self, parts: Parts, handover: Handover, source: int, rest: list[Packed]
    ) -> None:
        """Find out in what the ranks' scripts have built or loaded different things."""
        holders = handover.sources.values()
        shares = len(holders) > 1 and not parts.split_by_hand and dist.get_rank() in holders
        unsharded = self._courier.checksum([Packed(b"", parts.unsharded())]) if shares else 0
        rows = self._courier.gather((source, parts.differences(rest), unsharded))
        for bits in {bits for theirs, bits, _ in rows if theirs == source}:
            parts.note_differences(bits)
        if len({checksum for *_, checksum in rows} - {0}) > 1 and dist.get_rank() == 0:
            log.warning(
                "rdzv: the model has buffers or weights that are not sharded, and they differ "
                "between its shards. A checkpoint keeps only one rank's. If they are random, call "
                "torch.manual_seed with one seed on all ranks before you build the model. If they "
                "are meant to differ, pass shard= to world.restore()"
            )

    def _broadcast(self, own: list[Packed], sources: list[int], keep: int | None) -> list[Packed]:
        """Let each source send its values. Return those of `keep`, or else this rank's own."""
        kept = own
        for source in sources:
            if source == dist.get_rank():
                self._courier.send(own)
            elif source == keep:
                kept = self._courier.receive(source, keep=True)
            else:
                self._courier.receive(source, keep=False)
        return kept
