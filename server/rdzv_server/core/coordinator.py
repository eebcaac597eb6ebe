"""The entry to the core: an event or a tick goes in, and a list of effects comes out.

Every step has three parts. It advances the clock, lets one rule change the tables, and settles the
runs that the rule touched. A step never blocks and is never re-entered.

`handle` and `tick` each perform a whole step. For speed, the server calls the parts separately for
requests: `begin` once for a batch of input, then `request` and `outcome`.
"""

from collections.abc import Callable, Mapping
from typing import Any

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core import events, requests
from rdzv_server.core.durable import restoring
from rdzv_server.core.durable.saving import Saves
from rdzv_server.core.rules import (
    actions,
    barriers,
    communicator_ends,
    forming,
    history,
    keys,
    refused_nodes,
    rights,
    sessions,
    silence,
    tcpstore,
    waits,
)
from rdzv_server.core.settings import Identity, Settings
from rdzv_server.core.state import payers
from rdzv_server.core.state.quotas import LARGE_REPLIES
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.sessions import ConnectionState, Role
from rdzv_server.core.state.tables import CLEANED_UP_PER_STEP, Tables

DUE_PER_STEP = 256
"""Deadlines handled in one tick. An expiry costs up to 40 µs, so a tick takes 10 ms at most. If a
switch fails and thousands of nodes expire, other runs are still served in between.
"""

_QUERY_REPLIES = (
    msg.Welcome,
    msg.ServerStatus,
    msg.Runs,
    msg.MemberPage,
    msg.GenerationStatus,
    msg.HistoryPage,
)

