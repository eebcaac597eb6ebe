"""Opens, resumes and expires sessions.

A session outlives its connections. `leases` computes when it expires.

Events are keyed by session and never by node, so that the late end of an old process cannot hurt
its replacement.
"""

import hmac

from rdzv_proto import limits
from rdzv_proto.auth import Grant
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Fence, HelloAdmin, HelloNode, HelloWorker, Resume, Welcome
from rdzv_server.core.rules import (
    descriptors,
    elastic,
    generations,
    keys,
    launches,
    leases,
    refused_nodes,
    rights,
    saves,
    silence,
    waits,
    words,
)
from rdzv_server.core.rules.roster import recount
from rdzv_server.core.rules.views import view_of
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Phase, Run
from rdzv_server.core.state.sessions import ConnectionState, Member, Role, Session
from rdzv_server.core.state.tables import Tables, hash_of

CLOSED_S = 15.0
"""Within a default lease, the healthy nodes of a closed run return and learn why it ended."""

GIVEN_UP_S = 7.5
"""A client with the default lease gives up a connection that is silent for this long. After such a
stall, the kernel may take as long again to deliver the close.
"""

BRIEF_BACKLOG_S = 0.05
"""Such a backlog costs a node little of its grace, and any burst of connections causes one."""

RELAPSE_S = 3.0
"""Clients retry every two seconds. Until all are back, too few can break to show a second fault."""

JOINS_SETTLED_AT_ONCE, SETTLE_AFTER_S = 256, 0.1
"""Settling a run takes longer with each waiting join, and thousands of nodes can reconnect at once.
So a run with more joins is settled after a delay, for all nodes that came and went meanwhile.
"""

SOCKET_POLL_S = 0.001
"""The pause between the two phases of an expiry. It allows one more poll of the sockets."""


def hello_node(tables: Tables, connection: ConnectionState, hello: HelloNode) -> Welcome:
    """Open or resume a node's session."""
    rights.check_hello(connection, hello)
    key = (hello.run, hello.node_id)
    if (*key, hello.incarnation) in tables.superseded:
        raise Refused(
            ErrorCode.FENCED,
            f"run {hello.run!r}: a newer process has taken over node id {hello.node_id!r}; this "
            "one can no longer use it",
        )
    session = tables.nodes.get(key)
    if hello.resume is not None:
        if (run := tables.runs.get(hello.run)) is not None:
            keys.note_return(tables, run)
        session = _proven(tables, connection.grant, hello.resume, "node")
        if _bound_to(session) != (Role.NODE, *key, hello.incarnation, None):
            raise Refused(ErrorCode.UNAUTHENTICATED, "the session belongs to another process")
    elif session is None:
        descriptors.check_room(tables, hello.run)
    elif session.incarnation != hello.incarnation:
        rights.check_replaceable(session)
        launches.await_exit(tables, session)
        launches.check_takeover(tables, session, hello.script)
        supersede(tables, session)
        session = None
    resumed = session is not None
    if session is None:
        session = _open(tables, Role.NODE, hello, connection.peer_host)
        tables.fence_lost_predecessor(*key, hello.incarnation)
        session.name, session.domain = hello.name, hello.domain
        tables.nodes[key] = session
    _attach(tables, session, connection, hello.attempt)
    if session.member is not None:
        refused_nodes.authenticated(tables, session)
    return _welcome(tables, session, hello.resume, resumed)


