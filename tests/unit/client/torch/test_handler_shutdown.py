"""An agent leaves as finished, failed or drained, and shutting down never raises."""

import atexit
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Literal

import pytest

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Error, Finished, KvAdd, Leave, Saving
from tests.kit.wait import until
from tests.unit.client.fake_server import FENCE, PATIENCE_S, FakeServer
from tests.unit.client.torch.agent import create, rank_0_server

if TYPE_CHECKING:
    from rdzv.torch.handler import RdzvHandler

pytestmark = pytest.mark.torch


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeServer]:
    with rank_0_server(monkeypatch) as running:
        yield running


@pytest.fixture
def handler(server: FakeServer) -> Iterator[RdzvHandler]:
    made = create(server)
    yield made
    made.shutdown()


def test_workers_that_succeed_finish_the_node(server: FakeServer, handler: RdzvHandler) -> None:
    store = handler.next_rendezvous().store
    store.add("torchelastic/agent/terminal_state/num_members", 1)
    assert server.wait_for(Finished) == Finished(fence=FENCE)
    assert handler.shutdown()
    assert server.wait_for(Leave) == Leave(kind="finished")


def test_finishing_in_an_ended_generation_is_not_an_error(
    server: FakeServer, handler: RdzvHandler
) -> None:
    refused = Error(code=ErrorCode.STALE_GENERATION, message="7.1 is over")
    store = handler.next_rendezvous().store
    server.on(Finished, lambda m: refused)
    server.on(KvAdd, lambda m: refused)
    assert store.add("torchelastic/agent/terminal_state/num_members", 1) == 0
    assert handler.shutdown()
    assert server.all(Leave) == [Leave(kind="finished")]


@pytest.mark.parametrize(("finished", "confirmed"), [(False, False), (True, False), (True, True)])
def test_the_end_of_the_interpreter_is_the_last_chance_to_leave(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, finished: bool, confirmed: bool
) -> None:
    registered: list[Callable[[], None]] = []
    monkeypatch.setattr(atexit, "register", registered.append)
    handler = create(server)
    store = handler.next_rendezvous().store
    if not confirmed:
        server.on(Finished, lambda m: Error(code=ErrorCode.STALE_GENERATION, message="over"))
    if finished:
        store.add("torchelastic/agent/terminal_state/num_members", 1)
    for _ in range(2):
        (at_exit,) = registered
        at_exit()
    kind: Literal["finished", "drained"] = "finished" if finished and not confirmed else "drained"
    assert server.all(Leave) == [Leave(kind=kind, detail="the agent ended")]
    assert handler.shutdown() is True


def shut_down_in(handler: RdzvHandler, error: BaseException | None) -> None:
    """Shut down as torch does, in a `finally` block while the exception propagates."""
    with suppress(BaseException):
        try:
            if error is not None:
                raise error
        finally:
            assert handler.shutdown() is True


@pytest.mark.parametrize(
    ("error", "leave"),
    [
        (None, Leave(kind="finished")),
        (KeyboardInterrupt(), Leave(kind="drained", detail="KeyboardInterrupt")),
        (SystemExit(1), Leave(kind="drained", detail="SystemExit")),
        (RuntimeError("bad\nnews"), Leave(kind="failed", detail="RuntimeError: bad news")),
    ],
)
def test_shutdown_reports_the_reason(
    server: FakeServer, handler: RdzvHandler, error: BaseException | None, leave: Leave
) -> None:
    handler.next_rendezvous()
    shut_down_in(handler, error)
    assert handler.shutdown() is True
    assert server.all(Leave) == [leave], "once"
    assert server.peers[-1].gone.wait(PATIENCE_S)


def test_shutdown_after_a_refused_restart_says_that_the_work_is_unfinished(
    server: FakeServer, handler: RdzvHandler
) -> None:
    from torch.distributed.elastic.rendezvous import RendezvousClosedError

    handler.next_rendezvous()
    shut_down_in(handler, RendezvousClosedError("the other node has finished"))
    (leave,) = server.all(Leave)
    assert leave.kind == "drained"
    assert "had not finished" in leave.detail


def test_shutdown_reports_which_worker_failed_and_how(
    server: FakeServer, handler: RdzvHandler
) -> None:
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure

    failure = ProcessFailure(local_rank=1, pid=4711, exitcode=7, error_file="/dev/null")
    handler.next_rendezvous()
    shut_down_in(handler, ChildFailedError("train.py", {3: failure}))
    assert server.all(Leave) == [Leave(kind="failed", detail="worker rank 3", exit_code=7)]


@pytest.mark.parametrize(
    ("preempted", "exit_code", "kind"),
    [(True, -15, "drained"), (True, 143, "drained"), (True, 1, "failed"), (False, -15, "failed")],
)
def test_a_worker_that_dies_of_its_nodes_preemption_does_not_fail_the_job(
    server: FakeServer, handler: RdzvHandler, preempted: bool, exit_code: int, kind: str
) -> None:
    from torch.distributed.elastic.multiprocessing.api import SignalException
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure

    failure = ProcessFailure(local_rank=0, pid=4711, exitcode=exit_code, error_file="/dev/null")
    handler.next_rendezvous()
    if preempted:
        with pytest.raises(SignalException):
            handler._on_signal(signal.SIGTERM, None)
    shut_down_in(handler, ChildFailedError("train.sh", {0: failure}))
    assert [one.kind for one in server.all(Leave)] == [kind]


def test_a_stop_signal_is_reported_before_the_workers_have_exited(
    server: FakeServer, handler: RdzvHandler
) -> None:
    from torch.distributed.elastic.multiprocessing.api import SignalException

    handler.next_rendezvous()
    with pytest.raises(SignalException):
        handler._on_signal(signal.SIGINT, None)
    assert server.wait_for(Saving) == Saving(for_ms=35_000, leaves=True)
    handler.shutdown()
    assert server.wait_for(Leave).saved, "the others would wait for the session's end"


def test_a_signal_in_flight_is_not_a_worker_failure(
    server: FakeServer, handler: RdzvHandler
) -> None:
    from torch.distributed.elastic.multiprocessing.api import SignalException

    handler.next_rendezvous()
    shut_down_in(handler, SignalException("got 15", signal.SIGTERM))
    assert server.all(Leave) == [Leave(kind="drained", detail="SignalException")]


def test_the_exit_of_a_forked_child_is_not_reported(
    server: FakeServer, handler: RdzvHandler, monkeypatch: pytest.MonkeyPatch
) -> None:
    token_file = handler._export._path
    handler.next_rendezvous()
    with monkeypatch.context() as child:
        child.setattr(os, "getpid", lambda: -1)
        handler._at_exit()
    assert os.path.exists(token_file)
    assert server.all(Leave) == []


def test_shutdown_neither_raises_nor_waits_long_when_the_server_is_gone(
    server: FakeServer, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:

    monkeypatch.setattr("rdzv.torch.node.LEAVE_S", 0.05)
    handler = create(server)
    handler.next_rendezvous()
    server.stop_listening()
    server.peers[-1].cut()
    session = handler._client._engine.session
    until(lambda: not session.connected_now, PATIENCE_S, "the break")
    assert handler.shutdown() is True
    assert "left without telling the server" in caplog.text


def test_shutdown_before_the_first_connection_succeeds(server: FakeServer) -> None:
    server.stop_listening()
    assert create(server).shutdown() is True
