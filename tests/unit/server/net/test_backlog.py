"""A run with too much unstored or unsent data waits, keeps its nodes, and loses nothing."""

import asyncio
import itertools
import math
import socket
import threading
from collections.abc import AsyncIterator
from functools import partial
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from rdzv_proto import codec
from rdzv_proto import messages as msg
from rdzv_proto.codec import MalformedError
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import PREAMBLE
from rdzv_server.core import events
from rdzv_server.core.rules import views
from rdzv_server.core.rules.tcpstore import LINGER_S
from rdzv_server.core.state import clock
from rdzv_server.net import backlog, pacing, postponed, stream
from rdzv_server.net.backlog import Backlog, Room
from rdzv_server.net.pacing import Share
from rdzv_server.net.tls_transport import HANDSHAKES
from rdzv_server.storage import group_commit
from rdzv_server.storage.base import Changes, StorageError, Stored
from tests.lab import some
from tests.unit.proto.tcpstore_bytes import HELLO, YES, blob, get, ping, set_, wait
from tests.unit.server.net.conftest import Logged, Serve
from tests.unit.server.net.peers import Rig, hello_of, join_of
from tests.unit.server.net.turns import Loop
from tests.unit.server.net.waiting import until

VALUE = b"x" * (1 << 20)
COPIES = 10
"""An answer with this many copies of the value exceeds the socket buffers."""


@pytest.fixture
def disk() -> Mock:
    return Mock()


