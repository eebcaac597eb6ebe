"""Names, texts and values of the maximum length survive storage, restarts and repairs."""

import asyncio
import contextlib
import shutil
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from rdzv import Client
from rdzv.cli import commands
from rdzv.errors import LimitExceeded
from rdzv_proto import codec, limits
from rdzv_proto.messages import REPLIES, Done, Ended, KvSet, Leave
from rdzv_server.core.state.records import StoredRun, key_bytes, pack, unpack
from rdzv_server.storage.base import RecordStore
from rdzv_server.storage.etcd.election import Election
from rdzv_server.storage.etcd.gateway import Gateway
from rdzv_server.storage.etcd.place import EtcdCredentials, parse
from rdzv_server.storage.etcd.store import EtcdStore
from rdzv_server.storage.sqlite.store import SqliteStore
from tests.extremes import CHARACTERS, RECORDS, Extreme
from tests.kit import etcd
from tests.kit.cluster import Cluster
from tests.kit.processes import execute
from tests.kit.server import SERVER, Server
from tests.kit.wait import until
from tests.lab import EPOCH, RUN, Lab, policy
from tests.ports import free_port

PATIENCE_S = 30
DURABLE = pytest.mark.parametrize("state", ["sqlite", "etcd"], indirect=True)

pytestmark = pytest.mark.timeout(180)


