"""Remembers the nodes that tried to enter a run and were refused.

Strangers, who have not proved a right to the run, have their own table. So they cannot push out the
rows of real nodes.
"""

import re
from itertools import chain, islice

from msgspec.structs import replace

from rdzv_proto.auth import Grant
from rdzv_proto.bounds import cut
from rdzv_proto.errors import ErrorCode, info
from rdzv_proto.limits import TEXT_CHARS_MAX
from rdzv_proto.messages import AnyRequest, Error, HelloNode, Join, Policy, RefusedNode
from rdzv_proto.names import label
from rdzv_proto.reasons import Reason
from rdzv_server.core.events import AuthFailed
from rdzv_server.core.rules import words
from rdzv_server.core.state.refused_nodes import NODES_PER_RUN_MAX
from rdzv_server.core.state.runs import Run
from rdzv_server.core.state.sessions import ConnectionState, Session
from rdzv_server.core.state.tables import Tables

_HOST_NAME = re.compile(r"[\w.-]+", re.ASCII)
_PLAIN_RUN_ID = re.compile(r"[\w./-]+", re.ASCII)
_STRANGERS = (ErrorCode.UNAUTHENTICATED, ErrorCode.NOT_PERMITTED)
_KEPT_OUT = (
    *_STRANGERS, ErrorCode.POLICY_MISMATCH, ErrorCode.DUPLICATE_RANK, ErrorCode.RUN_CLOSED,
    ErrorCode.FENCED, ErrorCode.MALFORMED, ErrorCode.LIMIT_EXCEEDED, ErrorCode.SERVER_BUSY,
)  # fmt: skip
"""Other errors are about the run and not about the node, or the client handles them itself."""


def note_request(
    tables: Tables, connection: ConnectionState, ask: AnyRequest, error: Error
) -> None:
    if isinstance(ask, HelloNode) and connection.role is None:
        note(tables, ask, connection.peer_host, error)
    elif isinstance(ask, Join) and connection.session is not None:
        run = tables.runs.get(connection.session.run_id)
        asked, fixed = _nnodes(ask.policy), _nnodes((run and run.policy) or ask.policy)
        if error.code == ErrorCode.POLICY_MISMATCH and asked != fixed:
            error = Error(code=error.code, message=f"--nnodes={asked}, the run has {fixed}")
        note(tables, connection.session, connection.peer_host, error)


def _nnodes(policy: Policy) -> str:
    low, high = policy.min_nodes, policy.max_nodes
    return str(low) if low == high else f"{low}:{high}"


def note_stranger(tables: Tables, event: AuthFailed) -> None:
    if event.hello is not None:
        error = Error(code=ErrorCode.UNAUTHENTICATED, message=event.reason)
        note(tables, event.hello, event.peer_host, error)


def note(tables: Tables, node: HelloNode | Session, peer: str, error: Error) -> None:
    if error.code not in _KEPT_OUT:
        return
    run_id = node.run if isinstance(node, HelloNode) else node.run_id
    text = cut(error.message.removeprefix(f"run {run_id!r}: "), TEXT_CHARS_MAX)
    if error.code == ErrorCode.NOT_PERMITTED:  # The message may name another run.
        text = "its token does not permit this"
    table, name = tables.refused, label(node)
    if error.code in _STRANGERS:  # It must not write sentences into the status.
        table, name = tables.strangers, name if _HOST_NAME.fullmatch(name) else peer or "?"
        _note_lockout(tables, run_id, node)
    row = RefusedNode(run=run_id, node=name, peer=peer, code=error.code, reason=text)
    table.add(tables.t, row, tables.runs)


def _note_lockout(tables: Tables, run_id: str, node: HelloNode | Session) -> None:
    """A refused process is alive. Only its incarnation proves who it is, and its name does not."""
    session = tables.nodes.get(key := (run_id, node.node_id))
    known = session or tables.lost.get(key)
    if known is None or known.incarnation != node.incarnation:
        return
    if session is not None:
        session.locked_out = session.suspect
    end = tables.histories.current(run_id)
    if end is None or end.event != "end" or end.last_code == Reason.NODE_REFUSED.code:
        return
    if Reason.NODE_LOST.code in (end.code, end.last_code):  # Its first refusal came too late.
        tables.histories.put(run_id, replace(end, last_code=Reason.NODE_REFUSED.code))
        tables.save("history", run_id, end.number)


def admitted(tables: Tables, session: Session) -> None:
    tables.refused.remove(session.run_id, label(session))


def authenticated(tables: Tables, session: Session) -> None:
    """A running node may have been refused too, if its token was removed by mistake."""
    tables.strangers.remove(session.run_id, label(session))


def of_run(tables: Tables, run_id: str) -> list[RefusedNode]:
    return tables.refused.show(tables.t, run_id) + tables.strangers.show(tables.t, run_id)


def certificate_of(tables: Tables, session: Session) -> RefusedNode | None:
    """Return the refusal of a certificate from a session's address since its connection closed.

    This is only a hint, because clients behind a proxy share one address.
    """
    if session.dropped_at is None:
        return None
    host = session.peer_host or session.first_host
    if (found := tables.refused_certificates.since(host, session.dropped_at)) is None:
        return None
    return RefusedNode(
        run=session.run_id, node=label(session), peer=host, code=ErrorCode.UNAUTHENTICATED,
        reason=f"a TLS handshake from its address failed, maybe not its own: {found.reason}",
        age_ms=round(1000 * (tables.t - found.at)),
    )  # fmt: skip


def with_certificates(tables: Tables, run: Run | None) -> list[RefusedNode]:
    """Return the members that seem to be kept out by their certificates."""
    if run is None or not tables.refused_certificates:
        return []
    rows = (certificate_of(tables, member.session) for member in run.members.values())
    return list(islice(filter(None, rows), NODES_PER_RUN_MAX))


def summary(tables: Tables, run_id: str) -> str:
    """List the refusals for an error message. A stranger must not choose its words."""
    rows = [
        f"{row.peer if row.code in _STRANGERS else row.node} ({info(row.code).label})"
        for row in of_run(tables, run_id)
    ]
    return words.names(rows) if rows else ""


def without_run(tables: Tables, grant: Grant) -> list[RefusedNode]:
    """Return the latest refusals for runs that no node has got into."""
    run_ids = dict.fromkeys(chain(tables.refused.run_ids(), tables.strangers.run_ids()))
    empty = (r for r in run_ids if r not in tables.runs or not tables.runs[r].members)
    rows = chain.from_iterable(of_run(tables, run_id) for run_id in empty if grant.covers(run_id))
    return [_masked(tables, row) for row in islice(rows, words.NAMES_SHOWN_MAX)]


def _masked(tables: Tables, row: RefusedNode) -> RefusedNode:
    """Hide a run id that only a stranger has named, if it could be a sentence."""
    made_up = row.code in _STRANGERS and row.run not in tables.runs
    return replace(row, run="?") if made_up and not _PLAIN_RUN_ID.fullmatch(row.run) else row