_STORE_HANDLERS: Mapping[type[events.Event], Callable[[Tables, Any], None]] = {
    events.StoreReceived: tcpstore.received,
    events.StoreOpened: tcpstore.opened,
    events.StoreLost: tcpstore.lost,
    events.ListenerOpened: tcpstore.listener_opened,
    events.ListenerFailed: tcpstore.listener_failed,
}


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
        self.begin(now)
        restoring.restore(self.tables, self._saves, records)
        sessions = len(self.tables.sessions)
        self.tables.report("resumed", runs=len(self.tables.runs), sessions=sessions)
        return self._finish()

    def handle(self, now: float, event: events.Event) -> list[events.Effect]:
        """Handle one event. The caller must execute the effects in order."""
        self.begin(now)
        if isinstance(event, events.StoreEvent):
            _STORE_HANDLERS[type(event)](self.tables, event)
        elif isinstance(event, events.Received):
            reply = self.request(event.conn, event.request_id, event.message)
            if reply is not None:
                self.tables.effects.append(events.Send(event.conn, event.request_id, reply))
        elif isinstance(event, events.ProcessEvent):
            _on_process_event(self.tables, event)
        else:
            _on_connection_event(self.tables, event)
        return self._finish()

    def begin(self, now: float) -> None:
        """Start a step by advancing the clock. One call serves a whole batch of requests."""
        tables = self.tables
        tables.t, stall_s = tables.clock.advance(now)
        if tables.started_at is None:
            tables.started_at = tables.t
        if stall_s:
            sessions.stalled(tables, stall_s)
            tables.report(
                "server_stalled", level="warning", stalled_s=round(stall_s, 3),
                text="the server did not run for this long; all deadlines were extended to match",
            )  # fmt: skip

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
                waits.check_retry(tables, conn, session, request_id, message)
                return None
        keep = message.recorded
        try:
            reply = (
                requests.without_session(tables, connection, message)
                if session is None
                else requests.from_session(tables, session, request_id, message)
            )
        except Refused as refused:
            reply = refused.reply()
            keep = keep and refused.recorded
            refused_nodes.note_request(tables, connection, message, reply)
            tables.denied += refused.code is ErrorCode.UNAUTHENTICATED
        if reply is None:
            return None
        marks = tables.marks
        storing = marks is not None and (keep or marks.pending)
        has_effects = storing or tables.effects or tables.dirty or type(reply) is msg.Welcome
        if (has_effects or (committing and type(reply) is not msg.Alive)) and not (
            tables.read_only and _inspects(connection, message)
        ):
            if has_effects:
                self._queue_reply(connection, request_id, reply, keep=keep)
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
            return self._finish()
        effects, tables.effects = tables.effects, []
        return effects

    def tick(self, now: float, run: str | None = None) -> list[events.Effect]:
        """Handle the deadlines that are due, at most `due_per_step` of them.

        If that is too much for one tick, the runs take turns. With the result of `first_due` as
        `run`, the tick does only that run's work, so the caller knows what the run has cost.

        Call this at `next_deadline`, and at least once every `TICK_S`.
        """
        self.begin(now)
        tables = self.tables
        tables.cleaned_up = 0
        sessions.listen(tables)
        due = tables.deadlines.pop_due(tables.t, self.due_per_step, run)
        for count, key in enumerate(due, 1):
            _on_deadline(tables, *key)
            if count >= DUE_PER_STEP or tables.cleaned_up >= CLEANED_UP_PER_STEP:
                tables.deadlines.give_way(tables.t)
                break
        return self._finish()

    def first_due(self, now: float) -> str | None:
        """Return the run whose deadline is due next, or an empty text for one of no run."""
        self.begin(now)
        self.tables.deadlines.tidy()  # No run pays for this call.
        return self.tables.deadlines.first_due(self.tables.t)

    def note_old_input(self, conn: int, age_s: float) -> None:
        """Say that the next requests have waited, and that the peer's last packet is this old."""
        if (connection := self.tables.connections.get(conn)) and connection.session is not None:
            silence.note_old_input(self.tables, connection.session, age_s)

    def postpone(self, run: str, delay_s: float) -> None:
        """Let the deadlines of a run wait, because they have cost more than its share."""
        if delay_s:
            self.tables.deadlines.postpone(run, self.tables.t + delay_s)

    def next_deadline(self) -> float | None:
        """Return when `tick` should be called next, or None if there is no deadline."""
        due = self.tables.deadlines.next()
        if due is None:
            return None
        return self.tables.clock.monotonic(max(due, self.tables.t + sessions.SOCKET_POLL_S))

    def quiet_until(self, at: float) -> bool:
        """Return True if no deadline can fall before `at`. This is cheaper than `next_deadline`."""
        tables = self.tables
        return tables.deadlines.none_before(at - tables.clock.stalled_s)

    def shut_down(self, now: float, retry_after_ms: int) -> list[events.Effect]:
        """Say goodbye on every connection, and refuse new clients from now on.

        Later requests of existing sessions get no reply, so clients retry them on the next server.
        """
        self.begin(now)
        tables = self.tables
        tables.shutting_down = True
        goodbye = msg.Goodbye(
            code=ErrorCode.SHUTTING_DOWN,
            message=f"the server is shutting down (instance {tables.identity.instance})",
            retry_after_ms=retry_after_ms,
        )
        tables.report("shutting_down", connections=len(tables.connections))
        tables.effects.append(events.Broadcast(tuple(tables.connections), goodbye))
        return self._finish()

    def answers_query(self, send: events.Send) -> bool:
        """Return True if this answers a tool's query, and therefore acknowledges no change."""
        connection = self.tables.connections.get(send.conn)
        admin = connection is not None and connection.role is Role.ADMIN
        return admin and isinstance(send.message, _QUERY_REPLIES)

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
        # Tools have their own account, so that a dashboard cannot delay a run's heartbeats.
        return self.run_of(conn) or payers.beside(connection.tool_account, "tools")

    def store_greeted(self, conn: int) -> bool:
        """Return True if this TCPStore client has sent its hello."""
        client = self.tables.store_clients.get(conn)
        return client is not None and client.parser.greeted

    def store_paused(self, conn: int) -> bool:
        """Return True if this TCPStore client has requests left from its last input."""
        client = self.tables.store_clients.get(conn)
        return client is not None and client.paused

    def store_unfinished(self, conn: int) -> tuple[int, int]:
        """Return the size of a TCPStore client's unhandled input, and its memory outside quotas."""
        client = self.tables.store_clients.get(conn)
        if client is None:
            return 0, 0
        parser = client.parser
        return len(parser), parser.memory + parser.consumed_bytes - client.held_bytes

    def _finish(self) -> list[events.Effect]:
        """Settle the touched runs, and return the step's effects with `Persist` first."""
        tables = self.tables
        while tables.dirty:
            run_id, _ = tables.dirty.popitem()
            run = tables.runs.get(run_id)
            if run is not None:
                forming.settle(tables, run)
        effects, tables.effects = tables.effects, []
        marks = tables.marks
        if marks is not None and marks.pending and (changes := self._saves.changes(tables, marks)):
            effects.insert(0, events.Persist(changes))
        return effects

    def _queue_reply(
        self, connection: ConnectionState, request_id: int, reply: msg.AnyReply, *, keep: bool
    ) -> None:
        tables, session = self.tables, connection.session
        # A hello may share its id with a parked request, which must keep waiting.
        if session is None or isinstance(reply, msg.Welcome):
            tables.effects.append(events.Send(connection.id, request_id, reply))
        else:
            tables.answer(session, request_id, reply, keep=keep)
        if session is not None and isinstance(reply, msg.Welcome) and reply.resumed:
            communicator_ends.resend_revocations(tables, session)


