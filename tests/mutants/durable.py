"""Mutants of storing and restoring state."""

from typing import Any

from rdzv_proto import codec
from rdzv_server.core.durable import restoring
from rdzv_server.core.events import Effect, Persist
from rdzv_server.core.state.tables import Tables
from tests.mutants.mutant import Patch, mutant
from tests.sim.disk import SimGroupCommit
from tests.sim.world import Mode


def _never_saved(patch: Patch, *kinds: str) -> None:
    save, save_all = Tables.save, Tables.save_all

    def saving(tables: Tables, *key: str | int) -> None:
        if key[0] not in kinds:
            save(tables, *key)

    def saving_all(tables: Tables, keys: Any) -> None:
        save_all(tables, [key for key in keys if key[0] not in kinds])

    patch(Tables, "save", saving)
    patch(Tables, "save_all", saving_all)


@mutant("S26", Mode.DURABLE, seed=6)
def reply_before_commit(patch: Patch) -> None:
    """Replies are sent before their changes are stored."""
    take = SimGroupCommit.take

    def taking(group_commit: SimGroupCommit, effects: list[Effect]) -> None:
        if effects and isinstance(effects[0], Persist):
            take(group_commit, effects[:1])
            effects = effects[1:]
        group_commit._execute(effects)

    patch(SimGroupCommit, "take", taking)


@mutant("S26", Mode.DURABLE, seed=0)
def keys_not_stored(patch: Patch) -> None:
    """Keys that were set are not written."""
    _never_saved(patch, "key")


@mutant("S23", Mode.DURABLE, seed=0)
def replies_not_stored(patch: Patch) -> None:
    """Recorded replies are not written."""
    _never_saved(patch, "reply")


@mutant("S5", Mode.DURABLE, seed=2)
def fences_not_stored(patch: Patch) -> None:
    """Processes that were superseded are not written."""
    _never_saved(patch, "fenced")


@mutant("S18", Mode.DURABLE, seed=1)
def ids_seen_not_stored(patch: Patch) -> None:
    """Used ids are not written."""
    _never_saved(patch, "seen")


@mutant("S9", Mode.DURABLE, seed=0)
def end_not_stored(patch: Patch) -> None:
    """The end of a generation is not written."""
    _never_saved(patch, "end")


@mutant("S14", Mode.DURABLE, seed=0)
def decisions_not_stored(patch: Patch) -> None:
    """Decisions of barriers are not written."""
    _never_saved(patch, "decision", "barrier")


@mutant("S25", Mode.LONG, seed=5)
def texts_are_not_cut(patch: Patch) -> None:
    """The server sends texts of any length."""
    patch(codec, "_fitted", lambda message: message)


@mutant("L7", Mode.DURABLE, seed=10)
def no_time_to_come_back(patch: Patch) -> None:
    """After a restart every node that is not back at once is lost."""
    fill = restoring._fill

    def filling(tables: Tables, by_kind: Any) -> None:
        fill(tables, by_kind)
        for session in tables.sessions.values():
            session.recover_until = tables.t
            tables.deadlines.set(("session", session.id, 0), tables.t)

    patch(restoring, "_fill", filling)


@mutant("S19", Mode.DURABLE, scenario="unique_id_server_restart")
def restored_attempt_without_ids(patch: Patch) -> None:
    """A restored attempt has no slots for its ids."""
    group = restoring._group

    def grouped(tables: Tables, name: str, *parts: Any) -> Any:
        restored = group(tables, name, *parts)
        for attempt in restored.attempts.values():
            attempt.digests = []
        return restored

    patch(restoring, "_group", grouped)
