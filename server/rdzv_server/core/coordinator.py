"""The entry to the core: an event or a tick goes in, and a list of effects comes out.

Every step has three parts. It advances the clock, lets one rule change the tables, and settles the
runs that the rule touched. A step never blocks and is never re-entered.

`handle` and `tick` each perform a whole step. For speed, the server calls the parts separately for
requests: `begin` once for a batch of input, then `request` and `outcome`.
"""

from collections.abc import Mapping

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core import events, requests
from rdzv_server.core.durable import restoring
from rdzv_server.core.durable.saving import Saves
from rdzv_server.core.rules import (
    barriers,
    communicator_ends,
    forming,
    membership,
    replies,
    rights,
    sessions,
    status,
    tcpstore,
    waits,
)
from rdzv_server.core.settings import Identity, Settings
from rdzv_server.core.state.quotas import LARGE_REPLIES
from rdzv_server.core.state.refusal import Refused, RefusedUnread
from rdzv_server.core.state.sessions import ConnectionState, Role, Session
from rdzv_server.core.state.tables import Tables

_HELLOS = (msg.HelloNode, msg.HelloWorker, msg.HelloAdmin)
_LOOKING = (msg.Status, msg.ListRuns, msg.Members, msg.ShowGeneration)
_SHOWN = (msg.Welcome, msg.ServerStatus, msg.Runs, msg.MemberPage, msg.GenerationStatus)

WITHOUT_SESSION: Mapping[Role | None, frozenset[type[msg.AnyRequest]]] = {
    None: frozenset(_HELLOS),
    Role.ADMIN: frozenset((msg.Heartbeat, msg.CloseRun, *_LOOKING)),
}
"""Operations before a hello (None) and of tools; those of sessions are in `dispatch`. Everything else is refused."""


