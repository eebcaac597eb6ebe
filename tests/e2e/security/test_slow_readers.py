"""T13: clients send requests and do not read the replies."""

import contextlib
import itertools
import time
from collections.abc import Iterator

import pytest

from rdzv_proto import codec, limits
from rdzv_proto.messages import Alive, Barrier, Heartbeat, KvGet, KvSet, Released
from tests.kit.cluster import Cluster
from tests.kit.gauges import MIB, descriptors, log_grows_slowly, rss_mib, rss_peak_mib
from tests.kit.live_run import live_run
from tests.kit.peer import Peer, many, world
from tests.kit.roles.floods import REQUESTS, fill
from tests.kit.server import Server
from tests.kit.wait import until

NO_PROGRESS_S = 5.0
SLACK_S = 3.0
QUEUE_MIB = (limits.FRAME_BYTES_MAX_CLIENT + MIB) / MIB
"""The server may queue this much for one connection."""


@contextlib.contextmanager
def slow_readers(server: Server, op: str, asks: int, count: int) -> Iterator[int]:
    """Open sessions that never read, and yield the server's descriptor count without them.

    Only that count shows when they are closed, because unread data hides the end of the stream.
    """
    with Peer(server).node("deaf", "filler", lease_s=600) as filler:
        fill(filler)
        before = descriptors(server)

        def make() -> Peer:
            peer = Peer(server, receive_bytes=4096).node("deaf", f"d{next(numbers)}", lease_s=600)
            for _ in range(asks):
                peer.post(REQUESTS[op])
            return peer

        numbers = itertools.count()
        with many(make, count):
            yield before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("op", "asks"),
    [
        ("get large", 64),
        pytest.param("get large", 8, marks=pytest.mark.full),
        pytest.param("get many", 200, marks=pytest.mark.full),
    ],
)
def test_a_client_that_never_reads_is_closed(cluster: Cluster, op: str, asks: int) -> None:
    """T13: It is closed at once if its queue overflows, or else after 5 s without progress.

    Each case asks for more than the 4 MiB that the kernel buffers without the server noticing.
    """
    server = cluster.server()
    with (
        live_run(cluster, server, timed=False),
        log_grows_slowly(server, "slow_reader"),
        slow_readers(server, op, asks, 1) as before,
    ):
        began, limit_s = time.monotonic(), NO_PROGRESS_S + SLACK_S
        until(lambda: descriptors(server) <= before, limit_s, "the slow reader is closed")
        print(f"{op} × {asks}: cut after {time.monotonic() - began:.1f} s")
    assert server.log_lines("slow_reader")


@pytest.mark.alone
def test_l10_slow_readers_use_bounded_memory_and_cause_no_delay(cluster: Cluster) -> None:
    """T13: Each asks for a little less than its queue can hold."""
    server = cluster.server()
    count = 24 if cluster.full else 8
    with live_run(cluster, server, at_least_s=NO_PROGRESS_S):
        before = rss_mib(server)
        with slow_readers(server, "get large", int(QUEUE_MIB) - 1, count) as open_before:
            gone = f"{count} slow readers are closed"
            until(lambda: descriptors(server) <= open_before, NO_PROGRESS_S + SLACK_S, gone)
            peak = rss_peak_mib(server)
        print(f"{before:.0f} MiB before, {peak:.0f} MiB at most, {rss_mib(server):.0f} MiB after")
        assert peak - before < count * (QUEUE_MIB + 2) + 32


@pytest.mark.slow
def test_pipelined_requests_build_no_more_replies_than_the_queue_holds(cluster: Cluster) -> None:
    """T13, T14: One write of 3 KiB asks for 128 MiB."""
    server = cluster.server()
    with Peer(server).node("deaf", "filler", lease_s=60) as filler:
        fill(filler)
        before = rss_peak_mib(server)
        with Peer(server, receive_bytes=4096).node("deaf", "d", lease_s=60) as peer:
            peer.send(b"".join(codec.encode(100 + i, REQUESTS["get large"]) for i in range(128)))
            until(lambda: server.log_lines("slow_reader"), NO_PROGRESS_S + SLACK_S, "it is closed")
        grown = rss_peak_mib(server) - before
        print(f"{grown:.0f} MiB more at the peak")
        assert grown < 2 * QUEUE_MIB + 8


@pytest.mark.slow
def test_a_member_that_does_not_read_a_gather_blocks_no_other(cluster: Cluster) -> None:
    """T13: 16 members send 256 KiB each, and one of them never reads the result."""
    server = cluster.server()
    with live_run(cluster, server, timed=False), world(server, "gather", 16) as (nodes, joined):
        fence = joined[0].fence
        others = nodes[1:]  # The first node never reads.
        began, rounds = time.monotonic(), 0
        for number in range(6):
            # If the slow reader is cut first, the barrier must time out before the sockets do.
            ask = Barrier(
                fence=fence, name=f"b{number}", payload=bytes(256 << 10), timeout_ms=12_000
            )
            ids = [node.post(ask) for node in nodes]
            for node, request_id in zip(others, ids[1:], strict=True):
                reply = node.answer(request_id)
                if not isinstance(reply, Released):
                    break  # The slow reader was closed, which ends the generation.
                assert len(reply.payloads) == 16
            else:
                rounds += 1
                continue
            break
        print(f"{rounds} rounds in {time.monotonic() - began:.1f} s")
        assert rounds >= 2, "the others go on while replies queue up for the slow reader"
        until(
            lambda: server.log_lines("slow_reader"),
            NO_PROGRESS_S + SLACK_S,
            "the slow reader is closed",
        )
        for node in others:
            node.expect(Heartbeat(), Alive)


@pytest.mark.slow
@pytest.mark.full
def test_a_client_that_reads_slowly_but_steadily_is_not_cut(cluster: Cluster) -> None:
    """T13: Steady reading counts as progress, however long the whole transfer takes."""
    server = cluster.server()
    with Peer(server, receive_bytes=1 << 16).node("attack", "patient", lease_s=60) as peer:
        peer.ask(KvSet(key="large", value=bytes(limits.VALUE_BYTES_MAX)))
        whole = 14 * limits.VALUE_BYTES_MAX
        for _ in range(14):
            peer.post(KvGet(key="large"))
        step = whole // 100
        began, got = time.monotonic(), 0
        while got < whole:
            time.sleep(max(0, began + 0.1 * (got // step) - time.monotonic()))
            data = peer.sock.recv(65536)
            assert data, f"it was cut after {got} bytes"
            got += len(data)
    assert not server.log_lines("slow_reader")
