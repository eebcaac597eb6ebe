"""A worker's time in one world, and the exceptions that end it."""

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from rdzv.torch.inprocess.channel import Order


class WorldEnded(BaseException):
    """Leaves the body of a world that has ended. `except Exception` does not catch it."""


def is_only_world_ended(error: BaseException) -> bool:
    """An `asyncio.TaskGroup` wraps what its tasks raise."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_only_world_ended, error.exceptions))
    return isinstance(error, WorldEnded)


class Interrupted(SystemExit):
    """Ends a stopping worker that has reached no step, wherever it is."""


@dataclass(eq=False)
class Stay:
    """This worker's time in one world."""

    number: int
    reason: str
    environment: dict[str, str] = field(default_factory=dict)
    """It is empty for the world in which torchrun started the process."""
    over: str = ""
    """The reason why no further step may change the weights."""
    retries: int = 0
    steps: int = 0
    own_steps: int = 0
    """Those of optimizers that `elastic` was not given. They only show that the world works."""
    joins_training: bool = False
    """Other ranks have made such steps in earlier worlds, and this one has not."""
    refused_steps: int = 0
    owes_step: bool = False
    """One of those refusals has hit the training, and not an evaluation."""
    step_failed: bool = False
    """DDP has raised an error that was not a collective's."""
    held: bool = False
    reports_step: bool = False
    last: Order | None = None
    """The order that names the last step."""
    doubted_at: float = math.inf
    """When it completed the block, if that may be too early and the agent has yet to be told."""
    early_peers: tuple[Order, ...] = ()
    groups: Mapping[int, Any] = field(default_factory=dict)
    """Weak references to its process groups, by their keys in a tally."""

    @property
    def all_steps(self) -> int:
        return self.steps + self.own_steps

    @property
    def has_one_node(self) -> bool:
        size = self.environment.get("WORLD_SIZE", os.environ.get("WORLD_SIZE"))
        return size == os.environ.get("LOCAL_WORLD_SIZE")
