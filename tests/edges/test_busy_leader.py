"""A leader that works through a long step keeps its lease. One that does not work loses it."""

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator, Iterator

import pytest

from rdzv_server.storage.base import Lead
from rdzv_server.storage.etcd import backup_renewal
from rdzv_server.storage.etcd.cluster import Cluster as Member
from rdzv_server.storage.etcd.gateway import Gateway, encoded
from rdzv_server.storage.etcd.place import EtcdCredentials, parse
from tests.kit import etcd
from tests.kit.cluster import Cluster
from tests.unit.server.net.waiting import until

LEASE_S = 5

pytestmark = pytest.mark.skipif(not etcd.installed(), reason="needs etcd (Debian: etcd-server)")


@pytest.fixture
def state(cluster: Cluster) -> Iterator[str]:
    with contextlib.closing(etcd.Etcd(cluster.folder, cluster.marker)) as running:
        yield running.state()


@pytest.fixture
async def lead(state: str) -> AsyncIterator[Lead]:
    member = Member(
        parse(state), EtcdCredentials(), address="a:1", lease_s=LEASE_S, name="rdzv", owed=set()
    )
    try:
        _, _, won = await member.win(lambda leaders: None, lambda text: None)
        yield won
    finally:
        await member.close()


def compute(lead: Lead, seconds: float) -> None:
    """Hold up the event loop, but no longer than the leadership lasts."""
    end = time.monotonic() + seconds
    while time.monotonic() < min(end, lead.until):
        pass


@pytest.mark.parametrize("during_a_renewal", [False, True])
async def test_a_step_longer_than_the_lease_does_not_cost_the_lead(
    lead: Lead, during_a_renewal: bool
) -> None:
    while during_a_renewal and time.monotonic() < lead.renew_at:
        await asyncio.sleep(0)  # noqa: TID251 (one turn of the loop)
    for _ in range(4):  # The request is then on its way, with its deadline.
        await asyncio.sleep(0)  # noqa: TID251
    compute(lead, 1.1 * LEASE_S)
    resumed_at = time.monotonic()
    await until(lambda: lead.renew_at > resumed_at or lead.over.is_set())
    assert not lead.lapsed(time.monotonic()), lead.why


async def test_a_loop_that_hangs_loses_the_lead(lead: Lead) -> None:
    threading.Event().wait(1.1 * LEASE_S)
    assert lead.lapsed(time.monotonic())


async def test_a_step_that_never_ends_loses_the_lead(
    lead: Lead, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_renewal, "LATE_S_MAX", LEASE_S / 4)
    compute(lead, 10 * LEASE_S)
    assert lead.lapsed(time.monotonic())


async def test_s30_a_busy_leader_whose_key_was_deleted_loses_the_lead(
    lead: Lead, state: str
) -> None:
    place = parse(state)
    gateway = Gateway(place, EtcdCredentials(), 60)
    assert gateway.call_blocking("kv/deleterange", {"key": encoded(place.leader_keys[0])})
    compute(lead, 1.1 * LEASE_S)
    lapsed = lead.lapsed(time.monotonic())
    await gateway.close()
    assert lapsed
