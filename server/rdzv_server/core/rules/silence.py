"""Notices that the server hears nobody, and then blames its own network instead of the nodes.

That is the case if nodes on several hosts fall silent while nobody else speaks, or if no node
reaches a new leader. The server is then cut off. Only sessions that are overdue themselves are
spared, so one run cannot keep the dead node of another that still has a living one.
"""

import math
from collections.abc import Iterator

from msgspec import Struct

from rdzv_proto.limits import DEFAULT_LEASE_MS, HEARTBEATS_PER_LEASE
from rdzv_server.core.rules import leases
from rdzv_server.core.state.runs import Phase
from rdzv_server.core.state.sessions import OldInput, Role, Session
from rdzv_server.core.state.tables import Tables

CHECK_S = 0.5
"""The check is cheap, and must come well within half a lease."""

JUST_NOW_S = 2 * CHECK_S
"""A witness that spoke this recently settles a check, so a busy server looks at only a few."""

CHECK_S_PER_ABSENT = 1e-4
"""A check may spend 5 µs on each session without a connection, and one run can leave 100,000 of
those behind. They must not take more than a twentieth of the server's time.
"""

RETURN_S = 15.0
"""Nodes with the default lease find a new leader within this time, even if the old one froze."""

USUAL_LEASE_S = DEFAULT_LEASE_MS / 1000
"""Two nodes with a shorter one must not make the server doubt all others."""

OUTAGE_S = USUAL_LEASE_S / 2
"""Two nodes with a short lease can fake any shorter silence."""

EXCHANGE_S = 2.0
"""Without acknowledgements, TCP sends nothing new for this long. So if two messages of a client
are this far apart, the network worked in both directions at the time of the first.
"""

OUT_OF_REACH_S = 15.0
"""A leader that is cut off for this long steps down. A shorter outage is not worth a failover."""

QUIET_S_MAX = 120.0
"""A silent node with a long lease may be healthy, and puts a failover off. But the others give up
after five minutes, so it may do that only for this long.
"""

VISIT_S = 10.0
"""A command such as `rdzv kv` is over by then. It may come from another network than the nodes."""

SERVED_S = 60.0
"""A leader that has heard a node for this long may always step down. A tenant that fakes a silence
must then wait as long for each failover.
"""

CUT_OFF_S_MAX = 300.0
"""Clients try to reconnect for this long by default. A server that still hears nobody gives up."""


class _Evidence(Struct, frozen=True):
    """What the witnesses say about the network."""

    heard_at: float
    usual_at: float
    """When the last of them would have been heard if none had more than the usual lease."""
    exchanged_at: float

    def worked_at(self, lease_s: float) -> float:
        """Return when a session with this lease could last have been heard."""
        longer_s = max(0.0, lease_s - USUAL_LEASE_S)
        heard_at = min(self.heard_at, self.usual_at + longer_s / HEARTBEATS_PER_LEASE)
        return max(heard_at, self.exchanged_at)


def is_check_due(tables: Tables) -> bool:
    """Return True if it is time for the regular check. An expiry causes one in any case."""
    absent = len(tables.sessions) - len(tables.connections)
    return tables.t >= tables.silence.checked_at + max(CHECK_S, absent * CHECK_S_PER_ABSENT)


def check(tables: Tables, *, before_expiry: bool = False) -> list[Session]:
    """Return the sessions to `spare`, because their silence is probably not their fault.

    The regular check believes every heartbeat, and so can stop at the first recent one.
    """
    state = tables.silence
    doubts = before_expiry or state.since is not None
    if tables.t == (state.doubted_at if doubts else state.checked_at):  # Thousands may expire now.
        return []
    state.checked_at = tables.t
    if doubts:
        state.doubted_at = tables.t
    state.disconnects.end_queues(lambda one: tables.sessions[one].is_queued)
    _note_exchanges(tables)
    heard_at = _last_heard_at(tables)
    usual_at = _last_heard_at(tables, USUAL_LEASE_S) if doubts else heard_at
    evidence = _Evidence(heard_at, usual_at, state.exchanged_at)
    nobody = math.isinf(heard_at)
    if state.since is not None and (nobody or evidence.worked_at(state.lease_s) >= state.since):
        state.reached |= not nobody
        _end(tables)
        return []
    if tables.t - evidence.worked_at(USUAL_LEASE_S) < JUST_NOW_S:
        return []
    return _unheard(tables, evidence)


def spare(tables: Tables, session: Session) -> None:
    """Keep a disconnected session until the server hears somebody again."""
    session.recover_until = max(tables.t + CUT_OFF_S_MAX, _lease_end(session))
    session.expiring_since = None
    session.cut_off = session.was_cut_off = True
    leases.arm(tables, session)


