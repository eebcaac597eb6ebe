"""Maps each request to the function that handles it.

Each role has a table, and a request that is not in the table is refused. To add a request, write
its rule in `rules/` and enter it here.
"""

from collections.abc import Callable, Mapping
from typing import Any

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.rules import (
    barriers,
    communicator_ends,
    communicators,
    forming,
    keys,
    membership,
    probes,
    replies,
    status,
)
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.sessions import Role, Session
from rdzv_server.core.state.tables import Tables

ROUND_TRIP_S_MAX = 2.0
"""The longest round trip that a client may claim: three times that of a geostationary link. It
needs a limit because the claim keeps a disconnected session alive.
"""

Handler = Callable[[Tables, Session, int, Any], msg.AnyReply | None]
"""A handler returns the reply, returns None if the request waits, or raises `Refused`."""


def time_out(tables: Tables, session: Session, request_id: int) -> None:
    """Handle the timeout of a request that waits for a generation, NCCL ids or keys."""
    if session.parked.get(request_id) is msg.Join:
        forming.time_out_join(tables, session)
    elif not communicator_ends.expire_wait(tables, session, request_id):
        keys.expire_wait(tables, session, request_id)


def _heartbeat(tables: Tables, session: Session, _request_id: int, ask: msg.Heartbeat) -> msg.Alive:
    replies.acknowledge(tables, session, ask.acknowledged)
    if ask.settled:
        pending = set(ask.pending)
        replies.forget(tables, session, ask.settled, pending)
        for request_id in [i for i in session.parked if i <= ask.settled and i not in pending]:
            keys.expire_wait(tables, session, request_id)
    session.round_trip_s = min(ask.round_trip_ms / 1000, ROUND_TRIP_S_MAX)
    return msg.Alive()


def _members(
    tables: Tables, session: Session, _request_id: int, ask: msg.Members
) -> msg.MemberPage:
    _check_own_run(session, ask.run)
    return status.members(tables, session.grant, ask)


def _close_run(tables: Tables, session: Session, _request_id: int, ask: msg.CloseRun) -> msg.Done:
    _check_own_run(session, ask.run)
    who = f"node {session.node_id}"
    return membership.close_run(tables, session.grant, session.run_id, who, ask)


def _check_own_run(session: Session, run_id: str) -> None:
    if run_id != session.run_id:
        raise Refused(ErrorCode.UNKNOWN_RUN, f"this session is not of run {run_id!r}")


def _each(kinds: Any, handler: Handler) -> dict[type[msg.AnyRequest], Handler]:
    return dict.fromkeys(kinds.__args__, handler)


def _at_once(answer: Callable[[Tables, Session, Any], msg.AnyReply]) -> Handler:
    """Adapt a rule that always replies at once and so does not need the request id."""
    return lambda tables, session, _, message: answer(tables, session, message)


_OF_BOTH: dict[type[msg.AnyRequest], Handler] = {
    msg.Heartbeat: _heartbeat,
    msg.Members: _members,
    msg.Barrier: barriers.arrive,
    msg.KvGet: keys.get,
    **_each(keys.MultiRead, keys.read),
    msg.KvSet: keys.put,
    msg.KvAdd: keys.add,
    msg.KvMultiSet: keys.multi_set,
    msg.KvCas: keys.compare_and_set,
    msg.KvAppend: keys.append,
    msg.KvDelete: keys.delete,
    **_each(keys.Query, keys.query),
    **_each(communicators.Requests, communicators.handle),
}

HANDLERS: Mapping[Role, Mapping[type[msg.AnyRequest], Handler]] = {
    Role.NODE: {
        **_OF_BOTH,
        msg.Join: membership.join,
        msg.Finished: _at_once(membership.finished),
        msg.Leave: _at_once(membership.leave),
        msg.CloseRun: _close_run,
        **_each(probes.Reports, _at_once(probes.take)),
    },
    Role.WORKER: _OF_BOTH,
}
