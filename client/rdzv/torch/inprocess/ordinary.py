"""What `World` does where workers are not elastic, and torchrun restarts them at each change."""

import logging
import signal
import sys
from collections.abc import Callable

from torch.optim.optimizer import register_optimizer_step_pre_hook

from rdzv.exits import is_within_handler
from rdzv.torch.inprocess.parts import Parts
from rdzv.torch.inprocess.sigterm import TERMINATED

log = logging.getLogger("rdzv")

Load = Callable[[], object]


class Ordinary:
    """Serves a worker that has only one world."""

    _leaves = _left = False

    def restore(self, parts: Parts, load: Load | None, *, rebuilt: bool) -> str:
        if load is not None:
            load()
        return "checkpoint"

    def check(self) -> None:
        if self._leaves and not self._left:
            self._left = True  # A second signal must not interrupt the `finally` blocks.
            raise SystemExit(TERMINATED)

    def leave(self, reason: str) -> None:
        """Only a SIGTERM can take this node out. Any other exit would count as a failure."""
        if not (is_within_handler(sys._getframe()) and callable(signal.getsignal(signal.SIGTERM))):
            log.warning("rdzv: this node cannot leave a job that is not elastic (%s)", reason)
        elif not self._leaves:
            self._leaves = True
            log.warning("rdzv: this worker got a signal, and exits at its next step (%s)", reason)
            register_optimizer_step_pre_hook(lambda *_: self.check())

    def end_world(self, error: BaseException | None) -> bool:
        return False
