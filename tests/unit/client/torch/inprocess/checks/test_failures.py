"""Who gives up first when worlds keep failing."""

import pytest

from rdzv import interfaces
from rdzv.torch.inprocess.checks.failures import check_failures


@pytest.mark.parametrize(
    ("is_new", "dead", "limit", "text"),
    [
        (False, "", 6, "no node was lost"),
        (False, "ib0", 5, "ib0 has no link"),
        (True, "", 3, "no node was lost"),
        (True, "ib0", 3, "ib0 has no link"),
    ],
)
def test_a_node_that_may_be_the_cause_gives_up_before_the_others(
    monkeypatch: pytest.MonkeyPatch, is_new: bool, dead: str, limit: int, text: str
) -> None:
    monkeypatch.setattr(interfaces, "dead_link", lambda *_: dead)
    for count in range(limit):
        check_failures(count, "it timed out", is_new=is_new)
    with pytest.raises(RuntimeError, match=text):
        check_failures(limit, "it timed out", is_new=is_new)


def test_nodes_that_come_and_go_do_not_keep_one_without_a_link_in_the_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(interfaces, "dead_link", lambda *_: "")
    check_failures(0, "a node joined", is_new=False, unconnected=100)
    monkeypatch.setattr(interfaces, "dead_link", lambda *_: "ib0")
    check_failures(0, "a node joined", is_new=False, unconnected=3)
    with pytest.raises(RuntimeError, match=r"5 worlds .* ib0 has no link"):
        check_failures(0, "a node joined", is_new=False, unconnected=4)


def test_a_gloo_job_does_not_blame_the_interface_of_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interfaces, "dead_link", lambda _, uses: "ib0" * ("nccl" in uses))
    check_failures(5, "it timed out", is_new=False)
    with pytest.raises(RuntimeError, match="ib0 has no link"):
        check_failures(5, "it timed out", is_new=False, has_nccl=True)
