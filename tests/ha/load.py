"""Clients that increment a counter. Each acknowledged increment must count exactly once."""

import threading
import time
from dataclasses import dataclass, field

from rdzv import Client
from rdzv.errors import RdzvError

CLIENTS = 8
CLIENT_LEASE_S = 3.0
"""This is short, because a client leaves a silent server after half of it."""

BEAT_S = 0.01
"""The pause between two requests of one client."""

KEY = "counter"


@dataclass
class Replies:
    """The replies that one client received."""

    at: list[float] = field(default_factory=list)
    """When each of its requests was acknowledged, in monotonic seconds."""
    values: list[int] = field(default_factory=list)
    unknown: int = 0
    """Requests that ended without an answer."""
    errors: list[str] = field(default_factory=list)


class Load:
    """Several clients in one world that keep adding 1 to the same key."""

    def __init__(self, where: str) -> None:
        self._over = threading.Event()
        self.replies = [Replies() for _ in range(CLIENTS)]
        self._clients = [
            Client(
                where, run="load", min_nodes=CLIENTS, max_nodes=CLIENTS, name=f"c{number}",
                lease_s=CLIENT_LEASE_S, reconnect_timeout_s=120,
            )
            for number in range(CLIENTS)
        ]  # fmt: skip
        self._threads = [
            threading.Thread(target=self._run, args=pair, daemon=True)
            for pair in zip(self._clients, self.replies, strict=True)
        ]
        for thread in self._threads:
            thread.start()

    def _run(self, client: Client, replies: Replies) -> None:
        try:
            world = client.join(timeout=60)
            while not self._over.wait(BEAT_S):
                try:
                    replies.values.append(world.kv.add(KEY, 1))
                except RdzvError as error:
                    replies.unknown += 1
                    replies.errors.append(str(error))
                    return
                replies.at.append(time.monotonic())
                if world.ended:
                    replies.errors.append("its generation has ended")
                    return
        except Exception as error:  # noqa: BLE001 (every error is reported)
            replies.errors.append(repr(error))

    @property
    def started(self) -> bool:
        return all(replies.at for replies in self.replies)

    def first_since(self, at: float) -> float | None:
        """Return when the first client was served after `at`, or None if none was yet."""
        found = [next((t for t in reversed_until(each.at, at)), None) for each in self.replies]
        times = [t for t in found if t is not None]
        return min(times) if times else None

    def all_since(self, at: float) -> float | None:
        """Return when the last client was served again."""
        found = [next((t for t in reversed_until(each.at, at)), None) for each in self.replies]
        return None if None in found else max(t for t in found if t is not None)

    def end(self) -> tuple[int, list[str]]:
        """Stop, and return the number of acknowledgements and the problems found."""
        self._over.set()
        for thread in self._threads:
            thread.join(150)
        faults = [text for replies in self.replies for text in replies.errors]
        values = sorted(value for replies in self.replies for value in replies.values)
        if values != list(range(1, len(values) + 1)):
            faults.append(
                f"{len(values)} additions were acknowledged, and not each of 1 … {len(values)} once"
            )
        for client in self._clients:
            client.close()
        return len(values), faults


def reversed_until(times: list[float], at: float) -> list[float]:
    """Return the times after `at`, in order."""
    found = []
    for moment in reversed(times):
        if moment <= at:
            break
        found.append(moment)
    return found[::-1]
