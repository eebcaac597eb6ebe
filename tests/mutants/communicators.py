"""Mutants of NCCL unique ids."""

from typing import Any

from rdzv_proto.messages import Done
from rdzv_server.core.rules import communicator_ends, communicators, generations
from rdzv_server.core.state.communicators import Attempt, Communicators, SeenIds, Shape, digest
from rdzv_server.core.state.runs import Generation, Run
from rdzv_server.core.state.sessions import Session
from rdzv_server.core.state.tables import Tables
from tests.mutants.mutant import Patch, mutant


@mutant("S18", seed=1)
def id_is_reused(patch: Patch) -> None:
    """Used ids are not remembered."""
    patch(SeenIds, "find", lambda seen, digest: None)


@mutant("S19", seed=0)
def second_id_wins(patch: Patch) -> None:
    """A second id of the minter takes the place of the first."""
    put = communicators._put

    def putting(
        tables: Tables, run: Run, generation: Generation, session: Session, ask: Any
    ) -> Any:
        record = generation.communicators.find(ask.group, ask.attempt)
        there = b"" if record is None or record.state.over else record.digests[ask.index]
        if record is not None and there and there != digest(ask.id):
            generation.communicators.put(record, ask.index, ask.id, tables.t)
            return Done()
        return put(tables, run, generation, session, ask)

    patch(communicators, "_put", putting)


@mutant("S19", seed=0)
def any_rank_may_mint(patch: Patch) -> None:
    """An id is accepted from a rank that is not the minter."""
    put = communicators._put

    def putting(
        tables: Tables, run: Run, generation: Generation, session: Session, ask: Any
    ) -> Any:
        record = generation.communicators.find(ask.group, ask.attempt)
        if record is not None and ask.rank != 0 and not record.state.over:
            return Done()
        return put(tables, run, generation, session, ask)

    patch(communicators, "_put", putting)


@mutant("S20", seed=0)
def ids_are_inherited(patch: Patch) -> None:
    """A generation hands out the ids of the one before."""
    form = generations.form
    kept: dict[tuple[int, str], Communicators] = {}

    def forming_with(tables: Tables, run: Run, chosen: Any, reason: str) -> None:
        form(tables, run, chosen, reason)
        assert run.generation is not None
        run.generation.communicators = kept.setdefault(
            (id(tables), run.id), run.generation.communicators
        )

    patch(generations, "form", forming_with)
    patch(communicator_ends, "generation_over", lambda tables, run, generation, text: None)


@mutant("S20", seed=0)
def every_rank_mints(patch: Patch) -> None:
    """Each rank is asked to mint its own id."""
    patch(Shape, "slots", lambda shape, rank: [0])


@mutant("L3", seed=0)
def id_wait_not_answered(patch: Patch) -> None:
    """Publishing an id cancels the waits without answering them."""

    def published(tables: Tables, run: Run, generation: Generation, record: Attempt) -> None:
        for wait in list(record.waits.values()):
            generation.communicators.drop(wait.waiter)
            tables.deadlines.cancel(("wait", *wait.waiter))

    patch(communicators, "_published", published)


@mutant("S19", seed=2)
def spent_id_is_given_again(patch: Patch) -> None:
    """A rank that is ready does not move on to the next attempt."""
    patch(Communicators, "finish", lambda ids, record, number: None)
