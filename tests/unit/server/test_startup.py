"""Opening the state and the ports, and starting a server on stored state."""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import pytest

from rdzv_proto import codec
from rdzv_proto import messages as msg
from rdzv_proto.errors import Retry, info
from rdzv_proto.framing import PREAMBLE
from rdzv_server import log, startup
from rdzv_server.config import DATABASE, Config
from rdzv_server.core.durable.restoring import UnreadableError, epoch_of
from rdzv_server.core.settings import Identity, Settings
from rdzv_server.core.state.records import StoredMeta, StoredSession, key_bytes, pack, unpack
from rdzv_server.net.listen import ListenError, listeners
from rdzv_server.net.server import Server, load_core
from rdzv_server.startup import new_epoch, open_stored, repair_state
from rdzv_server.storage import group_commit
from rdzv_server.storage.base import Cause, StorageError, Stored
from rdzv_server.storage.sqlite import files
from rdzv_server.storage.sqlite.store import SqliteStore
from tests import nextversion
from tests.lab import EPOCH, RUN, Lab, policy
from tests.ports import free_ports
from tests.unit.server.net.peers import Peer, Rig
from tests.unit.server.net.waiting import pause, until
from tests.unit.server.storage.kit import opened, take_snapshot

Logged = list[tuple[str, str, dict[str, object]]]

META = key_bytes(("meta",))


@pytest.fixture(autouse=True)
def lines(monkeypatch: pytest.MonkeyPatch) -> Logged:
    """Collect the log events."""
    seen: Logged = []

    def note(name: str, level: str = "info", **more: object) -> None:
        seen.append((name, level, more))

    monkeypatch.setattr(log, "event", note)
    monkeypatch.setattr(log, "write", lambda report: note(report.event, report.level))
    return seen


# --- opening ----------------------------------------------------------------------------------


def loaded(config: Config) -> Stored:
    stored = open_stored(config)
    assert stored is not None
    stored.store.close()
    return stored


def fill(path: Path, records: Mapping[bytes, bytes]) -> None:
    store = SqliteStore(path)
    store.load()
    store.commit(records)
    store.close()


def test_memory_opens_nothing_and_logs_nothing(lines: Logged) -> None:
    assert open_stored(Config(state="memory")) is None
    assert lines == []


def test_memory_warns_that_it_ignores_a_data_directory(lines: Logged) -> None:
    assert open_stored(Config(state="memory", data_dir="unused")) is None
    assert "overrides --data-dir" in str(lines)


def test_a_directory_as_the_database_points_to_the_right_flag(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="--data-dir"):
        open_stored(Config(state=f"sqlite:{tmp_path}"))
    assert not Path(f"{tmp_path}-lock").exists()


def test_port_0_keeps_state_in_memory_with_a_warning(lines: Logged) -> None:
    assert open_stored(Config(port=0)) is None
    assert [(event, level) for event, level, _ in lines] == [("state_in_memory", "warning")]


def test_a_new_database_is_empty_and_has_no_epoch(tmp_path: Path) -> None:
    found = loaded(Config(data_dir=str(tmp_path / "data")))
    assert found.records == {}
    assert epoch_of(found.records) is None
    assert found.place == str(tmp_path / "data" / DATABASE)


def test_stored_records_are_loaded_with_their_epoch(tmp_path: Path) -> None:
    lab = Lab()
    lab.world("a", "b", rules=policy(2))
    fill(tmp_path / "x.db", lab.stored)
    found = loaded(Config(state=f"sqlite:{tmp_path}/x.db"))
    assert found.records == lab.stored
    assert epoch_of(found.records) == EPOCH