def _lease_end(session: Session) -> float:
    """A restored session's lease begins anew with each leader, so it might never end."""
    return session.heard_at + session.lease_s if session.seen_since_start else -math.inf


def arrived(tables: Tables, session: Session) -> None:
    """Note that a session has a new connection."""
    if _is_witness(tables, session):
        is_first, tables.silence.reached = not tables.silence.reached, True
        if tables.silence.since is not None:
            _end(tables)
        elif is_first and tables.settings.leader:
            _await_the_rest(tables)
    session.cut_off = session.was_cut_off = False


def joined(tables: Tables, session: Session) -> None:
    """Note that a session has become a node. If it is new, its handshake proves the network.

    It may be on the server's own host and leave at once, so a new leader goes on doubting.
    """
    if tables.silence.since is not None and session.opened_at >= tables.silence.since:
        _end(tables)


def note_old_input(tables: Tables, session: Session, age_s: float) -> None:
    """A queue of requests keeps its session alive, but does not show that the network works."""
    old = OldInput(arrived_at=tables.t - age_s, heard_until=tables.t + JUST_NOW_S)
    session.old_input = None if age_s < JUST_NOW_S else old
    session.queued_at = tables.t
    if session.role is Role.NODE:
        tables.silence.disconnects.note_queue(session.id)


def cut_off_s(tables: Tables) -> float:
    """Return for how long the server has been cut off, or 0 if it is not."""
    since = tables.silence.since
    return 0.0 if since is None else tables.t - since


def is_outage(tables: Tables) -> bool:
    """Return True if the server is cut off, and nodes with the default lease would have spoken."""
    return tables.silence.since is not None and tables.t >= tables.silence.heard_at + OUTAGE_S


def gave_up(tables: Tables, session: Session) -> bool:
    """Return True if a connection has probably closed because of an outage, and not of a death.

    The news comes only when the network is back, and its client is by then pausing between tries.
    """
    is_recent = is_outage(tables) or tables.t < tables.silence.ended_at + session.lease_s
    due_at = session.heard_at + session.lease_s / HEARTBEATS_PER_LEASE
    return is_recent and tables.t > due_at + CHECK_S


def out_of_reach(tables: Tables) -> bool:
    """Return True if another server should try to serve the nodes."""
    waited_s = cut_off_s(tables)
    if waited_s < OUT_OF_REACH_S:
        return False
    # A node with a long lease needs most of it to notice that its last server is gone.
    silent_s = tables.t - tables.silence.heard_at
    is_late = any(one.seen_since_start or silent_s >= one.lease_s for one in _witnesses(tables))
    is_quiet = waited_s >= QUIET_S_MAX and tables.t - _last_heard_at(tables) >= OUTAGE_S
    return is_quiet or (is_late and none_connected(tables))


def has_served(tables: Tables) -> bool:
    """Return True if this server has heard one of the present nodes over a longer time."""
    heard = (one for one in _witnesses(tables) if one.seen_since_start)
    return any(one.heard_at >= one.opened_at + SERVED_S for one in heard)


def none_connected(tables: Tables) -> bool:
    return all(map(_seems_disconnected, _witnesses(tables)))


def deserted(tables: Tables) -> bool:
    """Return True if nodes have reached this server, and all seem to have lost their connections.

    At least one certainly has. Nodes that are all just busy need no other server.
    """
    left = False
    for one in _witnesses(tables):
        if not _seems_disconnected(one):
            return False
        left |= one.seen_since_start and _is_disconnected(one)
    return left


def _is_disconnected(session: Session) -> bool:
    return session.suspect or (session.connection is not None and session.connection.is_cut)


def _seems_disconnected(session: Session) -> bool:
    """The end of a connection waits behind its requests, and a dead proxy still delivers those."""
    return _is_disconnected(session) or session.is_queued


def _unheard(tables: Tables, evidence: _Evidence) -> list[Session]:
    """Decide whether a silence means that the server is cut off, and return whom that excuses."""
    state, heard_at = tables.silence, evidence.heard_at
    witnesses = [one for one in _witnesses(tables) if not one.cut_off]
    late = [
        one for one in witnesses if tables.t - evidence.worked_at(one.lease_s) >= one.lease_s / 2
    ]
    overdue = [one for one in late if _in_doubt(tables, one)]
    awaited = witnesses if tables.settings.leader and not state.reached else []
    absent = [one for one in awaited if _is_absent(tables, one, tables.t - heard_at)]
    if state.since is None:
        if not (absent or _on_several_hosts(overdue)):
            return []
        _begin(tables, heard_at, overdue + absent)
    # Those that have yet to return after a restart cannot do so now.
    unseen = (one for one in late if _is_missing(tables, one))
    return list({one.id: one for one in (*overdue, *absent, *unseen)}.values())