@pytest.fixture
def state(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[str]:
    """Provide a value for `--state`."""
    folder = cluster.folder / "state"
    folder.mkdir(mode=0o700)
    if request.param != "etcd":
        yield "memory" if request.param == "memory" else f"sqlite:{folder}/state.db"
    elif etcd.installed():
        with contextlib.closing(etcd.Etcd(folder, cluster.marker)) as running:
            yield running.state()
    else:
        pytest.skip("needs etcd (Debian: etcd-server)")
    for server in cluster.servers:
        server.kill()
    shutil.rmtree(folder)  # The search for leaks would otherwise read many megabytes.


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as threads:
        yield threads


@pytest.fixture
def node(cluster: Cluster, pool: ThreadPoolExecutor) -> Iterator[Callable[..., Client]]:
    """Create clients with the longest names. They close before the pool waits for their calls."""
    with contextlib.ExitStack() as stack:

        def make(server: Server, number: int, **options: Any) -> Client:
            options = {"node_id": full(f"pod{number}"), "name": full(f"host{number}")} | options
            client = Client(server.endpoint, run=LONG_RUN, lease_s=120, **options)
            stack.callback(client.close)
            return client

        yield make


def full(begin: str, length: int = limits.NAME_CHARS_MAX) -> str:
    return (begin + "".join(CHARACTERS) * length)[:length]


LONG_RUN = full("run")


def serve(cluster: Cluster, state: str) -> Server:
    lease = ("--leader-lease", "20s") if state.startswith("etcd") else ()
    flags = ("--state", state, *lease)
    return cluster.server(*flags, port=free_port())


def status(server: Server, *words: str) -> str:
    command = ["--server", server.endpoint, "--timeout", str(PATIENCE_S), "status", *words]
    result = CliRunner().invoke(commands.command, command)
    assert result.exit_code == 0, result.output
    return result.output


def repair(state: str) -> str:
    done = execute(*SERVER, "--repair", "--state", state)
    assert done.returncode == 0, done.stderr
    return done.stdout


def exchange(state: str, records: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Write records to a storage that no server uses, and return its previous content."""

    def use(store: RecordStore) -> dict[bytes, bytes]:
        with contextlib.closing(store):
            before = store.load()
            store.commit(records)
        return before

    async def in_etcd() -> dict[bytes, bytes]:
        place = parse(state)
        gateway = Gateway(place, EtcdCredentials(), 60)
        try:
            election = Election(gateway, place, "test:1", 60, set())
            term, lead = await election.win(lambda leaders: None, lambda text: None)
            before = await asyncio.to_thread(use, EtcdStore(gateway, place, term, lead, "rdzv"))
            await gateway.call("lease/revoke", {"ID": term.lease}, PATIENCE_S)
        finally:
            await gateway.close()
        return before

    if state.startswith("etcd"):
        return asyncio.run(in_etcd())
    return use(SqliteStore(state.removeprefix("sqlite:")))


@pytest.mark.slow
@pytest.mark.parametrize("state", ["memory", "sqlite", "etcd"], indirect=True)
def test_a_job_with_everything_at_its_limit_is_served_shown_and_restored(
    cluster: Cluster, state: str, pool: ThreadPoolExecutor, node: Callable[..., Client]
) -> None:
    server = serve(cluster, state)
    clients = [node(server, number, min_nodes=4) for number in range(4)]
    worlds = list(pool.map(lambda client: client.join(timeout=PATIENCE_S), clients))
    key, value = full("key", limits.KEY_CHARS_MAX), b"v" * limits.VALUE_BYTES_MAX
    clients[0].kv.set(key, value)

    early = [pool.submit(world.barrier, full("b"), payload=value) for world in worlds[1:]]
    server.wait_for_arrivals(LONG_RUN, full("b"), 3)
    assert "(group rank 0)" in status(server, LONG_RUN)
    assert worlds[0].barrier(full("b"), payload=value).payloads == [value] * 4
    assert all(met.result(PATIENCE_S).round == 1 for met in early)

    leave = Leave(kind="failed", detail=full("why", limits.TEXT_CHARS_MAX), exit_code=1)
    clients[0]._calls.ask(leave, Done, PATIENCE_S)
    assert worlds[1].ended.wait(PATIENCE_S)
    assert "3 of min 4 are left" in worlds[1].ended.reason
    if state != "memory":
        server.stop(PATIENCE_S)
        server.start()
    assert clients[1].kv.get(key) == value
    assert "3 of min 4 are left" in status(server, "-o", "json")
    if state.startswith("sqlite"):
        server.stop(PATIENCE_S)
        assert "set aside" not in repair(state)
        server.start()
        assert "3 of min 4 are left" in status(server, "-o", "json")
    assert not server.log_lines("state_not_resumed")


def test_eight_newcomers_with_long_names_are_let_in(
    cluster: Cluster, pool: ThreadPoolExecutor, node: Callable[..., Client]
) -> None:
    server = cluster.server()
    rules = {"min_nodes": 1, "max_nodes": 9, "last_call_timeout_s": 0}
    first = node(server, 0, **rules)
    world = first.join(timeout=PATIENCE_S)
    joins = [pool.submit(node(server, number, **rules).join) for number in range(1, 9)]
    until(lambda: world.waiting == 8, PATIENCE_S, "the participant sees eight newcomers")
    assert first.join(timeout=PATIENCE_S).world_size == 9
    assert all(join.result(PATIENCE_S).world_size == 9 for join in joins)
    status(server, LONG_RUN)


@pytest.mark.slow
def test_a_join_takes_as_many_expected_nodes_as_are_allowed(
    cluster: Cluster, node: Callable[..., Client]
) -> None:
    names = tuple(f"{n:0{limits.NAME_CHARS_MAX}d}" for n in range(limits.EXPECTED_NODES_MAX))
    client = node(cluster.server(), 0, min_nodes=1, expected_nodes=names)
    assert client.join(timeout=PATIENCE_S).world_size == 1


def test_a_value_one_byte_too_long_exceeds_a_limit(
    cluster: Cluster, node: Callable[..., Client]
) -> None:
    client = node(cluster.server(), 0)
    with pytest.raises(LimitExceeded, match="1048577 bytes exceed the limit of 1048576"):
        client.kv.set("k", bytes(limits.VALUE_BYTES_MAX + 1))
    client.kv.set("k", bytes(limits.VALUE_BYTES_MAX))


@pytest.mark.slow
@DURABLE
def test_each_storage_keeps_every_type_of_record_and_reply_at_its_limits(state: str) -> None:
    records = {}
    for character in CHARACTERS:
        extreme = Extreme(character, bytes_max=64)
        for kind in (*RECORDS, *REPLIES.values()):
            key = ("key", LONG_RUN, 0, kind.__name__.ljust(limits.KEY_CHARS_MAX, character))
            made = extreme.of(kind)
            records[key_bytes(key)] = pack(made) if kind in RECORDS else codec.encode_tail(made)
    records[b"decision"] = bytes(range(256)) * (limits.BARRIER_PAYLOADS_BYTES_MAX // 256)
    exchange(state, records)
    assert exchange(state, {}) == records


def of_an_older_server() -> dict[bytes, bytes]:
    """Build the records of two live runs. One has a reason that exceeds the length limit."""
    lab = Lab()
    for run in (RUN, "other"):
        lab.node("a", rules=policy(1), run=run, lease_s=600).join().ask(KvSet(key="k", value=b"v"))
    key = key_bytes(("run", RUN))
    ended = Ended(kind="failed", reason="x" * limits.TEXT_CHARS_MAX + "; 1 of min 2 are left")
    record = replace(unpack(lab.stored[key], StoredRun), last_ended=ended)
    return lab.stored | {key: msgspec.msgpack.encode(record)}


@pytest.mark.slow
@DURABLE
def test_jobs_go_on_from_state_with_a_text_that_is_too_long(cluster: Cluster, state: str) -> None:
    exchange(state, of_an_older_server())
    server = serve(cluster, state)
    assert "1 of min 2 are left" in status(server, "-o", "json")
    assert server.generation(RUN) == server.generation("other") == 1


@pytest.mark.slow
@DURABLE
def test_a_record_that_cannot_be_read_is_set_aside_once(cluster: Cluster, state: str) -> None:
    exchange(state, of_an_older_server() | {key_bytes(("run", RUN)): b"\xc1"})
    server = serve(cluster, state)
    assert set(server.runs()) == {"other"}
    epoch = int(server.ready["epoch"])
    server.stop(PATIENCE_S)
    server.start()
    assert server.details("other").run_keys == 1
    assert int(server.ready["epoch"]) == epoch > EPOCH
    (line,) = server.log_lines("state_set_aside")
    assert RUN in line


@pytest.mark.parametrize("state", ["sqlite"], indirect=True)
def test_a_repair_cuts_long_texts_and_sets_bad_records_aside(cluster: Cluster, state: str) -> None:
    exchange(state, of_an_older_server() | {key_bytes(("run", "other")): b"\xc1"})
    assert "set aside: record ('run', 'other')" in repair(state)
    assert set(serve(cluster, state).runs()) == {RUN}
