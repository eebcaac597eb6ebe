"""A node that needs a new MASTER_PORT again and again, and a process that competes for ports."""

import random
import select
import socket
import sys
import time
from collections import deque
from datetime import timedelta

from tests.kit.roles import report

HELD = 60
"""The squatter holds this many of the 200 ports of its namespace at a time."""


def node(endpoint: str, rounds: int) -> None:
    """In each round, rank 0 opens torch's store as worker 0 would, and rank 1 connects to it."""
    from torch.distributed import TCPStore
    from torch.distributed.elastic.rendezvous import RendezvousParameters

    from rdzv.torch.plugin import create_handler

    handler = create_handler(RendezvousParameters("rdzv", endpoint, "b36", 2, 2, join_timeout=60))
    for number in range(rounds):
        info = handler.next_rendezvous()
        master = info.bootstrap_store_info.master_addr, info.bootstrap_store_info.master_port
        store = TCPStore(*master, 2, info.rank == 0, timedelta(seconds=30), wait_for_workers=False)
        store.set(f"r{info.rank}", str(number))
        assert store.get(f"r{1 - info.rank}") == b"%d" % number, "this is a foreign store"
        store.add("done", 1)
        while info.rank == 0 and store.add("done", 0) < 2:
            time.sleep(0.001)
        report("round", port=master[1])
        del store
    handler.shutdown()


def squatter() -> None:
    """Take free ports and give them back, until the command `stop` comes."""
    rng, held, taken = random.Random(36), deque[socket.socket](), 0
    while not select.select([sys.stdin], [], [], 0.0005)[0]:
        sock = socket.socket()
        if rng.random() < 0.5:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind(("", 0))
            if rng.random() < 0.7:
                sock.listen(1)
        except OSError:
            sock.close()
            held.rotate(rng.randrange(HELD))
        else:
            taken += 1
            held.append(sock)
        while len(held) > HELD:
            held.popleft().close()
    report("stop", taken=taken)
