"""Tests of generations: ranks, the master address, their end, and epochs after a restart."""

import pytest

from rdzv_proto.errors import ErrorCode
from rdzv_proto.limits import REJOIN_S
from rdzv_proto.messages import Address, Error, Fence, Join, KvGet, Welcome
from tests.lab import EPOCH, Lab, beat_all, policy, some


def test_s1_ranks_are_0_to_w_minus_1_once_each_and_follow_the_names(lab: Lab) -> None:
    nodes = lab.world(*[f"n{i}" for i in (9, 10, 1, 100)], rules=policy(4))
    assert sorted(n.rank for n in nodes) == [0, 1, 2, 3]
    assert [n.name for n in sorted(nodes, key=lambda n: n.rank)] == ["n1", "n9", "n10", "n100"]


def test_s2_fences_grow_with_each_generation(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    fences = [a.live_fence()]
    for _ in range(5):
        a.join()
        b.join()
        fences.append(a.live_fence())
    assert [f.generation for f in fences] == [1, 2, 3, 4, 5, 6]
    assert {f.epoch for f in fences} == {EPOCH}


def test_s3_all_members_get_the_same_table(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c")
    first = [node.assignment for node in nodes]
    assert len({(one.fence, one.digest, one.world_size, one.master) for one in first}) == 1
    for node in nodes:
        node.join()
    assert nodes[0].assignment.digest != first[0].digest, "the fence is in the digest"


def test_s4_only_participants_hear_of_a_generation(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    spare = lab.node("c").join()
    stranger = lab.node("d")
    a.join()
    assert spare.view.fence is None
    assert stranger.view.fence is None
    assert spare.answer is None


def test_s9_a_generation_ends_once_with_its_first_reason(lab: Lab) -> None:
    a, b, c, d = lab.world("a", "b", "c", "d", rules=policy(1, 4))
    a.leave("failed", exit_code=3)
    reason = b.view
    c.lose()
    d.leave("drained")
    lab.advance(2)
    b.join()
    assert len(lab.reported("generation_ended")) == 1
    assert "exit code 3" in some(reason.ended).reason


@pytest.mark.parametrize(
    ("host", "explicit", "peers", "master", "reason"),
    [
        ("10.0.0.11", False, ("10.0.0.9", "10.0.0.9"), "10.0.0.11", "local address"),
        ("127.0.0.1", True, ("127.0.0.1", "10.0.0.9"), "127.0.0.1", "--local-addr"),
        ("127.0.0.1", False, ("127.0.0.1", "10.0.0.12"), "10.0.0.1", "on the server's host"),
        # Behind a published container port, the node sees loopback and the server sees a gateway.
        ("127.0.0.1", False, ("10.88.0.1", "10.0.0.12"), "127.0.0.1", "local address"),
        # All nodes are on one machine, or their addresses are unknown.
        ("127.0.0.2", False, ("127.0.0.1", "127.0.0.1"), "127.0.0.2", "local address"),
        ("127.0.0.2", False, ("", ""), "127.0.0.2", "local address"),
    ],
)
def test_the_master_is_an_address_of_rank_0(
    lab: Lab, host: str, explicit: bool, peers: tuple[str, str], master: str, reason: str
) -> None:
    a = lab.node("a", peer=peers[0], local="127.0.0.1")
    b = lab.node("b", peer=peers[1], local="10.0.0.1")
    b.join(address=Address(host="10.0.0.12", port=7))
    a.join(address=Address(host=host, port=8, explicit=explicit))
    expected = Address(host=master, port=8, explicit=explicit)
    assert a.assignment.master == b.assignment.master == expected
    assert reason in a.assignment.master_reason


def test_a_waiting_node_offers_the_address_from_which_it_has_reconnected(lab: Lab) -> None:
    a = lab.node("a", rules=policy(2)).join(address=Address(host="10.0.0.11", port=8))
    moved = Address(host="10.0.0.77", port=8)
    a.resume().ask(Join(policy=a.rules, address=moved), a.join_id)
    assert lab.node("b", rules=policy(2)).join().assignment.master == moved


def test_the_master_is_empty_if_rank_0_sends_no_address(lab: Lab) -> None:
    assert lab.world("a", "b")[0].assignment.master == Address()


def test_worker_tokens_differ_by_node_and_generation(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    tokens = set()
    for _ in range(3):
        for node in (a, b):
            tokens.add(node.assignment.worker_token)
        a.join()
        b.join()
    assert len(tokens) == 6


def test_a_replaced_node_ends_the_generation_and_takes_its_old_place(lab: Lab) -> None:
    rules = policy(3)
    a, b, c = lab.world("a", "b", "c", rules=rules)
    new = lab.node("b", rules=rules, incarnation=2).join()
    assert a.ended.kind == "replaced"
    assert b.wire.closed
    a.join()
    c.join()
    assert (a.rank, new.rank, c.rank) == (0, 1, 2)


def test_a_lost_session_gets_no_join_reply_and_can_join_again(lab: Lab) -> None:
    a = lab.node("a").join()
    lab.advance(a.lease_s + 1)
    assert a.answer is None
    assert some(a.wire.goodbye).code == ErrorCode.SESSION_LOST
    b = lab.node("b")
    a.hello().join()
    b.join()
    assert {a.rank, b.rank} == {0, 1}


def test_a_wait_of_a_lost_session_ends_with_the_session(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    request_id = next(a.ids)
    a.ask(KvGet(fence=None, key="k", timeout_ms=60_000), request_id)
    beat_all(lab, [b], a.lease_s + 1)
    (reply,) = a.wire.replies(request_id)
    assert isinstance(reply, Error)
    assert reply.code == ErrorCode.SESSION_LOST
    assert "silent for longer than its lease" in reply.message


def test_s5_the_join_of_a_replaced_process_is_fenced(lab: Lab) -> None:
    old = lab.node("a").join()
    lab.node("a", incarnation=2).join()
    assert "replaced by a new process" in old.refusal(ErrorCode.FENCED)
    assert old.wire.goodbyes == [ErrorCode.FENCED]


# --- epochs, when the stored state may be an old copy ---------------------------------------------


def test_a_job_that_lived_through_a_restart_keeps_its_epoch(lab: Lab) -> None:
    (node,) = lab.world("a")
    lab.restart(fresh_epoch=EPOCH + 5)
    node.resume().join(last=Fence(EPOCH, 1))
    assert lab.run().fence == Fence(EPOCH, 2)


def test_s2_a_snapshot_of_a_running_job_gives_out_no_fence_twice(lab: Lab) -> None:
    (node,) = lab.world("a")
    snapshot = dict(lab.stored)
    node.join()
    assert lab.run().fence == Fence(EPOCH, 2)
    lab.stored = snapshot
    lab.restart(fresh_epoch=EPOCH + 5)
    lab.advance(30)
    lab.world("b")
    assert lab.run().fence == Fence(EPOCH + 5, 2)


@pytest.mark.parametrize("epoch", [EPOCH + 2, EPOCH + 5, EPOCH + 6])
def test_t3_a_worker_cannot_tell_whether_another_run_has_formed(lab: Lab, epoch: int) -> None:
    (node,) = lab.world("a")
    lab.restart(fresh_epoch=EPOCH + 5)
    _, before = node.worker(fence=Fence(epoch, 1))
    lab.world("b", run="other")
    assert node.worker(fence=Fence(epoch, 1))[1] == before


def test_a_later_epoch_survives_a_restart_with_a_clock_that_was_set_back(lab: Lab) -> None:
    lab.advance(1)
    lab.restart(fresh_epoch=EPOCH + 5)
    (node,) = lab.world("a")
    lab.restart(fresh_epoch=EPOCH + 2)
    assert isinstance(node.worker()[1], Welcome)
    lab.world("b", run="other")
    assert lab.run("other").fence == Fence(EPOCH + 5, 1)


@pytest.mark.parametrize("last", [Fence(EPOCH, 2), Fence(EPOCH + 3, 2)])
def test_a_job_ahead_of_a_snapshot_forms_in_a_fresh_epoch(lab: Lab, last: Fence) -> None:
    nodes = lab.world("a", "b")
    lab.restart(fresh_epoch=EPOCH + 5)
    for node in nodes:
        node.resume().join(last=last)
    assert lab.run().fence == Fence(EPOCH + 5, 2)


@pytest.mark.parametrize("is_back", [False, True])
def test_a_node_ahead_of_a_snapshot_stands_by_only_for_nodes_that_are_back(
    lab: Lab, is_back: bool
) -> None:
    (old,) = lab.world("a", rules=policy(1))
    lab.restart(fresh_epoch=EPOCH + 5)
    if is_back:
        old.resume()
    lab.node("b", rules=policy(1)).join(last=Fence(EPOCH, 3))
    assert (lab.run().live is not None) == is_back


@pytest.mark.parametrize("first", ["the standby", "the holder", "only the standby"])
def test_s2_a_participant_of_a_snapshot_that_has_stood_by_since_gives_way(
    lab: Lab, first: str
) -> None:
    (stale,) = lab.world("a", rules=policy(1), lease_s=99)
    holder = lab.node("b", rules=policy(1), lease_s=99).join()
    lab.restart(fresh_epoch=EPOCH + 5)
    if first == "the holder":
        holder.resume().join(last=Fence(EPOCH, 2))
    stale.resume().join(stands_by_for=Fence(EPOCH, 2))
    if first == "the standby":
        holder.resume().join(last=Fence(EPOCH, 2))
    elif first == "only the standby":
        assert stale.joined is None
        lab.advance(REJOIN_S + 1)
    winner = stale if first == "only the standby" else holder
    assert winner.assignment.fence == Fence(EPOCH + 5, 2)


def test_s2_a_stale_participant_still_gives_way_after_another_restart(lab: Lab) -> None:
    (stale,) = lab.world("a", rules=policy(1), lease_s=99)
    holder = lab.node("b", rules=policy(1), lease_s=99).join()
    lab.restart(fresh_epoch=EPOCH + 5)
    stale.resume().join(stands_by_for=Fence(EPOCH, 2))
    lab.restart(fresh_epoch=EPOCH + 6)
    stale.resume().join(stood_by_for=Fence(EPOCH, 2))
    holder.resume().join(last=Fence(EPOCH, 2))
    assert stale.joined is None
    assert holder.assignment.fence == Fence(EPOCH + 6, 2)


def test_a_stale_participant_waits_for_all_later_ones_which_may_hold_shards(lab: Lab) -> None:
    stale, stayed = lab.world("a", "b", rules=policy(2), lease_s=99)
    late = lab.node("c", rules=policy(2), lease_s=99).join()
    lab.restart(fresh_epoch=EPOCH + 5)
    stale.resume().join(stands_by_for=Fence(EPOCH, 2))
    for node in (stayed, late):
        node.resume().join(last=Fence(EPOCH, 2))
    assert stale.joined is None
    assert late.assignment.fence == Fence(EPOCH + 5, 2)


def test_a_session_id_reused_after_a_snapshot_is_lost_and_not_denied(lab: Lab) -> None:
    lab.world("early", run="early")
    snapshot = dict(lab.stored)
    lab.restart()
    (node,) = lab.world("a")
    lab.stored = snapshot
    lab.restart(fresh_epoch=EPOCH + 5)
    lab.world("b", run="other")
    assert some(node.resume().refused).code == ErrorCode.SESSION_LOST
