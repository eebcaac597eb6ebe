"""Mutants of placement by domain."""

from rdzv_server.core.rules import quorum
from tests.mutants.mutant import Patch, mutant
from tests.sim.world import Mode


@mutant("S35", Mode.OPERATED, seed=2)
def segment_spans_domains(patch: Patch) -> None:
    """Nodes are chosen one by one instead of in segments."""
    choose = quorum.choose
    patch(quorum, "choose", lambda nodes, size, unit, last: choose(nodes, size, 1, last))


@mutant("S35", Mode.OPERATED, seed=4)
def newcomer_splits_a_domain(patch: Patch) -> None:
    """After the first world, newcomers take any free rank."""
    patch(quorum, "_order_domains", lambda chosen, last: [list(chosen)])
