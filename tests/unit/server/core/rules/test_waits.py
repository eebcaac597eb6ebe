"""Tests of the ways in which a waiting request ends."""

import pytest

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Barrier, Done, Heartbeat, Join, KvCheck, KvGet, KvSet, KvWait
from rdzv_server.core.rules import waits
from rdzv_server.core.state.refusal import Refused
from tests.lab import Lab, Node, beat_all, code, some


def wait_for_run_key(node: Node, key: str, request_id: int, timeout_s: float = 60) -> None:
    ask = KvWait(keys=[key], timeout_ms=round(timeout_s * 1000))
    assert node.ask(ask, request_id) is None


def outcome(node: Node, request_id: int) -> ErrorCode:
    (reply,) = node.wire.replies(request_id)
    return code(reply)


def test_s25_waiting_requests_are_limited(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PARKED_PER_SESSION_MAX", 2)
    a, _ = lab.world("a", "b")
    a.wait("x", request_id=900)
    wait_for_run_key(a, "x", 901)
    assert a.meet(request_id=902) is not None
    assert outcome(a, 902) is ErrorCode.LIMIT_EXCEEDED


def test_l3_the_end_of_a_generation_ends_only_its_own_waits(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.wait("x", timeout_s=60, request_id=900)
    a.meet(timeout_s=60, request_id=901)
    wait_for_run_key(a, "x", 902)
    b.join()
    assert outcome(a, 900) is outcome(a, 901) is ErrorCode.STALE_GENERATION
    assert a.wire.replies(902) == []
    b.ask(KvSet(key="x", value=b""))
    assert a.wire.replies(902) == [Done()]


def test_l3_a_visitor_that_is_replaced_or_lost_leaves_no_wait_behind(lab: Lab) -> None:
    visitor = lab.node("v")
    other = lab.node("w")
    wait_for_run_key(visitor, "x", 900)
    visitor.ask(Barrier(name="b", of="count", count=2, timeout_ms=60_000), 901)
    lab.node("v", incarnation=2)
    run = lab.run()
    assert not run.kv.waiters()
    assert not run.has_waiters
    wait_for_run_key(other, "x", 900)
    other.lose()
    lab.advance(1.4)
    assert not run.kv.waiters()


def test_l3_a_wait_for_a_run_key_times_out(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    wait_for_run_key(a, "x", 900, timeout_s=2)
    beat_all(lab, [a, b], 2.2, 0.2)
    assert outcome(a, 900) is ErrorCode.WAIT_TIMEOUT


def test_a_stale_fence_is_refused_with_the_reason_for_the_end(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    fence = a.live_fence()
    b.join()
    with pytest.raises(Refused, match=r"ended: b \(group rank 1\) rejoined"):
        waits.usable_generation(lab.run(), fence)


@pytest.mark.parametrize("other", [Heartbeat(), KvCheck(keys=["y"]), KvSet(key="z", value=b"")])
@pytest.mark.parametrize("waits_for", ["a join", "a key", "a barrier"])
def test_l3_reusing_the_id_of_a_waiting_request_does_not_end_the_wait(
    lab: Lab, waits_for: str, other: Heartbeat | KvCheck | KvSet
) -> None:
    """The lab checks after each step that every wait still has its parked request."""
    a, b = lab.world("a", "b")
    late = lab.node("c")
    asked: dict[str, tuple[Node, Join | KvGet | Barrier]] = {
        "a join": (late, Join(policy=late.rules)),
        "a key": (a, KvGet(key="x", timeout_ms=60_000)),
        "a barrier": (a, Barrier(fence=a.live_fence(), name="b", timeout_ms=60_000)),
    }
    asker, ask = asked[waits_for]
    assert asker.ask(ask, 900) is None
    reply = asker.ask(other, 900)
    assert code(reply) is ErrorCode.MALFORMED
    assert asker.ask(ask, 900) is reply, "a retry gets no new reply"
    match ask:
        case KvGet():
            b.ask(KvSet(key="x", value=b"v"))
        case Barrier():
            b.meet()
        case _:
            a.leave()
            b.join()
    assert asker.wire.replies(900)[1:], "the wait was answered"


def test_l3_a_hello_with_the_id_of_a_waiting_request_leaves_it_waiting(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.lose()
    a.resume()
    hello_id = 900
    assert a.get("x", timeout_s=60, request_id=hello_id) is None
    a.lose()
    a.ids = iter(range(hello_id, hello_id + 100))
    a.resume()
    b.set("x")
    assert len(a.wire.replies(hello_id)) == 2, "the welcome, and the value"


def test_s13_a_lost_worker_leaves_its_barrier_even_after_reusing_an_id(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    wire, _ = a.worker(0)
    ask = Barrier(fence=a.live_fence(), name="w", of="workers", count=2, timeout_ms=60_000)
    assert lab.send(wire, 5, ask) is None
    lab.send(wire, 5, Heartbeat())
    lab.lose(wire)
    lab.advance(2)
    assert not some(lab.run().generation).barriers.waiting()
