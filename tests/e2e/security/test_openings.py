"""T10, T11: clients speak another protocol, send very slowly, or send nothing."""

import contextlib
import random
import time

import pytest

from rdzv_proto import codec
from rdzv_proto.framing import PREAMBLE
from rdzv_proto.messages import Heartbeat, HelloAdmin, Welcome
from tests.kit.cluster import Cluster
from tests.kit.gauges import descriptors, log_grows_slowly, most_in_a_second, rss_mib
from tests.kit.live_run import NODES, live_run
from tests.kit.peer import Peer, many
from tests.kit.server import Server
from tests.kit.wait import stays, until

HELLO_S = 5.0
FRAME_S = 10.0
SLACK_S = 3.0
"""This allows for a slow machine. A timer that restarted with each byte would far exceed it."""

TLS_CLIENT_HELLO = (
    bytes.fromhex("16030100c8010000c40303")
    + bytes(range(32))
    + b"\x00\x00\x04\x13\x01\x13\x02"
    + b"\0" * 155
)
TCPSTORE_HELLO = bytes.fromhex("00cef7853c")

FOREIGN: dict[str, bytes] = {
    "GET": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "HEAD": b"HEAD / HTTP/1.0\r\n\r\n",
    "POST": b"POST /api HTTP/1.1\r\nContent-Length: 4\r\n\r\nabcd",
    "TLS": TLS_CLIENT_HELLO,
    "SSH": b"SSH-2.0-OpenSSH_9.6\r\n",
    "TCPStore": TCPSTORE_HELLO + b"\x00" * 20,
    "SMB": b"\x00\x00\x00\x85\xffSMBr\x00\x00\x00\x00\x18S\xc8",
    "RDP": b"\x03\x00\x00\x13\x0e\xe0\x00\x00\x00\x00\x00\x01\x00\x08\x00\x03\x00\x00\x00",
    "redis": b"*1\r\n$4\r\nINFO\r\n",
    "line feeds": b"\r\n\r\n\r\n\r\n",
    "zeros": b"\x00" * 64,
    "almost": b"RDZ?\x01\x00\x00\x00",
    "noise": random.Random(10).randbytes(4096),
}


def test_t10_foreign_protocols_are_closed_at_once_and_learn_nothing(cluster: Cluster) -> None:
    server = cluster.server()
    for kind, data in FOREIGN.items():
        with Peer(server) as peer:
            peer.send(data)
            said = peer.read_to_end(HELLO_S)
        if kind in ("GET", "HEAD", "POST"):
            assert said.startswith(b"HTTP/1.1 400 "), kind
        else:
            assert not said, kind
    assert not server.runs()


@pytest.mark.parametrize("kind", ["TLS", "TCPStore"])
def test_t10_the_log_names_the_peer_and_its_protocol(cluster: Cluster, kind: str) -> None:
    server = cluster.server()
    with Peer(server) as peer:
        peer.send(FOREIGN[kind])
        peer.read_to_end(HELLO_S)
    (line,) = server.log_lines("foreign_protocol")
    assert "level=warning" in line
    assert "peer=127.0.0.1:" in line
    assert "TLS" in line if kind == "TLS" else "--tcpstore" in line


def _scan(server: Server, rounds: int) -> None:
    """Behave like a port scanner."""
    for number in range(rounds):
        for data in FOREIGN.values():
            with Peer(server) as peer:
                peer.send(data)
                if number % 2:
                    peer.read_to_end(HELLO_S)
        Peer(server).close()
        Peer(server).reset()
        with Peer(server) as peer:
            peer.send(PREAMBLE[:3])
        with Peer(server) as peer:
            peer.send(PREAMBLE)
            peer.reset()


@pytest.mark.alone
def test_t10_a_port_scan_costs_one_log_line_a_second_and_no_delay(cluster: Cluster) -> None:
    server = cluster.server()
    _scan(server, 2)
    open_before = descriptors(server)
    with live_run(cluster, server), log_grows_slowly(server, "foreign_protocol"):
        before = rss_mib(server)
        _scan(server, 60 if cluster.full else 20)
        grown = rss_mib(server) - before
        print(f"{grown:.1f} MiB more")
        assert grown < 4
    assert most_in_a_second(server, "foreign_protocol") <= 2, "one a second, and one for the start"
    gone = open_before + 2
    until(lambda: descriptors(server) <= gone, 10, lambda: f"{descriptors(server)} descriptors")
    assert "level=error" not in server.log


def test_bytes_that_belong_to_no_frame_are_not_collected(cluster: Cluster) -> None:
    """T10: The server does not buffer the bytes of a foreign protocol."""
    server = cluster.server()
    before = rss_mib(server)
    for head in (b"RDZX", b"GET ", b"\x16\x03"):
        with Peer(server) as peer, contextlib.suppress(OSError):
            peer.sock.settimeout(2)
            for _ in range(64):
                peer.sock.sendall(head * (1 << 16))
    assert rss_mib(server) - before < 4


