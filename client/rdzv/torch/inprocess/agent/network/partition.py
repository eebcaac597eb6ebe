"""Decides from a test of the training network which nodes are cut off. It does no I/O."""

import heapq
import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from rdzv.torch.inprocess.agent.shapes import names_of
from rdzv_proto import bounds

REFUSED = "connection refused"
TOO_LARGE = "it connects, but large packets get lost; compare the MTUs"

STORE_ANSWERS = (REFUSED, TOO_LARGE)
"""These errors show a way to a store's address. A world's start sends it only small packets."""

PEERS_MAX = 24
"""A ring of 4,096 nodes gives each this many peers. In a small job, each can ping all others."""


class PingTarget(NamedTuple):
    """What a node tells the others before the test."""

    name: str
    has_state: bool
    host: str = ""
    """Its address on the training network. Nobody tests a node that does not know it."""
    port: int = 0
    fault: str = ""
    """What it knows to be wrong with its own interface."""
    has_connected: bool = False
    """Its workers reached the others in the last world that they tried."""
    domain: str = ""
    has_trained: bool = False
    """These or earlier workers of the node have, so its settings are right."""
    is_returning: bool = False
    """It was cut off, and started these workers because its pings got through again."""
    store_host: str = ""
    """What MASTER_ADDR would be if it had rank 0."""
    needs_restart: bool = False
    """New workers would get around its fault. These would keep all other nodes out for good."""

    def at_store(self) -> PingTarget:
        return self._replace(host=self.store_host, port=self.port if self.store_host else 0)


class Result(NamedTuple):
    """What a node tells the others after the test."""

    errors: dict[int, str]
    """Why it did not reach some of its peers, by their group rank."""
    waited_s: float = 0.0
    """How long the job had waited for the nodes that are cut off when this test began."""
    master_error: str = ""
    """Why it did not reach MASTER_ADDR. That may be on another network."""
    missed_stores: tuple[int, ...] = ()
    """The peers that it missed at their `store_host`. Only rank 0 and those who miss that try."""


bounds.decoder(PingTarget)
bounds.decoder(Result)


class Needs(NamedTuple):
    """What a world of the job must have."""

    min_nodes: int = 1
    node_unit: int = 1

    def are_met_by(self, domains: Iterable[str]) -> bool:
        """Give the domain of each node. Only whole segments within one domain get ranks."""
        counts = Counter(domains).values()
        return sum(count - count % self.node_unit for count in counts) >= self.min_nodes


class Partition(NamedTuple):
    """The group ranks of the nodes that can go on together, and of the rest."""

    kept: list[int]
    cut_off: list[int]
    text: str
    is_widespread: bool
    """Most nodes are cut off, or all of several with the state, or all know of a fault. Then it is
    not theirs, and may soon end.
    """
    is_awaited: bool
    """The job waits for those nodes. One that has its state does not wait for newcomers."""
    is_needed: bool
    """It waits long, because it has trained before, and the rest could hardly go on."""


