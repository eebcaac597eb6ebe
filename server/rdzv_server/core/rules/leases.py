"""Computes when a session expires.

A connected session expires after a lease of silence. When
its connection closes it becomes a suspect, and it expires after `reconnect_grace_s`. If most of a
run disconnects at once, or all of it together with most other nodes, the network is the likely
cause. Each session then gets at least a lease to return. No session expires while the storage is
failing, or while the server itself is cut off.
"""

from rdzv_server.core.state.runs import Phase
from rdzv_server.core.state.sessions import Session
from rdzv_server.core.state.tables import Tables

RECOVERY_S_PER_NODE = 0.002
"""Time for one TLS handshake, with a margin. Ten thousand nodes may reconnect through one core."""

RETURN_ROUND_TRIPS = 4
"""A client needs half a round trip to notice a break, one each for TCP, TLS and the challenge, and
another half for its proof.
"""

ELASTIC_GRACE_S = 0.4
"""A false alarm costs an elastic run only a pause. This covers a client's first three attempts."""

READ_ONLY_S = 1.0
"""While the storage fails, expiries are checked at the interval at which writes are retried."""


def arm(tables: Tables, session: Session) -> None:
    """Set the session's deadline."""
    if tables.accepting.behind and session.suspect:
        tables.accepting.spared[session.id] = None
    tables.deadlines.set(("session", session.id, 0), expires_at(tables, session))


def grace_s(tables: Tables, session: Session) -> float:
    """Return the time allowed for reconnecting. A slow link adds at most one lease."""
    travel_s = min(RETURN_ROUND_TRIPS * session.round_trip_s, session.lease_s)
    base_s, run = tables.settings.reconnect_grace_s, tables.runs.get(session.run_id)
    if run and run.policy and run.phase is not Phase.CLOSED and session.member is not None:
        if run.policy.reconnect_grace_ms is not None:
            base_s = min(run.policy.reconnect_grace_ms / 1000, session.lease_s)
        elif run.elastic and len(run.seats) > 1:  # Without its only node, the job has no state.
            base_s = min(base_s, ELASTIC_GRACE_S)
    return base_s + travel_s


def expires_at(tables: Tables, session: Session) -> float:
    lease_end = session.heard_at + session.lease_s
    due = max(lease_end, tables.crowded_until)
    if session.dropped_at is not None:
        # A backlog that comes and goes must not keep a dead node forever.
        caught_up_at = min(tables.accepting.caught_up_at, max(lease_end, session.recover_until))
        since = max(session.dropped_at, caught_up_at)
        due = max(since + grace_s(tables, session), session.recover_until)
        if tables.accepting.behind:
            due = max(due, lease_end)
    if tables.read_only:  # A loss cannot be stored, and returning nodes may be kept waiting.
        return max(due, tables.t + READ_ONLY_S)
    if (
        session.dropped_at is not None
        and min(session.heard_at, session.dropped_at) > tables.writable_at
    ):
        return due  # It has outlived the outage.
    return max(due, session.stored_again_at + session.lease_s)