def hello_worker(tables: Tables, connection: ConnectionState, hello: HelloWorker) -> Welcome:
    """Attach a training process to its agent's node and generation."""
    rights.check_hello(connection, hello)
    # The fresh epoch counts before any run uses it. Otherwise the answer would reveal other runs.
    first, fresh = tables.identity.epoch, tables.identity.fresh_epoch
    if not first <= hello.fence.epoch <= max(first, fresh, tables.later_epoch):
        raise _unknown_epoch(tables, hello.fence.epoch)
    if hello.resume is not None:  # This state may be the older one, and lack the run.
        _check_epoch(tables, hello.resume)
    run = tables.runs.get(hello.run)
    if run is None:
        raise Refused(ErrorCode.UNKNOWN_RUN, f"there is no run {hello.run!r}")
    # Check the generation before the token. A restarted server knows only the tokens of living
    # nodes. A worker that outlived its node should hear that its generation has ended.
    waits.usable_generation(run, hello.fence)
    rights.check_worker_token(tables, hello)
    key = (hello.run, hello.node_id, hello.incarnation)
    session = tables.workers.get(key)
    if hello.resume is not None:
        session = _proven(tables, connection.grant, hello.resume, "training process")
        if _bound_to(session) != (Role.WORKER, *key, hello.fence):
            raise Refused(ErrorCode.UNAUTHENTICATED, "the session belongs to another process")
    resumed = session is not None
    if session is None:
        descriptors.check_room(tables, hello.run)
        session = _open(tables, Role.WORKER, hello, connection.peer_host)
        session.fence, session.rank = hello.fence, hello.rank
        tables.workers[key] = session
        run.add_worker(session)
    _attach(tables, session, connection, hello.attempt)
    return _welcome(tables, session, hello.resume, resumed)


def _bound_to(session: Session) -> tuple[Role, str, str, bytes, Fence | None]:
    """Return the identity of the only process that may resume this session."""
    return session.role, session.run_id, session.node_id, session.incarnation, session.fence


def hello_admin(tables: Tables, connection: ConnectionState, hello: HelloAdmin) -> Welcome:
    """Admit a tool such as `rdzv status`. Tools have no session."""
    descriptors.check_room(tables, connection.tool_account, is_tool=True)
    descriptors.check_viewers(tables, connection)
    tables.count_tool(connection, 1)
    connection.role, connection.user = Role.ADMIN, hello.user
    tables.deadlines.cancel(("hello", connection.id, 0))
    admin_heard(tables, connection)
    return Welcome(
        server=tables.identity.version,
        instance=tables.identity.instance,
        epoch=tables.identity.epoch,
        lease_ms=round(tables.settings.admin_idle_s * 1000),
        observed_host=connection.peer_host,
    )


def admin_heard(tables: Tables, connection: ConnectionState) -> None:
    """Restart the idle timeout of a tool's connection."""
    tables.deadlines.set(("idle", connection.id, 0), tables.t + tables.settings.admin_idle_s)


def heard(tables: Tables, session: Session) -> None:
    """Renew the session's lease."""
    session.heard_at = tables.t
    session.expiring_since = None
    leases.arm(tables, session)


def socket_closed(tables: Tables, connection: ConnectionState | None) -> None:
    """Note a node whose socket is gone. It must not pass for one that a fault has spared."""
    if connection is None or (session := connection.session) is None:
        return
    connection.is_cut = True
    if session.role is Role.NODE and not tables.shutting_down:
        tables.silence.disconnects.note_absent(session.id)
        _detect_common_fault(tables)  # Those that broke just before may now be the most.


def connection_lost(tables: Tables, connection: ConnectionState, reason: str) -> None:
    """Forget a closed connection. If its session was still using it, start the grace period."""
    session = connection.session
    current = session is not None and session.connection is connection
    tables.forget_connection(connection)
    if session is None or not current or tables.shutting_down:
        return
    session.dropped_at, session.locked_out = tables.t, False
    if tables.t < tables.thawing_until or silence.gave_up(tables, session):
        session.recover_until = tables.t + session.lease_s
    run = tables.runs.get(session.run_id)
    member = session.member
    if session.role is Role.NODE:
        tables.silence.disconnects.note_absent(session.id)
    if run is None or member is None:
        if session.role is Role.NODE:
            tables.silence.disconnects.add(session.id, tables.t)
            _detect_common_fault(tables)
        leases.arm(tables, session)
        return
    if member.finished:
        if run.live is not None:  # It shows the network's fault as well as one that still works.
            _detect_network_fault(tables, run, session)
        else:  # With one connection fewer, those that broke just before may be the most.
            _detect_common_fault(tables)
        leases.arm(tables, session)
        return
    _presence_changed(tables, run, member)
    _detect_network_fault(tables, run, session)
    tables.report(
        "connection_lost", run=run.id, node=session.node_id, fence=run.fence, reason=reason,
        grace_s=round(leases.grace_s(tables, session), 3),
    )  # fmt: skip
    leases.arm(tables, session)


