"""Ends a worker whose worlds keep failing although no node is lost."""

from rdzv.torch.inprocess.patience import NEWCOMER_RETRIES_MAX, RETRIES_MAX


def check_failures(count: int, reason: str, *, is_new: bool) -> None:
    """A newcomer gives up sooner than the others, so they keep their state."""
    if count >= (NEWCOMER_RETRIES_MAX if is_new else RETRIES_MAX):
        raise RuntimeError(
            f"{count} worlds in a row have failed although no node was lost. Check the "
            "network and its DNS, that all ranks call the same collectives, that none is late "
            "by more than elastic(timeout=…), and that the script waits for no collective of "
            f"an earlier world. At last, {reason}"
        )