def test_a_migration_is_logged_and_locks_out_older_servers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lines: Logged
) -> None:
    lab = Lab()
    lab.world("a", "b", rules=policy(2))
    fill(tmp_path / "x.db", lab.stored)
    config = Config(state=f"sqlite:{tmp_path}/x.db")
    with monkeypatch.context() as patch:
        nextversion.install_schema(patch)
        for _ in range(2):
            found = loaded(config)
            assert epoch_of(found.records) == EPOCH
            assert set(found.records) == set(lab.stored)
            sessions = [v for k, v in found.records.items() if k.startswith(b"session")]
            assert len(sessions) == 2
            assert all(nextversion.MIGRATED in unpack(s, StoredSession).client for s in sessions)
    ((_, level, fields),) = [line for line in lines if line[0] == "state_migrated"]
    assert (level, fields["was"], fields["now"]) == ("info", 2, 3)
    assert fields["records"] == len(lab.stored)
    with pytest.raises(StorageError, match="has schema version 3, and this server knows"):
        open_stored(config)


def test_records_are_not_shown_in_a_log(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "x.db")
    assert "secret" not in repr(Stored(store, {b"k": b"secret"}, "x.db"))
    store.close()


def test_a_record_of_another_version_is_one_line_that_names_the_file(tmp_path: Path) -> None:
    path = tmp_path / "x.db"
    fill(path, {key_bytes(("lease2", RUN)): b"\x01"})
    found = loaded(Config(state=f"sqlite:{path}"))
    with pytest.raises(StorageError, match="another version") as caught:
        startup.salvage(found, UnreadableError())
    assert str(path) in str(caught.value)
    assert caught.value.cause == "newer"
    assert "\n" not in str(caught.value)


def test_a_database_in_use_is_refused_and_the_other_server_keeps_it(tmp_path: Path) -> None:
    config = Config(data_dir=str(tmp_path))
    first = open_stored(config)
    assert first is not None
    with pytest.raises(StorageError, match="in use by another server") as caught:
        open_stored(config)
    assert caught.value.cause == "owned"
    first.store.commit({b"a\0": b"1"})
    first.store.close()
    assert loaded(config).records == {b"a\0": b"1"}


def test_an_unreadable_database_is_unlocked(tmp_path: Path) -> None:
    (tmp_path / DATABASE).write_bytes(b"no database at all, and rather short")
    config = Config(data_dir=str(tmp_path))
    for _ in range(2):  # a leaked lock would make the second error `owned`
        with pytest.raises(StorageError) as caught:
            open_stored(config)
        assert caught.value.cause == "corrupt"


# The default directory


def test_the_default_directory_is_used_without_options(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path))
    found = loaded(Config())
    assert found.place == str(tmp_path / DATABASE)


@pytest.mark.parametrize("cause", ["access", "network", "unsupported"])
def test_an_unusable_default_directory_is_a_warning(
    cause: Cause, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lines: Logged
) -> None:
    def refuse(path: Path, *, force_network_fs: bool) -> SqliteStore:
        raise StorageError(f"{path}: not for you", cause)

    monkeypatch.setattr(Config, "state_path_default", lambda *_: tmp_path / DATABASE)
    monkeypatch.setattr(startup, "SqliteStore", refuse)
    with monkeypatch.context() as service:
        service.setenv("STATE_DIRECTORY", str(tmp_path))
        with pytest.raises(StorageError):
            open_stored(Config())
    assert open_stored(Config()) is None
    ((event, level, more),) = lines
    assert (event, level) == ("state_in_memory", "warning")
    assert f"{tmp_path / DATABASE}: not for you" in str(more["text"])
    assert "--data-dir" in str(more["text"])
    with pytest.raises(StorageError):  # an explicit directory must be usable
        open_stored(Config(data_dir=str(tmp_path)))
    (tmp_path / DATABASE).touch()
    with pytest.raises(StorageError):  # and so must one that holds the state of jobs
        open_stored(Config())


@pytest.mark.parametrize("forced", [False, True])
def test_a_network_file_system_must_be_allowed_explicitly(
    forced: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "is_network", lambda kind: True)
    config = Config(data_dir=str(tmp_path), force_network_fs=forced)
    if forced:
        loaded(config)
        assert "kept" in repair_state(config)
    else:
        with pytest.raises(StorageError, match="--force-network-fs"):
            open_stored(config)


