"""The one decision of the server: may the run's next generation form now, with whom, and why.

`decide` is pure. The server, `rdzv status`, the simulator and the tests all call this function, and
its reason is the sentence that users read. The answers have three forms: form now, wait until a
time, wait for an event.

Rules: everybody there → at once. Enough there → a last call: the first world waits
`last_call_timeout` for anybody, later worlds only for nodes known to be alive that have not rejoined
(survivors for at least `REJOIN_S`). Places of survivors are kept for them during that time. A world's size is a multiple of `node_unit`,
and the minimum is tested on the rounded size.

Who takes part and with which group rank: pure functions over the nodes that have joined.

Rules: hints or natural order of names decide the first world, history the later ones.
Survivors keep their order. Rank 0 never goes to a newcomer while a survivor is there.
"""

import re
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from msgspec import Struct

from rdzv_proto.messages import Policy
from rdzv_server.core.state.runs import Seat, Tally

_DIGITS = re.compile(r"(\d+)")


class Candidate(Struct, frozen=True, gc=False):
    """A node that has joined and is alive."""

    node_id: str
    name: str
    order: int
    """Arrival in the run; smaller came earlier."""
    seat: int | None = None
    """Group rank in the run's last generation; None for newcomers and standbys."""
    hint: int | None = None
    spare: bool = False
    """It gets only a place that no other node wants."""


@lru_cache(maxsize=32_768)
def natural_key(text: str) -> tuple[str | int, ...]:
    """Sort key under which node7 comes before node66."""
    parts = _DIGITS.split(text)  # Texts and numbers alternate, so like is compared with like.
    parts[1::2] = map(int, parts[1::2])
    return tuple(parts)


def choose(candidates: Sequence[Candidate], size: int) -> list[Candidate]:
    """The `size` candidates that get a place: survivors by rank first, then first come."""
    ranked = sorted(
        candidates,
        key=lambda c: (c.seat is None, c.spare, c.order if c.seat is None else c.seat),
    )
    return ranked[:size]


def arrange(chosen: Sequence[Candidate], last: Sequence[Seat]) -> list[Candidate]:
    """The chosen candidates in the order of their group ranks.

    Args:
        chosen: who takes part.
        last: places of the run's last generation by group rank; empty before the first.
    """
    if all(c.hint is not None for c in chosen) or not any(c.seat is not None for c in chosen):
        return sorted(chosen, key=_first_world_key)
    survivors = sorted((c for c in chosen if c.seat is not None), key=lambda c: c.seat or 0)
    places: dict[int, Candidate] = {c.seat or 0: c for c in survivors}
    lowest = survivors[0]
    del places[lowest.seat or 0]
    places[0] = lowest
    newcomers = sorted((c for c in chosen if c.seat is None), key=lambda c: c.order)
    _fill(places, newcomers, last)
    return [places[place] for place in sorted(places)]


def _first_world_key(c: Candidate) -> tuple[object, ...]:
    # A hint is a wished order, not a number: hinted nodes first, then the natural order of names.
    return (c.hint is None, c.hint or 0, natural_key(c.name), natural_key(c.node_id))


def _fill(places: dict[int, Candidate], newcomers: list[Candidate], last: Sequence[Seat]) -> None:
    """Give vacated places to newcomers: first who sat there, then its host, then first come."""
    waiting = dict(enumerate(newcomers))
    keys: tuple[Callable[[Candidate | Seat], str], ...] = (
        lambda node: node.node_id,
        lambda node: node.name,
        lambda node: "",
    )
    for key in keys:
        queues: defaultdict[str, deque[int]] = defaultdict(deque)
        for number, candidate in waiting.items():
            queues[key(candidate)].append(number)
        for place, seat in enumerate(last):
            if place not in places and (queue := queues.get(key(seat))):
                places[place] = waiting.pop(queue.popleft())
    behind = max(len(last), max(places) + 1)
    for place, candidate in enumerate(waiting.values(), start=behind):
        places[place] = candidate


REJOIN_S = 35.0
"""Survivors are waited for at least this long, however short the last call. torch gives workers 30 s
to stop (`--shutdown-timeout`) before their agent rejoins; a world that forms without such an agent
is torn down again as soon as it comes, and with a last call below the stopping time that never ends
(found by the simulator, seed 9)."""

ONLY_SPARES = "only spares have joined, and a job needs a node without spare=yes to start"


