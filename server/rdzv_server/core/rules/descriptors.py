"""Keeps one run from taking all file descriptors, so that other runs can always reconnect.

A session counts with or without its connection, so a resume is never refused here, and a newcomer
cannot take the place of a node that is away. Runs have shares only if tokens are required. Without
them a client can use any number of run ids.
"""

from rdzv_proto.auth import Scope
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.sessions import SCOPE_ACCOUNTS, ConnectionState
from rdzv_server.core.state.tables import Tables

HELD_PER_FREE = 7
"""A run may hold this many descriptors for each free one, or seven eighths of what the others
leave. A fixed share would waste most of a server that has only one job.
"""

VIEWERS_PART = 8
"""The tools that may only read get one connection in this many, for each run and for all runs. A
token that is handed out for looking must not keep a job from replacing its nodes.
"""

RETRY_AFTER_MS = 1_000
"""Sessions of processes that have ended are gone after about this long."""


def shortage(tables: Tables, run_id: str, *, is_tool: bool = False) -> str:
    """Return why a run may not open another connection, or an empty string if it may.

    For a tool, `run_id` is its `tool_account`.
    """
    settings = tables.settings
    used = len(tables.sessions) + len(tables.stores) + len(tables.store_clients)
    used += tables.tools.total()
    if not settings.guarded:
        # An operator must be able to close a run whose disconnected nodes fill the server.
        if used < settings.connections_max or is_tool:
            return ""
        return (
            f"all {settings.connections_max} of the server's connections are in use or kept for "
            "nodes that may return; close unused runs, or raise the limit of open files of "
            "rdzv-server"
        )
    most = HELD_PER_FREE * (settings.connections_max - used)
    if used < most:
        return ""
    held = tables.tools[run_id]
    held += sum(1 + len(s.clients) for s in tables.stores.values() if s.run_id == run_id)
    if (account := tables.accounts.get(run_id)) is not None:
        held += account.sessions.total()
    if held < most:
        return ""
    is_run = run_id not in SCOPE_ACCOUNTS.values()
    who = f"run {run_id!r} holds" if is_run else "clients without a run hold"
    return (
        f"{who} {held} of the server's {settings.connections_max} connections, and the rest is in "
        "use or kept for other runs; close unused clients, or raise the limit of open files of "
        "rdzv-server"
    )


def check_room(tables: Tables, run_id: str, *, is_tool: bool = False) -> None:
    if why := shortage(tables, run_id, is_tool=is_tool):
        raise Refused(ErrorCode.SERVER_BUSY, why, retry_after_ms=RETRY_AFTER_MS)


def check_viewers(tables: Tables, connection: ConnectionState) -> None:
    held, most = tables.viewers[connection.tool_account], tables.settings.connections_max
    if connection.grant.scope is Scope.READ and held * VIEWERS_PART >= most:
        raise Refused(
            ErrorCode.SERVER_BUSY,
            f"tools with such a read-only token hold {held} of the server's {most} connections, "
            "which is their share; close unused ones, or raise the limit of open files of "
            "rdzv-server",
            retry_after_ms=RETRY_AFTER_MS,
        )
