"""Behaviour that only the blocking client has: workers, `connect` and Ctrl-C."""

import dataclasses
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing

import pytest
from msgspec.structs import replace

from rdzv import errors, operations
from rdzv.blocking import Client, Generation, Worker
from rdzv.endpoint import parse
from rdzv.engine.calls import Calls
from rdzv.engine.engine import Engine
from rdzv.errors import GenerationEnded
from rdzv.worker import WorkerEnvironment
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.kit.wait import until
from tests.unit.client.fake_server import FENCE, PATIENCE_S, FakeServer
from tests.unit.client.kit import signal_in_join


def environment(server: FakeServer) -> WorkerEnvironment:
    return WorkerEnvironment(
        endpoints=parse(server.address),
        run="llama",
        node_id="node-1",
        fence=FENCE,
        rank=5,
        world_size=8,
        lease_ms=9000,
        token=b"w" * 32,
    )


def test_a_worker_attaches_to_its_agents_generation(server: FakeServer) -> None:
    with closing(Worker(environment(server))) as worker:
        g = worker.generation
        assert (g.run, g.rank, g.world_size, g.fence) == ("llama", 5, 8, FENCE)
        g.kv.set("k", "v")
        ended = msg.View(fence=FENCE, waiting=1, ended=msg.Ended(kind="lost", reason="b"))
        server.push(msg.ViewChanged(view=ended))
        assert g.ended.wait(PATIENCE_S)
    hello = server.wait_for(msg.HelloWorker)
    assert (hello.rank, hello.worker_token) == (5, b"w" * 32)
    assert server.all(msg.Leave) == [], "a worker's end changes nothing for the run"
    assert server.peers[-1].gone.wait(PATIENCE_S)


