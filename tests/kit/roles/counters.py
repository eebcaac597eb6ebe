"""Clients that keep adding to counters and meeting at a barrier while their server restarts.

Each client brings its number of additions to the barrier, which exposes a round that opens early or
is delivered twice. `back` waits until all clients are connected to the server `instance`. `stop`
ends the last round by a vote, and checks that every addition was applied exactly once.
"""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

from rdzv import Client, Generation
from tests.kit.roles import commands, report
from tests.kit.wait import until

WAIT_S = 30.0
BACK_S = 15.0
"""This only catches a client that is stuck. The benchmarks check the bounds of L7."""


def _wait_for_all(clients: list[Client], instance: str) -> None:
    def connected(client: Client) -> bool:
        session = client._engine.session
        welcome = session.welcome
        return session.connected_now and welcome is not None and welcome.instance == instance

    until(lambda: all(map(connected, clients)), BACK_S, "all clients have reconnected")


def main(endpoint: str, run: str, size: int, every: int, pace_s: float) -> None:
    """Each client adds `every` times between two barriers, and pauses after each addition."""
    stop, sums = threading.Event(), list[int]()

    def work(client: Client, world: Generation) -> int:
        rounds = 0
        while True:
            for _ in range(every):
                sums.append(world.kv.add("count"))
                time.sleep(pace_s)
            client.kv.add("rounds")
            rounds += 1
            added = b"%d" % (rounds * every)
            meeting = world.barrier("meet", payload=added, vote=not stop.is_set(), timeout=WAIT_S)
            assert (meeting.round, set(meeting.payloads)) == (rounds, {added}), meeting
            if not meeting.committed:
                return rounds

    clients = [
        Client(endpoint, run=run, min_nodes=size, name=f"h{i}", lease_s=10) for i in range(size)
    ]
    pool = ThreadPoolExecutor(size)
    worlds = list(pool.map(lambda client: client.join(WAIT_S), clients))
    (fence,) = {str(world.fence) for world in worlds}
    results = pool.map(work, clients, worlds)
    report("formed", fence=fence)
    for action, arguments in commands():
        if action == "stop":
            break
        _wait_for_all(clients, **arguments)
        report("back")
    stop.set()
    (rounds,) = set(results)
    assert not [world.ended.reason for world in worlds if world.ended]
    assert sorted(sums) == list(range(1, len(sums) + 1)), "each sum was returned once"
    assert worlds[0].kv.add("count", 0) == len(sums)
    assert clients[0].kv.add("rounds", 0) == rounds * size
    report("stop", added=len(sums), rounds=rounds)