def test_a_file_in_place_of_the_folder_is_not_a_disk_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(StorageError) as caught:
        open_stored(Config(data_dir=str(tmp_path / "file")))
    assert caught.value.cause == "access"
    assert "disk" not in str(caught.value)


def test_damage_in_the_default_directory_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path))
    (tmp_path / DATABASE).write_bytes(b"no database at all, and rather short")
    with pytest.raises(StorageError) as caught:
        open_stored(Config())
    assert caught.value.cause == "corrupt"


def test_another_server_in_the_default_directory_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path))
    first = open_stored(Config())
    assert first is not None
    with pytest.raises(StorageError, match="in use"):
        open_stored(Config())
    first.store.close()


# --- repair -----------------------------------------------------------------------------------


def test_a_repair_needs_a_database_path() -> None:
    for config in (Config(state="memory"), Config(port=0)):
        with pytest.raises(StorageError, match="--repair needs"):
            repair_state(config)


@pytest.mark.parametrize("destroyed", [False, True])
def test_a_repair_begins_a_new_epoch_and_keeps_keys_of_runs(
    tmp_path: Path, destroyed: bool
) -> None:
    lab = Lab()
    (a,) = lab.world("a", rules=policy(1))
    a.ask(msg.KvSet(key="k", value=b"v"))
    with contextlib.closing(opened(tmp_path)[0]) as store:
        store.commit(lab.stored)
        take_snapshot(store)
        store.commit({META: pack(StoredMeta(EPOCH, 0, 0, later_epoch=EPOCH + 9))})
    if destroyed:
        (tmp_path / DATABASE).write_bytes(b"rubbish")
    config = Config(data_dir=str(tmp_path))
    text = repair_state(config)
    assert "new epoch" in text
    found = loaded(config)
    assert (epoch_of(found.records) or 0) > EPOCH + 9
    kinds = {raw.partition(b"\0")[0] for raw in found.records}
    assert b"session" not in kinds
    assert b"generation" not in kinds
    assert key_bytes(("key", RUN, 0, "k")) in found.records


def test_a_repair_keeps_and_names_a_run_of_which_only_keys_are_left(tmp_path: Path) -> None:
    lab, key = Lab(), key_bytes(("key", RUN, 0, "k"))
    lab.world("a", rules=policy(1))[0].ask(msg.KvSet(key="k", value=b"v"))
    fill(tmp_path / DATABASE, {key: lab.stored[key]})
    config = Config(data_dir=str(tmp_path))
    text = repair_state(config)
    assert "kept 4 records (key 1, meta 1, revision 1, run 1)" in text
    assert f"run {RUN!r} lost its own record" in text
    assert key in loaded(config).records


def test_an_epoch_of_a_start_without_state_is_above_every_earlier_one() -> None:
    first = new_epoch()
    assert first > 1_700_000_000_000
    assert new_epoch() >= first


# A server on stored state


class Kept:
    """A store that outlives its servers."""

    name = "fake"

    def __init__(self, records: Mapping[bytes, bytes] | None = None) -> None:
        self.records = dict(records or {})
        self.error: StorageError | None = None

    def load(self) -> dict[bytes, bytes]:
        return dict(self.records)

    def commit(self, changes: Mapping[bytes, bytes | None]) -> None:
        if self.error is not None:
            raise self.error
        for key, record in changes.items():
            if record is None:
                self.records.pop(key, None)
            else:
                self.records[key] = record

    def tidy(self) -> None: ...

    def close(self) -> None: ...

    @property
    def meta(self) -> StoredMeta:
        return unpack(self.records[META], StoredMeta)


