"""Formats nodes, durations and counts for messages that people read."""

from collections.abc import Sequence

from rdzv_proto.messages import Fence
from rdzv_server.core.state.runs import Participant, Seat
from rdzv_server.core.state.sessions import Member, Session

NAMES_SHOWN_MAX = 8
"""Longer lists are hard to read, so the rest is only counted."""

OTHER_RUNS = " Other runs are waiting for nodes on this server: "


def without_other_runs(text: str) -> str:
    """A run's readers may not see as much as the node that was told this, and may repeat it."""
    return text.partition(OTHER_RUNS)[0]


def node(of: Session | Member | Participant | Seat, rank: int | None = None) -> str:
    """Return `node-7-312-a8`, or `trainer-3 on node-7` if the id does not show the name."""
    text = of.node_id if of.node_id.startswith(of.name) else f"{of.node_id} on {of.name}"
    return text if rank is None else f"{text} (group rank {rank})"


def seconds(duration_s: float) -> str:
    return f"{duration_s:.1f} s" if duration_s < 10 else f"{duration_s:.0f} s"


def heard(session: Session, now: float) -> str:
    ago = f"{seconds(now - session.heard_at)} ago"
    return f"last heard {ago}" if session.seen_since_start else f"not heard since the restart {ago}"


def place(run_id: str, fence: Fence | None) -> str:
    return f"run {run_id!r}" + ("" if fence is None else f" generation {fence}")


def names(items: Sequence[str]) -> str:
    """Return `a, b and c`, or `a, b and 5 more` for a long list."""
    shown, more = list(items[:NAMES_SHOWN_MAX]), len(items) - NAMES_SHOWN_MAX
    if more > 0:
        return ", ".join(shown) + f" and {more} more"
    if len(shown) > 1:
        return ", ".join(shown[:-1]) + f" and {shown[-1]}"
    return shown[0] if shown else "nobody"


def nodes(count: int) -> str:
    return f"{count} node" if count == 1 else f"{count} nodes"
