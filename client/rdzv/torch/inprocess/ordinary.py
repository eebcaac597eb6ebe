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
from rdzv.torch.inprocess.gate import only_creates_state, steps_under_way
from rdzv.torch.inprocess.loaders import overlook_loaders, overlook_loaders_in_cleanup
from rdzv.torch.inprocess.outer import callers_of_step, wraps
from rdzv.torch.inprocess.packing import Courier
from rdzv.torch.inprocess.parts import Parts
from rdzv.torch.inprocess.sigterm import TERMINATED
from rdzv.torch.inprocess.state import TrainingState

log = logging.getLogger("rdzv")

Load = Callable[[], object]

UNREADABLE = -1
"""No checksum is negative."""


def _align_replicas(parts: Parts) -> None:
    """Copy the state of one replica if they differ. Unlike DDP, `fully_shard` does not."""
    backends = dist.get_backend_config().split(",")
    gpu = next((one.device for one in parts.parameters if one.is_cuda), None)
    device = gpu if gpu is not None and "cuda:nccl" in backends else torch.device("cpu")
    if dist.get_world_size() == 1 or not (device is gpu or "cpu:gloo" in backends):
        return
    courier = Courier(device, lambda: None)
    try:
        checksum = courier.checksum(parts.capture().without_statistics())
    except (TypeError, ValueError):  # Such state is a reason to choose `elastic=no`.
        checksum = UNREADABLE
    rows = courier.gather((parts.shard, checksum))
    can_send = all(one != UNREADABLE for _, one in rows)
    if can_send and len(set(map(tuple, rows))) > len({shard for shard, _ in rows}):
        TrainingState(courier).restore(parts, None, rebuilt=False)


class Ordinary:
    """Serves a worker that has only one world."""

    _leaves = _left = _terminated = False
    _handler: object = None

    def __init__(self, *, is_mixed: bool = False) -> None:
        self._is_mixed = is_mixed
        """Some ranks do not use `elastic`, and would not join its collectives."""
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
        if rebuilt and not self._is_mixed:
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