def expire(tables: Tables, session: Session) -> None:
    """Handle a session's deadline. Requests do not move the deadline, so it may be out of date.

    Expiry has two phases, because a heartbeat may be waiting unread in a socket. The first tick
    only marks the session, and the next one removes it. For the same reason, the first tick after
    a stall of the server removes none.
    """
    _spare_if_cut_with_others(tables, session)
    if leases.expires_at(tables, session) > tables.t:
        session.expiring_since = None
        leases.arm(tables, session)
        return
    if session.expiring_since is None or tables.t < tables.stall_ended_at + SOCKET_POLL_S:
        session.expiring_since = tables.t
        tables.deadlines.set(("session", session.id, 0), tables.t + SOCKET_POLL_S)
        return
    if not session.suspect or not tables.silence.reached:
        _check_silence(tables, before_expiry=True)
        if leases.expires_at(tables, session) > tables.t:  # It was spared.
            return
    if session.role is Role.NODE:  # Even a node that left may still have a process.
        tables.remember_lost(session)
    tables.cleaned_up += len(session.parked) + len(session.replies)
    generations.session_expired(tables, session)
    remove(tables, session)


def stalled(tables: Tables, stall_s: float) -> None:
    """After a long stall, clients are backing off, and need more than the usual grace period."""
    tables.stall_ended_at = tables.t
    if stall_s >= GIVEN_UP_S:
        tables.thawing_until = tables.t + GIVEN_UP_S
        if (crowd_s := len(tables.connections) * leases.RECOVERY_S_PER_NODE) > GIVEN_UP_S:
            tables.crowded_until = tables.t + crowd_s


def set_backlog(tables: Tables, behind: bool) -> None:
    """Note that the server is behind with accepting connections, or has caught up.

    A disconnected node may be waiting in the backlog. So it keeps its lease while the server is
    behind, and its grace period starts again afterward.
    """
    if behind and not tables.accepting.behind:
        tables.accepting.behind_since = tables.t
    tables.accepting.behind = behind
    if not behind:
        if tables.t - tables.accepting.behind_since > BRIEF_BACKLOG_S:
            tables.accepting.caught_up_at = tables.t
        spared, tables.accepting.spared = tables.accepting.spared, {}
        for session in map(tables.sessions.__getitem__, spared):
            if session.suspect and session.expiring_since is None:
                leases.arm(tables, session)


def set_read_only(tables: Tables, reason: str) -> None:
    """Record a storage failure, or its end if `reason` is empty.

    At its end each session gets a new lease, but only one for each silence. Otherwise a disk that
    hangs every few seconds would keep dead nodes alive forever.
    """
    if not tables.read_only:
        tables.read_only_at = tables.t
    tables.read_only = reason
    if reason:
        return
    tables.writable_at = tables.t
    failed_s = tables.t - tables.read_only_at
    tables.was_read_only_s += failed_s
    kept_until = tables.t + min(failed_s, tables.settings.run_keep_s)
    tables.runs_kept_until = max(tables.runs_kept_until, kept_until)
    for run in tables.runs.values():
        if run.forming:  # Its waits were paused.
            tables.touch(run)
    for session in tables.sessions.values():
        if session.heard_at >= session.stored_again_at:
            session.stored_again_at = tables.t
        else:  # If that lease has run out, it ends now.
            session.stored_again_at = max(session.stored_again_at, tables.t - session.lease_s)
            leases.arm(tables, session)