@dataclass(frozen=True, slots=True)
class Roster:
    """The nodes of a forming run, as `decide` sees them.

    Counting is O(1) and asked for with every join; the candidates themselves are only asked for when
    the world forms, so that N joins cost O(N), not O(N²).
    """

    tally: Tally
    candidates: Callable[[], Sequence[Candidate]]
    """All ready nodes."""
    first: bool
    """No generation of this run's life has formed yet."""
    min_met_at: float | None
    """Since when, without a break, there are enough nodes."""
    joins_end_at: float
    """When the earliest join's patience ends; the last call never stretches beyond it."""
    expected_missing: int | None = None
    """Of the names in `expected_nodes`; None if there are none."""
    last: Sequence[Seat] = ()
    """Places of the last generation."""
    newcomers_held: bool = False
    """Nodes came and went too often (`flapping`): newcomers count only if the survivors are too few."""
    spares: int = 0
    """Ready spares before the first world. They get the places that are free after the last call."""
    spares_resume: bool = False
    """They continue an unfinished job, so they need no other node."""


class Decision(NamedTuple):
    """The answer. Exactly one of `participants` and waiting holds."""

    participants: tuple[Candidate, ...] | None
    """In the order of their group ranks, or None: wait."""
    reason: str
    retry_at: float | None = None
    """Decide again then, if nothing happens before; None: only an event can change the answer."""


def seats(policy: Policy, nodes: int) -> int:
    """The size of the world that `nodes` nodes can form; 0 if they are too few.

    The same function serves the test and the assignment: rounding to `node_unit` comes first, and
    the minimum is tested on the result.
    """
    size = min(nodes, policy.max_nodes)
    size -= size % policy.node_unit
    return size if size >= policy.min_nodes else 0


def decide(now: float, roster: Roster, policy: Policy) -> Decision:
    """May the next generation form?

    Args:
        now: running seconds.
        roster: who is there.
        policy: what the run's nodes agreed on.

    Returns:
        The participants in rank order, or the reason to wait and until when.
    """
    tally = roster.tally
    if roster.newcomers_held and seats(policy, tally.ready_prior):
        tally = tally._replace(ready_new=0, awaited_new=0)  # `choose` takes survivors first
    if 0 < roster.spares == tally.ready and not roster.spares_resume:
        return Decision(None, ONLY_SPARES)
    size = seats(policy, tally.ready)
    if size == 0:
        return Decision(None, _too_few(tally, policy))
    why = _complete(tally, roster, policy, size)
    if why is None:
        began = now if roster.min_met_at is None else roster.min_met_at
        patience_s = policy.last_call_timeout_ms / 1000
        if tally.awaited_prior and not roster.first:
            patience_s = max(patience_s, REJOIN_S)
        ends = min(began + patience_s, roster.joins_end_at)
        if now < ends:
            return Decision(None, _last_call(tally, roster, policy), ends)
        why = f"the last call is over with {tally.ready} of max {policy.max_nodes} nodes"
    if tally.ready < roster.tally.ready:
        why = f"{size} of max {policy.max_nodes} nodes go on while newcomers are held back"
    chosen = choose(roster.candidates(), size)
    return Decision(tuple(arrange(chosen, roster.last)), why)


def _complete(tally: Tally, roster: Roster, policy: Policy, size: int) -> str | None:
    """Why nobody else needs to be waited for, or None."""
    full = size == seats(policy, policy.max_nodes)
    if roster.first:
        if full and tally.ready - roster.spares >= size:
            return f"{tally.ready} of max {policy.max_nodes} nodes joined"
        if roster.expected_missing == 0:
            return f"all expected nodes joined ({tally.ready} of max {policy.max_nodes})"
        return None
    if full and (tally.awaited_prior == 0 or tally.ready_prior >= size):
        return f"{tally.ready} of max {policy.max_nodes} nodes joined"
    if tally.awaited == 0:
        return (
            "the only living node joined" if size == 1 else f"all {tally.ready} living nodes joined"
        )
    return None


def _too_few(tally: Tally, policy: Policy) -> str:
    text = f"{tally.ready} of min {policy.min_nodes} nodes joined"
    if policy.node_unit > 1:
        text += f" (worlds are multiples of {policy.node_unit})"
    if tally.awaited:
        text += f", {tally.awaited} more alive"
    return text


def _last_call(tally: Tally, roster: Roster, policy: Policy) -> str:
    if roster.first:
        missing = roster.expected_missing
        who = f"{missing} expected nodes" if missing else f"up to {policy.max_nodes}"
        if roster.spares:
            who += " before spares get a place"
        return f"{tally.ready} nodes joined, min {policy.min_nodes} is met: last call for {who}"
    return (
        f"{tally.ready} of {tally.possible} living nodes joined, min {policy.min_nodes} is met: "
        f"last call for the other {tally.awaited}"
    )
