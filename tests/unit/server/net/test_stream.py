"""Streams count their unsent bytes, with and without TLS, and pace their input."""

import asyncio
import contextlib
import os
import socket
import struct
import sys
import time
import tracemalloc
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import dataclass
from itertools import pairwise
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv_proto import limits
from rdzv_proto.framing import FrameTooLargeError
from rdzv_server.net.backlog import ROW_BYTES
from rdzv_server.net.pacing import (
    BURST,
    EXCESS_LASTS_S,
    FLUSH_BYTES_PER_TURN,
    NO_RUN,
    OUT_BYTES_MAX,
    PER_CONNECTION_S,
    PER_TURN_S,
    RATE_PER_S,
    STEP,
    SWEEP_S,
    UNREAD_BYTES_MAX,
    UNREAD_SWEEPS,
    Outbox,
    TokenBucket,
)
from rdzv_server.net.stream import PIECE_BYTES, PORTION_BYTES, FrameStream, Stream, _next_piece
from rdzv_server.net.tls_transport import TlsTransport, Verifiers
from tests.unit.server.net.conftest import Contexts
from tests.unit.server.net.turns import Loop
from tests.unit.server.net.waiting import PATIENCE_S, until

ANSWER_BYTES = 8 << 20
BUFFERS_BYTES = 2 << 20
"""More than the sockets and the client's stream hold together."""


class Sender(Stream):
    write_bytes_max = 2 * ANSWER_BYTES

    def connection_lost(self, exc: Exception | None) -> None:
        self._release()


@dataclass
class Link:
    loop: Loop
    report: Mock
    peer: Stream
    reader: asyncio.StreamReader

    def write(self, data: bytes) -> None:
        self.peer.send(data)
        self.peer.flush()

    def cut_after_a_while(self) -> bool:
        self.loop.turn(UNREAD_SWEEPS + 1, SWEEP_S)
        return self.report.called


@pytest.fixture(params=["plain", "tls"])
async def link(request: pytest.FixtureRequest, certificates: Contexts) -> AsyncIterator[Link]:
    ours, theirs = certificates if request.param == "tls" else (None, None)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        far = socket.create_connection(listener.getsockname())
        near, _ = listener.accept()
    near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 128 << 10)
    far.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 << 10)
    loop, report = Loop(), Mock()
    loop.pace.outbox = Outbox(asyncio.get_running_loop().call_soon)
    peer = Sender(loop.pace, report, 1)
    tls = ours and TlsTransport(ours, peer, loop.pace, Verifiers())
    _, (reader, writer) = await asyncio.gather(
        asyncio.get_running_loop().connect_accepted_socket(lambda: tls or peer, near),
        asyncio.open_connection(sock=far, ssl=theirs, server_hostname=theirs and "127.0.0.1"),
    )
    if tls:
        assert await tls.handshake(PATIENCE_S) is None
    yield Link(loop, report, peer, reader)
    peer.abort()
    writer.transport.abort()
    await asyncio.gather(writer.wait_closed(), return_exceptions=True)


async def test_a_client_that_has_read_everything_is_not_cut(link: Link) -> None:
    for data in (b"a", b"b", os.urandom(ANSWER_BYTES), b"c"):
        link.write(data)
        assert await link.reader.readexactly(len(data)) == data
        assert not link.cut_after_a_while()


@pytest.mark.parametrize("read", [0, BUFFERS_BYTES])
async def test_a_client_that_stops_reading_is_counted_and_cut(link: Link, read: int) -> None:
    link.write(bytes(ANSWER_BYTES))
    await link.reader.readexactly(read)
    assert link.peer.unsent_bytes > ANSWER_BYTES - read - BUFFERS_BYTES
    await until(link.cut_after_a_while)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells")
async def test_a_stream_counts_the_packets_that_have_arrived(link: Link) -> None:
    before = link.peer.delivered_packets
    link.write(bytes(ANSWER_BYTES))
    await link.reader.readexactly(ANSWER_BYTES)
    assert ANSWER_BYTES >> 17 < link.peer.delivered_packets - before < ANSWER_BYTES >> 9


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells")
async def test_a_stream_knows_how_long_its_peer_has_been_silent(link: Link) -> None:
    link.loop.pace.now = time.monotonic
    await until(lambda: link.peer.sample_silence_s() > 0.3)

    def is_renewed_by_an_acknowledgement() -> bool:
        link.write(b"a")
        return link.peer.sample_silence_s() < 0.3

    await until(is_renewed_by_an_acknowledgement)


