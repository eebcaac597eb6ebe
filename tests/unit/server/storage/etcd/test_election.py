"""One server leads, under a lease that it times on its own clock (S30)."""

import asyncio
import math
import time
from typing import Any, cast

import pytest

from rdzv_server.storage.base import Lead, StorageError
from rdzv_server.storage.etcd import election as election_module
from rdzv_server.storage.etcd.election import EXPIRED_S_MAX, MARGIN, Claim, Election
from rdzv_server.storage.etcd.gateway import Gateway, encoded
from rdzv_server.storage.etcd.place import Place
from tests.unit.server.net.waiting import until
from tests.unit.server.storage.etcd.fake import FakeGateway

PATIENCE_S = 10.0
PLACE = Place(("h:1",), "p")


def candidate(etcd: FakeGateway, address: str) -> Election:
    return Election(cast("Gateway", etcd), PLACE, address, 3, set())


async def win(election: Election, seen: list[tuple[str, bool]] | None = None) -> tuple[Claim, Lead]:
    seen = [] if seen is None else seen
    won = election.win(seen.extend, lambda text: None)
    return await asyncio.wait_for(won, PATIENCE_S)


async def test_the_first_leads_and_the_next_one_stands_by_until_its_lease_is_over() -> None:
    etcd, seen = FakeGateway(), list[tuple[str, bool]]()
    first, lead = await win(candidate(etcd, "a:1"))
    assert 3 * (1 - MARGIN) - 1 < lead.until - time.monotonic() <= 3 * (1 - MARGIN)
    second = asyncio.create_task(win(candidate(etcd, "b:1"), seen))
    await until(lambda: ("a:1", True) in seen)
    etcd.leases[first.lease] = 1.0
    await until(lambda: ("a:1", False) in seen)
    assert not second.done()
    etcd.expire(first.lease)
    term, _ = await second
    assert term.fence > first.fence
    assert seen[-1] == ("", False)


async def test_a_leader_key_without_a_lease_is_named_and_left_alone() -> None:
    etcd, troubles = FakeGateway(), list[str]()
    put = {"key": encoded(PLACE.leader_keys[0]), "value": encoded(b"a:1")}
    await etcd.call("kv/txn", {"compare": [], "success": [{"request_put": put}]}, PATIENCE_S)
    standby = asyncio.create_task(candidate(etcd, "b:1").win(lambda _: None, troubles.append))
    await until(lambda: len(troubles) > 1)
    assert all(one.endswith("etcdctl del /p/leader") for one in troubles)
    assert standby.cancel()


async def test_an_expired_leader_key_that_etcd_keeps_means_that_nobody_leads() -> None:
    etcd, troubles = FakeGateway(), list[str]()
    dead, _ = await win(candidate(etcd, "a:1"))
    etcd.leases[dead.lease] = -EXPIRED_S_MAX
    call, election = etcd.call, candidate(etcd, "b:1")

    async def alarmed(path: str, body: Any, deadline_s: float) -> dict[str, Any]:
        if path == "lease/grant" and dead.lease in etcd.leases:
            raise StorageError("corrupt cluster", "alarm")
        return await call(path, body, deadline_s)

    etcd.call = alarmed  # type: ignore[method-assign]
    standby = asyncio.create_task(election.win(lambda _: None, troubles.append))
    await until(lambda: election.leaderless)
    assert troubles[-1] == "corrupt cluster"
    etcd.expire(dead.lease)
    await asyncio.wait_for(standby, PATIENCE_S)


async def test_a_leader_that_resigns_is_replaced_at_once() -> None:
    etcd = FakeGateway()
    election = candidate(etcd, "a:1")
    term, _ = await win(election)
    await election.resign(term)
    assert (await win(candidate(etcd, "b:1")))[0].fence != term.fence


async def test_one_of_two_candidates_wins_and_the_other_keeps_no_lease() -> None:
    etcd = FakeGateway()
    both = [asyncio.create_task(win(candidate(etcd, name))) for name in ("a:1", "b:1")]
    done, pending = await asyncio.wait(
        both, return_when=asyncio.FIRST_COMPLETED, timeout=PATIENCE_S
    )
    assert len(done) == len(pending) == 1
    assert len(etcd.leases) == 1
    for task in pending:
        task.cancel()


async def test_a_winner_whose_reply_was_lost_still_leads() -> None:
    """The gateway asks again: the second time it finds our own key."""
    etcd = FakeGateway()
    call = etcd.call

    async def twice(path: str, body: object, deadline_s: float) -> dict[str, object]:
        if path == "kv/txn":
            await call(path, body, deadline_s)  # type: ignore[arg-type]
        return await call(path, body, deadline_s)  # type: ignore[arg-type]

    etcd.call = twice  # type: ignore[method-assign]
    term, _ = await win(candidate(etcd, "a:1"))
    assert term.fence == etcd.rows[b"/p/leader"].created


async def test_leadership_ends_when_etcd_drops_the_lease() -> None:
    etcd = FakeGateway()
    election = candidate(etcd, "a:1")
    term, lead = await win(election)
    etcd.expire(term.lease)
    await asyncio.wait_for(election.keep(term, lead), PATIENCE_S)
    assert lead.why == "etcd ended its lease"
    assert lead.lapsed(0.0)