def hurry_absent(tables: Tables, run: Run) -> None:
    """Shorten the wait for the disconnected sessions of a closed run. Each holds a place."""
    sessions = [one for one in tables.sessions.values() if one.run_id == run.id]
    for session in sessions:  # These come first, because many such losses extend all waits.
        if (connection := session.connection) is not None and connection.is_cut:
            connection_lost(tables, connection, "it did not read, or it hung up")
            tables.close(connection)
    for session in sessions:
        if not session.suspect:
            continue
        until = tables.t + min(session.lease_s, CLOSED_S)
        if session.member is None:
            until = min(until, leases.expires_at(tables, session))
        session.recover_until = until  # With this, a burst of losses cannot extend the wait.
        session.stored_again_at = min(session.stored_again_at, until - session.lease_s)
        leases.arm(tables, session)


def supersede(tables: Tables, session: Session) -> None:
    """Fence a session permanently, because a new process has taken its node id."""
    tables.report(
        "node_superseded", level="warning", run=session.run_id, node=session.node_id,
        age_s=round(tables.t - session.opened_at, 3),
    )  # fmt: skip
    tables.fence_session(session)
    generations.session_replaced(tables, session)
    if session.connection is not None:
        tables.close(
            session.connection,
            ErrorCode.FENCED,
            f"a new process has taken over node id {session.node_id!r} in run {session.run_id!r}",
        )
    remove(tables, session)


def remove(tables: Tables, session: Session) -> None:
    """Forget a session. The caller has already removed it from the run's members."""
    tables.save("session", session.id)
    tables.save_all(session.reply_keys(session.replies))
    tables.drop_session(session)
    tables.deadlines.cancel(("session", session.id, 0))
    tables.silence.disconnects.remove(session.id)
    run = tables.runs.get(session.run_id)
    if run is not None:
        run.disconnects.remove(session.id)
        saves.end(tables, run, session)
        _forget_address(run, session)
    if session.role is Role.NODE:
        key = (session.run_id, session.node_id)
        if tables.nodes.get(key) is session:
            del tables.nodes[key]
    else:
        tables.workers.pop((session.run_id, session.node_id, session.incarnation), None)
        if run is not None:
            run.drop_worker(session)
    if session.connection is not None:
        tables.close(
            session.connection,
            ErrorCode.SESSION_LOST,
            f"node {session.node_id!r} was silent for its lease of "
            f"{words.seconds(session.lease_s)}",
        )


def _forget_address(run: Run, session: Session) -> None:
    """The workers' store must no longer trust it. Another tenant's pod may get it next."""
    generation = run.generation
    if generation and generation.store and session.id in generation.rank_of:
        generation.store.hosts = None


def _open(tables: Tables, role: Role, hello: HelloNode | HelloWorker, host: str) -> Session:
    run_id, node_id = hello.run, hello.node_id
    account = tables.accounts.get(run_id)
    if account is not None and account.sessions[role.value] >= limits.SESSIONS_PER_RUN_MAX:
        raise Refused(
            ErrorCode.LIMIT_EXCEEDED,
            f"run {run_id!r} already has {limits.SESSIONS_PER_RUN_MAX} {role.value} sessions",
            "Use one client in each process, and close it when it is no longer needed.",
        )
    settings = tables.settings
    session = Session(
        id=tables.next_session(),
        role=role,
        run_id=run_id,
        node_id=node_id,
        name=node_id,
        incarnation=hello.incarnation,
        lease_s=min(max(hello.lease_ms / 1000, settings.lease_s_min), settings.lease_s_max),
        opened_at=tables.t,
        first_host=host,
        client=hello.client,
    )
    tables.add_session(session)
    tables.save("session", session.id)
    return session


