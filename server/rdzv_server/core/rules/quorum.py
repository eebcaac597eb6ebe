"""Decides if a run's next generation can form, with which nodes, and in which rank order.

Everything here is a pure function. The reason that `decide` returns is the sentence users read.

A full world forms at once. Meeting the minimum starts a last call. The first generation waits
`last_call_timeout` for any node. Later ones wait only for nodes that are known to be alive, and
keep the survivors' places free meanwhile.

Rank hints and names order the first generation. After that, survivors keep their order and one of
them gets rank 0, unless every node has a hint.

If the nodes are in several domains, each domain gives whole segments of `node_unit` nodes and gets
consecutive ranks. A survivor then keeps its rank if that rank still belongs to its domain.
"""

import re
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter

from msgspec import Struct

from rdzv_proto.limits import REJOIN_S
from rdzv_proto.messages import Policy
from rdzv_server.core.state.domains import Leftovers
from rdzv_server.core.state.runs import Seat, Tally

HEAR_S = 0.5
"""A heartbeat causes no new decision, so a run that waits for one decides again this often."""

ONLY_SPARES = "only spares have joined, and a job needs a node without spare=yes to start"

UNHEARD = "no node of the last world is left, and the others have missed their heartbeats"

SAVING = "no node has the training state, and the last workers that had it are saving or restarting"

_NUMBER = re.compile(r"([0-9]+)")


class Candidate(Struct, frozen=True, gc=False):
    """A node that has joined and is alive."""

    node_id: str
    name: str
    order: int
    """The node's position in the order of arrival."""
    seat: int | None = None
    """Group rank in the run's last generation; None for newcomers and standbys."""
    hint: int | None = None
    spare: bool = False
    """It gets only a place that no other node wants."""
    domain: str = ""
    sort_key: str = ""
    """Its `name_key`, if that was computed in advance."""


class Roster(Struct, frozen=True):
    """The nodes of a forming run, as `decide` sees them.

    Every join needs the counts, but the candidates are listed only when the world forms. That keeps
    N joins at O(N) instead of O(N²).
    """

    tally: Tally
    candidates: Callable[[], Sequence[Candidate]]
    """Lists the ready nodes."""
    first: bool
    """This job has not formed a generation yet."""
    min_met_at: float | None
    """The minimum has been met continuously since this time."""
    joins_end_at: float
    """The oldest join times out then. The last call never lasts longer."""
    expected_missing: int | None = None
    """The number of `expected_nodes` that are missing, or None if none are expected."""
    last: Sequence[Seat] = ()
    newcomers_held: bool = False
    """Nodes came and went too often, so newcomers count only if the survivors are too few."""
    spares: int = 0
    """The ready spares before the first world. They get the places left after the last call."""
    spares_resume: bool = False
    """The spares continue an unfinished job, so they need no other node."""
    leaving: int = 0
    """Drained nodes that are still stopping their workers, which may be writing a checkpoint."""
    returning: int = 0
    """Nodes that had ranks before the server lost its state. They may hold the training state."""
    leftovers: Leftovers = Leftovers()
    skip_awaited: bool = False
    """The run is elastic and waits only for nodes whose connection has closed. If one of them is
    alive after all, taking it back costs only a pause.
    """
    unheard: bool = False
    """An elastic run has no survivor, and its other nodes are silent too. All may be behind one
    broken link. A new world would outdate the state that the lost nodes can bring back.
    """
    saving_until: float = 0.0
    """No ready node has the state, and workers that are stopping may save it until this time."""


class Decision(Struct, frozen=True):
    """The decision to form a generation or to wait."""

    participants: tuple[Candidate, ...] | None
    """The participants in rank order, or None to wait."""
    reason: str
    retry_at: float | None = None
    """The time to decide again, or None if only an event can change the answer."""


def seats(policy: Policy, nodes: int) -> int:
    """Return the world size that this many nodes can form, or 0 if they are too few."""
    size = min(nodes, policy.max_nodes)
    size -= size % policy.node_unit
    return size if size >= policy.min_nodes else 0


def decide(now: float, roster: Roster, policy: Policy) -> Decision:
    tally, leftovers = roster.tally, roster.leftovers.ready
    if roster.newcomers_held and seats(policy, tally.ready_prior - roster.leftovers.ready_prior):
        leftovers = roster.leftovers.ready_prior
        tally = tally._replace(ready_new=0, awaited_new=0)  # `choose` takes survivors first.
    if 0 < roster.spares == tally.ready and not roster.spares_resume:
        return Decision(None, ONLY_SPARES)
    size = seats(policy, tally.ready - leftovers)
    if size == 0:
        return Decision(None, _too_few(tally, policy) + left_over(policy, leftovers))
    if roster.unheard:
        return Decision(None, UNHEARD, now + HEAR_S)
    if now < (saved_at := min(roster.saving_until, roster.joins_end_at)):
        return Decision(None, SAVING, saved_at)
    why = None if roster.leaving or roster.returning else _complete(tally, roster, policy, size)
    if why is None:
        began = now if roster.min_met_at is None else roster.min_met_at
        wait_s = policy.last_call_timeout_ms / 1000
        if roster.returning or ((tally.awaited_prior or roster.leaving) and not roster.first):
            wait_s = max(wait_s, REJOIN_S)
        ends = min(began + wait_s, roster.joins_end_at)
        if now < ends:
            return Decision(None, _last_call(tally, roster, policy), ends)
        why = f"the last call is over with {tally.ready} of max {policy.max_nodes} nodes"
    if tally.ready < roster.tally.ready:
        why = f"{size} of max {policy.max_nodes} nodes continue while newcomers are held back"
    if size < seats(policy, tally.ready):
        why += left_over(policy, leftovers)
    chosen = roster.candidates()
    if size < len(chosen):
        chosen = choose(chosen, size, policy.node_unit, roster.last)
    return Decision(tuple(arrange(chosen, roster.last)), why)


