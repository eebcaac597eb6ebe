"""Mutants of sessions, leases and fencing."""

from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from rdzv_proto.auth import Grant
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.coordinator import Coordinator
from rdzv_server.core.events import Close, Lost, Send
from rdzv_server.core.rules import generations, leases, roster, sessions
from rdzv_server.core.state import clock
from rdzv_server.core.state.clock import Deadlines, RunClock
from rdzv_server.core.state.sessions import ConnectionState, Kind, Session
from rdzv_server.core.state.tables import Tables
from tests.invariants import runs
from tests.mutants.mutant import Patch, mutant
from tests.sim.world import Mode


@mutant("S6", seed=1)
def stale_close(patch: Patch) -> None:
    """The late end of an old connection cuts the one that took its place."""
    handle, forget = Coordinator.handle, Tables.forget_connection
    gone: dict[tuple[int, int], Session] = {}

    def forgetting(tables: Tables, connection: ConnectionState) -> None:
        if connection.session is not None:
            gone[id(tables), connection.id] = connection.session
        forget(tables, connection)

    def handling(core: Coordinator, now: float, event: Any) -> Any:
        if isinstance(event, Lost) and event.conn not in core.tables.connections:
            old = gone.get((id(core.tables), event.conn))
            holder = None if old is None else core.tables.nodes.get((old.run_id, old.node_id))
            if holder is not None and holder.connection is not None:
                event = Lost(holder.connection.id, event.reason)
        return handle(core, now, event)

    patch(Tables, "forget_connection", forgetting)
    patch(Coordinator, "handle", handling)


@mutant("S6", seed=0)
def closed_connection_is_served(patch: Patch) -> None:
    """Requests on a closed connection are still handled."""

    def close(tables: Tables, connection: ConnectionState, *_: object) -> None:
        tables.effects.append(Close(connection.id, None))

    patch(Tables, "close", close)


@mutant("L2", seed=17)
def deadlines_are_dropped(patch: Patch) -> None:
    """Deadlines beyond the limit of one step are dropped."""
    pop_due = Deadlines.pop_due

    def pop(deadlines: Any, now: float, most: int, only: str | None) -> Any:
        return list(pop_due(deadlines, now, 1 << 30, only))[:most]

    patch(Deadlines, "pop_due", pop)


@mutant("S5", seed=0)
def incarnation_ignored(patch: Patch) -> None:
    """A new process is taken for the old one of its node."""
    hello = sessions.hello_node

    def greet(tables: Tables, connection: ConnectionState, message: Any) -> Any:
        holder = tables.nodes.get((message.run, message.node_id))
        if holder is not None:
            message = replace(message, incarnation=holder.incarnation, attempt=holder.attempt + 1)
        return hello(tables, connection, message)

    patch(sessions, "hello_node", greet)


@mutant("S5", seed=2)
def fences_itself(patch: Patch) -> None:
    """A process whose first welcome was lost is fenced by its own second hello."""
    hello = sessions.hello_node

    def greet(tables: Tables, connection: ConnectionState, message: Any) -> Any:
        holder = tables.nodes.get((message.run, message.node_id))
        if message.resume is None and holder is not None:
            sessions.supersede(tables, holder)
        return hello(tables, connection, message)

    patch(sessions, "hello_node", greet)


@mutant("S5", seed=8)
def fenced_may_return(patch: Patch) -> None:
    """Superseded processes are not remembered."""
    patch(Tables, "fence_session", lambda tables, session: None)


@mutant("S5", seed=8)
def lost_may_take_over(patch: Patch) -> None:
    """A process that was lost and replaced fences the one that took its place."""
    patch(Tables, "fence_lost_predecessor", lambda tables, run_id, node_id, incarnation: None)


@mutant("S5", seed=0)
def late_attempt_wins(patch: Patch) -> None:
    """An old connection attempt that arrives late displaces the newer one."""
    attach = sessions._attach

    def attaching(
        tables: Tables, session: Session, connection: ConnectionState, attempt: int
    ) -> None:
        session.attempt = min(attempt, session.attempt)
        attach(tables, session, connection, attempt)

    patch(sessions, "_attach", attaching)


@mutant("T5", seed=2)
def any_token_resumes(patch: Patch) -> None:
    """The secret of a session is not compared."""
    patch(sessions, "hmac", SimpleNamespace(compare_digest=lambda mine, theirs: True))


@mutant("T3", seed=1)
def any_run_is_covered(patch: Patch) -> None:
    """A token of one run is good for all."""
    patch(Grant, "covers", lambda grant, run: True)


@mutant("S33", seed=16)
def expiry_without_recheck(patch: Patch) -> None:
    """A session expires at the first tick that finds its time up."""

    def expire(tables: Tables, session: Session) -> None:
        if leases.expires_at(tables, session) > tables.t:
            leases.arm(tables, session)
            return
        generations.session_expired(tables, session)
        tables.remember_lost(session)
        sessions.remove(tables, session)

    patch(sessions, "expire", expire)