@pytest.fixture
async def rig(serve: Serve, disk: Mock, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    monkeypatch.setattr(backlog, "UNSENT_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(backlog, "UNSTORED_BYTES_MAX", 20_000)
    monkeypatch.setattr(group_commit, "RETRY_S", 0.02)
    monkeypatch.setattr(pacing, "UNREAD_SWEEPS", 600)
    yield await serve(stored=Stored(disk, {}, "disk"))
    disk.commit.side_effect = None


def unsent(rig: Rig) -> int:
    return sum(end.unsent_bytes + end._out_bytes for end in rig.server._streams.values())


async def test_writes_wait_for_a_failing_disk_in_order_and_heartbeats_pass(
    rig: Rig, disk: Mock
) -> None:
    node = await rig.node("a", 60)
    disk.commit.side_effect = StorageError("no room", "io")
    for _ in range(100):
        node.send(msg.KvAdd(key="n", delta=1))
    await node.beat()
    assert rig.server.tables.runs["r"].kv.revision < 10
    disk.commit.side_effect = None
    for number in range(1, 101):
        assert await node.until(msg.KvNumber) == msg.KvNumber(value=number, revision=number)


async def test_bulk_writes_get_a_commit_each_and_small_writes_overtake_them(
    rig: Rig, disk: Mock
) -> None:
    peers = [await rig.node(f"n{n}", 60, f"run-{run}") for n, run in enumerate("aaaabcd")]
    other = await rig.node("n", 60, "other")
    disk.commit.side_effect = StorageError("no room", "io")
    for n, peer in enumerate(peers):
        keys = [f"bulk{n}-{key}" for key in range(backlog.BULK_KEYS + 1)]
        peer.send(msg.KvMultiSet(keys=keys, values=[b""] * len(keys)))
        peer.send(msg.KvGet(key=keys[0]))
        await peer.beat()
    peers.pop().writer.transport.abort()
    await until(lambda: len(rig.server._streams) == len(peers) + 1)
    other.send(msg.KvSet(key="k", value=b""))
    await other.beat()
    assert rig.server.tables.runs["other"].kv.revision == 1

    commits: list[str] = []
    disk.commit.side_effect = lambda changes: commits.append(repr(changes))
    for peer in peers:
        await peer.expect(msg.Done)
        assert (await peer.expect(msg.KvValue)).value == b""
    writers = [[n for n in range(7) if f"bulk{n}-" in commit] for commit in commits]
    assert sorted(filter(None, writers)) == [[n] for n in range(6)]


async def test_l10_no_write_waits_for_a_commit_of_thousands_of_records(
    rig: Rig, disk: Mock
) -> None:
    peers = [await rig.node(run, 60, run) for run in "ab"]
    await peers[0].join_alone()
    keys = [f"key-{number}" for number in range(5000)]
    stored: dict[bytes, bytes | None] = {}

    def commit(changes: Changes) -> None:
        if disk.commit.call_count % 4 == 0:
            raise StorageError("no room", "io")
        stored.update(changes)

    def keys_stored() -> int:
        return sum(key.startswith(b"key") and bool(value) for key, value in stored.copy().items())

    disk.commit.side_effect = commit
    for peer in peers:
        peer.send(msg.KvMultiSet(keys=keys, values=[b""] * len(keys)))
    await until(lambda: keys_stored() == 2 * len(keys))
    peers[0].send(msg.Leave(kind="finished"))
    peers[0].send(msg.KvCount())  # This drops the keys of the finished job.
    await until(lambda: keys_stored() == len(keys))
    assert max(len(call.args[0]) for call in disk.commit.call_args_list) < len(keys) / 2


def test_a_run_holds_one_place_in_the_queue_for_bulk_writes(loop: Loop) -> None:
    shared = Room(loop.pace, Share(), 0)
    runs = {run: Backlog(loop.pace, Share(), shared) for run in "ab"}
    served: list[str] = []
    for run in "aaabb":
        runs[run].wait_for_bulk(partial(served.append, run))
    loop.turn()
    assert served == list("ababa")


def test_l10_a_resting_run_gets_no_turn_for_its_bulk_writes(loop: Loop) -> None:
    pace, served = loop.pace, list[str]()
    backlogs = backlog.Backlogs(pace)
    shares = {name: pace.share(name) for name in ("slow", "modest")}
    shares["slow"].rests_until = loop.time + 1
    for name, share in shares.items():
        some(backlogs.of(name, share)).wait_for_bulk(partial(served.append, name))
    loop.turn(5)
    assert served == ["modest"]
    loop.turn(5, after_s=1)
    assert served == ["modest", "slow"]


@pytest.mark.parametrize("cost_s", [0.001, 0.05])
def test_l10_a_heavy_run_gets_its_bulk_write_however_busy_other_heavy_runs_are(
    loop: Loop, cost_s: float
) -> None:
    pace, served = loop.pace, list[float]()
    honest, *hogs = shares = [pace.share(str(n)) for n in range(7)]
    for share in shares:
        share.heavy_until = math.inf

    def work(share: Share) -> None:
        loop.time += cost_s
        pace.spend_later(share, partial(work, share))

    for share in hogs:
        pace.spend_later(share, partial(work, share))
    loop.turn(20)
    run = some(backlog.Backlogs(pace).of("honest", honest))
    run.wait_for_bulk(lambda: served.append(loop.time))
    loop.turn(5)
    assert served


def test_l10_the_bulk_writes_of_heavy_runs_leave_gaps_for_the_others(loop: Loop) -> None:
    pace, starts = loop.pace, list[float]()
    backlogs, cost_s = backlog.Backlogs(pace), 0.05

    def write() -> None:
        starts.append(loop.time)
        loop.time += cost_s

    for name, share in [(name, pace.share(name)) for name in "abcde"]:
        some(backlogs.of(name, share)).wait_for_bulk(write)
    loop.turn(500, after_s=0.001)
    pauses = [after - before - cost_s for before, after in itertools.pairwise(starts[1:])]
    assert len(pauses) == 3
    assert min(pauses) >= pacing.GAP_S


@pytest.mark.parametrize("bulk", [False, True])
def test_l10_a_request_that_waited_for_room_is_charged_to_its_run(loop: Loop, bulk: bool) -> None:
    greedy, other, of_all = loop.pace.share("a"), loop.pace.share("b"), Share()
    run = Backlog(loop.pace, greedy, Room(loop.pace, of_all, 0))

    def step() -> None:
        loop.time += pacing.DEBT_S_MAX

    (run.wait_for_bulk if bulk else run.unstored.wait)(step)
    loop.turn(3)
    assert loop.pace.left_s(greedy) <= 0 < min(map(loop.pace.left_s, (other, of_all)))


async def test_l10_an_answer_that_waited_for_a_commit_is_charged_to_its_run(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await rig.node("a", 60)
    (end,), pace = rig.server._connections.values(), rig.server.pace
    with monkeypatch.context() as patch:
        patch.setattr(pace, "now", partial(next, itertools.count(pace.now())))
        end.answer(7, msg.KvPage())
    assert end.share.left_s < 0


@pytest.mark.parametrize("then", ["delete", "leave"])
async def test_s24_no_request_overtakes_the_waits_that_a_write_ends_in_portions(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    monkeypatch.setattr("rdzv_server.core.state.keys.CHECKED_KEYS_PER_STEP", 1)
    node = await (await serve()).node("a", 60)
    fence = (await node.join_alone()).fence
    waits = [node.send(msg.KvGet(fence=fence, key="k", timeout_ms=60_000)) for _ in range(50)]
    await node.beat()
    node.send(msg.KvSet(fence=fence, key="k", value=b"v"))
    delete = msg.KvDelete(fence=fence, keys=["k"])
    last = node.send(delete if then == "delete" else msg.Leave(kind="failed"))
    answered = []
    while (frame := await node.next_frame()) and frame[0] != last:
        if isinstance(frame[1], msg.KvValue):
            answered.append(frame[0])
    assert answered == waits


async def test_s24_a_queued_bulk_deletion_waits_for_those_portions_too(rig: Rig) -> None:
    node = await rig.node("a", 60)
    await node.ask(msg.KvSet(key="k", value=b""), msg.Done)
    (end,), space = rig.server._connections.values(), rig.server.tables.runs["r"].kv
    rig.server.backlogs.hold_bulk(True)
    node.send(msg.KvDelete(keys=["k"] * (backlog.BULK_KEYS + 1)))
    await until(lambda: end.backlog and end.backlog._bulk_steps)
    assert end.backlog is not None
    revisions: list[int] = []
    end.backlog.hold(lambda: revisions.append(space.revision), lambda: len(revisions) < 20)
    rig.server.backlogs.hold_bulk(False)
    await node.expect(msg.KvNumber)
    assert revisions == [1] * 20


async def test_a_waiting_request_that_no_longer_decodes_is_refused(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await rig.node("a", 60)
    (end,), backlogs = rig.server._connections.values(), rig.server.backlogs
    backlogs.hold_bulk(True)
    node.send(msg.KvDelete(keys=["k"] * (backlog.BULK_KEYS + 1)))
    await until(lambda: end.backlog and end.backlog._bulk_steps)
    error = MalformedError("it is nested too deeply", some(end.postponed)._requests[0].number)
    with monkeypatch.context() as deeper:
        deeper.setattr(end.codec, "decode_request", Mock(side_effect=error))
        backlogs.hold_bulk(False)
        assert (await node.expect(msg.Error)).code == ErrorCode.MALFORMED
    await node.beat()


@pytest.mark.parametrize("overdrawn", [False, True])
async def test_a_queued_bulk_write_waits_again_only_if_its_run_is_overdrawn(
    rig: Rig, overdrawn: bool
) -> None:
    node = await rig.node("a", 60)
    (end,), backlogs = rig.server._connections.values(), rig.server.backlogs
    keys = [str(number) for number in range(backlog.BULK_KEYS + 1)]
    backlogs.hold_bulk(True)
    node.send(msg.KvMultiSet(keys=keys, values=[b""] * len(keys)))
    run = some(end.backlog)
    await until(lambda: run._bulk_steps)
    run.add(size := 1 + (backlog.OVERDRAWN_BYTES if overdrawn else backlog.UNSTORED_BYTES_MAX))
    backlogs.hold_bulk(False)
    await until(lambda: not run._bulk_steps)
    assert any(len(one.kv) for one in rig.server.tables.runs.values()) is not overdrawn
    run.add(-size)
    await node.expect(msg.Done)


@pytest.mark.parametrize("by_tcp", [False, True])
async def test_t13_unread_answers_are_counted_and_their_cut_leaves_a_node_its_lease(
    rig: Rig, logged: Logged, monkeypatch: pytest.MonkeyPatch, by_tcp: bool
) -> None:
    node, other = await rig.node("a", 60), await rig.node("b", 600, "other")
    await node.join_alone()
    await node.ask(msg.KvSet(key="k", value=VALUE), msg.Done)
    end, tables = next(iter(rig.server._connections.values())), rig.server.tables
    node.writer.transport.pause_reading()  # type: ignore[attr-defined]
    node.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    node.send(msg.KvGet(key="k"))
    await until(lambda: end.sent_bytes > stream.KERNEL_UNSENT_BYTES // 2)
    assert end.counted_bytes > len(VALUE) // 2
    monkeypatch.setattr(pacing, "UNREAD_SWEEPS", 600 if by_tcp else 1)
    if by_tcp:
        end._set_tcp_timeout(100)
    await until(lambda: end.conn not in rig.server._streams)
    assert bool(logged["slow_reader"]) != by_tcp
    assert not end.counted_bytes
    await other.beat()
    await other.beat()
    assert tables.nodes["r", "a"].dropped_at is None
    rig.skip(61)
    await other.beat()
    await until(lambda: end.conn not in rig.server._connections)
    assert ("r", "a") not in tables.nodes


async def test_a_paused_store_client_is_cut_early_only_if_it_holds_much(rig: Rig) -> None:
    joined = await (await rig.node("a", 60)).join_alone(worker_store="server")
    worker = await rig.connect(HELLO + set_(b"k", VALUE), joined.store_port)
    worker.writer.transport.pause_reading()  # type: ignore[attr-defined]
    worker.writer.write(get(b"k") * COPIES)
    await until(lambda: unsent(rig) > pacing.UNREAD_BYTES_MAX)
    *_, end = rig.server._streams.values()
    patient = [end.patient]
    worker.writer.transport.resume_reading()  # type: ignore[attr-defined]
    await worker.exchange(b"", blob(VALUE) * COPIES)
    assert [*patient, end.patient] == [False, True]


async def test_a_session_that_is_not_read_counts_as_alive(rig: Rig, disk: Mock) -> None:
    node = await rig.node("a", 60)
    (end,), (session,) = rig.server._connections.values(), rig.server.tables.sessions.values()
    disk.commit.side_effect = StorageError("no room", "io")
    for _ in range(6):
        node.send(msg.KvSet(key="k", value=VALUE))
    await until(lambda: end.postponed is not None and end.postponed.full)
    heard_at, read = session.heard_at, rig.server.requests
    await until(lambda: session.heard_at > heard_at + 0.1)
    assert rig.server.requests == read
    disk.commit.side_effect = None
    for number in range(1, 7):
        assert await node.until(msg.Done) == msg.Done(revision=number)


@pytest.mark.parametrize("is_paused", [False, True])
async def test_l7_a_request_that_has_waited_is_as_old_as_its_peers_last_progress(
    rig: Rig, disk: Mock, monkeypatch: pytest.MonkeyPatch, is_paused: bool
) -> None:
    node = await rig.node("a", 60)
    (end,), (session,) = rig.server._connections.values(), rig.server.tables.sessions.values()
    disk.commit.side_effect = StorageError("no room", "io")
    for _ in range(6):
        node.send(msg.KvSet(key="k", value=VALUE if is_paused else bytes(15_000)))
    if not is_paused:
        await node.beat()
    await until(lambda: end.postponed is not None and end.postponed.full == is_paused)
    monkeypatch.setattr(stream.Stream, "sample_silence_s", lambda _: 30.0)
    if not is_paused:
        disk.commit.side_effect = None
    await until(lambda: session.arrived_at < session.heard_at - 20)


async def test_l7_output_that_only_the_kernel_has_taken_does_not_show_that_the_network_works(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await rig.node("a", 60)
    (end,), (session,) = rig.server._connections.values(), rig.server.tables.sessions.values()
    monkeypatch.setattr(stream.Stream, "sample_silence_s", lambda _: 30.0)
    end.made_progress()
    assert session.arrived_at < session.heard_at - 20


async def test_b32_a_queue_is_known_before_the_server_first_returns_to_it(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await rig.node("a", 60)
    (end,) = rig.server._connections.values()
    monkeypatch.setattr(rig.server, "note_old_input", noted := Mock())
    end.share.rests_until = math.inf
    for _ in range(3):
        node.send(msg.KvAdd(key="n", delta=1))
    await until(lambda: noted.called)


async def test_b32_a_queue_behind_a_hello_that_has_waited_is_known_at_once(rig: Rig) -> None:
    hellos, own = (rig.server.pace.share(run) for run in (pacing.NO_RUN, "r"))
    hellos.rests_until = own.rests_until = math.inf
    frames = [codec.encode(1, hello_of("a")), codec.encode(2, msg.Heartbeat())]
    await rig.connect(PREAMBLE + b"".join(frames))
    await until(lambda: any(end._paused for end in rig.server._connections.values()))
    hellos.rests_until = -math.inf
    await until(lambda: rig.server.tables.sessions)
    (session,) = rig.server.tables.sessions.values()
    assert session.is_queued


async def test_b32_a_closed_socket_is_known_before_its_run_has_its_turn(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await rig.node("a", 60)
    (end,), (session,) = rig.server._connections.values(), rig.server.tables.sessions.values()
    monkeypatch.setattr(rig.server.pace, "spend_later", Mock())
    end.abort()
    await until(lambda: some(session.connection).is_cut)
    assert not session.suspect


async def test_answers_that_one_write_releases_are_encoded_as_they_are_read(rig: Rig) -> None:
    writer, gone, *readers = [await rig.node(name, 60) for name in "abcdef"]
    for peer in (gone, *readers):
        peer.send(msg.KvMultiGet(keys=["k"] * COPIES, timeout_ms=60_000))
        await peer.beat()
    writer.send(msg.KvSet(key="k", value=VALUE))
    await writer.until(msg.Done)
    assert unsent(rig) < (COPIES + 2) * len(VALUE)
    gone.writer.transport.abort()
    for answer in await asyncio.gather(*(peer.until(msg.KvValues) for peer in readers)):
        assert answer == msg.KvValues(values=[VALUE] * COPIES)
    (run,) = rig.server.backlogs._by_run.values()
    await until(lambda: run.unsent.used == run.unstored.used == 0)


@pytest.mark.parametrize("overwritten", [False, True])
async def test_a_reader_is_cut_only_if_its_answers_keep_too_many_old_values_alive(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, overwritten: bool
) -> None:
    monkeypatch.setattr(postponed, "PINNED_BYTES_MAX", 3 * len(VALUE))
    writer, reader = [await rig.node(name, 60) for name in "ab"]
    (run,) = rig.server.backlogs._by_run.values()
    for key in "123456":
        reader.send(msg.KvMultiGet(keys=[key, *["k"] * COPIES], timeout_ms=60_000))
    await reader.beat()
    for key in "k1k2k3k4k5k6" if overwritten else "k123456":
        writer.send(msg.KvSet(key=key, value=VALUE if key == "k" else b""))
        await writer.until(msg.Done)
    if overwritten:
        await until(lambda: len(rig.server._streams) == 1)
    else:
        for _ in range(6):
            await reader.until(msg.KvValues)
    await until(lambda: run.pinned.used == 0)


def test_t13_even_an_empty_answer_counts_while_it_waits() -> None:
    pinned = backlog.Pinned()
    for _ in range(1_000):
        pinned.change(msg.KvValues(values=[b""]), 1)
    assert pinned.used > 235_000


async def test_t13_a_report_that_waits_counts_by_its_real_size(rig: Rig) -> None:
    node = await rig.node("a", 60)
    (end,) = rig.server._connections.values()
    run, row = some(end.backlog), msg.CommunicatorStatus(name="n" * 1_000, via="", state="")
    run.unsent.add(2 << 20)
    end.answer(9, report := msg.GenerationStatus(communicators=[row] * 900))
    assert 900_000 < run.pinned.used < 1_000_000
    run.unsent.add(-2 << 20)
    assert await node.until(msg.GenerationStatus) == report
    assert run.pinned.used == 0


async def test_reads_behind_a_commit_are_not_encoded_all_at_once(rig: Rig, disk: Mock) -> None:
    node = await rig.node("a", 60)
    node.send(msg.KvSet(key="k", value=VALUE))
    await node.until(msg.Done)
    disk.commit.side_effect = StorageError("no room", "io")
    node.send(msg.KvAdd(key="n", delta=1))
    for _ in range(4):
        node.send(msg.KvMultiGet(keys=["k"] * COPIES))
    await node.beat()
    disk.commit.side_effect = None
    for _ in range(4):
        await node.until(msg.KvValues)


async def test_store_clients_wait_for_slow_readers_but_their_hellos_do_not(rig: Rig) -> None:
    node = await rig.node("a", 60)
    port = (await node.join_alone(worker_store="server")).store_port
    clients = [await rig.connect(port=port) for _ in range(5)]
    clients[0].writer.write(HELLO + set_(b"k", VALUE) + get(b"k") * COPIES)
    (store,) = rig.server.tables.stores.values()
    await until(lambda: len(store.keys) == 1)
    for client in clients[1:]:
        client.writer.write(HELLO + get(b"k") * COPIES)
    await until(lambda: sum(c.parser.greeted for c in store.clients.values()) == 5)
    assert unsent(rig) < (COPIES + 2) * len(VALUE)
    await asyncio.gather(*(client.exchange(b"", blob(VALUE) * COPIES) for client in clients))


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize(
    "reply",
    [
        msg.KvValue(value=bytes(4000), revision=1),
        msg.KvMissing(keys=["k" * 1000] * 4),
        msg.NcclIds(attempt=0, ids=[bytes(128)] * 30),
        msg.Error(code=ErrorCode.WAIT_TIMEOUT, message="\U0001f600" * 1000),
    ],
    ids=lambda reply: reply.op,
)
async def test_many_answers_of_a_few_kilobytes_stay_within_the_limit(
    rig: Rig, reply: msg.AnyReply, shared: bool
) -> None:
    node = await rig.node("a", 60)
    (end,) = rig.server._connections.values()
    to = tuple((end.conn, request_id) for request_id in range(10, 610))
    rig.server.pace.begin()  # Nothing is written before the turn ends.
    rig.server._execute(
        [events.Release(to, reply)] if shared else [events.Send(*one, reply) for one in to]
    )
    copies = {id(data): len(data) for data in end._out}
    assert 0 < sum(copies.values()) < 1.1 * backlog.UNSENT_BYTES_MAX
    for _ in to:
        assert await node.next() == reply


async def test_refusals_of_malformed_requests_stay_within_the_limit(rig: Rig) -> None:
    node = await rig.node("a", 60)
    (end,) = rig.server._connections.values()
    body = msgspec.msgpack.encode([1, 7, "leave", {"kind": "\U0001f600" * 1000}])
    rig.server.pace.begin()
    for _ in range(600):
        end.take(body)
    assert 0 < unsent(rig) < 1.1 * backlog.UNSENT_BYTES_MAX
    for _ in range(600):
        assert (await node.expect(msg.Error)).code == ErrorCode.MALFORMED


@pytest.mark.parametrize("queue", [pacing.NO_RUN, HANDSHAKES], ids=["hellos", "handshakes"])
async def test_l10_a_node_outlasts_its_grace_while_hellos_wait_in_the_server(
    rig: Rig, queue: str
) -> None:
    node = await rig.node("a", 600)
    pace, tables = rig.server.pace, rig.server.tables
    (session,) = tables.sessions.values()
    share, busy = pace.share(queue), True

    def hello() -> None:
        if busy:
            pace.defer(share, hello)

    hello()
    await until(lambda: tables.accepting.behind)
    node.writer.transport.abort()
    await until(lambda: session.suspect)
    late = tables.t + 5.2
    rig.skip(5)
    await until(lambda: tables.t > late)
    assert tables.sessions
    busy = False
    await until(lambda: not tables.accepting.behind)
    rig.skip(5)
    await until(lambda: not tables.sessions)


@pytest.mark.parametrize(
    "query",
    [
        msg.Status(),
        msg.ListRuns(),
        msg.Members(run="r"),
        msg.ShowGeneration(run="r"),
        msg.ShowHistory(run="r"),
    ],
    ids=lambda query: query.op,
)
async def test_a_tools_queries_do_not_pile_up_behind_a_commit(
    rig: Rig, disk: Mock, query: msg.AnyRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "HANG_S", 600.0)
    node, stored = await rig.node("a", 60), threading.Event()
    await node.join_alone()
    tool, other = await rig.connect(PREAMBLE), await rig.connect(PREAMBLE)
    for peer in (tool, other):
        await peer.ask(msg.HelloAdmin(), msg.Welcome)
    disk.commit.side_effect = lambda _: stored.wait(60)
    try:
        node.send(msg.KvAdd(key="n", delta=1))
        await node.beat()
        for _ in range(200):
            tool.send(query)
        await tool.beat()
        assert len(rig.server._group_commit.waiting()) < 25
        rig.server._trouble("it hangs")
        other.send(msg.Status())
        assert (await other.expect(msg.ServerStatus)).read_only == "it hangs"
    finally:
        stored.set()
    assert msg.Error not in {type(await tool.next()) for _ in range(200)}


async def test_a_refused_store_client_is_closed_although_a_commit_fails(
    rig: Rig, disk: Mock
) -> None:
    node = await rig.node("a", 60)
    joined = await node.join_alone(worker_store="server")
    disk.commit.side_effect = StorageError("no room", "io")
    node.send(msg.KvSet(key="k", value=b""))
    await node.beat()
    client = await rig.connect(HELLO + b"\xff", joined.store_port)
    assert await client.reader.read() == b""


async def test_a_store_answers_while_a_commit_fails_and_queues_nothing(
    rig: Rig, disk: Mock
) -> None:
    node = await rig.node("a", 60)
    port = (await node.join_alone(worker_store="server")).store_port
    disk.commit.side_effect = StorageError("no room", "io")
    node.send(msg.KvSet(key="k", value=b""))
    await until(lambda: rig.server.tables.read_only)
    waiter, writer = [await rig.connect(HELLO, port) for _ in range(2)]
    waiter.writer.write(wait(b"k"))
    for _ in range(100):
        await writer.exchange(set_(b"k", b"v") + get(b"k"), blob(b"v"))
    await waiter.exchange(b"", YES)
    assert len(rig.server._group_commit.waiting()) < 10


async def test_an_idle_tool_is_closed_although_a_commit_fails(rig: Rig, disk: Mock) -> None:
    node, tool = await rig.node("a", 300), await rig.connect(PREAMBLE)
    await tool.ask(msg.HelloAdmin(), msg.Welcome)
    disk.commit.side_effect = StorageError("no room", "io")
    node.send(msg.KvAdd(key="n", delta=1))
    await until(lambda: rig.server.tables.read_only)
    rig.skip(rig.server.tables.settings.admin_idle_s)
    assert "no request for" in (await tool.expect(msg.Goodbye)).message


async def test_l10_leaves_pass_a_full_queue_only_a_few_times(rig: Rig, disk: Mock) -> None:
    node = await rig.node("a", 60)
    (session,) = rig.server.tables.sessions.values()
    disk.commit.side_effect = StorageError("no room", "io")
    for _ in range(500):
        node.send(msg.Leave(kind="drained"))
    await node.beat()
    assert backlog.URGENT_MAX < len(session.replies) < 20
    disk.commit.side_effect = None
    for _ in range(500):
        await node.until(msg.Done)


async def test_l10_a_bundle_that_never_ends_does_not_starve_bulk_writes(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "HOLD_S_MAX", 0.05)
    monkeypatch.setattr(rig.server._group_commit._bundles, "_slice_records", 0)
    keys = [f"key-{number}" for number in range(2_000)]
    for run in "ab":
        peer = await rig.node(run, 60, run)
        await peer.ask(msg.KvMultiSet(keys=keys, values=[b""] * len(keys)), msg.Done)
    rig.server._group_commit._bundles._slice_records = len(keys)


async def test_an_overdrawn_run_gets_no_new_session_and_no_join(
    rig: Rig, disk: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backlog, "OVERDRAWN_BYTES", 100_000)
    monkeypatch.setattr(group_commit, "HANG_S", 600)
    writer, joiner = await rig.node("a", 60), await rig.node("b", 60)
    stored = threading.Event()
    disk.commit.side_effect = lambda *_: stored.wait(60)
    try:
        writer.send(msg.KvSet(key="k", value=VALUE))
        await writer.beat()
        joiner.send(join_of(2))
        await joiner.beat()
        assert not rig.server.tables.runs["r"].joins
        late = await rig.connect(PREAMBLE)
        refusal = await late.ask(hello_of("c"), msg.Error)
        assert refusal.code == ErrorCode.SERVER_BUSY
        assert "writes faster" in refusal.message
    finally:
        stored.set()
    await until(lambda: rig.server.tables.runs["r"].joins)
    await rig.node("c", 60)


async def test_pushes_cannot_pile_up_behind_a_full_socket(
    rig: Rig, logged: Logged, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "PILED_BYTES_MAX", 10_000)
    node = await rig.node("a", 60)
    await node.ask(msg.KvSet(key="k", value=VALUE), msg.Done)
    (end,) = rig.server._connections.values()
    node.send(msg.KvMultiGet(keys=["k"] * COPIES))
    await until(lambda: end.unsent_bytes)
    push = events.Broadcast((end.conn,), msg.Notice(message="x" * 1_000))
    rig.server._execute([push] * 5)
    await until(lambda: not end._out)
    assert not logged["slow_reader"]
    rig.server._execute([push] * 5)
    await until(lambda: logged["slow_reader"])
    assert some(end.backlog).piled_bytes == 0


@pytest.mark.parametrize("reads", [False, True])
async def test_pushes_count_even_if_the_socket_fills_only_with_them(
    rig: Rig, logged: Logged, monkeypatch: pytest.MonkeyPatch, reads: bool
) -> None:
    monkeypatch.setattr(stream, "PILED_BYTES_MAX", 1 << 20)
    node, count = await rig.node("a", 60), 150 if reads else 2_000
    (end,) = rig.server._connections.values()
    rig.server._execute([events.Broadcast((end.conn,), msg.Notice(message="x" * 1_000))] * count)
    for _ in range(count * reads):
        await node.until(msg.Notice)
    await until(lambda: not some(end.backlog).piled_bytes)
    assert bool(logged["slow_reader"]) != reads


async def test_a_small_burst_counts_by_its_size_if_the_kernel_takes_none_of_it(rig: Rig) -> None:
    await rig.node("a", 60)
    (end,) = rig.server._connections.values()
    transport = end._transport
    end._transport = Mock(write=lambda _: end.pause_writing(), get_write_buffer_size=lambda: 32_000)
    for _ in range(32):
        end.send(bytes(1_000))
    end.flush()
    end._transport = transport
    assert some(end.backlog).piled_bytes == 32_000


@pytest.mark.parametrize("end", ["hang up", "are replaced", "stay"])
async def test_only_hellos_of_clients_that_are_gone_count_against_their_run(
    serve: Serve, disk: Mock, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr(backlog, "ABANDONED_HELLOS_MAX", 2)
    monkeypatch.setattr(group_commit, "HANG_S", 600)
    rig, stored = await serve(stored=Stored(disk, {}, "disk")), threading.Event()
    disk.commit.side_effect = lambda *_: stored.wait(60)
    try:
        peers = [await rig.connect(PREAMBLE) for _ in "abc"]
        for name, peer in zip("abc", peers, strict=True):
            peer.send(hello_of(name))
        await until(lambda: len(rig.server.tables.sessions) == 3)
        (run,) = rig.server.backlogs._by_run.values()
        for name, peer in zip("abc", peers, strict=True):
            if end == "hang up":
                peer.writer.close()
            elif end == "are replaced":
                again = msgspec.structs.replace(hello_of(name), incarnation=b"2" * 16)
                (await rig.connect(PREAMBLE)).send(again)
        await until(lambda: run.abandoned.used == (0 if end == "stay" else 3))
        last = await rig.connect(PREAMBLE)
        last.send(hello_of("d"))
        if end != "stay":
            assert (await last.expect(msg.Error)).code == ErrorCode.SERVER_BUSY
        (await rig.connect(PREAMBLE)).send(hello_of("e", "other"))
        await until(lambda: "e" in {one.node_id for one in rig.server.tables.sessions.values()})
    finally:
        stored.set()
    if end == "stay":
        await last.expect(msg.Welcome)
    await until(lambda: not run.abandoned.used)


async def test_only_a_few_replaced_connections_wait_for_a_slow_commit(
    serve: Serve, disk: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "HANG_S", 600)
    rig, stored = await serve(stored=Stored(disk, {}, "disk")), threading.Event()
    rig.server.admission.connections_max = 32
    peers = [await rig.connect(PREAMBLE) for _ in "abcde"]
    for name, peer in zip("abcde", peers, strict=True):
        await peer.ask(hello_of(name), msg.Welcome)
    superseded = rig.server.tables.superseded
    disk.commit.side_effect = lambda *_: stored.wait(60)
    try:
        for name in "abcde":
            again = msgspec.structs.replace(hello_of(name), incarnation=b"2" * 16)
            (await rig.connect(PREAMBLE)).send(again)
        await until(lambda: len(superseded) == 5)
        await until(lambda: len(rig.server._streams) == 5 + 2)
    finally:
        stored.set()
    assert (await peers[0].expect(msg.Goodbye)).code == ErrorCode.FENCED


async def test_only_a_few_closed_store_clients_wait_for_a_slow_commit(
    serve: Serve, disk: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "HANG_S", 600)
    rig, stored = await serve(stored=Stored(disk, {}, "disk"), tcpstore=True), threading.Event()
    rig.server.admission.connections_max = 32
    node = await rig.node("a", 600)
    port = (await node.join_alone(worker_store="server")).store_port
    for _ in range(5):
        await (await rig.connect(HELLO, port)).exchange(ping(0), bytes(4))
    disk.commit.side_effect = lambda *_: stored.wait(60)
    try:
        node.send(msg.Leave(kind="drained"))
        await until(lambda: not any(run.live for run in rig.server.tables.runs.values()))
        rig.skip(LINGER_S)
        await until(lambda: len(rig.server._streams) == 1 + 2)
    finally:
        stored.set()


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_session_that_resumes_behind_a_slow_commit_holds_one_connection(
    serve: Serve, disk: Mock, monkeypatch: pytest.MonkeyPatch, *, hangs: bool
) -> None:
    monkeypatch.setattr(group_commit, "HANG_S", 0.01 if hangs else 600)
    rig, stored = await serve(stored=Stored(disk, {}, "disk")), threading.Event()
    first = await rig.connect(PREAMBLE)
    welcome = await first.ask(hello_of("a"), msg.Welcome)
    resume = msg.Resume(welcome.epoch, welcome.session, welcome.token)
    disk.commit.side_effect = lambda *_: stored.wait(60)
    try:
        first.send(msg.KvSet(key="k", value=b"v"))
        await until(lambda: not rig.server._group_commit.clean)
        await until(lambda: bool(rig.server.tables.read_only) == hangs)
        for _ in range(5):
            last = await rig.connect(PREAMBLE)
            last.send(msgspec.structs.replace(hello_of("a"), resume=resume))
            await until(lambda: list(rig.server._streams) == [rig.server._accepted])
    finally:
        stored.set()
    assert (await last.expect(msg.Welcome)).resumed


@pytest.mark.parametrize("loss", ["stored", "being written", "waiting"])
async def test_a_commit_that_hangs_hides_the_loss_of_a_session_only_until_that_is_stored(
    serve: Serve, disk: Mock, monkeypatch: pytest.MonkeyPatch, loss: str
) -> None:
    monkeypatch.setattr(group_commit, "HANG_S", 600)
    rig, stored = await serve(stored=Stored(disk, {}, "disk")), threading.Event()
    writer, lost = await rig.node("writer", 600), await rig.connect(PREAMBLE)
    welcome = await lost.ask(hello_of("a"), msg.Welcome)
    commit = rig.server._group_commit

    async def hang() -> None:
        disk.commit.side_effect = lambda *_: stored.wait(60)
        writer.send(msg.KvSet(key="k", value=b"v"))
        await until(lambda: bool(commit._writing))

    try:
        await until(lambda: commit.clean)
        if loss == "waiting":
            await hang()
        elif loss == "being written":
            disk.commit.side_effect = lambda *_: stored.wait(60)
        rig.skip(welcome.lease_ms / 1000 + 1)
        await until(lambda: welcome.session not in rig.server.tables.sessions)
        if loss == "stored":
            await until(lambda: commit.clean)
            await hang()
        rig.server._trouble("it hangs")
        resume = msg.Resume(welcome.epoch, welcome.session, welcome.token)
        again = await rig.connect(PREAMBLE)
        answer = await again.ask(hello_of("a", resume=resume), msg.Error)
    finally:
        stored.set()
    assert answer.code == (ErrorCode.SESSION_LOST if loss == "stored" else ErrorCode.SERVER_BUSY)


async def test_only_a_barrier_with_a_payload_waits_while_too_much_is_unsent(rig: Rig) -> None:
    node, other = [await rig.node(name, 60) for name in "ab"]
    (run,) = rig.server.backlogs._by_run.values()
    run.unsent.add(backlog.UNSENT_BYTES_MAX + 1)
    node.send(msg.Barrier(name="gather", of="count", count=1, payload=b"x", timeout_ms=60_000))
    await node.beat()
    await other.ask(msg.Barrier(name="plain", of="count", count=1, timeout_ms=60_000), msg.Released)
    assert rig.server.tables.runs["r"].barriers.find("gather") is None
    run.unsent.add(-backlog.UNSENT_BYTES_MAX - 1)
    assert (await node.expect(msg.Released)).payloads == [b"x"]


async def test_t13_a_request_for_several_ids_waits_while_too_much_is_unsent(rig: Rig) -> None:
    node = await rig.node("a", 60)
    fence = (await node.join_alone()).fence
    (run,) = rig.server.backlogs._by_run.values()
    one = msg.NcclGet(
        fence=fence, group="one", rank=0, nranks=2, timeout_ms=60_000, init_timeout_ms=60_000
    )
    run.unsent.add(backlog.UNSENT_BYTES_MAX + 1)
    await node.ask(one, msg.NcclIds)
    node.send(replace(one, group="two", n_ids=2))
    await node.beat()
    assert some(next(iter(rig.server._connections.values())).postponed).request_bytes
    run.unsent.add(-backlog.UNSENT_BYTES_MAX - 1)
    await node.expect(msg.NcclIds)


@pytest.mark.parametrize("waiters", [1, 100])
async def test_t13_a_long_error_waits_for_room_even_if_many_share_it(
    rig: Rig, waiters: int
) -> None:
    node = await rig.node("a", 60)
    (end,), (run,) = rig.server._connections.values(), rig.server.backlogs._by_run.values()
    run.unsent.add(backlog.UNSENT_BYTES_MAX + 1)
    error = msg.Error(code=ErrorCode.MALFORMED, message="\N{GRINNING FACE}" * 1000)
    rig.server._release(error, [(end.conn, 1000 + i) for i in range(2 * waiters)])
    assert end.postponed is not None
    run.unsent.add(-backlog.UNSENT_BYTES_MAX - 1)
    node.writer.close()


async def test_only_the_newest_view_waits_for_a_commit_but_an_end_always_does(
    serve: Serve, disk: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "HANG_S", 600)
    rig, stored = await serve(stored=Stored(disk, {}, "disk")), threading.Event()
    node = await rig.node("a", 60)
    await node.join_alone()
    disk.commit.side_effect = lambda *_: stored.wait(60)
    server, run = rig.server, rig.server.tables.runs["r"]
    try:
        node.send(msg.KvSet(key="k", value=b""))
        await node.beat()
        for waiting in (1, 2, 3, 0, 4):
            run.announced = waiting
            some(run.generation).ended = None if waiting else msg.Ended(kind="closed", reason="")
            views.push_view(server.tables, run)
            server._store(server.core.outcome())
        effects = itertools.chain(*server._group_commit.waiting())
        pushes = [one.message for one in effects if isinstance(one, events.Broadcast)]
        seen = [one.view for one in pushes if isinstance(one, msg.ViewChanged)]
        assert ["ended" if one.ended else one.waiting for one in seen] == ["ended", 4]
    finally:
        stored.set()


async def test_a_heartbeat_does_not_wait_with_the_report_of_a_stall(
    rig: Rig, disk: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await rig.node("a", 60)
    disk.commit.side_effect = StorageError("no room", "io")
    node.send(msg.KvSet(key="k", value=b""))
    await node.beat()
    rig.server._timer.stop()  # The heartbeat, and not a tick, must be the first after the stall.
    monkeypatch.setattr(clock, "STALL_S", 0)
    await node.beat()
    assert rig.server.tables.clock.stalls
