"""No run can make one step of the core long by letting many things end together (L10)."""

import pytest

from rdzv_proto import messages as msg
from rdzv_server.core import coordinator
from rdzv_server.core.state.barriers import Terms
from tests.lab import Lab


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