async def test_leadership_ends_when_etcd_does_not_answer_in_time() -> None:
    etcd = FakeGateway()
    election = candidate(etcd, "a:1")
    term, lead = await win(election)

    async def silent(path: str, body: object, deadline_s: float) -> dict[str, object]:
        raise StorageError("no answer from etcd", "io")

    etcd.call = silent  # type: ignore[method-assign]
    await asyncio.wait_for(election.keep(term, lead), PATIENCE_S)
    assert lead.why == "no answer from etcd"


async def test_a_leftover_lease_is_revoked_first() -> None:
    """Otherwise a leader that lost etcd for a while would wait for its own lease."""
    etcd, owed = FakeGateway(), set[str]()
    gateway, call = cast("Gateway", etcd), etcd.call
    election = Election(gateway, PLACE, "a:1", 3, owed)
    term, _ = await win(election)

    async def silent(path: str, body: object, deadline_s: float) -> dict[str, object]:
        raise StorageError("no answer from etcd", "io")

    etcd.call = silent  # type: ignore[method-assign]
    await election.resign(term)
    assert owed == {term.lease}
    etcd.call = call  # type: ignore[method-assign]
    seen: list[tuple[str, bool]] = []
    again, _ = await win(Election(gateway, PLACE, "a:1", 3, owed), seen)
    assert again.fence > term.fence
    assert seen == [("", False)]
    assert not owed


async def test_leadership_lasts_while_the_lease_is_renewed() -> None:
    etcd = FakeGateway()
    election = candidate(etcd, "a:1")
    term, lead = await win(election)
    before = lead.until
    keeping = asyncio.create_task(election.keep(term, lead))
    await until(lambda: lead.until > before)
    assert not lead.over.is_set()
    lead.end("the test is over")
    await asyncio.wait_for(keeping, PATIENCE_S)


async def test_the_lease_is_renewed_at_once_after_an_etcd_election() -> None:
    """etcd's new leader extends the lease, which would delay a failover."""
    etcd = FakeGateway()
    election = Election(cast("Gateway", etcd), PLACE, "a:1", 3000, set())
    term, lead = await win(election)
    keeping = asyncio.create_task(election.keep(term, lead))
    await until(lambda: etcd.renewals == 1)
    etcd.elected.set()
    await until(lambda: etcd.renewals == 2)
    lead.end("the test is over")
    etcd.elected.set()
    await asyncio.wait_for(keeping, PATIENCE_S)
    assert etcd.renewals == 2


async def test_a_renewal_that_waits_for_the_old_leader_is_retried() -> None:
    etcd = FakeGateway()
    election = candidate(etcd, "a:1")
    term, lead = await win(election)
    call, before, hung = etcd.call, lead.until, asyncio.Event()

    async def hangs(path: str, body: object, deadline_s: float) -> dict[str, object]:
        hung.set()
        await asyncio.Event().wait()
        return {}

    etcd.call = hangs  # type: ignore[method-assign]
    keeping = asyncio.create_task(election.keep(term, lead))
    await asyncio.wait_for(hung.wait(), PATIENCE_S)
    etcd.call = call  # type: ignore[method-assign]
    etcd.elected.set()
    await until(lambda: lead.until > before)
    keeping.cancel()


def test_a_single_server_always_leads() -> None:
    lead = Lead()
    assert not lead.lapsed(time.monotonic() + 1e9)
    lead.end("one")
    lead.end("two")
    assert lead.why == "one"


def test_a_late_renewal_does_not_revive_a_deposed_leader() -> None:
    lead = Lead(until=10)
    assert lead.lapsed(11)
    lead.extend(13)
    assert lead.lapsed(12)


async def test_s30_a_leader_whose_key_was_deleted_steps_down_without_a_write() -> None:
    etcd = FakeGateway()
    election = candidate(etcd, "a:1")
    term, lead = await win(election)
    del etcd.rows[b"/p/leader"]
    await win(candidate(etcd, "b:1"))
    await asyncio.wait_for(election.keep(term, lead), PATIENCE_S)
    assert lead.why == "its leader key was deleted in etcd"


async def test_the_lease_is_renewed_while_a_slow_etcd_writes_the_leader_key() -> None:
    etcd = FakeGateway()
    call = etcd.call

    async def slow(path: str, body: Any, deadline_s: float) -> dict[str, Any]:
        if path == "kv/txn":
            await until(lambda: etcd.renewals)
        return await call(path, body, deadline_s)

    etcd.call = slow  # type: ignore[method-assign]
    began = time.monotonic()
    _, lead = await win(candidate(etcd, "a:1"))
    assert lead.until > began + 3 * (1 - MARGIN) + 0.5


@pytest.mark.parametrize("other_ago_s", [30.0, math.inf])
async def test_the_server_that_stepped_down_last_lets_a_slower_one_win(
    other_ago_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(election_module, "HOLD_BACK_S", 1_000.0)
    monkeypatch.setattr(election_module, "HOLD_BACK_FADES_S", 30.0)
    etcd, seen = FakeGateway(), list[tuple[str, bool]]()
    near, far = candidate(etcd, "near:1"), candidate(etcd, "far:1")
    near.gave_up_at, far.gave_up_at = time.monotonic() - 10, time.monotonic() - other_ago_s
    waiting = asyncio.create_task(win(near, seen))
    await until(lambda: len(seen) > 1)
    claim, _ = await win(far)
    await until(lambda: ("far:1", True) in seen)
    monkeypatch.setattr(election_module, "HOLD_BACK_S", 0.2)
    etcd.expire(claim.lease)
    assert (await waiting)[0].fence > claim.fence, "alone, it leads in the end"