def test_a_view_that_arrives_during_construction_is_not_lost(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = Engine.start

    def start_and_hear(engine: Engine) -> None:
        start(engine)
        ask = operations.kv_count(None, "")  # answered after the view
        Calls(engine).ask(ask, msg.KvNumber, PATIENCE_S)

    monkeypatch.setattr(Engine, "start", start_and_hear)
    over = msg.View(fence=FENCE, waiting=1, ended=msg.Ended(kind="lost", reason="node-2 is lost"))
    server.on(msg.HelloWorker, lambda m: replace(server.welcome(m), view=over))
    with closing(Worker(environment(server))) as worker:
        assert worker.generation.ended.is_set()
        assert worker.generation.ended.reason == "node-2 is lost"


def test_a_worker_of_a_dead_generation_is_refused_and_leaves_nothing_behind(
    server: FakeServer,
) -> None:
    server.on(
        msg.HelloWorker, lambda m: msg.Error(code=ErrorCode.STALE_GENERATION, message="7.1 is over")
    )
    with pytest.raises(GenerationEnded, match=r"7\.1 is over"):
        Worker(environment(server))
    assert server.peers[-1].gone.wait(PATIENCE_S)


def end(server: FakeServer, worker: Worker, kind: str) -> None:
    """End the generation, without a look at its flags."""
    view = msg.View(fence=FENCE, waiting=1, ended=msg.Ended(kind=kind, reason="b is gone"))
    server.push(msg.ViewChanged(view=view))
    assert worker.generation.lifetime.over.wait(PATIENCE_S)


LOOKS: list[Callable[[Generation], object]] = [
    lambda g: bool(g.ended),
    lambda g: g.over.is_set(),
    lambda g: g.ended.wait(0),
    lambda g: g.ended.kind,
    lambda g: g.waiting,
    lambda g: g.ended.when_set(lambda: None),
]


@pytest.mark.parametrize("look", LOOKS)
@pytest.mark.parametrize("ending", [None, SystemExit(0)])
def test_a_worker_that_stops_on_the_end_of_its_generation_is_no_success(
    server: FakeServer, ending: SystemExit | None, look: Callable[[Generation], object]
) -> None:
    def train() -> None:
        with Worker(environment(server)) as worker:
            end(server, worker, "lost")
            look(worker.generation)
            if ending is not None:
                raise ending

    with pytest.raises(GenerationEnded, match="b is gone"):
        train()


def test_a_worker_that_gave_up_on_its_server_is_no_success(server: FakeServer) -> None:
    server.on(msg.HelloWorker, lambda m: replace(server.welcome(m), view=msg.View(fence=FENCE)))

    def train() -> None:
        with Worker(dataclasses.replace(environment(server), reconnect_timeout_s=0.05)) as worker:
            server.stop_listening()
            server.peers[-1].cut()
            assert worker.generation.lifetime.over.wait(PATIENCE_S)

    with pytest.raises(GenerationEnded, match="lost contact"):
        train()


def test_a_worker_that_has_done_its_work_ends_normally(server: FakeServer) -> None:
    with Worker(environment(server)) as worker:
        assert not worker.generation.ended
        end(server, worker, "lost")


def test_an_elastic_worker_outlives_the_end_that_it_has_seen(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv.worker.is_elastic", True)
    with Worker(environment(server)) as worker:
        end(server, worker, "lost")
        assert worker.generation.ended


def test_a_worker_may_wait_for_the_finish_of_its_job(server: FakeServer) -> None:
    with Worker(environment(server)) as worker:
        end(server, worker, "finished")
        assert worker.generation.ended


def test_a_worker_may_close_itself_inside_its_block(server: FakeServer) -> None:
    server.on(msg.HelloWorker, lambda m: replace(server.welcome(m), view=msg.View(fence=FENCE)))
    with Worker(environment(server)) as worker:
        worker.close()
        assert worker.generation.ended


def test_from_env_reads_what_the_agent_exported(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WorkerEnvironment, "read", lambda: environment(server))
    with Client.from_env() as worker:
        assert worker.generation.rank == 5


def test_a_worker_barrier_includes_the_world_size(server: FakeServer) -> None:
    with Worker(environment(server)) as worker:
        worker.generation.barrier("b")
        worker.generation.barrier("b", members=[1, 2])
    first, second = server.all(msg.Barrier)
    assert (first.of, first.count, first.members, first.fence) == ("workers", 8, [], FENCE)
    assert (second.of, second.members) == ("workers", [1, 2])


def test_connect_waits_for_the_welcome_only(server: FakeServer) -> None:
    with Client(server.address, run="llama") as client:
        client.connect()
        assert client._engine.connected
    assert server.all(msg.Join) == []


def test_connect_raises_what_the_server_refused_with(server: FakeServer) -> None:
    server.on(
        msg.HelloNode, lambda m: msg.Error(code=ErrorCode.UNAUTHENTICATED, message="no token")
    )
    with closing(Client(server.address, run="llama")) as client:
        with pytest.raises(errors.Unauthenticated, match="no token"):
            client.connect()
        with pytest.raises(errors.Unauthenticated, match=rf"\(server {server.address}\)"):
            client.join()


def test_a_wrong_option_is_refused_before_anything_is_started() -> None:
    with pytest.raises(ValueError, match="min_nodes"):
        Client("host", run="llama", min_nodes=3, max_nodes=2)
    with pytest.raises(ValueError, match="IPv6"):
        Client("::1:29500", run="llama")
    with pytest.raises(TypeError, match="nodes_min"):
        Client("host", run="llama", nodes_min=2)


# --- Ctrl-C -----------------------------------------------------------------------------------


WITHDRAWN = msg.Leave(kind="drained", detail="interrupted")

WAIT = """
import sys
from rdzv import Client
client = Client(sys.argv[1], run="llama")
try:
    client.join()
except KeyboardInterrupt:
    client.close()
    print("interrupted")
"""


def test_ctrl_c_in_a_join_withdraws_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    with FakeServer() as server:
        client = Client(server.address, run="llama")
        signal_in_join(monkeypatch, server, signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            client.join()
        assert server.wait_for(msg.Leave) == WITHDRAWN
        assert client.generation is None
        client.close()


def test_a_process_that_waits_in_a_join_can_be_interrupted() -> None:
    command = [sys.executable, "-c", WAIT]
    with (
        FakeServer() as server,
        subprocess.Popen([*command, server.address], stdout=subprocess.PIPE, text=True) as waiting,
    ):
        server.on(msg.Join, None)
        server.wait_for(msg.Join)
        for _ in range(5):  # A signal that arrives just before the thread blocks does not wake it.
            waiting.send_signal(signal.SIGINT)
            try:
                out, _ = waiting.communicate(timeout=PATIENCE_S / 5)
            except subprocess.TimeoutExpired:
                continue
            break
        assert out == "interrupted\n"
        assert server.all(msg.Leave) == [WITHDRAWN]


def test_a_worker_is_as_patient_as_its_agent_and_knows_the_standby_before_it_needs_it(
    server: FakeServer,
) -> None:
    both = parse(f"{server.address},localhost:1")
    given = dataclasses.replace(environment(server), endpoints=both, reconnect_timeout_s=3600)
    with Worker(given) as worker:
        plan = worker._engine.session.reconnect
        assert plan.timeout_s == plan._connect_timeout_s == 3600
        until(lambda: ("localhost", 1) in worker._engine._resolver._known, PATIENCE_S, "a lookup")
