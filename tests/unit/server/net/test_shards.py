"""Where the leader of one shard sends the clients of the others."""

import pytest

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import ANY_SHARD, Goodbye, HelloAdmin, HelloNode
from rdzv_server.net.admission import UNLIMITED, Admission
from rdzv_server.net.auth import Hello
from rdzv_server.net.standby import Redirector, shard_of

ME, OTHER, VACANT = ("me:1", True), ("other:1", True), ("", False)
NODE = HelloNode(run="d", node_id="n", name="n", incarnation=bytes(16))


class Visit:
    def __init__(self, redirector: Redirector, hello: Hello) -> None:
        self.told: list[Goodbye] = []
        assert not redirector.serves(hello)
        redirector.greeted(self, hello)

    def redirect(self, goodbye: Goodbye) -> None:
        self.told.append(goodbye)


def leader(other: tuple[str, bool]) -> Redirector:
    redirector = Redirector("me:1", Admission(UNLIMITED, UNLIMITED), shards=2)
    redirector.lead(0)
    redirector.set_leaders([ME, other])
    return redirector


def test_the_shard_of_a_run_never_changes() -> None:
    assert [shard_of("a", shards) for shards in (1, 2, 7, 16)] == [0, 0, 0xCA978112CA1BBDCA % 7, 10]
    assert shard_of(NODE.run, 2) == 1


async def test_a_leader_serves_only_its_own_shard() -> None:
    redirector = leader(OTHER)
    for mine in (HelloAdmin(run="a", shard=1), HelloAdmin(shard=0), HelloAdmin(shard=ANY_SHARD)):
        assert redirector.serves(mine)
    for hello in (NODE, HelloAdmin(run="d", shard=ANY_SHARD), HelloAdmin(shard=1)):
        assert [bye.leader for bye in Visit(redirector, hello).told] == ["other:1"]


@pytest.mark.parametrize("shard", [None, 2])
async def test_a_tool_that_does_not_know_the_shards_is_refused(shard: int | None) -> None:
    (bye,) = Visit(leader(OTHER), HelloAdmin(shard=shard)).told
    assert bye.code == ErrorCode.UNSUPPORTED


@pytest.mark.parametrize("before", [VACANT, ("silent:1", False), ME])
async def test_a_node_waits_for_the_next_leader_of_its_shard(before: tuple[str, bool]) -> None:
    redirector = leader(before)
    visit = Visit(redirector, NODE)
    redirector.set_leaders([ME, before])
    redirector.set_leaders([ME, OTHER])
    assert [bye.leader for bye in visit.told] == ["other:1"]


async def test_a_tool_learns_at_once_that_a_shard_has_no_leader() -> None:
    (bye,) = Visit(leader(VACANT), HelloAdmin(shard=1)).told
    assert bye.leaderless
    assert "shard 1: no server does; start another" in bye.message


async def test_a_crowded_leader_holds_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    redirector = leader(VACANT)
    monkeypatch.setattr(redirector.admission, "connections_max", 0)
    assert Visit(redirector, NODE).told


async def test_without_etcd_a_leader_does_not_claim_that_a_shard_is_vacant() -> None:
    redirector = leader(VACANT)
    visit = Visit(redirector, NODE)
    redirector.forget_leaders("no answer from etcd")
    assert [(bye.leader, bye.leaderless) for bye in visit.told] == [("", False)]