@pytest.mark.parametrize("then", ["repeats a packet", "times out", "takes data", "sends data"])
async def test_only_progress_ends_a_peers_silence(
    link: Link, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    def info(data_ms: int, packet_ms: int, delivered: int) -> bytes:
        return struct.pack("52xII132xI", data_ms, packet_ms, delivered)

    later = {
        "repeats a packet": info(30_000, 0, 7),
        "times out": info(0, 0, 0),
        "takes data": info(30_000, 0, 8),
        "sends data": info(0, 0, 7),
    }
    monkeypatch.setattr(
        Stream, "_tcp_info", Mock(side_effect=[info(30_000, 30_000, 7), later[then]])
    )
    assert link.peer.sample_silence_s() > 29
    assert (link.peer.sample_silence_s() < 29) == then.endswith("data")


@given(st.lists(st.integers(0, 3 * PIECE_BYTES) | st.integers(0, 300), max_size=12))
def test_pieces_hold_all_output_in_order_and_none_is_too_large(sizes: list[int]) -> None:
    parts = [os.urandom(size) for size in sizes]
    queue, pieces = deque[bytes | memoryview](parts), []
    while queue:
        pieces.append(_next_piece(queue))
    assert b"".join(pieces) == b"".join(parts)
    assert all(len(piece) <= PIECE_BYTES for piece in pieces)
    assert all(len(one) + len(other) >= PIECE_BYTES for one, other in pairwise(pieces))


async def test_a_write_that_fails_after_a_pause_ends_the_connection_once(link: Link) -> None:
    """asyncio would report the end twice, and that error would keep the whole answer in memory."""
    peer, errors = link.peer, Mock()
    asyncio.get_running_loop().set_exception_handler(errors)
    link.write(bytes(ANSWER_BYTES))
    assert peer._transport is not None
    write = peer._write_pieces
    with socket.socket(fileno=os.dup(peer._transport.get_extra_info("socket").fileno())) as near:

        def break_and_write() -> None:
            near.shutdown(socket.SHUT_WR)
            write()

        vars(peer)["_write_pieces"] = break_and_write
        with contextlib.suppress(OSError):
            await asyncio.wait_for(link.reader.read(), PATIENCE_S)
    await until(lambda: peer._transport is None)
    assert not errors.called


async def test_a_closing_stream_copies_no_more_than_its_peer_reads(link: Link) -> None:
    data = os.urandom(ANSWER_BYTES)
    link.write(data)
    link.peer.finish()
    assert link.peer._pieces_bytes > ANSWER_BYTES - BUFFERS_BYTES
    assert await asyncio.wait_for(link.reader.read(), PATIENCE_S) == data


@pytest.mark.parametrize("link", ["plain"], indirect=True)
async def test_a_peer_that_has_closed_its_half_still_gets_its_answer(link: Link) -> None:
    data = os.urandom(ANSWER_BYTES)
    link.write(data)
    link.peer.eof_received()
    assert await asyncio.wait_for(link.reader.read(), PATIENCE_S) == data


# --- input, in virtual time ---------------------------------------------------------------------


SLICE = 256
COST_S = PER_CONNECTION_S / SLICE
"""One request takes this long."""


class FakeTransport:
    def __init__(self) -> None:
        self.reading, self.is_fast = True, False
        self.unsent = 0

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True

    def abort(self) -> None: ...

    def write(self, data: bytes) -> None:
        self.unsent += len(data)

    def is_closing(self) -> bool:
        return False

    def get_extra_info(self, name: str) -> None: ...

    def get_write_buffer_size(self) -> int:
        return 0 if self.is_fast else self.unsent


class Taker(FrameStream):
    """Takes requests that cost time and have answers."""

    write_bytes_max = 100 << 20
    cost_s = COST_S
    answer = b""

    def __init__(self, loop: Loop) -> None:
        super().__init__(loop.pace, Mock(), 1)
        self.loop = loop
        self.taken: list[bytes] = []
        self.errors: list[FrameTooLargeError] = []
        self.looked: list[Taker] = []
        self.transport = FakeTransport()
        self._transport = self.transport  # type: ignore[assignment]

    def resume(self) -> None:
        self.looked.append(self)
        super().resume()

    def take(self, body: bytes) -> None:
        self.taken.append(body)
        self.loop.time += self.cost_s
        if self.answer:
            self.send(self.answer)

    def too_large(self, error: FrameTooLargeError) -> None:
        self.errors.append(error)
        self.abort()

    def is_read(self) -> bool:
        return self.transport.reading

    def greeted_in(self, run: str) -> Taker:
        self._bucket = TokenBucket(self._pace.now())
        self.share = self._pace.share(run)
        return self


@pytest.fixture
def taker(loop: Loop) -> Taker:
    return Taker(loop)


def frames(count: int, start: int = 0) -> bytes:
    return b"".join(b"\0\0\0\4" + n.to_bytes(4, "big") for n in range(start, start + count))


def numbers(taker: Taker) -> list[int]:
    return [int.from_bytes(body, "big") for body in taker.taken]


def test_answers_are_written_together_at_the_end_of_the_turn_or_when_it_is_long(loop: Loop) -> None:
    loop.pace.flush_at = loop.time + 0.001
    first, second, late = (Taker(loop) for _ in range(3))
    for taker in (first, second, late):
        taker.answer = b"yes"
    first.cost_s = second.cost_s = 0.0004
    first.feed(frames(1))
    second.feed(frames(1))
    assert first.transport.unsent == second.transport.unsent == 0
    late.cost_s = 0.0004
    late.feed(frames(1))  # beyond the time that answers may wait
    assert [t.transport.unsent for t in (first, second, late)] == [3, 3, 3]


def test_s30_input_is_ignored_once_another_server_leads(loop: Loop) -> None:
    taker = Taker(loop)
    loop.pace._set_time = lambda now: taker.abort()  # as a deposed server does
    taker.feed(frames(1))
    taker.feed(frames(2))
    assert not taker.taken


def test_requests_that_fit_into_a_turn_are_handled_at_once(loop: Loop, taker: Taker) -> None:
    taker.feed(frames(SLICE // 2))
    assert numbers(taker) == list(range(SLICE // 2))
    assert taker.is_read()
    assert not loop.pace._queue


def test_l10_the_rest_waits_for_the_next_turns_in_order_and_unread(
    loop: Loop, taker: Taker
) -> None:
    count = 3 * SLICE + 7
    taker.feed(frames(count))
    assert len(taker.taken) == pytest.approx(SLICE, abs=1)
    assert not taker.is_read()
    taker.feed(frames(5, count))  # was read before it was held
    loop.turn(4)
    assert numbers(taker) == list(range(count + 5))
    assert taker.is_read()
    assert not loop.pace._queue


def test_l10_expensive_requests_are_charged_their_time(loop: Loop, taker: Taker) -> None:
    taker.cost_s = PER_CONNECTION_S * 0.6
    taker.feed(frames(10))
    assert len(taker.taken) == 2
    loop.turn(4)
    assert len(taker.taken) == 10


@pytest.mark.parametrize(
    ("run", "cost_s", "paused", "turns"),
    [
        ("a", 4.5 * PER_TURN_S, False, 4.5),
        ("a", 4.5 * PER_TURN_S, True, 1),
        (NO_RUN, 4.5 * PER_TURN_S, False, 1),
    ],
)
def test_l10_a_run_pays_for_a_long_request_with_its_next_turns(
    loop: Loop, run: str, cost_s: float, paused: bool, turns: float
) -> None:
    other, taker = Taker(loop).greeted_in("other"), Taker(loop).greeted_in(run)
    taker.cost_s = cost_s
    if paused:
        loop.pace.cpu = lambda: 0.0
    taker.feed(frames(11))
    loop.turn(round(10 * turns) - 5)
    assert len(taker.taken) < 11
    loop.turn(10)
    assert len(taker.taken) == 11
    assert loop.pace.left_s(other.share) == PER_TURN_S


def test_an_excess_is_forgiven_before_heartbeats_suffer(loop: Loop) -> None:
    _other, taker = Taker(loop).greeted_in("other"), Taker(loop).greeted_in("a")
    taker.cost_s = 0.5
    taker.feed(frames(2))
    loop.turn(9, EXCESS_LASTS_S / 10)
    assert len(taker.taken) == 1
    loop.turn(2, EXCESS_LASTS_S / 10)
    assert len(taker.taken) == 2


def test_l10_many_connections_of_a_run_have_no_more_than_its_share(loop: Loop) -> None:
    other = Taker(loop).greeted_in("other")
    flood = [Taker(loop).greeted_in("flood") for _ in range(8)]
    began = loop.time
    for connection in flood:
        connection.feed(frames(SLICE))
    assert loop.time - began == pytest.approx(PER_TURN_S, abs=2 * COST_S)
    other.feed(frames(3))
    assert len(other.taken) == 3
    loop.turn(8)
    assert all(numbers(connection) == list(range(SLICE)) for connection in flood)


def test_l10_a_turn_does_not_visit_connections_that_it_cannot_serve(loop: Loop) -> None:
    """After a switch fails, thousands wait. Visiting each would take longer than serving them."""
    other = Taker(loop).greeted_in("other")
    flood = [Taker(loop).greeted_in("flood") for _ in range(1000)]
    for connection in flood:
        connection.feed(frames(SLICE // 8))
    looks: list[Taker] = []
    for connection in flood:
        connection.looked = looks
    loop.turn()
    assert 0 < len(looks) < 20
    assert not other.taken
    loop.turn(100)
    assert all(len(connection.taken) == SLICE // 8 for connection in flood)


def test_l10_a_session_is_never_ahead_of_its_rate_by_more_than_a_step(
    loop: Loop, taker: Taker
) -> None:
    """A turn has time for a thousand requests, but must not handle them all on credit."""
    taker.cost_s = 0.0
    taker.greeted_in("flood")
    began = loop.time
    taker.feed(frames(BURST + 2_000))
    loop.time += 0.001
    for _ in range(50):
        loop.turn()
        loop.time += 0.01
        assert len(taker.taken) <= BURST + STEP + (loop.time - began) * RATE_PER_S
    assert len(taker.taken) == BURST + 2_000, "it still gets its full rate"


def test_t13_a_turn_ends_when_its_answers_are_large(loop: Loop, taker: Taker) -> None:
    taker.cost_s, taker.answer = 0.0, b"x" * (OUT_BYTES_MAX // 4)
    taker.feed(frames(20))
    assert len(taker.taken) == 5
    assert taker.unsent_bytes == 5 * len(taker.answer)


def test_t13_a_peer_that_does_not_read_its_answers_is_not_read_either(
    loop: Loop, taker: Taker
) -> None:
    taker.cost_s, taker.answer = 0.0, b"x" * (OUT_BYTES_MAX // 4)
    taker.pause_writing()
    taker.feed(frames(1000))
    loop.turn(50)
    assert UNREAD_BYTES_MAX < taker.unsent_bytes <= UNREAD_BYTES_MAX + 2 * OUT_BYTES_MAX
    assert not taker.is_read()
    assert not loop.pace._queue
    before = len(taker.taken)
    taker.transport.is_fast = True
    taker.resume_writing()
    loop.turn(2 * OUT_BYTES_MAX // PORTION_BYTES + 2)
    assert len(taker.taken) > before


@pytest.mark.parametrize("size", [300, 4000, 60_000, 200_000])
def test_t13_shared_output_is_not_copied_while_it_waits(taker: Taker, size: int) -> None:
    shared = bytes(size)
    taker.pause_writing()
    tracemalloc.start()
    try:
        for _ in range(400):
            taker.send_shared(shared)
        taker.flush()
        assert tracemalloc.get_traced_memory()[0] < 400 * ROW_BYTES
    finally:
        tracemalloc.stop()


def test_t13_the_answers_that_fill_a_socket_count_as_a_pile(taker: Taker) -> None:
    taker.backlog = run = Mock(piled_bytes=0)
    for _ in range(1000):
        taker.send_shared(bytes(PORTION_BYTES // 64))
    taker.flush()
    assert run.piled_bytes == (1000 - 64) * ROW_BYTES
    taker.abort()
    assert run.piled_bytes == 0


def test_a_heartbeat_is_not_left_in_silence_behind_a_large_broadcast(loop: Loop) -> None:
    *_, last = peers = [Taker(loop) for _ in range(4 * FLUSH_BYTES_PER_TURN // PORTION_BYTES)]
    for peer in peers:
        peer.send_shared(bytes(PORTION_BYTES))
    last.feed(frames(1))
    loop.pace.flush()
    assert last.transport.unsent


def test_a_large_broadcast_costs_a_turn_only_the_portions_that_are_written(loop: Loop) -> None:
    peers = [Taker(loop) for _ in range(FLUSH_BYTES_PER_TURN // PORTION_BYTES)]
    answer = bytes(ANSWER_BYTES)
    for peer in peers:
        peer.send_shared(answer)
    loop.pace.flush()
    assert all(peer.transport.unsent for peer in peers)


def fast_readers(loop: Loop, count: int) -> list[Taker]:
    """Return peers of one run that have left a large answer unread, and now read all they get."""
    peers, answer = [Taker(loop) for _ in range(count)], bytes(ANSWER_BYTES)
    for peer in peers:
        peer.pause_writing()
        peer.send(answer)
        peer.flush()
    loop.turn(count)
    for peer in peers:
        peer.transport.is_fast = True
        peer.resume_writing()
    return peers


def test_l10_many_readers_of_large_answers_share_a_part_of_each_turn(loop: Loop) -> None:
    peers = fast_readers(loop, 64)
    while unsent := sum(peer.unsent_bytes for peer in peers):
        loop.turn()
        written = unsent - sum(peer.unsent_bytes for peer in peers)
        assert 0 < written <= FLUSH_BYTES_PER_TURN + PORTION_BYTES


def test_a_reader_that_waits_for_its_turn_is_neither_cut_nor_silent(loop: Loop) -> None:
    *_, last = fast_readers(loop, 4 * UNREAD_SWEEPS * FLUSH_BYTES_PER_TURN // PORTION_BYTES)
    vars(last)["made_progress"] = heard = Mock()
    loop.turn(2 * UNREAD_SWEEPS, SWEEP_S)
    assert last.unsent_bytes == ANSWER_BYTES
    assert heard.call_count == 2 * UNREAD_SWEEPS


def test_t14_a_session_that_asks_too_fast_is_read_more_slowly_and_loses_nothing(
    loop: Loop, taker: Taker
) -> None:
    taker.greeted_in("a")
    count, taker.cost_s = BURST + RATE_PER_S, COST_S
    began = loop.time
    taker.feed(frames(count))
    while len(taker.taken) < count:
        loop.turn()
        assert loop.time < began + 5
    assert loop.time - began == pytest.approx(1.0, abs=0.1)
    while loop.pace._queue or loop.timers:
        loop.turn()
    assert numbers(taker) == list(range(count))
    assert taker.is_read()


def test_a_connection_that_is_closed_while_it_waits_does_nothing_more(
    loop: Loop, taker: Taker
) -> None:
    taker.feed(frames(3 * SLICE))
    taker.abort()
    before = len(taker.taken)
    loop.turn()
    assert len(taker.taken) == before


def test_l10_a_connection_that_is_refused_in_a_later_turn_is_not_read_again(
    loop: Loop, taker: Taker, monkeypatch: pytest.MonkeyPatch
) -> None:
    taker.feed(frames(3 * SLICE))
    monkeypatch.setattr(taker, "take", lambda _: taker._drop_input())
    loop.turn()
    assert taker.looked
    assert not taker.is_read()


def test_t8_frames_before_an_oversized_one_are_handled(taker: Taker) -> None:
    taker.feed(frames(2) + (limits.FRAME_BYTES_MAX_HELLO + 1).to_bytes(4, "big") + frames(1))
    assert numbers(taker) == [0, 1]
    assert len(taker.errors) == 1


def test_t11_a_frame_that_is_not_complete_is_watched_until_it_is(loop: Loop, taker: Taker) -> None:
    taker.feed(frames(1)[:5])
    loop.turn(1, SWEEP_S)
    taker.feed(frames(1)[5:6])
    assert loop.pace.slow_peers._half == {taker: 1}
    taker.feed(frames(1)[6:] + frames(1)[:3])
    assert loop.pace.slow_peers._half == {taker: 0}
    taker.feed(frames(1)[3:])
    assert not loop.pace.slow_peers._half


def test_t11_the_wait_for_a_turn_is_not_charged_as_a_half_frame(loop: Loop, taker: Taker) -> None:
    taker.feed(frames(2 * SLICE) + b"\0")
    assert not loop.pace.slow_peers._half
    loop.turn(3)
    assert taker in loop.pace.slow_peers._half
