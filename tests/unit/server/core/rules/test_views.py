"""Tests of the view that members get."""

from rdzv_proto.messages import View, ViewChanged
from tests.lab import Lab, policy, some


def test_members_and_workers_get_each_change_of_the_view(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(2, 3))
    worker, _ = b.worker()
    lab.node("c", rules=policy(2, 3)).join()
    pushes = [wire.all(ViewChanged) for wire in (a.wire, b.wire, worker)]
    assert [len(p) for p in pushes] == [1, 1, 1]
    assert len({p[0].view for p in pushes}) == 1
    assert (a.view.fence, a.waiting) == (a.live_fence(), 1)
    assert a.view.reason == "c wants to join: the participants are asked to rejoin"


def test_a_resumed_session_gets_the_whole_view(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.lose()
    b.leave("failed", exit_code=2)
    a.resume()
    assert a.welcome is not None
    assert a.welcome.view is not None
    assert a.welcome.view.ended is not None
    assert a.welcome.view.waiting > 0


def test_a_node_that_is_in_no_generation_has_an_empty_view(lab: Lab) -> None:
    lab.world("a", "b")
    spare = lab.node("c").join()
    spare.resume()
    assert some(spare.welcome).view == View()
