"""Nodes that use the client library without torch. They start much faster than agents."""

import itertools
from collections.abc import Iterable
from typing import Any

from rdzv_proto.messages import Fence
from tests.kit.processes import Event, Process
from tests.kit.wait import TIMEOUT_S, until

_tags = itertools.count(1)


class Node(Process):
    """A process that runs `roles.node`, or a role that extends it."""

    def joined(self, world: int, timeout_s: float = TIMEOUT_S, *, above: int = 0) -> Event:
        """Wait until it is in a world of this size, in a generation later than `above`."""

        def newest() -> Event | None:
            event = self.last("joined")
            return event if event.get("world") == world and event["number"] > above else None

        return until(newest, timeout_s, lambda: self.describe(f"is in a world of {world}"))

    @property
    def rank(self) -> int:
        return int(self.last("joined")["rank"])

    @property
    def number(self) -> int:
        """The number of its latest generation, or 0."""
        return int(self.last("joined").get("number", 0))

    @property
    def node_id(self) -> str:
        return str(self.wait_for("started")["node_id"])

    def start(self, action: str, **arguments: Any) -> int:
        """Start a command on a thread of its own, and return a tag for its `outcome`."""
        tag = next(_tags)
        self.do(action, tag=tag, **arguments)
        return tag

    def outcome(self, tag: int, timeout_s: float = TIMEOUT_S) -> Event:
        return until(lambda: self.ended(tag), timeout_s, lambda: self.describe("ends a command"))

    def ended(self, tag: int) -> Event | None:
        """Return the outcome of a command, or None while it runs."""
        return next((event for event in self.events("outcome") if event["tag"] == tag), None)


def joined(
    nodes: Iterable[Node], world: int, timeout_s: float = TIMEOUT_S, *, above: int = 0
) -> list[Event]:
    return [node.joined(world, timeout_s, above=above) for node in nodes]


def parse_fence(text: str) -> Fence:
    return Fence(*map(int, text.split(".")))
