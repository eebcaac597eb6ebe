"""A generation's fields and its `ended` flag."""

import pytest
from msgspec.structs import replace

from rdzv.generation import EndedFlag, GenerationState, Member, fields_of, participants
from rdzv_proto.messages import Address, Ended, Fence, MemberStatus, View
from tests.kit.wait import until
from tests.unit.client.driver import joined

LOST = Ended(kind="lost", reason="node b was lost")
FENCE = Fence(7, 2)


def generation() -> GenerationState:
    return GenerationState(run="llama", rank=0, world_size=2, fence=FENCE)


def test_a_living_generation_has_no_end() -> None:
    flag = EndedFlag()
    assert not flag
    assert not flag.is_set()
    assert not flag.wait(0)
    assert (flag.kind, flag.reason) == ("", "")


def test_the_first_end_wins() -> None:
    flag = EndedFlag()
    flag.set(LOST)
    flag.set(Ended(kind="closed", reason="later"))
    assert flag
    assert flag.is_set()
    assert (flag.kind, flag.reason) == ("lost", "node b was lost")


def test_listeners_are_called_once_when_the_reason_is_known() -> None:
    flag = EndedFlag()
    heard: list[str] = []
    for name in "ab":
        flag.when_set(lambda name=name: heard.append(f"{name}: {flag.reason}"))  # type: ignore[misc]
    assert heard == []
    flag.set(LOST)
    flag.set(LOST)
    until(lambda: sorted(heard) == ["a: node b was lost", "b: node b was lost"], 30, "both")


def test_a_listener_that_comes_late_is_called_at_once() -> None:
    flag = EndedFlag()
    flag.set(LOST)
    heard: list[str] = []
    flag.when_set(lambda: heard.append(flag.kind))
    assert heard == ["lost"]


def test_a_listener_may_look_at_the_flag_and_add_another() -> None:
    """No lock is held while listeners run."""
    flag = EndedFlag()
    heard: list[str] = []
    flag.when_set(lambda: flag.when_set(lambda: heard.append(flag.reason)))
    flag.set(LOST)
    until(lambda: heard == ["node b was lost"], 30, "the inner listener")


def test_a_listener_that_raises_harms_neither_the_others_nor_the_library() -> None:
    flag = EndedFlag()
    heard: list[str] = []
    flag.when_set(lambda: heard.append(str(1 / 0)))
    flag.when_set(lambda: heard.append(flag.kind))
    flag.set(LOST)
    until(lambda: heard == ["lost"], 30, "the second listener")


def test_a_view_of_this_generation_brings_the_waiting_count_and_the_end() -> None:
    g = generation()
    g.lifetime.apply(View(fence=FENCE, waiting=2))
    assert g.waiting == 2
    assert not g.over
    g.lifetime.apply(View(fence=FENCE, waiting=1, ended=LOST))
    assert g.waiting == 1
    assert g.over.reason == "node b was lost"


@pytest.mark.parametrize("fence", [None, Fence(7, 1), Fence(6, 99)])
def test_older_views_are_ignored(fence: Fence | None) -> None:
    g = generation()
    g.lifetime.apply(View(fence=fence, waiting=3, ended=LOST))
    assert g.waiting == 0
    assert not g.ended


@pytest.mark.parametrize("later", [Fence(7, 3), Fence(8, 1)])
def test_a_view_of_a_later_generation_means_that_this_one_is_over(later: Fence) -> None:
    g = generation()
    g.lifetime.apply(View(fence=later))
    assert g.ended.kind == "superseded"
    assert str(later) in g.ended.reason
    assert g.waiting >= 1, "a caller that polls must notice"


def test_the_end_of_a_later_generation_is_not_reported_as_this_ones() -> None:
    g = generation()
    g.lifetime.apply(View(fence=Fence(7, 3), waiting=1, ended=LOST))
    assert g.ended.kind == "superseded"


def test_an_assignment_becomes_a_generation() -> None:
    received = joined(
        FENCE,
        group_rank=1,
        master=Address(host="10.0.0.1", port=4321),
        master_reason="first",
        worker_token=b"w" * 32,
    )
    g = GenerationState(**fields_of("llama", received))  # type: ignore[arg-type]
    assert (g.run, g.rank, g.world_size, g.number) == ("llama", 1, 2, 2)
    assert (g.fence, g.reason, g.digest) == (FENCE, "all in", b"d")
    assert (g.master.port, g.master_reason, g.worker_token) == (4321, "first", b"w" * 32)


def test_the_worker_token_is_not_shown() -> None:
    g = GenerationState(run="r", rank=0, world_size=1, fence=FENCE, worker_token=b"secret")
    assert "secret" not in repr(g)
    assert "secret" not in str(g)


def test_participants_are_the_members_with_a_rank() -> None:
    address = Address(host="h", port=1)
    rows = [
        MemberStatus(node_id="a-1", name="a", state="participant", group_rank=0, address=address),
        MemberStatus(node_id="c-1", name="c", state="standby"),
        MemberStatus(node_id="b-1", name="b", state="suspect", group_rank=1),
    ]
    assert participants(rows) == [
        Member("a-1", "a", 0, address),
        Member("b-1", "b", 1, Address()),
    ]


def test_reasons_are_escaped_before_they_get_into_logs() -> None:
    fields = fields_of("llama", replace(joined(), reason="a\u202eb", master_reason="c\u202ed"))
    assert (fields["reason"], fields["master_reason"]) == ("a\\u202eb", "c\\u202ed")
    state = GenerationState(run="llama", rank=0, world_size=2, fence=FENCE)
    state.lifetime.apply(View(fence=FENCE, ended=Ended(kind="lost", reason="e\u202ef")))
    assert state.ended.reason == "e\\u202ef"


def test_newcomers_end_the_loop_of_a_node_but_not_of_a_worker() -> None:
    node = generation()
    worker = GenerationState(run="llama", rank=0, world_size=2, fence=FENCE, barrier_kind="workers")
    for g in (node, worker):
        g.lifetime.apply(View(fence=FENCE, waiting=1, reason="c wants in"))
        assert not g.over
    assert (node.ended.kind, node.ended.reason) == ("scale_up", "c wants in")
    assert not worker.ended


def test_a_printed_flag_tells_why_the_generation_ended() -> None:
    flag = EndedFlag()
    assert str(flag) == "<not ended>"
    flag.set(Ended(kind="lost", reason="b is gone"))
    assert str(flag) == "<ended, lost: b is gone>"