def _inspects(connection: ConnectionState, message: msg.AnyRequest) -> bool:
    """A tool that only reads must not wait for a failed storage: it is asking what is wrong."""
    return connection.role is Role.ADMIN and not isinstance(message, actions.Action)


def _on_process_event(tables: Tables, event: events.ProcessEvent) -> None:
    match event:
        case events.AcceptBacklog(behind):
            sessions.set_backlog(tables, behind)
        case events.StorageTrouble(reason):
            sessions.set_read_only(tables, reason)
        case events.ProcessHealth():
            tables.health = event
        case events.CertificateRefused(peer_host, reason):
            tables.refused_certificates.add(tables.t, peer_host, reason)
        case events.TokensRemoved(removed):
            rights.report_removed(tables, removed)
        case events.WakeMore(run_id):
            keys.wake_more(tables, run_id)


def _on_connection_event(tables: Tables, event: events.ConnectionEvent) -> None:
    connections = tables.connections
    match event:
        case events.Opened(conn, peer_host, local_host):
            connections[conn] = ConnectionState(conn, peer_host, local_host)
            tables.deadlines.set(("hello", conn, 0), tables.t + tables.settings.hello_timeout_s)
        case events.VersionAgreed(conn, version) if conn in connections:
            connections[conn].protocol = version
        case events.Authenticated(conn, grant, names, key) if conn in connections:
            connections[conn].grant, connections[conn].names = grant, names
            connections[conn].key = key
        case events.AuthFailed():
            tables.denied += 1
            refused_nodes.note_stranger(tables, event)
        case events.PeerActive(conn) if conn in connections:
            if (session := connections[conn].session) is not None:
                sessions.heard(tables, session)
        case events.SocketClosed(conn):
            sessions.socket_closed(tables, connections.get(conn))
        case events.Lost(conn, reason) if conn in connections:
            sessions.connection_lost(tables, connections[conn], reason)
        case events.VersionAgreed() | events.Authenticated() | events.PeerActive() | events.Lost():
            pass  # The core has already closed that connection.


def _on_deadline(tables: Tables, kind: str, name: str | int, number: int) -> None:
    """Handle the deadline with this `DeadlineKey`. Ignore it if its subject is gone."""
    match kind, name:
        case "run", str(run_id) if run_id in tables.runs:
            tables.touch(tables.runs[run_id])
        case "forget", str(run_id) if run_id in tables.runs:
            forming.forget(tables, tables.runs[run_id])
        case "history", str(run_id) if run_id not in tables.runs:
            history.drop(tables, run_id)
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
        case "wake", int(listener) if listener in tables.stores:
            tcpstore.wake_more(tables, tables.stores[listener])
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
