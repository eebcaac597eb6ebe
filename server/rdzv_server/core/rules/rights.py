"""Checks what a connection may do and see, based on its token and its certificate.

A run that a client may not see gets exactly the same refusal as a run that does not exist.
"""

import hmac
from collections import Counter

from rdzv_proto.auth import Grant, Scope, node_id_suffix
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import HelloNode, HelloWorker, Request
from rdzv_proto.names import speaks_for
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Run
from rdzv_server.core.state.sessions import ConnectionState, Session
from rdzv_server.core.state.tables import Tables, hash_of


def check_hello(connection: ConnectionState, hello: HelloNode | HelloWorker) -> None:
    """Check that this connection may act as that node of that run."""
    grant = connection.grant
    if not grant.scope.includes(Scope.JOIN):
        raise Refused(
            ErrorCode.NOT_PERMITTED,
            f"run {hello.run!r}: the token's scope is {grant.scope.value!r}, but joining needs "
            f"{Scope.JOIN.value!r}",
        )
    if not grant.covers(hello.run):
        raise Refused(
            ErrorCode.NOT_PERMITTED,
            f"the token is valid for run {grant.run!r} only, not for {hello.run!r}",
            "Use the token of this run (`rdzv token new --run RUN` makes it).",
        )
    if connection.names is not None and not speaks_for(connection.names, hello.node_id):
        raise Refused(
            ErrorCode.UNAUTHENTICATED,
            f"the certificate is for {', '.join(connection.names[:8]) or 'no name'}, "
            f"not for node id {hello.node_id!r}",
            "Set the node id to a name of the certificate (RDZV_NODE_ID=NAME), or give the "
            "node a certificate for its host name.",
        )


def check_replaceable(holder: Session) -> None:
    """Check that another process may take this node's place.

    A restarted node comes back under the id that its user chose. A generated id is never used
    twice, so a second process that claims one is an impostor.
    """
    if holder.node_id.endswith(node_id_suffix(holder.incarnation)):
        raise Refused(
            ErrorCode.NOT_PERMITTED,
            f"run {holder.run_id!r}: node id {holder.node_id!r} was generated for another process, "
            "which still has a session",
            "Use another node id, or none. Only a node that was given its id can be replaced.",
        )


def check_admin(connection: ConnectionState, message: Request) -> None:
    scope = connection.grant.scope
    if not scope.includes(Scope.ADMIN):
        raise Refused(
            ErrorCode.NOT_PERMITTED,
            f"{message.op} needs scope {Scope.ADMIN.value!r}, but the token has {scope.value!r}",
        )


def report_removed(tables: Tables, keys: frozenset[str]) -> None:
    """Name the runs that connected with these tokens. They would notice only at a reconnect."""
    users = [one for one in tables.connections.values() if one.key in keys]
    for run_id, count in Counter(one.session.run_id for one in users if one.session).items():
        tables.report(
            "token_removed", level="warning", run=run_id, connections=count,
            text="they stay open; the job survives a reconnect only if its files hold a new token",
        )  # fmt: skip
    for peer, count in Counter(one.peer_host for one in users if one.session is None).items():
        text = "tools keep their rights until they disconnect, or the server restarts"
        tables.report("token_removed", level="warning", peer=peer, connections=count, text=text)


def visible_run(tables: Tables, grant: Grant, run_id: str) -> Run:
    run = tables.runs.get(run_id) if grant.covers(run_id) else None
    if run is None:
        raise unknown_run(run_id)
    return run


def unknown_run(run_id: str) -> Refused:
    return Refused(ErrorCode.UNKNOWN_RUN, f"there is no run {run_id!r} on this server")


def check_worker_token(tables: Tables, hello: HelloWorker) -> None:
    """Check that a worker has its agent's token, which may predate a restart of the server."""
    expected = tables.worker_token(hello.run, hello.node_id, hello.fence)
    if hmac.compare_digest(expected, hello.worker_token):
        return
    agent = tables.nodes.get((hello.run, hello.node_id))
    if agent is None:
        raise Refused(
            ErrorCode.STALE_GENERATION,
            f"node {hello.node_id!r} is no longer in run {hello.run!r}, "
            "so no training process can attach to it",
        )
    mine = hash_of(hello.worker_token)
    known = [token for number, token in agent.worker_hashes if number == hello.fence.generation]
    if not any(hmac.compare_digest(mine, token) for token in known):
        raise Refused(ErrorCode.UNAUTHENTICATED, "the worker token is wrong")