class Starts:
    """Starts successive servers on the same store."""

    def __init__(self, kept: Kept) -> None:
        self.kept = kept
        self.number = 0
        self.rig: Rig | None = None

    async def start(self) -> Rig:
        await self.stop()
        self.number += 1
        identity = Identity("rdzv test", f"start{self.number}", EPOCH, bytes([self.number]) * 32)
        (sock,) = listeners("127.0.0.1", 0)
        stored = Stored(self.kept, self.kept.load(), "kept")
        server = Server(load_core(Settings(), identity, stored), stored=stored)
        accepting = await asyncio.get_running_loop().create_server(server.protocol, sock=sock)
        self.rig = Rig(server, sock.getsockname()[1], accepting)
        return self.rig

    async def stop(self) -> None:
        rig, self.rig = self.rig, None
        if rig is not None:
            await rig.close()


@pytest.fixture
async def starts() -> AsyncIterator[Starts]:
    made = Starts(Kept())
    yield made
    await made.stop()


async def resumed(rig: Rig, name: str, welcome: msg.Welcome) -> tuple[Peer, msg.Welcome]:
    peer = await rig.connect()
    peer.writer.write(PREAMBLE)
    proof = msg.Resume(welcome.epoch, welcome.session, welcome.token)
    incarnation = name.encode().ljust(16, b".")
    hello = msg.HelloNode(run="r", node_id=name, name=name, incarnation=incarnation, resume=proof)
    peer.writer.write(codec.encode(9_000, hello))
    reply = await peer.until(msg.Welcome)
    assert isinstance(reply, msg.Welcome)
    return peer, reply


async def test_a_session_goes_on_in_the_next_server_process(starts: Starts) -> None:
    rig = await starts.start()
    peer = await rig.connect()
    welcome = await peer.hello("a")
    request = peer.send(msg.KvAdd(key="n", delta=5))
    first = await peer.until(msg.KvNumber)
    rig = await starts.start()
    peer, again = await resumed(rig, "a", welcome)
    assert again.resumed
    assert (again.session, again.token) == (welcome.session, welcome.token)
    assert again.instance != welcome.instance
    peer.writer.write(codec.encode(request, msg.KvAdd(key="n", delta=5)))
    assert await peer.until(msg.KvNumber) == first


async def test_a_resuming_server_does_not_overwrite_the_stored_state(
    starts: Starts,
) -> None:
    """The reserved session ids and the lowest generation number matter most."""
    lab = Lab()
    lab.world("a", "b", rules=policy(2))
    meta = unpack(lab.stored[META], StoredMeta)
    before = lab.stored | {META: pack(StoredMeta(EPOCH, meta.sessions_reserved, 77))}
    starts.kept.records.update(before)
    await starts.start()
    await pause(0.05)
    assert starts.kept.meta == StoredMeta(EPOCH, meta.sessions_reserved, 77)
    assert starts.kept.records == before


async def test_session_ids_are_not_reused_after_two_restarts(
    starts: Starts,
) -> None:
    rig = await starts.start()
    first = await (await rig.connect()).hello("a")
    rig = await starts.start()
    await resumed(rig, "a", first)
    rig = await starts.start()
    other = await (await rig.connect()).hello("b")
    assert other.session > first.session
    _, again = await resumed(rig, "a", first)
    assert again.session == first.session
    assert {s.node_id for s in rig.server.tables.sessions.values()} == {"a", "b"}


async def test_replies_wait_for_a_failing_disk_but_heartbeats_do_not(
    starts: Starts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "RETRY_S", 0.05)
    rig = await starts.start()
    peer = await rig.node("a")
    starts.kept.error = StorageError("no space left", "full")
    peer.send(msg.KvSet(key="k", value=b"v"))
    await until(lambda: bool(rig.server.tables.read_only))
    for _ in range(3):
        peer.send(msg.Heartbeat())
        assert isinstance(await peer.next(), msg.Alive)
    assert rig.server.commits.failures == 1
    starts.kept.error = None
    assert isinstance(await peer.next(), msg.Done)
    assert rig.server.tables.read_only == ""
    assert key_bytes(("key", "r", 0, "k")) in starts.kept.records


