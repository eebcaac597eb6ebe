"""Mutants of draining nodes."""

from typing import Any

from rdzv_server.core.rules import drains, generations, roster
from rdzv_server.core.state.runs import Run
from rdzv_server.core.state.sessions import Member
from rdzv_server.core.state.tables import Tables
from tests.mutants.mutant import Patch, mutant
from tests.sim.world import Mode


@mutant("S36", Mode.OPERATED, seed=1)
def new_process_escapes_the_drain(patch: Patch) -> None:
    """A drain covers only the members that were there."""
    enter = roster.enter

    def entering(run: Run, member: Member) -> None:
        kept, run.drains = run.drains, {}
        enter(run, member)
        run.drains = kept

    patch(roster, "enter", entering)


@mutant("S36", Mode.OPERATED, seed=45)
def drain_is_not_pushed(patch: Patch) -> None:
    """The participants never hear that a node must leave."""
    patch(drains, "push_view", lambda tables, run: None)


@mutant("S36", scenario="drain_by_operator")
def drain_is_not_stored(patch: Patch) -> None:
    """A restart of the server would undo a drain."""
    save_all = Tables.save_all

    def saving(tables: Tables, keys: Any) -> None:
        save_all(tables, (key for key in keys if key[0] != "drain"))

    patch(Tables, "save_all", saving)


@mutant("S36", scenario="drain_by_operator")
def drain_ends_the_generation(patch: Patch) -> None:
    """The participants get no chance to stop at a good moment."""
    drain = drains.drain

    def draining(tables: Tables, run: Run, *more: Any) -> tuple[str, str]:
        result = drain(tables, run, *more)
        generations.end(tables, run, drains.ending(run))
        return result

    patch(drains, "drain", draining)


@mutant("S36", scenario="drain_by_operator")
def drained_workers_overlap(patch: Patch) -> None:
    """The next world starts while the drained node's workers still run."""
    patch(Run, "leaving", 0)
