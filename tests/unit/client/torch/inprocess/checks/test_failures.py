"""Who gives up first when worlds keep failing."""

import pytest

from rdzv.torch.inprocess.checks.failures import check_failures


@pytest.mark.parametrize(("is_new", "limit"), [(False, 6), (True, 3)])
def test_a_newcomer_gives_up_before_the_others(is_new: bool, limit: int) -> None:
    for count in range(limit):
        check_failures(count, "it timed out", is_new=is_new)
    with pytest.raises(RuntimeError, match="no node was lost"):
        check_failures(limit, "it timed out", is_new=is_new)