def left_over(policy: Policy, nodes: int) -> str:
    """Return a clause that explains why these nodes do not count, if there are any."""
    if not nodes:
        return ""
    return (
        f"; {nodes} cannot be used: a domain gives only whole segments of {policy.node_unit} nodes"
    )


def _complete(tally: Tally, roster: Roster, policy: Policy, size: int) -> str | None:
    """Return why there is no need to wait for more nodes, or None if there is."""
    full = size == seats(policy, policy.max_nodes)
    if roster.first:
        if full and tally.ready - roster.spares >= size:
            return _full(tally, policy)
        if roster.expected_missing == 0:
            return f"all expected nodes joined ({tally.ready} of max {policy.max_nodes})"
        return None
    survivors = tally.ready_prior - roster.leftovers.ready_prior
    if full and (tally.awaited_prior == 0 or survivors >= size):
        return _full(tally, policy)
    if tally.awaited == 0:
        return (
            "the only living node joined" if size == 1 else f"all {tally.ready} living nodes joined"
        )
    if roster.skip_awaited and tally.ready_prior:  # Only a survivor has the state.
        return f"all connected nodes joined ({tally.ready} of max {policy.max_nodes})"
    return None


def _full(tally: Tally, policy: Policy) -> str:
    if tally.ready > policy.max_nodes:
        return f"{tally.ready} nodes joined, and max {policy.max_nodes} get a place"
    return f"{tally.ready} of max {policy.max_nodes} nodes joined"


def _too_few(tally: Tally, policy: Policy) -> str:
    text = f"{tally.ready} of min {policy.min_nodes} nodes joined"
    if policy.node_unit > 1:
        text += f" (the world size must be a multiple of {policy.node_unit})"
    if tally.awaited:
        text += f", {tally.awaited} more alive but not ready"
    if tally.warming:
        text += f", {tally.warming} more still starting workers"
    return text


def _last_call(tally: Tally, roster: Roster, policy: Policy) -> str:
    if roster.returning:
        return (
            f"a standby saw this job run: last call for {roster.returning} that had a rank before"
        )
    if roster.first:
        missing = roster.expected_missing
        who = f"{missing} expected nodes" if missing else f"up to {policy.max_nodes}"
        if roster.spares:
            who += " before spares get a place"
        return f"{tally.ready} nodes joined, min {policy.min_nodes} is met: last call for {who}"
    if roster.leaving and not tally.awaited:
        return "a drained node is still stopping its workers"
    return (
        f"{tally.ready} of {tally.possible} living nodes joined, min {policy.min_nodes} is met: "
        f"last call for the other {tally.awaited}"
    )


def natural_key(text: str) -> str:
    """Return a sort key that puts node7 before node66. Strings sort much faster than tuples."""
    parts = _NUMBER.split(text)
    numbers = [digits.lstrip("0") for digits in parts[1::2]]
    # A number comes before any letter, and a shorter one before a longer one.
    parts[1::2] = [f"\1{chr(len(digits))}{digits}" for digits in numbers]
    return "".join(parts)


def name_key(name: str, node_id: str) -> str:
    """Return the key that orders the first generation."""
    return natural_key(f"{name}\0{node_id}")


def choose(
    candidates: Sequence[Candidate], size: int, unit: int = 1, last: Sequence[Seat] = ()
) -> list[Candidate]:
    """Choose `size` candidates: survivors by rank, then newcomers by arrival, then spares.

    Domains give whole segments. Among those with equally many survivors, a segment comes first if
    its domain had that place in the `last` generation.
    """
    ranked = sorted(
        candidates,
        key=lambda c: (c.seat is None, c.spare, c.order if c.seat is None else c.seat),
    )
    if not _several_domains(ranked):
        return _whole_replicas_first(ranked, unit)[:size]
    position = {c.node_id: number for number, c in enumerate(ranked)}
    had = Counter(seat.domain for seat in last)
    segments = {}
    for domain, block in _by_domain(ranked).items():
        nodes = _whole_replicas_first(block, unit)
        for start in range(0, len(nodes) - unit + 1, unit):
            segment = nodes[start : start + unit]
            newcomers = sum(c.seat is None for c in segment)
            latest = max(position[c.node_id] for c in segment)
            segments[newcomers, start >= had[domain], latest] = segment
    return [c for key in sorted(segments) for c in segments[key]][:size]