def _in_doubt(tables: Tables, session: Session) -> bool:
    """A link may flap, and be up too briefly for all spared sessions to return."""
    if session.dropped_at is None:
        return True
    return session.was_cut_off and tables.t < session.dropped_at + CUT_OFF_S_MAX


def _on_several_hosts(sessions: list[Session]) -> bool:
    """Behind a proxy or NAT, even one on this host, only their names tell the hosts apart."""
    names = {one.name for one in sessions if one.member}
    return len(names) > 1 or len({one.peer_host for one in sessions}) > 1


def _is_missing(tables: Tables, session: Session) -> bool:
    """Return True if a restored session may still return, and its job still needs it."""
    run = tables.runs.get(session.run_id)
    is_over = run is None or run.shown_phase in (Phase.CLOSED.value, Phase.ENDED.value)
    return not (
        is_over or session.seen_since_start or tables.t >= session.opened_at + CUT_OFF_S_MAX
    )


def _is_absent(tables: Tables, session: Session, silent_s: float) -> bool:
    """Return True if a missing session should have returned by now."""
    return _is_missing(tables, session) and silent_s >= min(session.lease_s, RETURN_S)


def _last_heard_at(tables: Tables, lease_s: float = math.inf) -> float:
    """Return when a witness was last heard. The search ends at the first that spoke just now.

    If only the server's packets are lost, one more heartbeat of each client still arrives. With a
    lease above `lease_s` that one comes later, so it counts as that much older.
    """
    heard_at = -math.inf
    for one in _witnesses(tables):
        longer_s = max(0.0, one.lease_s - lease_s) if one.seen_since_start else 0.0
        heard_at = max(heard_at, one.arrived_at - longer_s / HEARTBEATS_PER_LEASE)
        if tables.t - heard_at < JUST_NOW_S:
            break
    return heard_at


def _note_exchanges(tables: Tables) -> None:
    """Sample the same witnesses as `_last_heard_at`. Requests are too many to look at each.

    A server that is cut off samples all, or single heartbeats of one run could hide the proof.
    """
    state = tables.silence
    for one in _witnesses(tables):
        if one.seen_since_start and one.arrived_at >= one.sampled_at + EXCHANGE_S:
            state.exchanged_at = max(state.exchanged_at, one.sampled_at)
            one.sampled_at = one.arrived_at
        if state.since is None and tables.t - one.arrived_at < JUST_NOW_S:
            break


def _witnesses(tables: Tables) -> Iterator[Session]:
    return (one for one in tables.sessions.values() if _is_witness(tables, one))


def _is_witness(tables: Tables, session: Session) -> bool:
    """A key client says nothing of the nodes' network if it is on the server's own host. Nor does
    one that has just arrived while they are missing. Both may be an operator's.
    """
    if session.member is not None or session.role is Role.WORKER:
        return True
    state = tables.silence
    missing = state.since is not None or (bool(tables.settings.leader) and not state.reached)
    new = session.seen_since_start and tables.t < session.opened_at + VISIT_S
    may_be_node = not session.is_local or tables.t < session.joining_until
    return may_be_node and not (missing and new)


def _begin(tables: Tables, heard_at: float, silent: list[Session]) -> None:
    state = tables.silence
    state.since, state.heard_at = tables.t, heard_at
    state.lease_s = max(min(one.lease_s for one in silent), USUAL_LEASE_S)
    tables.report(
        "all_nodes_silent", level="warning", sessions=len(silent), wait_s=CUT_OFF_S_MAX,
        text="this server may have lost its network; no node expires until one is heard again",
    )  # fmt: skip


def _end(tables: Tables) -> None:
    """The network works, so the others get a lease to return, or as long as clients keep trying."""
    if is_outage(tables):
        tables.silence.ended_at = tables.t
    tables.silence.since = None
    recovery_s = len(tables.sessions) * leases.RECOVERY_S_PER_NODE
    for session in tables.sessions.values():
        if session.cut_off and session.suspect:
            wait_s = max(min(session.lease_s, CUT_OFF_S_MAX), recovery_s)
            session.recover_until = max(tables.t + wait_s, session.heard_at + session.lease_s)
            leases.arm(tables, session)
        session.cut_off = False


def _await_the_rest(tables: Tables) -> None:
    """A late first arrival may end an outage that was just too short to be noticed."""
    for session in tables.sessions.values():
        if not session.seen_since_start and tables.t >= session.opened_at + session.lease_s / 2:
            session.recover_until = max(session.recover_until, tables.t + session.lease_s)
            leases.arm(tables, session)