class Ends:
    """Records how long each of several connections stays open."""

    def __init__(self) -> None:
        self.open: dict[str, tuple[Peer, float]] = {}
        self.took: dict[str, float] = {}

    def watch(self, name: str, peer: Peer) -> None:
        peer.sock.setblocking(False)
        self.open[name] = peer, time.monotonic()

    def look(self) -> bool:
        """Poll the connections, and return True if all are closed."""
        for name, (peer, since) in list(self.open.items()):
            try:
                while data := peer.sock.recv(65536):
                    peer.frames.feed(data)
            except BlockingIOError:
                continue
            except ConnectionResetError:
                pass
            del self.open[name]
            self.took[name] = time.monotonic() - since
        return not self.open

    def drip(self, name: str, data: bytes) -> None:
        """Send data on a connection if it is still open."""
        if name in self.open:
            with contextlib.suppress(OSError):
                self.open[name][0].sock.send(data)


HELLO = codec.encode(1, HelloAdmin())

EARLY = ("silence", "half a preamble", "a preamble", "part of a hello", "hello by bytes")
LATE = ("half a frame", "frame by bytes")


@pytest.mark.alone
def test_a_slow_hello_or_frame_times_out(cluster: Cluster) -> None:
    """T11: A hello may take 5 s in total and a frame 10 s. Only the full form checks frames."""
    server = cluster.server()
    ends = Ends()
    frame = codec.encode(2, Heartbeat())
    with live_run(cluster, server), many(lambda: Peer(server), 8) as peers:
        peers[1].send(PREAMBLE[:4])
        peers[2].send(PREAMBLE)
        peers[3].send(PREAMBLE + HELLO[:-1])
        peers[5].node("slow", "half").send(frame[:-1])
        peers[6].node("slow", "dripping").send((1 << 16).to_bytes(4, "big"))
        honest = peers[7].node("slow", "honest")
        for name, peer in zip((*EARLY, *LATE), peers, strict=False):
            ends.watch(name, peer)
        began, sent = time.monotonic(), 0

        def look() -> bool:
            nonlocal sent
            while sent < 2 * (time.monotonic() - began):  # The preamble alone takes 4 s.
                ends.drip("hello by bytes", PREAMBLE[sent : sent + 1] or b"\0")
                ends.drip("frame by bytes", b"x")
                sent += 1
            return ends.look()

        state = lambda: f"closed: {ends.took}; open: {list(ends.open)}"
        until(lambda: look() or set(EARLY) <= ends.took.keys(), HELLO_S + SLACK_S, state)
        assert min(ends.took.values()) > HELLO_S - 1, (
            f"a connection was closed too early: {ends.took}"
        )
        if cluster.full:
            until(look, FRAME_S - HELLO_S + SLACK_S, state)
            assert min(ends.took[name] for name in LATE) > FRAME_S - 2, ends.took
        honest.sock.setblocking(True)
        honest.ask(Heartbeat())  # A client may be silent between frames.


@pytest.mark.alone
@pytest.mark.parametrize("kind", ["silent", pytest.param("dripping", marks=pytest.mark.full)])
def test_unfinished_hellos_do_not_keep_honest_clients_out(cluster: Cluster, kind: str) -> None:
    """T11: The server holds at most 256 of these connections."""
    server = cluster.server()
    count = 1000 if cluster.full else 300
    open_before = descriptors(server)
    opening = PREAMBLE.hex() if kind == "dripping" else ""
    data = HELLO[:4] + b"x" * 100 if kind == "dripping" else b""
    with live_run(cluster, server):
        flood = cluster.start(
            "floods:drips", port=server.port, count=count, opening=opening, data=data.hex()
        )
        flood.wait_for("connected")  # The honest client must be last in the queue.
        until(lambda: descriptors(server) > open_before + 200, 10, "it holds many of them")
        most = descriptors(server)
        began = time.monotonic()
        with Peer(server) as honest:
            honest.admin()
        print(f"{most} descriptors; the honest one waited {time.monotonic() - began:.2f} s")
        allowed = open_before + NODES + 256 + 8
        stays(lambda: descriptors(server) <= allowed, 1.0, "256 without a hello at most")
        flood.kill()
        with Peer(server) as after:
            after.admin()


@pytest.mark.slow
def test_members_are_never_closed_to_make_room_for_openings(cluster: Cluster) -> None:
    """T11: A client that has sent its hello keeps its connection while its lease lasts."""
    server = cluster.server()
    with Peer(server).node("quiet", "member", lease_s=60) as member, Peer(server).admin() as tool:
        with many(lambda: Peer(server), 300), Peer(server) as honest:
            honest.send(PREAMBLE)
            assert isinstance(honest.ask(HelloAdmin()), Welcome)
        member.ask(Heartbeat())
        tool.ask(Heartbeat())
