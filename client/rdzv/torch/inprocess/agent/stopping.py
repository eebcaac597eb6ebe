"""Ends the workers that outstay their time once their node has had its last world."""

import math
import signal
from collections.abc import Callable

from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.channel import Did
from rdzv.torch.inprocess.patience import CHECK_S, STOPPING_S
from rdzv.torch.launch import SHUTDOWN_S


class Stopping:
    """Does nothing until it is told why the workers stop.

    Args:
        warn: Logs a line.
    """

    def __init__(self, pool: Pool, warn: Callable[[str], None]) -> None:
        self._pool, self._warn = pool, warn
        self._signal_at = self._kill_at = self._kill_silent_at = math.inf
        self._shutdown_until = -math.inf
        self._awaits_exit = False
        self._shells = _Shells(pool, warn)
        self._may_save: Callable[[], bool] | None = None
        """Set from a failure until the other workers have had their chance to save."""

    def after_failure(
        self, now: float, timeout_s: float, cleanup_s: float, may_save: Callable[[], bool]
    ) -> None:
        """Give the failed worker `cleanup_s`. `may_save` says that no other node has trained on."""
        self._signal_at, self._kill_at = now + timeout_s, now + cleanup_s
        self._shutdown_until, self._may_save = now + self._pool.shutdown_s, may_save
        self._shells.patience_s = timeout_s

    def after_silence(self, now: float) -> None:
        """A worker that does not even answer is not saving, and needs no longer timeout."""
        self._kill_silent_at = now + SHUTDOWN_S

    def cancel(self) -> None:
        self._signal_at = self._kill_at = self._kill_silent_at = self._shells.not_before = math.inf

    def act(self, now: float) -> float:
        """Return when to call this again."""
        if now >= self._signal_at:
            self._signal_the_rest(now)
        if now >= self._kill_silent_at:
            self._pool.kill(unless=Did.SHUT)
            self._kill_silent_at = math.inf
        if now >= self._kill_at:
            self._kill(now)
        # The shell may be copying the only checkpoint.
        is_saving = self._kill_at < math.inf and self._may_save is not None and self._may_save()
        shells_at = self._shells.act(now, is_saving=is_saving)
        return min(self._signal_at, self._kill_at, self._kill_silent_at, shells_at)

    def _signal_the_rest(self, now: float) -> None:
        """A worker may save for long, and then exit with 0. torchrun would not stop the others.

        But it would stop that save if one of them failed now.
        """
        workers = self._pool.workers
        is_saving = any(Did.EXIT in one.said and not one.gone for one in workers)
        if is_saving or not any(one.gone for one in workers):
            self._signal_at, self._awaits_exit = now + CHECK_S, True
        elif (
            self._awaits_exit
        ):  # After another exit code, torchrun's signal should be the only one.
            self._signal_at, self._awaits_exit = now + STOPPING_S, False
        else:
            self._pool.stop_the_rest()
            self._signal_at = math.inf

    def _kill(self, now: float) -> None:
        pool = self._pool
        if now < self._shutdown_until and any(worker.gone for worker in pool.workers):
            self._kill_at = self._shutdown_until  # The others have had their signal.
            return
        if all(worker.gone for worker in pool.workers):
            self._kill_at = math.inf
            return
        self._warn("killing the workers, which have not exited since")
        may_save, self._may_save = self._may_save, None
        if may_save and may_save() and pool.kill_failed():  # That brings the others their signal.
            self._signal_at, self._kill_at = now + CHECK_S, now + pool.shutdown_s + STOPPING_S
            self._awaits_exit = False
        else:
            pool.kill()
            self._signal_at = self._kill_at = math.inf


class _Shells:
    """A shell may retry its script or wait for a helper, and torchrun then sees no failure."""

    def __init__(self, pool: Pool, warn: Callable[[str], None]) -> None:
        self._pool, self._warn = pool, warn
        self.patience_s = math.inf
        """How long a shell may outlive the workers. Unless they have failed, it may do anything."""
        self.not_before = -math.inf
        self._gone_at = math.inf
        self._signal = signal.SIGTERM

    def act(self, now: float, *, is_saving: bool) -> float:
        """Return when to call this again."""
        pool = self._pool
        if not all(worker.gone for worker in pool.workers):
            return math.inf
        self._gone_at = min(self._gone_at, now)
        due = math.inf if is_saving else self._gone_at + self.patience_s
        if now < (due := max(now if pool.is_retried else due, self.not_before)):
            return due
        self.not_before = math.inf
        if pool.signal_shells(self._signal):
            self._warn(f"sending {self._signal.name} to the shell around a worker that has exited")
            self._signal, self.not_before = signal.SIGKILL, now + SHUTDOWN_S
        return self.not_before
