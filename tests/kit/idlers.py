"""A stranger who opens idle connections, in a process of its own."""

import contextlib
import resource
import selectors
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator

RATE_PER_S = 2_000

HELD_MAX = 1_200
"""A server that lets each keep its place for 2 s needs longer for these than a client waits for its hello. More would
make the tests depend on the speed of the machine."""

LIFE_S = 60.0
"""It ends by itself if its test was killed."""

SOURCES = {
    "same": ["127.0.0.1"],
    "one": ["127.0.0.5"],
    "many": [f"127.0.1.{number}" for number in range(1, 251)],
}

_IP_BIND_ADDRESS_NO_PORT = 24
"""Leaves the choice of a port to `connect`, so that other tests can still bind any port."""


@contextlib.contextmanager
def idlers(port: int, source: str, says: bytes, head_start: int = HELD_MAX) -> Iterator[None]:
    """Each connection sends `says` and then nothing. The block begins after `head_start` of them."""
    command = [sys.executable, "-I", __file__, str(port), source, says.hex(), str(head_start)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline(), "the flood did not begin"
            yield
            assert process.poll() is None, "the flood ended early"
        finally:
            process.kill()


def _flood(port: int, sources: list[str], says: bytes, head_start: int) -> None:
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    held = selectors.DefaultSelector()
    began, opened = time.monotonic(), 0
    while (elapsed_s := time.monotonic() - began) < LIFE_S:
        while opened < elapsed_s * RATE_PER_S and len(held.get_map()) < min(HELD_MAX, hard - 16):
            sock = socket.socket()
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
            sock.bind((sources[opened % len(sources)], 0))
            with contextlib.suppress(OSError):
                sock.connect(("127.0.0.1", port))
                sock.send(says)
            held.register(sock, selectors.EVENT_READ, sock)
            opened += 1
            if opened == head_start:
                print("flooding", flush=True)
        for key, _ in held.select(0.002):
            with contextlib.suppress(OSError):
                if key.data.recv(65536):
                    continue
            held.unregister(key.data)
            key.data.close()


if __name__ == "__main__":
    _flood(int(sys.argv[1]), SOURCES[sys.argv[2]], bytes.fromhex(sys.argv[3]), int(sys.argv[4]))
