"""Keeps new workers from reading the checkpoint while old ones may still be writing it.

An ordinary node reports its stop signal, and stays a member until its workers have exited.
An elastic node steps aside at once, so that the others go on while its workers run their cleanup.
Only the server sees whether any of those others has the training state.
"""

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_server.core.state.runs import Run
from rdzv_server.core.state.sessions import Kind, Session
from rdzv_server.core.state.tables import Tables

UNEVEN_START_S = 5.0
"""Workers that start together are usually ready within this time of each other."""


def note(tables: Tables, session: Session, report: msg.Saving) -> msg.Done:
    if (run := tables.runs.get(session.run_id)) is None:
        return msg.Done()
    if report.leaves:
        if (member := session.member) is not None and member.stopping_since is None:
            member.stopping_since, run.stopping[member.node_id] = tables.t, member
            tables.save("session", session.id)
            tables.touch(run)
    elif not report.for_ms:
        end(tables, run, session)
    if report.for_ms and len(run.saving) < limits.MEMBERS_PER_RUN_MAX:  # Each status lists them.
        run.saving[session.id] = tables.t + report.for_ms / 1000
        session.saving_ms = report.for_ms
        tables.save("session", session.id)
        tables.touch(run)
    return msg.Done()


def end(tables: Tables, run: Run, session: Session) -> None:
    """Workers that started before now may have read an older checkpoint."""
    if session.saving_ms:
        session.saving_ms = 0
        tables.save("session", session.id)
    if run.saving.pop(session.id, None) is not None:
        run.trained_until = tables.t
        tables.touch(run)


def awaited_until(run: Run) -> float:
    """Return how long a world must wait for saves. One with the state needs no checkpoint."""
    until = max((*run.saving.values(), _restarted_at(run)))
    return 0.0 if not until or state_is_ready(run) else until


def state_is_ready(run: Run) -> bool:
    """Return True if a node that is ready for the next world has the training state."""
    return any(one.has_state and one.ready for one in run.joins.values())


def _restarted_at(run: Run) -> float:
    """If all nodes restart, only the workers of the slowest read the checkpoint after its save.

    Without them the others might have to start once more. They are behind by the time of that save.
    """
    took_s = 0.0 if run.trained_until is None else run.trained_until - run.forming_at
    has_room = run.policy is not None and run.counts.ready < run.policy.max_nodes
    if took_s <= 0 or run.min_met_at is None or not (has_room and run.counts.warming):
        return 0.0
    is_back = any(one.kind is Kind.WARMING and one.seat is not None for one in run.joins.values())
    return run.min_met_at + min(took_s + UNEVEN_START_S, limits.REJOIN_S) if is_back else 0.0
