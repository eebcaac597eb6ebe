"""What `World` does where workers are not elastic, and torchrun restarts them at each change."""

import logging
import signal
import threading
from collections.abc import Callable

from torch.optim.optimizer import register_optimizer_step_pre_hook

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
        """Only a SIGTERM can take this node out. If the script has caught that, obey it now."""
        is_main = threading.current_thread() is threading.main_thread()
        if not (is_main and callable(signal.getsignal(signal.SIGTERM))):
            log.warning("rdzv: this node cannot leave a job that is not elastic (%s)", reason)
        elif not self._leaves:
            self._leaves = True
            register_optimizer_step_pre_hook(lambda *_: self.check())

    def end_world(self, error: BaseException | None) -> bool:
        return False
