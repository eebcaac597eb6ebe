"""The probe of MASTER_ADDR:MASTER_PORT reports what matters and never disturbs the agent."""

import logging
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from unittest import mock

import pytest

from rdzv import Client
from rdzv.blocking import Generation
from rdzv.endpoint import Endpoint
from rdzv.engine.engine import Engine
from rdzv.torch import probe, workers
from rdzv.torch.probe import Outcome, Probe, ReportFilter
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.kit.wait import stays, until
from tests.unit.client.fake_server import FENCE, PATIENCE_S, FakeServer
from tests.unit.proto.tcpstore_bytes import HELLO, ping

REACHED, REFUSED = Outcome(), Outcome("connection refused", refused=True)
TIMEOUT = Outcome("timed out")


# --- the filter ---


def told(*attempts: tuple[float, Outcome]) -> list[tuple[float, str]]:
    judge = ReportFilter()
    said = [(after_s, judge.take(after_s, outcome)) for after_s, outcome in attempts]
    return [(after_s, outcome.error) for after_s, outcome in said if outcome is not None]


def test_a_refusal_is_reported_once_and_only_after_the_start_up_time() -> None:
    quiet = [(s, REFUSED) for s in (0.0, 1.0, 30.0, 59.9)]
    assert told(*quiet) == []
    assert told(*quiet, (60.0, REFUSED), (70.0, REFUSED)) == [
        (60.0, "nothing is listening there yet (60 s)")
    ]


def test_a_failure_is_reported_after_two_in_a_row_and_then_once() -> None:
    assert told((3.0, TIMEOUT)) == []
    assert told((3.0, TIMEOUT), (3.3, REFUSED), (6.5, TIMEOUT)) == []
    assert told((3.0, TIMEOUT), (6.3, TIMEOUT), (9.7, TIMEOUT)) == [(6.3, "timed out")]


def test_success_is_reported_with_or_without_an_earlier_report() -> None:
    assert told((0.3, REFUSED), (0.9, REACHED)) == [(0.9, "")]
    assert told((3.0, TIMEOUT), (6.0, TIMEOUT), (12.0, REACHED)) == [(6.0, "timed out"), (12.0, "")]


def test_a_host_that_is_reached_at_last_but_does_not_listen_is_reported_as_such() -> None:
    said = told((3.0, TIMEOUT), (6.0, TIMEOUT), (30.0, REFUSED), (61.0, REFUSED))
    assert said == [(6.0, "timed out"), (61.0, "nothing is listening there yet (61 s)")]


# --- one attempt ----------------------------------------------------------------------------------


@pytest.fixture
def wake() -> Iterator[socket.socket]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield ours


def test_a_listener_is_reached_and_sees_only_a_client_that_goes_away(wake: socket.socket) -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as listener:
        where = Endpoint("127.0.0.1", listener.getsockname()[1])
        assert probe.attempt(where, wake) == REACHED
        peer, _ = listener.accept()
        with peer:
            assert peer.recv(10) == b""


def test_a_reserved_port_without_a_listener_is_refused(wake: socket.socket) -> None:
    from rdzv.torch.port import ReservedPort

    port = ReservedPort()
    assert probe.attempt(Endpoint("127.0.0.1", port.port), wake) == REFUSED
    port.release()


def test_an_unknown_host_name_is_reported(wake: socket.socket) -> None:
    outcome = probe.attempt(Endpoint("never.invalid", 5), wake)
    assert outcome is not None
    assert outcome.error.startswith("name lookup failed: ")


@pytest.fixture
def silent() -> Iterator[Endpoint]:
    """A port that drops packets like a firewall, because its queue is full."""
    with socket.socket() as listener, socket.socket() as first:
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        first.connect(listener.getsockname())
        yield Endpoint("127.0.0.1", listener.getsockname()[1])


def test_dropped_packets_cause_a_timeout(
    monkeypatch: pytest.MonkeyPatch, wake: socket.socket, silent: Endpoint
) -> None:
    monkeypatch.setattr(probe, "ATTEMPT_S", 0.05)
    assert probe.attempt(silent, wake) == TIMEOUT


