"""Mutants of the rules for elastic jobs."""

from rdzv_server.core.durable import saving
from rdzv_server.core.rules import elastic, leases, roster, saves
from rdzv_server.core.state import records
from rdzv_server.core.state.sessions import Kind, Member
from tests.mutants.mutant import Patch, mutant
from tests.sim.world import Mode


def _count_warming_as(patch: Patch, kind: Kind) -> None:
    real = roster.kind_of
    patch(roster, "kind_of", lambda one: kind if real(one) is Kind.WARMING else real(one))


@mutant("S37", Mode.ELASTIC)
def warming_node_gets_a_rank(patch: Patch) -> None:
    """A node counts as ready while its workers are still starting."""
    _count_warming_as(patch, Kind.READY_NEW)


@mutant("L13", scenario="elastic_warm_up")
def world_waits_for_warming_node(patch: Patch) -> None:
    """The survivors wait for a node whose workers restart."""
    _count_warming_as(patch, Kind.AWAITED_PRIOR)


@mutant("S37", scenario="elastic_warm_up")
def any_script_is_told_to_warm_up(patch: Patch) -> None:
    """An ordinary script starts without a rank, and would train alone."""
    patch(elastic, "_is_elastic", lambda run, launch: bool(run.elastic_launches))


@mutant("S37", scenario="elastic_warm_up")
def cold_node_in_elastic_generation(patch: Patch) -> None:
    """A generation counts as elastic although a node has no workers."""
    patch(Member, "warm", True)


@mutant("L13", scenario="elastic_warm_up")
def newcomer_stays_cold(patch: Patch) -> None:
    """A node that comes later is not told to warm up."""
    patch(elastic, "note_join", lambda *_: None)


@mutant("S26", scenario="elastic_restart")
def elastic_not_stored(patch: Patch) -> None:
    """A restart makes an elastic generation an ordinary one."""
    patch(saving, "_end", lambda one: records.StoredEnd(sorted(one.finished), one.ended))


@mutant("L13", scenario="elastic_loss")
def grace_is_waited_out(patch: Patch) -> None:
    """The survivors wait for a node whose connection has closed."""
    patch(roster, "_awaited_are_gone", lambda run, now: False)


@mutant("L13", scenario="elastic_loss")
def connected_survivor_is_skipped(patch: Patch) -> None:
    """One closed connection ends the wait for all other nodes too."""
    patch(roster, "_awaited_are_gone", lambda run, now: bool(run.suspects))


@mutant("L7", scenario="elastic_loss")
def returning_node_is_skipped(patch: Patch) -> None:
    """After a server restart, the first node to return goes on alone."""
    patch(roster, "_awaited_are_gone", lambda run, now: run.counts.awaited == len(run.suspects))


@mutant("L13", scenario="elastic_last_save")
def replacement_overtakes_the_last_save(patch: Patch) -> None:
    """New workers read the checkpoint while the last ones are still writing a newer one."""
    patch(saves, "awaited_until", lambda run: 0.0)


@mutant("S42", Mode.SIGNALLED, seed=17)
def spare_overtakes_a_preempted_node(patch: Patch) -> None:
    """The others wait for a preempted node only as long as for any survivor."""
    patch(saves, "awaited_until", lambda run: 0.0)


@mutant("L13", scenario="elastic_last_save")
def survivor_waits_for_a_save(patch: Patch) -> None:
    """A node that has the state waits for a checkpoint that it does not need."""
    patch(saves, "awaited_until", lambda run: max(run.saving.values(), default=0.0))


@mutant("L2", scenario="grace_of_a_run")
def one_grace_for_all_runs(patch: Patch) -> None:
    """A run's own grace is ignored."""
    patch(leases, "grace_s", lambda tables, session: tables.settings.reconnect_grace_s)


@mutant("L1", scenario="standby_after_lost_state")
def standby_takes_a_forgotten_place(patch: Patch) -> None:
    """After a loss of state, the fastest nodes get the ranks."""
    patch(roster, "_returning", lambda run: 0)
