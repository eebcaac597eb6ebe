"""No run can make one step of the core long by letting many things end together (L10)."""

from collections.abc import Callable

import pytest

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_server.core import coordinator, events
from rdzv_server.core.rules import barriers, communicator_ends
from rdzv_server.core.state.barriers import Terms
from tests.ids import Process
from tests.lab import RUN, Lab, Node, policy


def test_l10_sessions_with_many_waits_expire_in_several_steps(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coordinator, "CLEANED_UP_PER_STEP", 10)
    for node in lab.nodes("a", "b", "c", "d"):
        for _ in range(5):
            node.ask(msg.KvGet(key="never", timeout_ms=60_000))
        node.lose()
    counts = []
    while lab.core.tables.sessions:
        lab.stall(0.05)
        counts.append(len(lab.core.tables.sessions))
    assert sorted(set(counts)) == [0, 2, 4]


def test_l10_sessions_of_a_run_with_many_open_rounds_expire_in_several_steps(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coordinator, "CLEANED_UP_PER_STEP", 10)
    holder, *others = lab.nodes("a", "b", "c", "d")
    for number in range(320):
        holder.ask(msg.Barrier(name=f"b{number}", of="count", count=2, timeout_ms=60_000))
    for node in others:
        node.lose()
    counts = set()
    while len(lab.core.tables.sessions) > 1:
        lab.stall(0.05)
        counts.add(len(lab.core.tables.sessions))
    assert counts >= {1, 2, 3}


def short_wait(node: Node, _number: int) -> None:
    node.ask(msg.KvGet(key="never", timeout_ms=10))


def long_wait(node: Node, _number: int) -> None:
    node.ask(msg.KvWait(keys=list(map(str, range(100))), timeout_ms=10))


def wait_for_ids(node: Node, _number: int) -> None:
    Process(node.lab, node.wire, node.live_fence(), 9).get(80, n_ids=8, timeout_s=0.01)


def small_round(node: Node, number: int) -> None:
    node.ask(msg.Barrier(name=f"b{number}", of="count", count=2, timeout_ms=10))


def large_round(node: Node, number: int) -> None:
    fence, ranks = node.live_fence(), list(range(10))
    node.ask(msg.Barrier(fence=fence, name=f"b{number}", of="nodes", members=ranks, timeout_ms=10))


@pytest.mark.parametrize("park", [long_wait, wait_for_ids, large_round])
def test_l10_costly_timeouts_take_several_steps(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, park: Callable[[Node, int], None]
) -> None:
    monkeypatch.setattr(coordinator, "CLEANED_UP_PER_STEP", 10)
    node = lab.world(*"abcdefghij")[0]
    for number in range(3):
        park(node, number)
    left = []
    for _ in range(3):
        lab.stall(0.02)
        left.append(len(node.session.parked))
    assert left == [2, 1, 0]


@pytest.mark.parametrize("park", [short_wait, long_wait, wait_for_ids, small_round])
def test_l10_the_timeouts_of_one_run_do_not_hold_up_the_deadlines_of_others(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, park: Callable[[Node, int], None]
) -> None:
    monkeypatch.setattr(coordinator, "CLEANED_UP_PER_STEP", 10)
    monkeypatch.setattr(coordinator, "DUE_PER_STEP", 4)
    (greedy,) = lab.world("a")
    for number in range(20):
        park(greedy, number)
    joining = lab.node("b", run="joins", rules=policy(1, 2, last_call_s=0.02)).join()
    waiting = lab.node("c", run="waits")
    lab.stall(0.001)
    short_wait(waiting, 0)
    small_round(waiting, 0)
    lab.stall(0.03)
    lab.stall(0.001)
    assert joining.joined
    assert not waiting.session.parked
    assert greedy.session.parked
    lab.advance(0.1)
    assert not greedy.session.parked


