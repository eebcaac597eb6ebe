"""What a waiting answer counts against its run."""

import tracemalloc
from unittest.mock import Mock

import pytest

from rdzv_proto import messages as msg
from rdzv_server.core import events
from rdzv_server.net import backlog
from rdzv_server.net.backlog import Backlogs
from rdzv_server.net.pacing import Share
from rdzv_server.net.postponed import Postponed
from tests.lab import some
from tests.unit.server.net.turns import Loop


def test_a_message_that_waits_for_a_commit_counts_for_each_recipient() -> None:
    many = backlog.UNSTORED_BYTES_MAX // backlog.RECIPIENT_BYTES
    push = events.Broadcast(tuple(range(many)), msg.Notice(message=""))
    reply = events.Release(((1, 1),) * many, msg.Done())
    assert min(backlog.weight([push]), backlog.weight([reply])) > backlog.UNSTORED_BYTES_MAX


def test_the_answers_of_a_closed_connection_are_freed_in_its_runs_turns(loop: Loop) -> None:
    run = some(Backlogs(loop.pace).of("r", Share()))
    answer = msg.KvValues(values=[b"v"] * 1_000)
    for _ in range(3):
        run.pinned.change(answer, 1)
    before = run.pinned.used
    run.unpin([answer] * 3)
    assert run.pinned.used == before
    for _ in range(3):
        loop.turn()
    assert run.pinned.used == 0


@pytest.mark.parametrize(
    "page",
    [
        msg.KvPage(entries=[msg.KvEntry(key="k" * 250, revision=1)]),
        msg.MemberPage(members=[msg.MemberStatus(node_id="a", name="n" * 250, state="")]),
    ],
    ids=lambda page: page.op,
)
def test_waiting_pages_count_the_names_that_they_keep_alive_once(page: msg.AnyReply) -> None:
    pinned = backlog.Pinned()
    pinned.change(page, 1)
    first = pinned.used
    pinned.change(page, 1)
    assert first - backlog.ANSWER_BYTES > 250
    again = pinned.used - first - backlog.ANSWER_BYTES
    assert again == backlog._rows_bytes(page) >= backlog.ROW_BYTES


def test_t15_waiting_requests_count_at_least_the_memory_that_they_take() -> None:
    queue, ask = Postponed(Mock(counted_bytes=1), Mock()), msg.KvGet(key="k")
    tracemalloc.start()
    for number in range(1_000, 11_000):
        queue.add_request(number, b"%18d" % number, ask)
    taken, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert queue.request_bytes >= taken


def test_pushes_for_single_members_count_like_one_for_all_and_with_their_text() -> None:
    pushes = [events.Send(conn, 0, msg.Notice(message="x" * 100)) for conn in range(1_000)]
    assert backlog.weight(pushes) > 1_000 * (backlog.RECIPIENT_BYTES + 100)