def peers_of(rank: int, size: int) -> list[int]:
    """Return the ranks at the distances 1, 2, 4, … on a ring. So each pair is tested both ways, and
    a healthy node stays linked to the others unless nearly all of its peers are broken.
    """
    if size <= PEERS_MAX + 1:
        return [one for one in range(size) if one != rank]
    distances = [1 << power for power in range((size // 2).bit_length())]
    return sorted({(rank + sign * one) % size for one in distances for sign in (1, -1)})


class Ring:
    """The nodes that ping each other. Any other would hide a fault, or part two healthy nodes."""

    def __init__(self, targets: list[PingTarget]) -> None:
        self.ranks = [rank for rank, one in enumerate(targets) if one.port and not one.fault]
        self._places = {rank: place for place, rank in enumerate(self.ranks)}

    def peers_of(self, rank: int) -> list[int]:
        if rank not in self._places:
            return []
        return [self.ranks[one] for one in peers_of(self._places[rank], len(self.ranks))]


def find_partition(
    targets: list[PingTarget], results: list[Result], master: str, needs: Needs
) -> Partition | None:
    """Keep the largest group that has the state. Of equal ones, keep that with the lowest rank."""

    def is_enough(group: list[int]) -> bool:
        return needs.are_met_by(targets[rank].domain for rank in group)

    def worth(group: list[int]) -> tuple[bool, int, bool]:
        has_state = any(targets[rank].has_state for rank in group)
        has_link = not targets[group[0]].fault  # Without one, no other node could ever join it.
        may_stay_alone = is_enough(group) and not targets[group[0]].needs_restart
        return has_state and (has_link or may_stay_alone), len(group), has_link

    linked = _groups(targets, results)
    gaps = _gaps(linked, results)
    dropped = _close(gaps, targets)
    whole = [[rank for rank in group if rank not in dropped] for group in linked]
    groups = _with_untested(targets, sorted(whole + [[rank] for rank in dropped]))
    kept = max(groups, key=worth)
    if not (cut_off := sorted(set(range(len(targets))) - set(kept))):
        return None
    across = kept
    if is_partial := dropped.issuperset(cut_off):
        across = sorted(set().union(*(gaps[rank] for rank in cut_off)) - dropped)
    sides = [names_of([targets[rank].name for rank in side]) for side in (cut_off, across)]
    text = "the training network separates {} from {}".format(*sides)
    rivals = [one for one in groups if len(one) >= len(kept) and not targets[one[0]].fault]
    if len(rivals) > 1 or targets[kept[0]].fault or (is_partial and len(across) <= len(cut_off)):
        text += ", and either side may be at fault"
    is_widespread = len(cut_off) > len(kept) or all(one.fault for one in targets)
    holders = {rank for rank, one in enumerate(targets) if one.has_state}
    is_widespread |= len(holders) > 1 and holders.isdisjoint(kept)
    if holders or any(one.has_trained for one in targets):
        # Newcomers fail before the holders do. Without a holder, all nodes would fail together.
        is_awaited = not holders or not holders.isdisjoint(cut_off)
        is_awaited |= targets[kept[0]].needs_restart
        is_needed = is_widespread or not is_enough(kept)
    else:  # Unless a few nodes stand out, the job's settings are wrong.
        stand_out = len(cut_off) < len(kept) or all(targets[one].fault for one in cut_off)
        is_awaited, is_needed = stand_out and not is_widespread, False
    evidence = _evidence(targets, results, master, {*kept})
    return Partition(kept, cut_off, f"{text}: {evidence}", is_widespread, is_awaited, is_needed)


def _groups(targets: list[PingTarget], results: list[Result]) -> list[list[int]]:
    """Return the groups of tested nodes that are linked, directly or through others."""

    def are_linked(one: int, other: int) -> bool:
        # No world starts unless all its nodes reach one store. Rank 0 has that now.
        first, second = results[one], results[other]
        if bool(first.master_error) != bool(second.master_error):
            return False
        # Those who miss it can go on without it only if one of their own can take its place.
        if first.master_error and (other in first.missed_stores or one in second.missed_stores):
            return False
        return other not in first.errors and one not in second.errors

    ring, seen = Ring(targets), set[int]()
    groups = [[rank] for rank, one in enumerate(targets) if one.fault]
    for first in ring.ranks:
        if first in seen:
            continue
        group = [first]
        seen.add(first)
        for rank in group:  # It grows meanwhile.
            new = [one for one in ring.peers_of(rank) if one not in seen]
            group += (linked := [one for one in new if are_linked(rank, one)])
            seen.update(linked)
        groups.append(sorted(group))
    return sorted(groups)


def _gaps(groups: list[list[int]], results: list[Result]) -> dict[int, set[int]]:
    """Return the nodes that miss each other within a group. A world may need any pair."""
    gaps = defaultdict[int, set[int]](set)
    for group in map(set, groups):
        for rank in group:
            for peer in group.intersection(results[rank].errors):
                gaps[rank].add(peer)
                gaps[peer].add(rank)
    return gaps


def _close(gaps: dict[int, set[int]], targets: list[PingTarget]) -> set[int]:
    """Return few nodes without which no gap is left: newcomers first, then who misses the most."""
    dropped: set[int] = set()

    def place(rank: int) -> tuple[bool, int, int]:
        return targets[rank].has_state, -len(gaps[rank] - dropped), -rank

    queue = sorted((place(rank), rank) for rank in gaps)
    while queue:
        was, rank = heapq.heappop(queue)
        if was != place(rank):
            heapq.heappush(queue, (place(rank), rank))
        elif gaps[rank] - dropped:
            dropped.add(rank)
    return dropped


def _with_untested(targets: list[PingTarget], groups: list[list[int]]) -> list[list[int]]:
    """They go with the largest group that has a link. Without one, they leave all such in doubt."""
    if not (untested := set(range(len(targets))).difference(*groups)):
        return groups
    linked = [one for one in groups if not targets[one[0]].fault]
    most = max(map(len, linked), default=0)
    largest = [one for one in linked if len(one) == most]
    return sorted(
        [sorted(untested.union(*largest)), *(one for one in groups if one not in largest)]
    )


def _evidence(targets: list[PingTarget], results: list[Result], master: str, kept: set[int]) -> str:
    if broken := next((one for one in targets if one.fault), None):
        return f"on {broken.name}, {broken.fault}"
    missed = (
        (rank, f"{targets[peer].host} ({error})")
        for rank, result in enumerate(results)
        for peer, error in result.errors.items()
        if (rank in kept) != (peer in kept)
    )
    stores = (
        (rank, f"MASTER_ADDR {master} ({result.master_error})")
        for rank, result in enumerate(results)
        if result.master_error
    )
    rank, what = next(itertools.chain(missed, stores))
    return f"{targets[rank].name} did not reach {what}"
