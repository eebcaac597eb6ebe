"""Manages a session's recorded replies, which keep a retried request from being applied twice."""

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import AnyReply, Joined
from rdzv_server.core.state.quotas import shrunk
from rdzv_server.core.state.refusal import RefusedUnread
from rdzv_server.core.state.sessions import Session
from rdzv_server.core.state.tables import Tables


def check_recordable(session: Session, request_id: int) -> None:
    """Refuse a request whose reply could not be recorded."""
    if request_id <= session.acknowledged:
        raise RefusedUnread(
            ErrorCode.MALFORMED, f"the reply to request {request_id} was already acknowledged"
        )
    if len(session.replies) >= limits.REPLIES_RECORDED_MAX:
        raise RefusedUnread(
            ErrorCode.LIMIT_EXCEEDED,
            f"{limits.REPLIES_RECORDED_MAX} replies of this session are not acknowledged",
        )
    session.count_replies()
    is_modest = session.counted_replies < limits.REPLIES_FREE
    if not is_modest and session.account.replies >= limits.REPLIES_PER_RUN_MAX:
        raise RefusedUnread(
            ErrorCode.LIMIT_EXCEEDED,
            f"the clients of run {session.run_id!r} have not acknowledged "
            f"{limits.REPLIES_PER_RUN_MAX} replies",
            "Try again after the next heartbeat.",
        )


def acknowledge(tables: Tables, session: Session, up_to: int) -> None:
    """Forget all replies up to this request id, because the client has them."""
    if up_to > session.acknowledged:
        session.acknowledged = up_to
        tables.save_acknowledgement(session)
        forget(tables, session, up_to, set())


def forget(tables: Tables, session: Session, up_to: int, pending: set[int]) -> None:
    """Forget the replies up to a request id, except those that the client still waits for.

    The client does not retry these requests. An earlier copy cannot arrive late either, because a
    session has only one connection at a time.
    """
    if not (session.replies or session.counted_replies):
        return
    done = [i for i in session.replies if i <= up_to and i not in pending]
    tables.save_later(session.run_id, session.reply_keys(done))
    if len(done) == len(session.replies):  # The usual case is kept fast.
        session.replies.clear()
        session.transient.clear()
    else:
        for request_id in done:
            del session.replies[request_id]
        session.replies, session.transient = shrunk(session.replies), session.transient - set(done)
    session.release_forgotten()


def outdated(tables: Tables, session: Session, recorded: AnyReply) -> bool:
    """Drop a recorded `Joined` whose generation has ended, and return True if it was dropped."""
    run = tables.runs.get(session.run_id)
    live = None if run is None else run.live
    if not isinstance(recorded, Joined) or (live is not None and live.fence == recorded.fence):
        return False
    for request_id in [k for k, v in session.replies.items() if v is recorded]:
        tables.save_later(session.run_id, session.reply_keys([request_id]))
        session.transient.discard(request_id)
        del session.replies[request_id]
    return True
