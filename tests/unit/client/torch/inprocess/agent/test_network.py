"""A node whose workers have failed for a dead link waits for it."""

from dataclasses import dataclass

import pytest

from rdzv import interfaces
from rdzv.errors import JoinTimeout
from rdzv.torch.inprocess.agent import network
from rdzv.torch.inprocess.checks.failures import check_failures
from rdzv.torch.inprocess.patience import RETRIES_MAX


@dataclass
class Outage:
    ends_at: float = 1000.0
    now: float = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def dead_link(self, *_: object) -> str:
        return "ib0 (NCCL_SOCKET_IFNAME)" if self.now < self.ends_at else ""


@pytest.fixture
def outage(monkeypatch: pytest.MonkeyPatch) -> Outage:
    outage = Outage()
    monkeypatch.setattr(network, "time", outage)
    monkeypatch.setattr(interfaces, "dead_link", outage.dead_link)
    return outage


@pytest.fixture
def failure(outage: Outage) -> str:
    with pytest.raises(RuntimeError) as raised:
        check_failures(RETRIES_MAX, "it timed out", is_new=False)
    return f"local worker 0 failed: {raised.value}"


def test_new_workers_start_when_the_link_is_back(outage: Outage, failure: str) -> None:
    outage.ends_at = 90
    network.await_link("job", failure, 600, lambda: False)
    assert outage.now == 90


def test_a_link_that_stays_dead_ends_the_node(outage: Outage, failure: str) -> None:
    with pytest.raises(JoinTimeout, match=r"ib0 .* has had no link for 600 s"):
        network.await_link("job", failure, 600, lambda: False)
    assert outage.now == 600


def test_the_wait_ends_with_the_job(outage: Outage, failure: str) -> None:
    network.await_link("job", failure, 600, lambda: outage.now >= 20)
    assert outage.now == 20


@pytest.mark.parametrize("other", ["", "local worker 0 failed: ValueError: the loss is NaN"])
def test_a_link_that_the_job_may_not_need_delays_nothing(outage: Outage, other: str) -> None:
    network.await_link("job", other, 600, lambda: False)
    assert outage.now == 0
