"""Keeps new workers from reading the checkpoint while old ones may still be writing it.

An elastic node steps aside at once, so that the others go on while its workers run their cleanup.
Only the server sees whether any of those others has the training state.
"""

from rdzv_proto import messages as msg
from rdzv_server.core.state.runs import Run
from rdzv_server.core.state.sessions import Session
from rdzv_server.core.state.tables import Tables


def note(tables: Tables, session: Session, report: msg.Saving) -> msg.Done:
    if (run := tables.runs.get(session.run_id)) is not None:
        if report.for_ms:
            run.saving[session.id] = tables.t + report.for_ms / 1000
            tables.touch(run)
        else:
            end(tables, run, session)
    return msg.Done()


def end(tables: Tables, run: Run, session: Session) -> None:
    """Workers that started before now may have read an older checkpoint."""
    if run.saving.pop(session.id, None) is not None:
        run.trained_until = tables.t
        tables.touch(run)


def awaited_until(run: Run) -> float:
    """Return how long a world must wait for saves. One with the state needs no checkpoint."""
    if not run.saving or any(one.has_state and one.ready for one in run.joins.values()):
        return 0.0
    return max(run.saving.values())