def _attach(tables: Tables, session: Session, connection: ConnectionState, attempt: int) -> None:
    """Move the session to this connection, unless a newer attempt got there first."""
    if attempt < session.attempt:
        raise Refused(
            ErrorCode.SUPERSEDED,
            f"connection attempt {attempt} of node {session.node_id!r} came after attempt "
            f"{session.attempt}",
        )
    session.attempt = attempt
    old = session.connection
    if old is not None and old is not connection:
        old.session = None
        tables.close(old)
    session.connection = connection
    connection.session, connection.role = session, session.role
    moved = session.peer_host != connection.peer_host
    session.peer_host, session.local_host = connection.peer_host, connection.local_host
    session.grant, session.protocol = connection.grant, connection.protocol
    tables.deadlines.cancel(("hello", connection.id, 0))
    was_suspect_since, session.dropped_at = session.dropped_at, None
    if session.recover_until > tables.t:
        session.returned_at = tables.t
    session.recover_until = 0.0  # The next disconnect gets the usual grace period.
    heard(tables, session)
    silence.arrived(tables, session)
    tables.silence.disconnects.remove(session.id)
    run = tables.runs.get(session.run_id)
    if run is not None:
        run.disconnects.remove(session.id)
        if session.member is not None and session.member.join is not None:
            run.progress_sent = None
        if moved:
            _forget_address(run, session)
    if was_suspect_since is not None and run is not None and session.member is not None:
        _presence_changed(tables, run, session.member)
        elastic.note_return(tables, run, session.member)
        tables.report(
            "node_resumed", run=run.id, node=session.node_id, fence=run.fence,
            away_s=round(tables.t - was_suspect_since, 3),
        )  # fmt: skip


def _welcome(tables: Tables, session: Session, resume: Resume | None, resumed: bool) -> Welcome:
    run = tables.runs.get(session.run_id)
    # A resumed session keeps its token. A restarted server would derive a different one.
    if resume is None:
        token = tables.session_token(session.id, session.run_id, session.node_id)
    else:
        token = resume.token
    if session.token_hash != (token_hash := hash_of(token)):
        session.token_hash = token_hash
        tables.save("session", session.id)
    return Welcome(
        server=tables.identity.version,
        instance=tables.identity.instance,
        epoch=tables.identity.epoch,
        session=session.id,
        token=token,
        resumed=resumed,
        lease_ms=round(session.lease_s * 1000),
        observed_host=session.peer_host,
        view=None if run is None else view_of(run, session),
        failover=bool(tables.settings.leader),
    )


def _proven(tables: Tables, grant: Grant, resume: Resume, what: str) -> Session:
    """Verify a resume and return its session. `what` names its kind in a refusal."""
    _check_epoch(tables, resume)
    session = tables.sessions.get(resume.session)
    known = session or tables.fenced.get(resume.session)
    if known and not grant.covers(known.run_id if isinstance(known, Session) else known.run):
        known = None  # A token for one run must not reveal the sessions of other runs.
    proved = known is not None and hmac.compare_digest(known.token_hash, hash_of(resume.token))
    # State restored from an old copy reuses session ids, so this one may have another token.
    maybe_copy = tables.identity.fresh_epoch > tables.identity.epoch
    if known is None or (maybe_copy and not proved):
        raise Refused(
            ErrorCode.SESSION_LOST,
            f"session {resume.session} is over: this {what} was lost while it was away",
        )
    if not proved:
        raise Refused(ErrorCode.UNAUTHENTICATED, "the session token is wrong")
    if session is None:
        raise Refused(ErrorCode.FENCED, "a newer process has taken over this node id")
    return session


def _check_epoch(tables: Tables, resume: Resume) -> None:
    if resume.epoch != tables.identity.epoch:
        raise _unknown_epoch(tables, resume.epoch)