def test_an_attempt_ends_at_once_when_it_is_woken(
    monkeypatch: pytest.MonkeyPatch, silent: Endpoint
) -> None:
    monkeypatch.setattr(probe, "ATTEMPT_S", 3600.0)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.send(b"\0")
        assert probe.attempt(silent, ours) is None


def test_a_refusal_takes_precedence_over_a_silent_address(
    monkeypatch: pytest.MonkeyPatch, wake: socket.socket, silent: Endpoint
) -> None:
    from rdzv.torch.port import ReservedPort

    port = ReservedPort()
    rows = [
        (socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", number))
        for number in (port.port, silent.port)
    ]
    monkeypatch.setattr(probe, "ATTEMPT_S", 0.05)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *a, **k: rows)
    assert probe.attempt(Endpoint("both.test", 1), wake) == REFUSED
    port.release()


# --- the thread -----------------------------------------------------------------------------------


@pytest.fixture
def client(server: FakeServer) -> Iterator[Client]:
    made = Client(server.address, run="llama", name="node-3", node_id="node-3")
    yield made
    made.close()


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make attempts and pauses very short, and find no workers."""
    for name in ("ATTEMPT_S", "PAUSE_MIN_S", "PAUSE_MAX_S", "LOOK_S"):
        monkeypatch.setattr(probe, name, 0.02)
    monkeypatch.setattr(probe, "WORKERS_S", 0.0)


Start = Callable[[Endpoint], "tuple[Generation, Probe]"]


@pytest.fixture
def start(client: Client) -> Iterator[Start]:
    made: list[Probe] = []

    def begin(where: Endpoint) -> tuple[Generation, Probe]:
        generation = client.join()
        made.append(Probe(generation, where, client._engine, client.options.name))
        return generation, made[-1]

    yield begin
    for one in made:
        one.cancel()
        one.join(PATIENCE_S)
    assert not [t for t in threading.enumerate() if t.name == "rdzv-probe"]


def over(one: Probe) -> bool:
    thread = one._thread._thread
    return one._thread._running.is_set() and not thread.is_alive()


def test_the_probe_does_no_work_while_the_agent_starts_its_workers(
    monkeypatch: pytest.MonkeyPatch, start: Start
) -> None:
    monkeypatch.setattr(probe, "PAUSE_MIN_S", 600.0)
    generation, _ = start(Endpoint("127.0.0.1", 1))
    generation.kv.set("a", b"1")  # The engine has had a turn.
    assert "rdzv-probe" not in {thread.name for thread in threading.enumerate()}


@pytest.mark.usefixtures("quick")
def test_a_master_that_cannot_be_reached_is_reported_to_the_log_and_the_server(
    server: FakeServer, start: Start, silent: Endpoint, caplog: pytest.LogCaptureFixture
) -> None:
    start(silent)
    report = server.wait_for(msg.MasterProbe)
    assert (report.fence, report.error, report.refused) == (FENCE, "timed out", False)
    assert report.master == msg.Address(host="127.0.0.1", port=silent.port)
    assert 0 < report.after_ms < PATIENCE_S * 1000
    (warning,) = [r.getMessage() for r in caplog.records if r.levelno == logging.WARNING]
    assert warning.startswith(
        f"rdzv[llama] node-3 cannot reach MASTER_ADDR:MASTER_PORT 127.0.0.1:{silent.port} of "
        "generation 1 (timed out"
    )
    assert "firewall" in warning
    assert "--local-addr" in warning


@pytest.mark.usefixtures("quick")
def test_a_refusal_by_the_servers_store_is_a_fault_of_the_network_and_not_of_the_script(
    monkeypatch: pytest.MonkeyPatch, server: FakeServer, client: Client, start: Start,
    caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    from rdzv.torch.port import ReservedPort

    generation, port = client.join(), ReservedPort()
    monkeypatch.setattr(generation, "store_port", port.port)
    monkeypatch.setattr(client, "join", lambda: generation)
    start(Endpoint("127.0.0.1", port.port))
    report = server.wait_for(msg.MasterProbe)
    port.release()
    assert (report.error, report.refused) == ("connection refused", False)
    assert "--store-ports" in caplog.text
    assert "--local-addr" not in caplog.text


@pytest.mark.usefixtures("quick")
@pytest.mark.parametrize("answers", [False, True])
def test_the_servers_store_counts_as_reached_only_if_it_does_not_hang_up(
    monkeypatch: pytest.MonkeyPatch, server: FakeServer, client: Client, start: Start, answers: bool
) -> None:
    monkeypatch.setattr(probe, "ATTEMPT_S", PATIENCE_S)
    with socket.create_server(("127.0.0.1", 0)) as store:
        generation, port = client.join(), store.getsockname()[1]
        monkeypatch.setattr(generation, "store_port", port)
        monkeypatch.setattr(client, "join", lambda: generation)
        start(Endpoint("127.0.0.1", port))
        for _ in range(1 if answers else probe.REPEATED):
            with store.accept()[0] as accepted:
                if answers:
                    assert accepted.recv(100) == HELLO + ping(0)
                    accepted.send(bytes(4))
        assert server.wait_for(msg.MasterProbe).error == ("" if answers else probe.TURNED_AWAY)


@pytest.mark.usefixtures("quick")
def test_a_store_that_never_answers_is_not_reached() -> None:
    wake, other = socket.socketpair()
    with wake, other, socket.create_server(("127.0.0.1", 0)) as proxy:
        where = Endpoint("127.0.0.1", proxy.getsockname()[1])
        assert probe.attempt(where, wake, ping=True) == Outcome(probe.NO_ANSWER)


@pytest.mark.usefixtures("quick")
def test_a_master_that_comes_later_is_reported_again_and_ends_the_probe(
    monkeypatch: pytest.MonkeyPatch, server: FakeServer, start: Start,
    caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    from rdzv.torch.port import ReservedPort

    caplog.set_level(logging.INFO, logger="rdzv")
    monkeypatch.setattr(probe, "REFUSED_S", 0.0)
    port = ReservedPort()
    _, one = start(Endpoint("127.0.0.1", port.port))
    first = server.wait_for(msg.MasterProbe)
    assert (first.error, first.refused) == ("nothing is listening there yet (0 s)", True)
    assert "nothing is wrong if your script never does" in caplog.text
    with closing(socket.create_server(("127.0.0.1", port.port))):
        assert server.wait_for(msg.MasterProbe, 2).error == ""
        until(lambda: over(one), PATIENCE_S, "the probe ends")
    assert f"node-3 reached MASTER_ADDR:MASTER_PORT 127.0.0.1:{port.port}" in caplog.text
    assert not [r for r in caplog.records if r.levelno >= logging.WARNING]
    port.release()


@pytest.mark.usefixtures("quick")
def test_nothing_is_reported_while_worker_0_starts(
    server: FakeServer, start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    from rdzv.torch.port import ReservedPort

    caplog.set_level(logging.INFO, logger="rdzv")
    port = ReservedPort()
    _, one = start(Endpoint("127.0.0.1", port.port))
    stays(lambda: not over(one) and not server.all(msg.MasterProbe), 0.3, "nothing is said")
    assert "MASTER_PORT" not in caplog.text
    port.release()


def test_the_probe_ends_with_its_generation_even_in_the_middle_of_an_attempt(
    monkeypatch: pytest.MonkeyPatch, server: FakeServer, start: Start, silent: Endpoint
) -> None:
    monkeypatch.setattr(probe, "ATTEMPT_S", 3600.0)
    monkeypatch.setattr(probe, "attempt", attempt := mock.Mock(wraps=probe.attempt))
    _, one = start(silent)
    until(lambda: attempt.called, PATIENCE_S, "the attempt begins")
    ended = msg.Ended(kind="lost", reason="b was lost")
    server.push(msg.ViewChanged(view=msg.View(fence=FENCE, waiting=1, ended=ended)))
    until(lambda: over(one), PATIENCE_S, "the probe ends")
    assert server.all(msg.MasterProbe) == []


@pytest.mark.usefixtures("quick")
@pytest.mark.parametrize(("outcome", "limit"), [(REFUSED, "PROBE_S"), (TIMEOUT, "UP_S")])
def test_the_probe_ends_after_its_own_limit(
    monkeypatch: pytest.MonkeyPatch, start: Start, outcome: Outcome, limit: str
) -> None:
    monkeypatch.setattr(probe, limit, 0.2)
    monkeypatch.setattr(probe, "attempt", mock.Mock(return_value=outcome))
    _, one = start(Endpoint("127.0.0.1", 1))
    until(lambda: over(one), PATIENCE_S, "the probe ends")


@pytest.mark.usefixtures("quick")
def test_a_failure_is_taken_back_when_the_firewall_opens_late(
    monkeypatch: pytest.MonkeyPatch, server: FakeServer, start: Start
) -> None:
    monkeypatch.setattr(probe, "PROBE_S", 0.0)
    monkeypatch.setattr(probe, "REPEATED", 1)
    monkeypatch.setattr(probe, "attempt", mock.Mock(side_effect=[TIMEOUT, TIMEOUT, REACHED]))
    start(Endpoint("127.0.0.1", 1))
    assert [server.wait_for(msg.MasterProbe, n).error for n in (1, 2)] == ["timed out", ""]


@pytest.mark.usefixtures("quick")
def test_a_refusal_is_taken_back_when_the_workers_connect_late(
    monkeypatch: pytest.MonkeyPatch, server: FakeServer, start: Start
) -> None:
    monkeypatch.setattr(probe, "PROBE_S", 0.0)
    monkeypatch.setattr(probe, "REFUSED_S", 0.0)
    monkeypatch.setattr(probe, "attempt", mock.Mock(side_effect=[REFUSED, REACHED]))
    monkeypatch.setattr(workers, "find", lambda fence: workers.Workers({1002: 0}, 1, 1))
    monkeypatch.setattr(workers, "unconnected", lambda pids, port: set())
    start(Endpoint("127.0.0.1", 1))
    assert [server.wait_for(msg.MasterProbe, n).refused for n in (1, 2)] == [True, False]


@pytest.mark.usefixtures("quick")
def test_a_refused_report_is_harmless(
    server: FakeServer, start: Start, silent: Endpoint, caplog: pytest.LogCaptureFixture
) -> None:
    refusal = msg.Error(code=ErrorCode.UNSUPPORTED, message="unknown operation")
    server.on(msg.MasterProbe, lambda m: refusal)
    generation, _ = start(silent)
    server.wait_for(msg.MasterProbe)
    generation.kv.set("a", b"1")
    assert [r.levelno for r in caplog.records] == [logging.WARNING], (
        "only the probe's result is logged"
    )


@pytest.mark.usefixtures("quick")
def test_the_workers_of_the_agent_are_reported_once(
    monkeypatch: pytest.MonkeyPatch, server: FakeServer, start: Start
) -> None:
    monkeypatch.setattr(probe, "WORKERS_S", 3600.0)
    looks: list[str] = []

    def find(fence: str) -> workers.Workers:
        looks.append(fence)
        ranks = {1002: 2} if len(looks) < 3 else {1002: 2, 1003: 3}
        return workers.Workers(ranks, local_world_size=2, world_size=4)

    monkeypatch.setattr(workers, "find", find)
    monkeypatch.setattr(workers, "unconnected", lambda pids, port: set(sorted(pids)[1:]))
    with closing(socket.create_server(("127.0.0.1", 0))) as listener:
        _, one = start(Endpoint("127.0.0.1", listener.getsockname()[1]))
        until(lambda: over(one), PATIENCE_S, "the probe ends")
    assert looks == [str(FENCE)] * 3
    assert server.wait_for(msg.WorkersUp).fence == FENCE
    (report,) = server.all(msg.WorkersStarted)
    assert (report.fence, report.ranks, report.pids) == (FENCE, [2, 3], [1002, 1003])
    assert report.world_size == 4


@pytest.mark.usefixtures("quick")
@pytest.mark.parametrize("answer", ["the store", "the server", "its successor"])
def test_workers_have_their_store_only_once_its_server_has_answered_again(
    monkeypatch: pytest.MonkeyPatch, client: Client, answer: str
) -> None:
    last = REACHED if answer == "the store" else Outcome(probe.NO_ANSWER)
    monkeypatch.setattr(workers, "unconnected", lambda pids, port: set())
    monkeypatch.setattr(probe, "attempt", mock.Mock(side_effect=[REACHED, last]))
    engine, found = mock.Mock(instance="the server"), workers.Workers({1002: 0}, 1, 1)
    generation = client.join()
    monkeypatch.setattr(generation, "store_port", 1)
    one = Probe(generation, Endpoint("127.0.0.1", 1), engine, "node-3", lambda: found)
    one.join(PATIENCE_S)
    assert one.workers_need_store is (answer != "the store")
    engine.instance = answer
    report, reply = engine.submit.call_args.args
    assert isinstance(report, msg.WorkersUp)
    reply(msg.Done())
    assert one.workers_need_store is (answer == "its successor")


@pytest.mark.usefixtures("quick")
def test_workers_without_a_visible_rank_are_starting_until_one_connects(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probe, "_pinged", lambda *_: REACHED)
    generation = client.join()
    script = "import socket; kept = socket.create_connection(('127.0.0.1', int(input()))); input()"
    with (
        closing(socket.create_server(("127.0.0.1", 0))) as listener,
        subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, bufsize=0) as child,
    ):
        assert child.stdin is not None
        port = listener.getsockname()[1]
        served = mock.Mock(wraps=generation, store_port=port, fence=generation.fence)
        one = Probe(served, Endpoint("127.0.0.1", port), client._engine, "node-3")
        until(lambda: one.workers_starting, PATIENCE_S, "the child counts as a worker")
        child.stdin.write(b"%d\n" % port)
        until(lambda: over(one), PATIENCE_S, "the probe ends")
        assert not one.workers_starting
        child.stdin.write(b"\n")


@pytest.mark.usefixtures("quick")
def test_workers_that_were_connected_at_the_first_look_never_count_as_starting(
    client: Client, silent: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    generation = client.join()
    look = mock.Mock(side_effect=[False, *[True] * 1_000])
    monkeypatch.setattr(workers, "no_child_connected", look)
    monkeypatch.setattr(probe, "WORKERS_S", 60.0)
    find = mock.Mock(return_value=mock.Mock(ranks={}, complete=False))
    served = mock.Mock(wraps=generation, store_port=silent.port, fence=generation.fence)
    one = Probe(served, silent, client._engine, "node-3", find)
    until(lambda: find.call_count > 2 or over(one), PATIENCE_S, "the probe has looked again")
    one.cancel()
    until(lambda: over(one), PATIENCE_S, "the probe ends")
    assert not one.workers_starting


@pytest.mark.usefixtures("quick")
def test_a_fault_of_the_probe_stays_in_its_thread(
    monkeypatch: pytest.MonkeyPatch, start: Start, silent: Endpoint,
    caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    def broken(*arguments: object) -> None:
        raise RuntimeError("broken")

    monkeypatch.setattr(probe, "attempt", broken)
    generation, one = start(silent)
    until(lambda: over(one), PATIENCE_S, "the probe ends")
    assert "internal error of the probe" in caplog.text
    generation.kv.set("a", b"1")


@pytest.mark.torch
def test_torchs_store_server_takes_a_probe_for_a_client_that_went_away(
    wake: socket.socket, capfd: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("torch")
    from torch.distributed import TCPStore

    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    for _ in range(50):
        assert probe.attempt(Endpoint("127.0.0.1", store.port), wake) == REACHED
    store.set("a", b"1")
    other = TCPStore("127.0.0.1", store.port, is_master=False)
    assert other.get("a") == b"1"
    assert "127.0.0.1" not in capfd.readouterr().err, "no complaint about strange clients"


@pytest.mark.usefixtures("quick")
def test_a_server_that_has_restarted_is_told_again(
    server: FakeServer, start: Start, silent: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    start(silent)
    server.wait_for(msg.MasterProbe)
    monkeypatch.setattr(Engine, "instance", "next")
    assert server.wait_for(msg.MasterProbe, 2).error == "timed out"


@pytest.mark.usefixtures("quick")
def test_a_server_that_has_restarted_hears_of_workers_that_still_start(
    server: FakeServer, start: Start, silent: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workers, "find", lambda _: workers.Workers({1002: 0}, 1, 1))
    monkeypatch.setattr(workers, "unconnected", lambda pids, _: pids)
    start(silent)
    server.wait_for(msg.WorkersStarted)
    monkeypatch.setattr(Engine, "instance", "next")
    assert server.wait_for(msg.WorkersStarted, 2).pids == [1002]