async def test_a_waiting_tool_learns_of_a_storage_failure(
    starts: Starts, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = await starts.start()
    node, tool = await rig.node("a"), await rig.connect()
    tool.writer.write(PREAMBLE)
    disk_works = threading.Event()
    monkeypatch.setattr(starts.kept, "commit", lambda changes: disk_works.wait(60))
    try:
        requests = rig.server.requests
        node.send(msg.KvSet(key="k", value=b"v"))
        await until(lambda: rig.server.requests > requests)
        tool.send(msg.HelloAdmin())
        await tool.until(msg.Welcome)
        tool.send(msg.Status())
        status = await tool.until(msg.ServerStatus)
        assert isinstance(status, msg.ServerStatus)
        assert "hanging" in status.read_only
    finally:
        disk_works.set()
    await node.until(msg.Done)


async def test_heartbeats_are_answered_after_a_request_that_was_refused_meanwhile(
    starts: Starts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S28. A refusal is recorded; that must not make the next heartbeat wait for the disk."""
    monkeypatch.setattr(group_commit, "RETRY_S", 0.05)
    rig = await starts.start()
    peer = await rig.node("a")
    peer.send(msg.KvSet(key="k", value=b"no number"))
    assert isinstance(await peer.next(), msg.Done)
    starts.kept.error = StorageError("no space left", "full")
    peer.send(msg.KvAdd(key="k", delta=1))
    peer.send(msg.Heartbeat())
    told: list[object] = []
    with contextlib.suppress(TimeoutError):
        while not any(isinstance(message, msg.Alive) for message in told):
            told.append(await asyncio.wait_for(peer.next(), 1))
    starts.kept.error = None
    assert any(isinstance(message, msg.Alive) for message in told)


async def test_a_refusal_during_shutdown_is_not_recorded(
    starts: Starts,
) -> None:
    """The next server executes the request under the same id."""
    rig = await starts.start()
    peer = await rig.connect()
    welcome = await peer.hello("a")
    ending = asyncio.ensure_future(starts.stop())
    await peer.until(msg.Goodbye)
    request = peer.send(msg.KvAdd(key="n", delta=1))
    with contextlib.suppress(ConnectionError):
        await peer.rest()
    await ending
    rig = await starts.start()
    peer, _ = await resumed(rig, "a", welcome)
    peer.writer.write(codec.encode(request, msg.KvAdd(key="n", delta=1)))
    reply = await peer.next()
    assert isinstance(reply, msg.KvNumber), reply
    assert reply.value == 1


async def test_requests_during_shutdown_raise_nothing(
    starts: Starts, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: told.append(context))
    rig = await starts.start()
    peer = await rig.node("a", lease_s=0.3)
    other = await rig.node("b", lease_s=0.3)
    peer.send(msg.KvSet(key="k", value=b"v"))
    await peer.until(msg.Done)
    ending = asyncio.ensure_future(starts.stop())
    await peer.until(msg.Goodbye)
    peer.send(msg.KvAdd(key="n", delta=1))
    other.send(msg.KvAdd(key="n", delta=1))
    await ending
    await pause(0.05)
    assert told == []


def test_records_of_a_later_version_are_one_line_and_exit_code_2(
    tmp_path: Path,
) -> None:
    lab = Lab()
    lab.world("a", rules=policy(1))
    records = lab.stored | {key_bytes(("lease2", RUN)): b"\xc1"}
    fill(tmp_path / DATABASE, records)
    command = [sys.executable, "-m", "rdzv_server", "--port=0", "--http-port=off"]
    result = subprocess.run(
        [*command, f"--data-dir={tmp_path}", "--loop=asyncio"],
        capture_output=True, text=True, timeout=20, check=False, env=os.environ | {},
    )  # fmt: skip
    assert "Traceback" not in result.stderr
    assert result.returncode == 2
    assert str(tmp_path / DATABASE) in result.stderr
    assert result.stdout == ""
    store = SqliteStore(tmp_path / DATABASE)
    assert store.load() == records, "it wrote to a state that it could not read"
    store.close()


def test_the_next_server_executes_a_request_that_shutdown_left_unanswered() -> None:
    """This checks the core alone, without sockets."""
    lab = Lab()
    (a,) = lab.world("a", rules=policy(1))
    lab.apply(lab.core.shut_down(lab.now, 500))
    assert a.add("n", request_id=50) is None, "it stays in flight"
    lab.restart()
    a.resume()
    assert a.add("n", request_id=50) == msg.KvNumber(value=1, revision=1)


@pytest.mark.parametrize("trouble_known", [True, False])
async def test_a_session_resumes_on_a_hanging_disk_and_hears_nothing_that_is_not_stored(
    starts: Starts, monkeypatch: pytest.MonkeyPatch, trouble_known: bool
) -> None:
    rig = await starts.start()
    peer = await rig.connect()
    welcome = await peer.hello("a")
    peer.send(msg.Join(policy=policy(1)))
    joined = await peer.until(msg.Joined)
    assert isinstance(joined, msg.Joined)
    disk_works = threading.Event()
    monkeypatch.setattr(starts.kept, "commit", lambda changes: disk_works.wait(60))
    try:
        peer.send(msg.Join(policy=policy(1), last=joined.fence))
        await until(lambda: rig.server.tables.runs["r"].fence != joined.fence)
        if trouble_known:
            await until(lambda: bool(rig.server.tables.read_only))
        peer, again = await resumed(rig, "a", welcome)
        assert (again.resumed, again.view) == (True, None)
        peer.send(msg.Heartbeat())
        assert isinstance(await peer.next(), msg.Alive)
    finally:
        disk_works.set()
    push = await peer.next()
    assert isinstance(push, msg.ViewChanged)
    assert push.view.fence == rig.server.tables.runs["r"].fence


@pytest.mark.parametrize("lost", [False, True], ids=["new", "its session is lost"])
async def test_a_new_client_learns_why_nothing_can_be_stored(starts: Starts, lost: bool) -> None:
    rig = await starts.start()
    welcome = await (await rig.connect()).hello("a")
    starts.kept.error = StorageError("no space left", "full")
    rig.skip(welcome.lease_ms / 1000 + 1)
    await until(lambda: bool(rig.server.tables.read_only))
    new = await rig.connect()
    new.writer.write(PREAMBLE)
    resume = msg.Resume(welcome.epoch, welcome.session, welcome.token) if lost else None
    new.send(msg.HelloNode(run="r", node_id="b", name="b", incarnation=bytes(16), resume=resume))
    refusal = await new.next()
    starts.kept.error = None
    assert isinstance(refusal, msg.Error)
    assert "no space left" in refusal.message
    assert info(refusal.code).retry is Retry.LATER


def http_ports(http_port: str, port: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        sockets = startup.http_sockets(Config(http_port=http_port, port=port))
        return [stack.enter_context(sock).getsockname()[1] for sock in sockets]


def test_the_http_port_follows_the_main_port_unless_it_is_given() -> None:
    main, above = free_ports(2)
    assert http_ports("", main) == [above]
    assert http_ports("", 0)[0] > 1
    assert http_ports(str(main), 29500) == [main]
    assert http_ports("0", 29500)[0] not in (0, 29501)
    assert http_ports("off", 29500) == []


def test_http_gets_a_small_share_of_the_descriptors() -> None:
    assert [startup.http_limit(total) for total in (1 << 20, 960, 64, 1)] == [64, 60, 4, 1]


def test_a_busy_http_port_gives_one_line_with_advice() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(ListenError) as caught:
            http_ports(str(port), 0)
    assert f"127.0.0.1:{port} for HTTP" in str(caught.value)
    assert "--http-port" in str(caught.value)
    assert "\n" not in str(caught.value)


def test_http_is_off_above_the_last_port(lines: Logged) -> None:
    assert http_ports("", 65535) == []
    assert lines[0][0] == "http_off"