class Coordinator:
    """The state machine of one server. `now` is always in monotonic seconds.

    If it is `durable`, it emits `Persist` for every change that must survive a restart.
    """

    def __init__(self, settings: Settings, identity: Identity, *, durable: bool = False) -> None:
        self.due_per_step = DUE_PER_STEP
        self.tables = Tables(settings, identity, durable=durable)
        self._saves = Saves()

    def resume(self, now: float, records: Mapping[bytes, bytes]) -> list[events.Effect]:
        """Restore the state that an earlier server process stored, or raise `UnreadableError`."""
        self._enter(now)
        restoring.restore(self.tables, self._saves, records)
        sessions = len(self.tables.sessions)
        self.tables.report("resumed", runs=len(self.tables.runs), sessions=sessions)
        return self._leave()

    def handle(self, now: float, event: events.Event) -> list[events.Effect]:
        """Handle one event. The caller must execute the effects in order."""
        self._enter(now)
        match event:
            case events.Opened():
                self._opened(event)
            case events.Received(conn, request_id, message):
                reply = self.request(conn, request_id, message)
                if reply is not None:
                    self.tables.effects.append(events.Send(conn, request_id, reply))
            case events.Lost():
                connection = self.tables.connections.get(event.conn)
                if connection is not None:
                    sessions.connection_lost(self.tables, connection, event.reason)
            case events.ProcessHealth():
                self.tables.condition = event
            case (
                events.VersionAgreed()
                | events.Authenticated()
                | events.AuthFailed()
                | events.PeerActive()
                | events.StorageTrouble()
                | events.AcceptBacklog()
            ):
                of_shell(self.tables, event)
            case _:
                of_stores(self.tables, event)
        return self._leave()

    def begin(self, now: float) -> None:
        """Read the clock, once for all requests that came in one piece."""
        self._enter(now)

    def request(
        self, conn: int, request_id: int, message: msg.AnyRequest, committing: bool = False
    ) -> msg.AnyReply | None:
        """Handle one request at the time of `begin`, and decide if its reply may be sent at once.

        Args:
            committing: earlier changes are not stored yet. Any reply but a heartbeat's could
                reveal them, so it has to wait.

        Returns:
            The reply, if the caller may send it now. Most requests end this way. Otherwise None,
            and `outcome` has the effects, which go through the group commit.
        """
        tables = self.tables
        connection = tables.connections.get(conn)
        if connection is None:
            return None  # The core closed this connection earlier in the same batch.
        session = connection.session
        if session is None:
            if connection.role is Role.ADMIN:
                sessions.admin_heard(tables, connection)
        else:
            if session.expiring_since is None and session.dropped_at is None:
                session.heard_at = tables.t  # `sessions.expire` moves the deadline later.
            else:
                sessions.heard(tables, session)
            if request_id in session.parked:
                self._asked_again(conn, session, request_id, message)
                return None
        keep = message.recorded
        try:
            reply = (
                self._without_session(connection, message)
                if session is None
                else self._of_session(session, request_id, message)
            )
        except Refused as refused:
            reply = refused.reply()
            keep = keep and refused.recorded
            tables.denied += refused.code is ErrorCode.UNAUTHENTICATED
        if reply is None:
            return None
        marks = tables.marks
        storing = marks is not None and (keep or marks.pending)
        among_others = storing or tables.effects or tables.dirty or type(reply) is msg.Welcome
        if (among_others or (committing and type(reply) is not msg.Alive)) and not (
            tables.read_only and _inspects(connection, message)
        ):
            if among_others:
                self._reply_among_others(connection, request_id, reply, keep=keep)
            else:
                tables.effects.append(events.Send(conn, request_id, reply))
            return None
        if keep and session is not None:
            if type(reply) in LARGE_REPLIES:
                session.record(request_id, reply)
            else:
                session.replies[request_id] = reply  # This is `record`, inlined for speed.
        return reply

    def outcome(self) -> list[events.Effect]:
        """Finish the step, and return the effects of the requests since the last call."""
        tables = self.tables
        marks = tables.marks
        if tables.dirty or (marks is not None and marks.pending):
            return self._leave()
        effects, tables.effects = tables.effects, []
        return effects

    def answers_look(self, send: events.Send) -> bool:
        """Return True if this answers a tool's query, and therefore acknowledges no change."""
        connection = self.tables.connections.get(send.conn)
        admin = connection is not None and connection.role is Role.ADMIN
        return admin and isinstance(send.message, _SHOWN)

    def run_of(self, conn: int) -> str:
        """Return the run id of a connection, or an empty string if it has no session."""
        connection = self.tables.connections.get(conn)
        session = None if connection is None else connection.session
        return "" if session is None else session.run_id

    def payer(self, conn: int) -> str | None:
        """Return the account that pays for a connection's time, or None before its hello."""
        connection = self.tables.connections.get(conn)
        if connection is None or connection.role is None:
            return None
        # Tools have their own account, so that a dashboard cannot delay a run's heartbeats. A run
        # id cannot contain a tab.
        return self.run_of(conn) or f"tools\t{connection.grant.run}"

    def store_greeted(self, conn: int) -> bool:
        """Return True if this TCPStore client has sent its hello."""
        client = self.tables.store_clients.get(conn)
        return client is not None and client.parser.greeted

    def quiet_until(self, at: float) -> bool:
        """Return True if no deadline can fall before `at`. This is cheaper than `next_deadline`."""
        tables = self.tables
        return tables.deadlines.none_before(at - tables.clock.stalled_s)

    def tick(self, now: float) -> list[events.Effect]:
        """Handle the deadlines that are due, at most `due_per_step` of them.

        Call this at `next_deadline`, and at least once every `TICK_S`.
        """
        self._enter(now)
        for kind, name, number in self.tables.deadlines.pop_due(self.tables.t, self.due_per_step):
            do(self.tables, kind, name, number)
        return self._leave()

    def next_deadline(self) -> float | None:
        """Return when `tick` should be called next, or None if there is no deadline."""
        due = self.tables.deadlines.next()
        if due is None:
            return None
        return self.tables.clock.monotonic(max(due, self.tables.t + sessions.SOCKET_POLL_S))

    def shut_down(self, now: float, retry_after_ms: int) -> list[events.Effect]:
        """Say goodbye on every connection, and refuse new clients from now on.

        Later requests of existing sessions get no reply, so clients retry them on the next server.
        """
        self._enter(now)
        tables = self.tables
        tables.shutting_down = True
        goodbye = msg.Goodbye(
            code=ErrorCode.SHUTTING_DOWN,
            message=f"the server is shutting down (instance {tables.identity.instance})",
            retry_after_ms=retry_after_ms,
        )
        tables.report("shutting_down", connections=len(tables.connections))
        tables.effects.append(events.Broadcast(tuple(tables.connections), goodbye))
        return self._leave()

    def _enter(self, now: float) -> None:
        tables = self.tables
        tables.t, stall_s = tables.clock.advance(now)
        if tables.started_at is None:
            tables.started_at = tables.t
        if stall_s:
            tables.stall_ended_at = tables.t
            tables.report(
                "server_stalled", level="warning", stalled_s=round(stall_s, 3),
                text="the server did not run for this long; all deadlines were moved by as much",
            )  # fmt: skip

    def _leave(self) -> list[events.Effect]:
        tables = self.tables
        while tables.dirty:
            run_id, _ = tables.dirty.popitem()
            run = tables.runs.get(run_id)
            if run is not None:
                forming.settle(tables, run)
        effects, tables.effects = tables.effects, []
        if tables.marks is not None and (changes := self._saves.changes(tables, tables.marks)):
            effects.insert(0, events.Persist(changes))
        return effects

    def _opened(self, event: events.Opened) -> None:
        tables = self.tables
        tables.connections[event.conn] = ConnectionState(
            event.conn, event.peer_host, event.local_host
        )
        tables.deadlines.set(("hello", event.conn, 0), tables.t + tables.settings.hello_timeout_s)

    def _asked_again(
        self, conn: int, session: Session, request_id: int, message: msg.AnyRequest
    ) -> None:
        if (error := waits.check_retry(session, request_id, message)) is not None:
            self.tables.effects.append(events.Send(conn, request_id, error))

    def _reply_among_others(
        self, connection: ConnectionState, request_id: int, reply: msg.AnyReply, *, keep: bool
    ) -> None:
        tables, session = self.tables, connection.session
        if session is None or isinstance(
            reply, msg.Welcome
        ):  # which ends no request of the session
            tables.effects.append(events.Send(connection.id, request_id, reply))
        else:
            tables.answer(session, request_id, reply, keep=keep)
        if session is not None and isinstance(reply, msg.Welcome) and reply.resumed:
            communicator_ends.resend_revocations(tables, session)

    def _of_session(
        self, session: Session, request_id: int, message: msg.AnyRequest
    ) -> msg.AnyReply | None:
        """Return the reply to a node or worker, or None if the request has to wait."""
        tables = self.tables
        handler = requests.HANDLERS[session.role].get(type(message))
        if handler is None:
            raise _not_allowed(session.role, message)
        if tables.shutting_down and type(message) is not msg.Heartbeat:
            return None
        if message.recorded:
            recorded = session.replies.get(request_id)
            if recorded is not None and not replies.outdated(tables, session, recorded):
                return recorded
            if (
                request_id <= session.acknowledged
                or len(session.replies) >= limits.REPLIES_RECORDED_MAX
            ):
                raise replies.cannot_record(session, request_id)
        return handler(tables, session, request_id, message)

    def _without_session(
        self, connection: ConnectionState, message: msg.AnyRequest
    ) -> msg.AnyReply:
        """The answer to somebody who says hello, or to a tool."""
        tables = self.tables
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
            case msg.Status():
                return status.server_status(tables, connection.grant)
            case msg.ListRuns():
                return status.list_runs(tables, connection.grant, message)
            case msg.ShowGeneration():
                return status.show_generation(tables, connection.grant, message)
            case msg.Members():
                return status.members(tables, connection.grant, message)
            case msg.CloseRun():
                rights.check_admin(connection, message)
                who = f"an operator at {connection.peer_host}"
                return membership.close_run(tables, connection.grant, message.run, who, message)
            case _:
                raise AssertionError(f"{message.op} of somebody who has no session")


