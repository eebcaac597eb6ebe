"""What the script gets for each world."""

import logging
from typing import Any, Self

import torch.distributed as dist

from rdzv import arguments
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker.ordinary import Load, Ordinary

log = logging.getLogger("rdzv")


class World:
    """One membership of the job. Use it in a `with` block, which ends when the world does."""

    def __init__(self, trainer: Ordinary, reason: str) -> None:
        self.rank: int = dist.get_rank()
        self.size: int = dist.get_world_size()
        """The number of workers."""
        self.reason = reason
        """Why this world has replaced the last one."""
        self.restored_from = ""
        """`memory` for a survivor, `peer` if it was behind or differed, or else `checkpoint`."""
        self._trainer = trainer
        self._entered = 0

    def restore(self, *state: Any, load: Load, shard: int | str = "") -> None:
        """Fill objects that were built in this world, such as a sharded model. All ranks call it.

        Args:
            state: As for `elastic`. The objects get the state of those from the last world.
            load: Loads the newest checkpoint, if there is one. It is called on all ranks at the
                start, and whenever a shard has no surviving replica.
            shard: Names this rank's piece of a model that is split without DTensors.
        """
        arguments.function(load, "load")
        if self.restored_from:
            raise ValueError("pass all state at once, either to elastic() or to world.restore()")
        self.restored_from = self._trainer.restore(Parts(state, shard), load, rebuilt=True)

    def check(self) -> None:
        """Leave the `with` block if the world has ended. Otherwise all collectives were whole.

        Call it before you save or publish a result of a collective, during long local work, and
        first thing in an `except` block that might catch the error of a collective.
        """
        self._trainer.check()

    def leave(self, reason: str = "the script asked for it") -> None:
        """Take this node out of the job between two steps. Any thread may call it.

        The worker then ends with `SystemExit`, perhaps before the loop's next `optimizer.step()`.
        So save in a `finally` block.
        """
        self._trainer.leave(arguments.instance(reason, str, "reason") or "no reason was given")

    def __enter__(self) -> Self:
        self._entered += 1
        if self._entered == 2:
            log.warning(
                "rdzv: the first `with world:` block has completed the training, so the job is no "
                "longer elastic. Put one such block around the whole body of the loop"
            )
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return self._trainer.end_world(error)
