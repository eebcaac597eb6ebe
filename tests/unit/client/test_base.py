"""The behaviour that the blocking and the asyncio client share."""

import asyncio
import threading
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from rdzv import errors
from rdzv.blocking import Client
from rdzv.errors import BarrierBroken, BarrierTimeout, GenerationEnded, RequestTimeout
from rdzv.operations import Meeting
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.unit.client.fake_server import FENCE, PATIENCE_S, FakeServer, joined
from tests.unit.client.kit import NewClient


def test_a_join_returns_the_generation(server: FakeServer, client: Client) -> None:
    g = client.join(timeout=5, address=msg.Address(host="10.0.0.1", port=7))
    assert (g.rank, g.world_size, g.number, g.fence) == (0, 2, 1, FENCE)
    assert client.generation == g
    ask = server.wait_for(msg.Join)
    assert ask.last is None
    assert ask.address == msg.Address(host="10.0.0.1", port=7)
    assert (ask.policy.min_nodes, ask.timeout_ms) == (2, 5000)
    assert server.wait_for(msg.HelloNode).node_id == "node-1"


def test_the_next_join_names_the_generation_the_node_comes_from(
    server: FakeServer, client: Client
) -> None:
    first = client.join()
    server.on(msg.Join, lambda m: joined(msg.Fence(7, 2)))
    assert client.join().number == 2
    assert first.ended.kind == "superseded"
    assert [ask.last for ask in server.all(msg.Join)] == [None, FENCE]


def test_a_refused_join_names_the_server(server: FakeServer, client: Client) -> None:
    server.on(
        msg.Join,
        lambda m: msg.Error(
            code=ErrorCode.RUN_CLOSED, message="closed by bob", action="Use another."
        ),
    )
    with pytest.raises(errors.RunClosed) as caught:
        client.join()
    expected = f"closed by bob (server {server.address}, instance fake)"
    assert (caught.value.message, caught.value.action) == (expected, "Use another.")
    assert client.generation is None


def test_a_join_timeout_is_a_timeout_error(server: FakeServer, client: Client) -> None:
    server.on(msg.Join, lambda m: msg.Error(code=ErrorCode.JOIN_TIMEOUT, message="1 of min 2"))
    with pytest.raises(TimeoutError) as caught:
        client.join()
    assert isinstance(caught.value, errors.JoinTimeout)


def test_a_request_timeout_names_the_request_and_the_server(
    server: FakeServer, client: Client
) -> None:
    server.on(msg.Leave, None)
    client.join()
    with pytest.raises(errors.RequestTimeout) as caught:
        client.leave(timeout=0.05)
    assert caught.value.message == f"leave: no answer from {server.address} for 0.05 s"


def test_members_are_asked_for_page_by_page(server: FakeServer, client: Client) -> None:
    server.members = [
        msg.MemberStatus(node_id=f"n{i}-1", name=f"n{i}", state="participant", group_rank=i)
        for i in range(7)
    ] + [msg.MemberStatus(node_id="s-1", name="s", state="standby")]
    server.page_rows = 3
    members = client.join().members
    assert [(m.rank, m.name) for m in members] == [(i, f"n{i}") for i in range(7)]


def test_a_push_ends_the_generation_with_its_reason(server: FakeServer, client: Client) -> None:
    g = client.join()
    assert not g.ended
    ended = msg.Ended(kind="lost", reason="node b was lost")
    server.push(msg.ViewChanged(view=msg.View(fence=FENCE, waiting=1, ended=ended)))
    assert g.ended.wait(PATIENCE_S)
    assert (g.ended.kind, g.ended.reason, g.waiting) == ("lost", "node b was lost", 1)


def test_an_end_that_overtakes_the_join_reply_is_not_lost(
    server: FakeServer, client: Client
) -> None:
    def push_first(ask: msg.Join) -> msg.Joined:
        ended = msg.View(fence=FENCE, waiting=1, ended=msg.Ended(kind="lost", reason="b"))
        server.push(msg.ViewChanged(view=ended))
        return joined()

    server.on(msg.Join, push_first)
    assert client.join().ended.kind == "lost"


def test_finished_leave_and_close_run_reach_the_server(server: FakeServer, client: Client) -> None:
    client.finished()
    assert server.all(msg.Finished) == [], "there is no generation to finish yet"
    client.join()
    client.finished()
    assert server.wait_for(msg.Finished) == msg.Finished(fence=FENCE)
    client.leave("failed", "worker\n3", exit_code=7)
    assert server.wait_for(msg.Leave) == msg.Leave(kind="failed", detail="worker 3", exit_code=7)
    client.close_run("enough")
    assert server.wait_for(msg.CloseRun) == msg.CloseRun(run="llama", detail="enough")