def _inspects(connection: ConnectionState, message: msg.AnyRequest) -> bool:
    """A tool that only reads must not wait for a failed storage: it is asking what is wrong."""
    return connection.role is Role.ADMIN and type(message) is not msg.CloseRun


def _not_allowed(role: Role | None, message: msg.AnyRequest) -> Refused:
    if role is None:
        return Refused(ErrorCode.NOT_A_MEMBER, f"{message.op} before a hello", "Say hello first.")
    if type(message) in _HELLOS:
        return Refused(ErrorCode.MALFORMED, "a second hello on one connection")
    return RefusedUnread(
        ErrorCode.UNSUPPORTED,
        f"{message.op} is not for {role.value} connections",
        "Use the right kind of client.",
    )


DUE_PER_STEP = 256
"""An expiry costs up to 40 µs, so such a step takes 10 ms. A switch may take thousands of nodes along, and the
other runs are heard between their ends (L10)."""


def do(tables: Tables, kind: str, name: str | int, number: int) -> None:
    """Do what a deadline was set for; what it was for may be gone meanwhile.

    Args:
        kind: see `tables.DeadlineKey`.
        name: whose it is.
        number: which one of these.
    """
    match kind, name:
        case "run", str(run_id) if run_id in tables.runs:
            tables.touch(tables.runs[run_id])
        case "forget", str(run_id) if run_id in tables.runs:
            forming.forget(tables, tables.runs[run_id])
        case "session", int(session_id) if session_id in tables.sessions:
            sessions.expire(tables, tables.sessions[session_id])
        case "round", int(serial):
            barriers.expire_round(tables, serial)
        case "wait", int(session_id) if session_id in tables.sessions:
            requests.time_out(tables, tables.sessions[session_id], number)
        case "nccl", str(run_id) if run_id in tables.runs:
            communicator_ends.expire_attempt(tables, tables.runs[run_id], number)
        case "store", int(listener) if listener in tables.stores:
            tcpstore.linger_over(tables, listener)
        case "greet", int(conn) if conn in tables.store_clients:
            tcpstore.hello_timed_out(tables, conn)
        case (("hello" | "idle"), int(conn)) if conn in tables.connections:
            text = (
                f"no hello within {tables.settings.hello_timeout_s:g} s"
                if kind == "hello"
                else f"no request for {tables.settings.admin_idle_s:g} s"
            )
            connection = tables.connections[conn]
            tables.report(f"{kind}_timeout", level="debug", peer=connection.peer_host)
            tables.close(connection, ErrorCode.SESSION_LOST, text)