@mutant("S32", seed=0)
def stall_is_charged(patch: Patch) -> None:
    """A stall of the server counts against leases."""

    def advance(clock: RunClock, now: float) -> tuple[float, float]:
        clock._last = now if clock._last is None else max(clock._last, now)
        return clock._last, 0.0

    patch(RunClock, "advance", advance)


@mutant("S33", seed=0)
def lease_is_short(patch: Patch) -> None:
    """A lease ends a second and a half early."""
    over_at = leases.expires_at
    patch(leases, "expires_at", lambda tables, session: over_at(tables, session) - 1.5)


@mutant("S33", seed=5)
def no_grace(patch: Patch) -> None:
    """A closed connection is a loss at once."""
    over_at = leases.expires_at

    def without(tables: Tables, session: Session) -> float:
        return over_at(tables, session) if session.dropped_at is None else session.dropped_at

    patch(leases, "expires_at", without)


@mutant("L2", seed=0)
def silence_never_expires(patch: Patch) -> None:
    """A session with a connection never expires."""
    over_at = leases.expires_at

    def ever(tables: Tables, session: Session) -> float:
        return over_at(tables, session) if session.suspect else float("inf")

    patch(leases, "expires_at", ever)


@mutant("S7", seed=0)
def phantom_counts(patch: Patch) -> None:
    """A join whose connection has gone counts towards the minimum."""
    kind_of = roster.kind_of

    def counted(member: Any) -> Kind:
        kind = kind_of(member)
        if member.join is not None and kind in (Kind.AWAITED_PRIOR, Kind.AWAITED_NEW):
            return Kind(kind - Kind.AWAITED_PRIOR)
        return kind

    patch(roster, "kind_of", counted)


@mutant("S29", Mode.CRASHES, seed=3)
def any_epoch_resumes(patch: Patch) -> None:
    """A session of a server that forgot everything is looked up in the new one."""
    proven = sessions._proven

    def believed(tables: Tables, grant: Any, resume: Any, what: str) -> Session:
        return proven(tables, grant, replace(resume, epoch=tables.identity.epoch), what)

    patch(sessions, "_proven", believed)


@mutant("S5", seed=6)
def old_session_lives_on(patch: Patch) -> None:
    """The member of a fenced process stays in the run."""
    replaced = generations.session_replaced

    def kept(tables: Tables, session: Session) -> None:
        if session.member is not None and session.member.join is not None:
            return
        replaced(tables, session)

    patch(generations, "session_replaced", kept)


@mutant("L12", seed=11)
def closed_run_waits(patch: Patch) -> None:
    """Joins of a closed run are not answered."""
    refuse = generations.refuse_joins

    def refusing(tables: Tables, run: Any, code: Any, text: str, **more: Any) -> None:
        if code.name != "RUN_CLOSED":
            refuse(tables, run, code, text, **more)

    patch(generations, "refuse_joins", refusing)


@mutant("L4", seed=11)
def lost_join_is_answered(patch: Patch) -> None:
    """A join of a session that was lost ends with it, instead of going on in the next one."""
    patch(generations, "_GONE", {})
    settle = Tables.settle

    def settling(
        tables: Tables, session: Session, request_id: int, message: Any, *, keep: bool, **more: Any
    ) -> None:
        settle(tables, session, request_id, message, keep=keep, **more)
        if (
            getattr(message, "code", None) == ErrorCode.NOT_A_MEMBER
            and not keep
            and session.connection is not None
        ):
            tables.effects.append(Send(session.connection.id, request_id, message))

    patch(Tables, "settle", settling)


@mutant("L2", Mode.DURABLE, seed=1)
def recovery_outlasts_the_return(patch: Patch) -> None:
    """A node that is back after a restart of the server keeps its time to recover."""
    attach = sessions._attach

    def attaching(
        tables: Tables, session: Session, connection: ConnectionState, attempt: int
    ) -> None:
        until = session.recover_until
        attach(tables, session, connection, attempt)
        session.recover_until = until

    patch(sessions, "_attach", attaching)


@mutant("S7", scenario="join_without_connection")
def disconnected_join_counts(patch: Patch) -> None:
    """A disconnected node counts for the quorum, and the invariants make the same mistake."""
    kind_of = roster.kind_of

    def counted(member: Any) -> Kind:
        if member.join is not None and not member.finished and member.rival is None:
            return Kind.READY_NEW if member.seat is None else Kind.READY_PRIOR
        return kind_of(member)

    patch(roster, "kind_of", counted)
    patch(runs, "kind_of", counted)


@mutant("L2", scenario="loss_by_silence")
def lease_is_long(patch: Patch) -> None:
    """A lease ends half a second late."""
    over_at = leases.expires_at
    patch(leases, "expires_at", lambda tables, session: over_at(tables, session) + 0.5)


@mutant("S32", scenario="server_stall")
def stall_is_not_noticed(patch: Patch) -> None:
    """No pause is long enough to count as a stall."""
    patch(clock, "STALL_S", 1e9)
