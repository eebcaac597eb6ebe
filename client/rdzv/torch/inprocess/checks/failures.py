"""Ends a worker whose worlds keep failing although no node is lost."""

import os

from rdzv import interfaces
from rdzv.torch.inprocess.patience import NEWCOMER_RETRIES_MAX, RETRIES_MAX


def check_failures(
    count: int, reason: str, *, is_new: bool, unconnected: int = 0, has_nccl: bool = False
) -> None:
    """A node that may be the cause gives up sooner than the others, so they keep their state.

    Args:
        count: The worlds that have failed in a row. It starts again when a node comes or goes.
        unconnected: The worlds since this worker last reached the others, whatever ended them.
    """
    limit = NEWCOMER_RETRIES_MAX if is_new else RETRIES_MAX
    failed = max(count, unconnected + (not is_new))  # Its last good world has ended too.
    uses = ("nccl", "gloo") if has_nccl else ("gloo",)
    if failed >= min(limit, RETRIES_MAX - 1) and (dead := interfaces.dead_link(os.environ, uses)):
        raise RuntimeError(
            f"{failed} worlds in a row have failed, and this node's interface {dead} has no link "
            f"or no address. Check its cable and its switch port. At last, {reason}"
        )
    if count >= limit:
        raise RuntimeError(
            f"{count} worlds in a row have failed although no node was lost. Check the "
            "network and its DNS, that all ranks call the same collectives, that none is late "
            "by more than elastic(timeout=…), and that the script waits for no collective of "
            f"an earlier world. At last, {reason}"
        )