def test_l10_a_finish_costs_one_look_at_each_open_barrier(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    waiter, _, last, *done = lab.world(*"abcdefghij")
    for node in done:
        node.finish()
    for number in range(5):
        waiter.meet(f"b{number}", members=[0, 1])
    looks: list[int] = []
    monkeypatch.setattr(Terms, "includes", lambda _, member: looks.append(member))
    lab.core.request(last.wire.conn, 99, msg.Finished(fence=last.live_fence()))
    assert looks == 5 * [last.rank]


@pytest.fixture
def waiter(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> Node:
    """It has the waits 900 to 905 for "a", many other keys and "b". A step checks two of them."""
    monkeypatch.setattr("rdzv_server.core.state.keys.CHECKED_KEYS_PER_STEP", 200)
    (node,) = lab.world("a")
    names = ["a", *map(str, range(100))]
    node.ask(msg.KvMultiSet(keys=names, values=[b""] * len(names)))
    for number in range(900, 906):
        node.ask(msg.KvWait(keys=[*names, "b"], timeout_ms=100), number)
    return node


def ended(node: Node) -> list[type]:
    return [type(reply) for number in range(900, 906) for reply in node.wire.replies(number)]


@pytest.mark.parametrize(("deleted", "counts"), [("x", [2, 4, 6]), ("99", [0, 0, 0])])
def test_l10_a_write_checks_long_waits_in_several_steps(
    lab: Lab, waiter: Node, deleted: str, counts: list[int]
) -> None:
    waiter.ask(msg.KvDelete(keys=[deleted]))
    waiter.ask(msg.KvSet(key="b", value=b""))
    seen = [len(ended(waiter))]
    while lab.core.tables.waking:
        lab.handle(events.WakeMore(RUN))
        seen.append(len(ended(waiter)))
    assert seen == counts


def test_s24_a_wait_whose_keys_came_in_time_does_not_time_out(lab: Lab, waiter: Node) -> None:
    waiter.ask(msg.KvSet(key="b", value=b""))
    lab.advance(0.2)
    lab.handle(events.WakeMore(RUN))
    assert ended(waiter) == [msg.Done] * 6
    assert not lab.core.tables.waking


def test_l10_timeouts_that_evict_large_old_rounds_take_several_steps(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coordinator, "CLEANED_UP_PER_STEP", 10)
    nodes = lab.nodes(*"abcdefghij")
    for number in range(3):
        for node in nodes:
            node.ask(msg.Barrier(name=f"b{number}", of="count", count=10, timeout_ms=10))
        for _ in range(limits.BARRIER_ROUNDS_KEPT - 1):
            nodes[0].ask(msg.Barrier(name=f"b{number}", of="count", count=1, timeout_ms=10))
        small_round(nodes[0], number)
    left = []
    for _ in range(3):
        lab.stall(0.02)
        left.append(len(nodes[0].session.parked))
    assert left == [2, 1, 0]


def replies_stored(lab: Lab) -> int:
    return sum(name.startswith(b"reply") for name in lab.stored)


def with_unacknowledged_rounds(lab: Lab, names: list[str]) -> list[Node]:
    """All nodes wait for the receipt of each barrier's oldest round, which the next one evicts."""
    first, *others = nodes = lab.world(*"abcd")
    for name in names:
        for node in nodes:
            node.meet(name)
        for _ in range(limits.BARRIER_ROUNDS_KEPT - 1):
            first.meet(name, members=[0])
        first.meet(name)
    return [first, *others]


def test_l10_a_finish_that_breaks_many_rounds_leaves_their_evictions_to_later_steps(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(barriers, "REPLIES_MOVED_PER_STEP", 4)
    first, *_, last = with_unacknowledged_rounds(lab, ["x", "y", "z"])
    counts = [replies_stored(lab)]
    last.finish()
    lab.restart()
    first.resume()
    for name in "xyz":
        counts.append(replies_stored(lab))
        first.meet(name, members=[0, 1])
    counts.append(replies_stored(lab))
    assert counts == [0, 5, 5, 9, 13], "the finish itself, and four arrivals for each barrier"


def test_l10_a_full_history_of_barriers_is_evicted_in_several_steps(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, *_ = with_unacknowledged_rounds(lab, ["x", "y", "z"])
    monkeypatch.setattr(barriers, "REPLIES_MOVED_PER_STEP", 11)
    monkeypatch.setattr(limits, "BARRIER_HISTORY_BYTES_MAX", 0)
    counts = []
    for _ in range(3):
        first.meet("other", members=[0])
        counts.append(replies_stored(lab))
    assert counts == [11, 22, 33]


@pytest.mark.parametrize("leaver", [0, 1], ids=["the minter", "a bystander"])
def test_l10_a_long_reason_is_not_stored_once_for_each_thing_that_it_ends(
    monkeypatch: pytest.MonkeyPatch, leaver: int
) -> None:
    monkeypatch.setattr(communicator_ends, "REASON_CHARS_SHARED", 1_024)
    count, sizes = 40, []
    for detail in ("x", "x" * limits.TEXT_CHARS_MAX):
        lab = Lab()
        nodes = lab.world("a", "b")
        for number in range(count):
            Process(lab, nodes[0].wire, nodes[0].live_fence(), 0).get(group=f"g{number}")
            small_round(nodes[0], number)
        nodes[leaver].leave("failed", detail=detail)
        sizes.append(sum(map(len, lab.stored.values())))
    assert sizes[1] - sizes[0] < count * limits.TEXT_CHARS_MAX / 4


def test_a_report_keeps_no_text_longer_than_a_message_could(lab: Lab) -> None:
    node = lab.world("a")[0]
    lab.core.tables.report("barrier_failed", run=RUN, reason="x" * 100_000)
    node.beat()
    (line,) = lab.reported("barrier_failed")
    assert len(str(line.fields["reason"])) == limits.TEXT_CHARS_MAX


def test_l10_a_heartbeat_ends_only_a_portion_of_the_large_waits_that_were_given_up(
    lab: Lab,
) -> None:
    (node,) = lab.world("a")
    for _ in range(3):
        node.ask(msg.KvMultiGet(keys=list(map(str, range(16_000))), timeout_ms=60_000))
    (session,) = lab.core.tables.sessions.values()
    for left in (2, 1, 0):
        node.ask(msg.Heartbeat(settled=1_000))
        assert len(session.parked) == left
