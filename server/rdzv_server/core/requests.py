"""Maps each request to the function that handles it.

Each role has a table, and a request that is not in the table is refused. To add a request, write
its rule in `rules/` and enter it here.
"""

from collections.abc import Callable, Mapping
from typing import Any

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import Grant
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.rules import (
    actions,
    barriers,
    communicator_ends,
    communicators,
    forming,
    history,
    keys,
    membership,
    probes,
    replies,
    rights,
    saves,
    sessions,
    status,
)
from rdzv_server.core.state.refusal import Refused, RefusedUnread
from rdzv_server.core.state.sessions import ConnectionState, Role, Session
from rdzv_server.core.state.tables import CLEANED_UP_PER_STEP, Tables

ROUND_TRIP_S_MAX = 2.0
"""The longest round trip that a client may claim: three times that of a geostationary link. It
needs a limit because the claim keeps a disconnected session alive.
"""

Handler = Callable[[Tables, Session, int, Any], msg.AnyReply | None]
"""A handler returns the reply, returns None if the request waits, or raises `Refused`."""

_HELLOS = (msg.HelloNode, msg.HelloWorker, msg.HelloAdmin)
QUERIES: Mapping[type[msg.AnyRequest], Callable[[Tables, Grant, Any], msg.AnyReply]] = {
    msg.Status: lambda tables, grant, _: status.server_status(tables, grant),
    msg.ListRuns: status.list_runs,
    msg.Members: status.members,
    msg.ShowGeneration: status.show_generation,
    msg.ShowHistory: history.show,
}

WITHOUT_SESSION: Mapping[Role | None, frozenset[type[msg.AnyRequest]]] = {
    None: frozenset(_HELLOS),
    Role.ADMIN: frozenset((msg.Heartbeat, *actions.Action.__args__, *QUERIES)),
}
"""The requests allowed before a hello and from tools. Sessions use `HANDLERS` below."""


def from_session(
    tables: Tables, session: Session, request_id: int, message: msg.AnyRequest
) -> msg.AnyReply | None:
    """Return the reply to a node or worker, or None if the request has to wait."""
    handler = HANDLERS[session.role].get(type(message))
    if handler is None:
        raise _not_allowed(session.role, message)
    if tables.shutting_down and type(message) is not msg.Heartbeat:
        return None
    if message.recorded:
        recorded = session.replies.get(request_id)
        if recorded is not None and not replies.outdated(tables, session, recorded):
            return recorded
        held = len(session.replies) + len(session.parked)
        if request_id <= session.acknowledged or held >= limits.REPLIES_FREE:
            replies.check_recordable(session, request_id)
    return handler(tables, session, request_id, message)


def without_session(
    tables: Tables, connection: ConnectionState, message: msg.AnyRequest
) -> msg.AnyReply:
    """Return the reply to a hello or to a tool's request."""
    if type(message) not in WITHOUT_SESSION[connection.role]:
        raise _not_allowed(connection.role, message)
    if tables.shutting_down and type(message) is not msg.Heartbeat:
        raise Refused(ErrorCode.SHUTTING_DOWN, "the server is shutting down")
    match message:
        case msg.HelloNode():
            return sessions.hello_node(tables, connection, message)
        case msg.HelloWorker():
            return sessions.hello_worker(tables, connection, message)
        case msg.HelloAdmin():
            return sessions.hello_admin(tables, connection, message)
        case msg.Heartbeat():
            return msg.Alive()
        case msg.CloseRun() | msg.ReopenRun() | msg.Drain() | msg.Undrain():
            rights.check_admin(connection, message)
            return actions.perform(tables, connection, message)
        case _:
            return QUERIES[type(message)](tables, connection.grant, message)


def _not_allowed(role: Role | None, message: msg.AnyRequest) -> Refused:
    if role is None:
        return Refused(
            ErrorCode.NOT_A_MEMBER, f"{message.op} came before a hello", "Send a hello first."
        )
    if type(message) in _HELLOS:
        return Refused(ErrorCode.MALFORMED, "this connection has already sent a hello")
    return RefusedUnread(
        ErrorCode.UNSUPPORTED,
        f"{message.op} is not allowed on {role.value} connections",
        "Use the right kind of client.",
    )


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
        enough = tables.cleaned_up + CLEANED_UP_PER_STEP
        for request_id in [i for i in session.parked if i <= ask.settled and i not in pending]:
            keys.expire_wait(tables, session, request_id)
            if tables.cleaned_up >= enough:  # The next heartbeat goes on.
                break
    if not tables.read_only:  # Pushes make the reply wait for commits.
        communicator_ends.resend_next(tables, session)
    session.round_trip_s = min(ask.round_trip_ms / 1000, ROUND_TRIP_S_MAX)
    return msg.Alive()


def _members(tables: Tables, session: Session, ask: msg.Members) -> msg.MemberPage:
    _check_own_run(session, ask.run)
    if ask.fence is None and ask.run in tables.tombstones:
        return msg.MemberPage(last_generation=tables.tombstones[ask.run])
    return status.members(tables, session.grant, ask)


def _close_run(tables: Tables, session: Session, ask: msg.CloseRun) -> msg.AnyReply:
    _check_own_run(session, ask.run)
    assert session.connection is not None, "a request without a connection"
    return actions.perform(tables, session.connection, ask)


def _check_own_run(session: Session, run_id: str) -> None:
    if run_id != session.run_id:
        raise Refused(ErrorCode.UNKNOWN_RUN, f"this session does not belong to run {run_id!r}")


def _each(kinds: Any, handler: Handler) -> dict[type[msg.AnyRequest], Handler]:
    return dict.fromkeys(kinds.__args__, handler)


def _at_once(answer: Callable[[Tables, Session, Any], msg.AnyReply]) -> Handler:
    """Adapt a rule that always replies at once and so does not need the request id."""
    return lambda tables, session, _, message: answer(tables, session, message)


_COMMON: dict[type[msg.AnyRequest], Handler] = {
    msg.Heartbeat: _heartbeat,
    msg.Members: _at_once(_members),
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
        **_COMMON,
        msg.Join: membership.join,
        msg.Finished: _at_once(membership.finished),
        msg.Leave: _at_once(membership.leave),
        msg.CloseRun: _at_once(_close_run),
        msg.MasterProbe: _at_once(probes.master_probed),
        msg.WorkersStarted: _at_once(probes.workers_started),
        msg.WorkersUp: _at_once(probes.workers_connected),
        msg.Saving: _at_once(saves.note),
    },
    Role.WORKER: _COMMON,
}