@pytest.mark.parametrize(
    ("raised", "kind", "detail"),
    [
        (None, "finished", ""),
        (ValueError("bad\nthing"), "failed", "ValueError: bad thing"),
        (KeyboardInterrupt(), "drained", "KeyboardInterrupt"),
        (SystemExit(3), "drained", "SystemExit"),
        (asyncio.CancelledError(), "drained", "CancelledError"),
    ],
)
def test_the_with_block_leaves_with_a_reason(
    server: FakeServer, new_client: NewClient, raised: BaseException | None, kind: Any, detail: str
) -> None:
    with pytest.raises(type(raised)) if raised else nullcontext(), new_client() as client:
        client.join()
        if raised:
            raise raised
    assert server.wait_for(msg.Leave) == msg.Leave(kind=kind, detail=detail)
    assert server.peers[-1].gone.wait(PATIENCE_S), "the connection is closed"


@pytest.mark.parametrize("error", [None, ZeroDivisionError])
def test_a_server_lost_within_the_block_is_raised_unless_it_would_hide_an_error(
    server: FakeServer, new_client: NewClient, error: type[Exception] | None
) -> None:
    def use() -> None:
        with new_client(reconnect_timeout_s=0.2) as client:
            g = client.join()
            server.stop_listening()
            server.peers[-1].cut()
            assert g.ended.wait(PATIENCE_S)
            if error:
                raise error

    with pytest.raises(error or errors.ConnectionLost):
        use()


@pytest.mark.parametrize(("joins", "waited_s"), [(True, 0.05), (False, 0.02)])
def test_a_finished_member_waits_for_the_reconnect_timeout_and_then_warns(
    server: FakeServer,
    new_client: NewClient,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    joins: bool,
    waited_s: float,
) -> None:
    monkeypatch.setattr("rdzv.base.OPERATION_S", 0.01)
    monkeypatch.setattr("rdzv.base.SLACK_S", 0.02)
    server.on(msg.Leave, None)
    with new_client(reconnect_timeout_s=0.05) as client:
        (client.join() if joins else client).kv.set("k", "v")
    assert f"the server: leave: no answer from {server.address} for {waited_s} s" in caplog.text


def test_a_connect_timeout_of_0_allows_one_attempt(
    server: FakeServer, new_client: NewClient
) -> None:
    new_client(connect_timeout_s=0).join()
    server.stop_listening()
    with pytest.raises(errors.ConnectionLost, match="refused"):
        new_client(connect_timeout_s=0).join()


def test_a_fenced_client_stays_fenced(server: FakeServer, client: Client) -> None:
    g = client.join()
    server.push(msg.Goodbye(code=ErrorCode.FENCED, message="a newer process came"))
    assert g.ended.wait(PATIENCE_S)
    assert g.ended.kind == "fenced"
    for _ in range(2):
        with pytest.raises(Exception, match="a newer process came") as caught:
            g.kv.get("k")
        assert "RDZV-E006" in str(caught.value)


# --- barriers ---------------------------------------------------------------------------------


GATHERED = msg.Released(round=3, payloads=[b"a", None], committed=False, against=[1])


def test_nodes_meet_in_their_generation(server: FakeServer, client: Client) -> None:
    server.on(msg.Barrier, lambda m: GATHERED)
    met = client.join().barrier("ckpt", payload="p", vote=True, timeout=1.5)
    assert met == Meeting(3, [b"a", None], False, [1])
    assert server.all(msg.Barrier) == [
        msg.Barrier(fence=FENCE, name="ckpt", of="nodes", payload=b"p", vote=True, timeout_ms=1500)
    ]


def test_a_barrier_needs_a_name_only(server: FakeServer, client: Client) -> None:
    assert client.join().barrier("b") == Meeting(1, [], None, [])
    assert server.all(msg.Barrier) == [msg.Barrier(fence=FENCE, name="b", timeout_ms=60_000)]


def test_members_are_sorted_and_deduplicated(server: FakeServer, client: Client) -> None:
    client.join().barrier("b", members=iter([3, 0, 3]), round=7)
    (ask,) = server.all(msg.Barrier)
    assert (ask.members, ask.round, ask.count) == ([0, 3], 7, 0)