def of_shell(
    tables: Tables,
    event: events.VersionAgreed
    | events.Authenticated
    | events.AuthFailed
    | events.PeerActive
    | events.StorageTrouble
    | events.AcceptBacklog,
) -> None:
    """What the shell found out."""
    match event:
        case events.VersionAgreed(conn, version):
            connection = tables.connections.get(conn)
            if connection is not None:
                connection.protocol = version
        case events.Authenticated(conn, grant, names):
            connection = tables.connections.get(conn)
            if connection is not None:
                connection.grant, connection.names = grant, names
        case events.AuthFailed():
            tables.denied += 1
        case events.PeerActive(conn):
            connection = tables.connections.get(conn)
            if connection is not None and connection.session is not None:
                sessions.heard(tables, connection.session)
        case events.StorageTrouble(reason):
            tables.read_only = reason
            if not reason:
                sessions.storage_recovered(tables)
        case events.AcceptBacklog(behind):
            sessions.set_backlog(tables, behind)


def of_stores(
    tables: Tables,
    event: events.StoreReceived
    | events.StoreOpened
    | events.StoreLost
    | events.ListenerOpened
    | events.ListenerFailed,
) -> None:
    """From the ports and clients of workers' stores."""
    match event:
        case events.StoreReceived():
            tcpstore.received(tables, event)
        case events.StoreOpened():
            tcpstore.opened(tables, event)
        case events.StoreLost():
            tcpstore.lost(tables, event)
        case events.ListenerOpened():
            tcpstore.listener_opened(tables, event)
        case events.ListenerFailed():
            tcpstore.listener_failed(tables, event)