def _unknown_epoch(tables: Tables, epoch: int) -> Refused:
    return Refused(
        ErrorCode.UNKNOWN_EPOCH,
        f"the server restarted and lost its state (epoch {epoch} is over, now "
        f"{tables.identity.epoch}, instance {tables.identity.instance})",
    )


def _detect_network_fault(tables: Tables, run: Run, session: Session) -> None:
    """If most of a run disconnects at once, blame the network and allow more time to return."""
    tables.silence.disconnects.add(session.id, tables.t)
    run.disconnects.add(session.id, tables.t, tables.silence.disconnects)
    if run.disconnects.is_network(len(run.members)):
        _blame_network(tables, run)
    _detect_common_fault(tables)


def _detect_common_fault(tables: Tables) -> None:
    """A run of one or two nodes cannot show a fault of the network, but the other clients can.

    They count only for a run that has no connection left, so the end of one run keeps no survivor
    of another waiting.
    """
    disconnects = tables.silence.disconnects
    if disconnects.is_network(len(tables.nodes)):
        for one in disconnects.blame_network():
            hit = tables.runs.get(tables.sessions[one].run_id)
            if hit is not None and 0 < len(hit.members) <= len(hit.disconnects):
                _blame_network(tables, hit)


def _spare_if_cut_with_others(tables: Tables, session: Session) -> None:
    """A burst may lack its first nodes, and has no other clients. These get the same time."""
    if (dropped_at := session.dropped_at) is None or session.recover_until > dropped_at:
        return
    _detect_common_fault(tables)  # Other connections may have turned out to have a queue since.
    run = tables.runs.get(session.run_id)
    if session.member is not None:
        cut = run is not None and run.disconnects.follows(dropped_at)
    else:
        # Short-lived clients that close one after another look like a burst, but wait for nothing.
        waiting = session.role is Role.NODE and bool(session.parked)
        cut = waiting and tables.silence.disconnects.explains(dropped_at)
        cut = cut or (run is not None and run.disconnects.explains(dropped_at))
    deserted = run is not None and 0 < len(run.members) == len(run.suspects)
    if cut or (deserted and dropped_at < session.returned_at + RELAPSE_S):
        _give_time_to_return(tables, run, session)


def _give_time_to_return(tables: Tables, run: Run | None, session: Session) -> None:
    crowd_s = len(run.members) * leases.RECOVERY_S_PER_NODE if run else 0.0
    if not session.cut_off:
        session.recover_until = (session.dropped_at or tables.t) + max(session.lease_s, crowd_s)
        leases.arm(tables, session)


def _blame_network(tables: Tables, run: Run) -> None:
    disconnects = run.disconnects
    for one in disconnects.blame_network():
        _give_time_to_return(tables, run, tables.sessions[one])
    if not disconnects.reported and run.phase is not Phase.CLOSED:
        disconnects.reported = True
        tables.report(
            "connections_lost_together", level="warning", run=run.id, fence=run.fence,
            lost=len(disconnects), members=len(run.members),
            text="the network or a proxy probably failed; each node has its lease to reconnect",
        )  # fmt: skip


def listen(tables: Tables) -> None:
    """Notice a silence before it is over. Afterwards, the first to return would hide it."""
    if silence.is_check_due(tables):
        _check_silence(tables)


def _check_silence(tables: Tables, *, before_expiry: bool = False) -> None:
    for session in silence.check(tables, before_expiry=before_expiry):
        if (connection := session.connection) is not None:
            connection_lost(tables, connection, "the server hears nobody")
            tables.close(connection)
        silence.spare(tables, session)


def _presence_changed(tables: Tables, run: Run, member: Member) -> None:
    """Recount a member that has lost or regained its connection."""
    recount(run, member)
    if len(run.joins) > JOINS_SETTLED_AT_ONCE:
        tables.deadlines.set_default(("run", run.id, 1), tables.t + SETTLE_AFTER_S)
    elif run.live is None or run.joins:  # Otherwise nothing depends on it.
        tables.touch(run)