def _whole_replicas_first(ranked: list[Candidate], unit: int) -> list[Candidate]:
    """Take a survivor from each place of a segment before the next from any.

    A model may be sharded over a segment. The lowest ranks could then leave out a shard.
    """
    if unit == 1:
        return ranked
    taken: Counter[int] = Counter()

    def replica(node: Candidate) -> int:
        if node.seat is None:
            return len(ranked) + 1
        taken[node.seat % unit] += 1
        return taken[node.seat % unit]

    return sorted(ranked, key=replica)


def arrange(chosen: Sequence[Candidate], last: Sequence[Seat]) -> list[Candidate]:
    """Sort the chosen candidates by their new group ranks. `last` is the previous generation."""
    if all(c.hint is not None for c in chosen):
        return _by_hint_and_name(chosen)
    if all(c.seat is None for c in chosen):
        blocks = _by_domain(_by_hint_and_name(chosen))
        return [c for block in blocks.values() for c in block]
    if _several_domains(chosen):
        world: list[Candidate] = []
        for block in _order_domains(chosen, last):
            world += _arrange_domain(block, len(world), last)
        return world
    survivors = sorted((c for c in chosen if c.seat is not None), key=lambda c: c.seat or 0)
    places: dict[int, Candidate] = {c.seat or 0: c for c in survivors}
    lowest = survivors[0]
    del places[lowest.seat or 0]
    places[0] = lowest
    newcomers = sorted((c for c in chosen if c.seat is None), key=lambda c: c.order)
    _fill(places, newcomers, last)
    return [places[place] for place in sorted(places)]


def _several_domains(nodes: Iterable[Candidate]) -> bool:
    return len({c.domain for c in nodes}) > 1


def _by_domain(nodes: Iterable[Candidate]) -> dict[str, list[Candidate]]:
    blocks: defaultdict[str, list[Candidate]] = defaultdict(list)
    for candidate in nodes:
        blocks[candidate.domain].append(candidate)
    return blocks


def _order_domains(chosen: Sequence[Candidate], last: Sequence[Seat]) -> list[list[Candidate]]:
    """Return the nodes of each domain, survivors first, in the order in which domains get ranks.

    Domains keep their order, except that the first needs a survivor. A new domain goes into the
    gap that lost nodes left, so that the domains behind it need not move.
    """
    blocks = _by_domain(sorted(chosen, key=lambda c: (c.seat is None, c.seat or 0, c.order)))
    ends = {seat.domain: rank + 1 for rank, seat in enumerate(last)}
    ordered = [blocks.pop(next(iter(blocks)))]
    old = [blocks.pop(domain) for domain in ends if domain in blocks]
    new = deque(sorted(blocks.values(), key=len))
    taken = len(ordered[0])
    for block in old:
        latest_start = ends[block[0].domain] - len(block)
        if block[0].seat is not None:
            latest_start = min(latest_start, block[0].seat)
        while new and taken + len(new[0]) <= latest_start:
            taken += len(new[0])
            ordered.append(new.popleft())
        taken += len(block)
        ordered.append(block)
    return [*ordered, *new]


def _arrange_domain(block: list[Candidate], start: int, last: Sequence[Seat]) -> list[Candidate]:
    """Sort the nodes of a domain whose ranks begin at `start`, and move as few as possible."""
    ranks = range(start, start + len(block))
    places = {c.seat - start: c for c in block if c.seat is not None and c.seat in ranks}
    others = [c for c in block if c.seat is None or c.seat not in ranks]
    if start == 0 and 0 not in places:
        must_move = others[0].seat is not None
        places[0] = others.pop(0) if must_move else places.pop(min(places))
    _fill(places, others, last[start : ranks.stop])
    return [places[place] for place in sorted(places)]


def _by_hint_and_name(nodes: Sequence[Candidate]) -> list[Candidate]:
    """A hint only sets an order. It is not the rank itself."""
    hinted = sorted((c for c in nodes if c.hint is not None), key=attrgetter("hint"))
    others = [c for c in nodes if c.hint is None]
    return hinted + sorted(others, key=lambda c: c.sort_key or name_key(c.name, c.node_id))


def _fill(places: dict[int, Candidate], newcomers: list[Candidate], last: Sequence[Seat]) -> None:
    """Give each vacant place to the same node id, else to the same host, else to the earliest."""
    waiting = dict(enumerate(newcomers))
    keys: tuple[Callable[[Candidate | Seat], str], ...] = (
        lambda node: node.node_id,
        lambda node: node.name,
        lambda node: "",
    )
    for key in keys if waiting else ():
        queues: defaultdict[str, deque[int]] = defaultdict(deque)
        for number, candidate in waiting.items():
            queues[key(candidate)].append(number)
        for place, seat in enumerate(last):
            if place not in places and (queue := queues.get(key(seat))):
                places[place] = waiting.pop(queue.popleft())
    behind = max(len(last), max(places, default=0) + 1)
    for place, candidate in enumerate(waiting.values(), start=behind):
        places[place] = candidate
