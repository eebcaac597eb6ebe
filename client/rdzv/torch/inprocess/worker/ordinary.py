"""What `World` does where workers are not elastic, and torchrun restarts them at each change."""

import contextlib
import logging
import signal
import sys
from collections.abc import Callable
from types import FrameType

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from rdzv.exits import is_handling, is_within_handler
from rdzv.torch.inprocess.patches.loaders import overlook_loaders, overlook_loaders_in_cleanup
from rdzv.torch.inprocess.signals.sigterm import TERMINATED
from rdzv.torch.inprocess.state.packing import is_sharded
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.state.storage import is_readable
from rdzv.torch.inprocess.worker.gate import only_creates_state, steps_under_way
from rdzv.torch.inprocess.worker.outer import callers_of_step, wraps

log = logging.getLogger("rdzv")

Load = Callable[[], object]


def _align_replicas(parts: Parts) -> None:
    """Give the replicas of each DTensor the same weights. Unlike DDP, `fully_shard` does not.

    Only a mesh shows who has a replica. Other ranks may have other state, or not use `elastic`.
    """
    for weight in parts.parameters:
        if is_sharded(weight) and is_readable(weight):
            mesh, local = weight.device_mesh, weight._local_tensor.detach()
            for dim, placement in enumerate(weight.placements):
                if placement.is_replicate() and mesh.size(dim) > 1:
                    group, data = mesh.get_group(dim), local.to(mesh.device_type).contiguous()
                    dist.broadcast(data, dist.get_global_rank(group, 0), group)
                    local.copy_(data)


class Ordinary:
    """Serves a worker that has only one world."""

    _leaves = _left = _terminated = False
    _handler: object = None

    def __init__(self) -> None:
        self._outer_error = id(sys.exc_info()[1])
        """The whole training may run in an `except` block. A reference would keep its tensors."""

    def watch_sigterm(self) -> None:
        """The script's handler may only set a flag, on which the loop then calls `leave`."""
        if not callable(own := signal.getsignal(signal.SIGTERM)):
            return

        def note(number: int, frame: FrameType | None) -> None:
            if not self._terminated:  # A dead loader may end the loop before it calls `leave`.
                overlook_loaders_in_cleanup(self._is_cleanup)
            self._terminated = True
            own(number, frame)

        with contextlib.suppress(ValueError):  # This is not the main thread.
            signal.signal(signal.SIGTERM, note)
            self._handler = note

    def restore(self, parts: Parts, load: Load | None, *, rebuilt: bool) -> str:
        if load is not None:
            load()
        _align_replicas(parts)
        return "checkpoint"

    def check(self) -> None:
        if self._leaves and not self._left:
            self._left = True  # A second signal must not interrupt the `finally` blocks.
            overlook_loaders()  # Nor must a dead loader, even if the script catches this exit.
            raise SystemExit(TERMINATED)

    def leave(self, reason: str) -> None:
        """Only a SIGTERM can take this node out. Any other exit would count as a failure."""
        if not self._had_sigterm():
            log.warning("rdzv: this node cannot leave a job that is not elastic (%s)", reason)
        elif not self._leaves:
            self._leaves = True
            overlook_loaders_in_cleanup(self._is_cleanup)
            log.warning("rdzv: this worker got a signal, and exits at its next step (%s)", reason)
            register_optimizer_step_pre_hook(self._before_step)

    def _is_cleanup(self) -> bool:
        """Some scripts evaluate in the `except StopIteration` at the end of an epoch."""
        error = sys.exc_info()[1]
        return not isinstance(error, StopIteration | None) and id(error) != self._outer_error

    def _had_sigterm(self) -> bool:
        """A handler that was set inside the loop is not watched, but it may be the caller."""
        frame, handler = sys._getframe(), signal.getsignal(signal.SIGTERM)
        if self._terminated or is_handling(signal.SIGTERM, frame):
            return True
        # It may have deleted its arguments.
        return callable(handler) and handler is not self._handler and is_within_handler(frame)

    @torch.compiler.disable
    def _before_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._left or only_creates_state() or steps_under_way() > 1:
            return
        if any(wraps(one, [optimizer]) for one in callers_of_step()):
            log.warning(
                "rdzv: this worker exits inside the step of an optimizer's wrapper. If that has "
                "changed weights or settings first, as LARC does, they are saved that way. To "
                "avoid it, call world.check() before the wrapper's step"
            )
        self.check()

    def end_world(self, error: BaseException | None) -> bool:
        return False