def test_an_empty_payload_and_a_false_vote_are_sent(server: FakeServer, client: Client) -> None:
    client.join().barrier("b", payload=b"", vote=False)
    (ask,) = server.all(msg.Barrier)
    assert (ask.payload, ask.vote) == (b"", False)


def test_a_counting_barrier_needs_no_generation(server: FakeServer, client: Client) -> None:
    client.barrier("start", 3, payload="x", timeout=2)
    assert server.all(msg.Barrier) == [
        msg.Barrier(name="start", of="count", count=3, payload=b"x", timeout_ms=2000)
    ]


@pytest.mark.parametrize("name", ["", "x" * 129, "a\nb"])
def test_an_invalid_barrier_name_is_not_sent(server: FakeServer, client: Client, name: str) -> None:
    g = client.join()
    with pytest.raises(ValueError, match="barrier name"):
        g.barrier(name)
    with pytest.raises(ValueError, match="barrier name"):
        client.barrier(name, 2)
    assert server.all(msg.Barrier) == []


@pytest.mark.parametrize(
    ("members", "text"),
    [([], "members is empty"), ([-1, 0], "rank -1 is not between"), ([2_000_000], "rank 2000000")],
)
def test_wrong_ranks_never_reach_the_server(
    server: FakeServer, client: Client, members: list[int], text: str
) -> None:
    g = client.join()
    with pytest.raises(ValueError, match=text):
        g.barrier("b", members=members)
    with pytest.raises(ValueError, match="count is 0; it must be at least 1"):
        client.barrier("b", 0)
    with pytest.raises(ValueError, match="count 2000000 is not between"):
        client.barrier("b", 2_000_000)
    assert server.all(msg.Barrier) == []


@pytest.mark.parametrize(
    ("code", "raised"),
    [
        (ErrorCode.BARRIER_TIMEOUT, BarrierTimeout),
        (ErrorCode.BARRIER_TIMEOUT, TimeoutError),
        (ErrorCode.BARRIER_BROKEN, BarrierBroken),
        (ErrorCode.STALE_GENERATION, GenerationEnded),
    ],
)
def test_a_round_that_failed_is_raised(
    server: FakeServer, client: Client, code: ErrorCode, raised: type[Exception]
) -> None:
    server.on(msg.Barrier, lambda m: msg.Error(code=code, message="3 of 4 came; missing: n2"))
    g = client.join()
    with pytest.raises(raised, match="missing: n2"):
        g.barrier("b")
    with pytest.raises(raised, match="missing: n2"):
        client.barrier("b", 2)


def test_a_barrier_times_out_if_the_server_is_silent(
    server: FakeServer, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv.operations.SLACK_S", 0.05)
    server.on(msg.Barrier, None)
    with pytest.raises(RequestTimeout, match="barrier: no answer from"):
        client.join().barrier("b", timeout=0.05)


def test_a_timeout_on_a_young_connection_does_not_blame_the_server(
    server: FakeServer, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A restarted server counts the timeout anew, so its own error comes too late."""
    for slack in ("SLACK_S", "JOIN_SLACK_S"):
        monkeypatch.setattr(f"rdzv.operations.{slack}", 0.05)
    g = client.join()
    clock = SimpleNamespace(monotonic=lambda: client._engine.reports.connected_at + 0.01)
    monkeypatch.setattr("rdzv.engine.calls.time", clock)
    server.on(msg.Barrier, None)
    server.on(msg.Join, None)
    with pytest.raises(RequestTimeout, match="barrier: still waiting for other clients"):
        g.barrier("b", timeout=0.05)
    with pytest.raises(errors.JoinTimeout, match=r"join: still waiting .* Check the other clients"):
        client.join(timeout=0.05)


def test_an_arrival_is_sent_again_after_a_broken_connection(
    server: FakeServer, client: Client
) -> None:
    server.on(msg.Barrier, None)
    g, met = client.join(), list[Meeting]()
    waiting = threading.Thread(target=lambda: met.append(g.barrier("b")))
    waiting.start()
    server.wait_for(msg.Barrier)
    server.on(msg.Barrier, lambda m: GATHERED)
    server.peers[-1].cut()
    waiting.join(PATIENCE_S)
    assert [m.round for m in met] == [3]
    first, again = server.ids(msg.Barrier)
    assert first == again, "the request id is reused, so it counts once"
