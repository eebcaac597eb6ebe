"""Judges a worker that ends its block while the other ranks may be training on."""

import logging
import time

from rdzv.exits import is_success
from rdzv.torch.inprocess.patience import EARLY_ENDS_MAX, LEFT_IDLE, LEFT_ON_SIGNAL, PREMATURE
from rdzv.torch.inprocess.worker.exchange import TORN, TrainingState
from rdzv.torch.inprocess.worker.groups import is_collective_error
from rdzv.torch.inprocess.worker.link import Link, Stay

log = logging.getLogger("rdzv")


class EarlyEnds:
    """A newcomer without a step may lack its data. A worker with a signal may have it alone."""

    def __init__(self, link: Link, state: TrainingState) -> None:
        self._link, self._state = link, state
        self.has_stepped = False
        self.got_state = False
        """A peer has once sent it the state."""
        self._doubt = ""
        """Why it may have completed this world's block too early."""
        self._count = 0

    @property
    def is_idle_newcomer(self) -> bool:
        """One that has skipped `restore` knows from the other ranks that the script has steps."""
        is_new = self.got_state or not self._state.has_begun
        return is_new and self._link.counts_steps and not self.has_stepped

    def note_end(self, error: BaseException | None) -> None:
        """A newcomer without data counts all epochs at once. Nobody may get or save that state."""
        if self._link.must_stop or not (self.is_idle_newcomer and self._state.has_replica):
            return
        has_failed = isinstance(error, Exception) and not is_collective_error(error)
        if error is None or is_success(error) or (has_failed and self._link.laps.has_moved):
            self._state.version = TORN

    def note_completion(self) -> None:
        stay = self._link.stay
        if (self.is_idle_newcomer or stay.joins_training) and not stay.all_steps:
            log.warning("rdzv: %s", PREMATURE)
            self._doubt, stay.doubted_at = LEFT_IDLE, time.monotonic()
        elif self._link.signals.any:
            self._doubt, stay.doubted_at = LEFT_ON_SIGNAL, time.monotonic()
            self._state.is_doubted = True

    def leave_if_proved(self, stay: Stay) -> None:
        """Call this in the next world. A restart would not help, and a failure may end the job."""
        doubt, self._doubt = self._doubt, ""
        if not (doubt and stay.retries):
            return
        self._count += 1
        if self._count >= EARLY_ENDS_MAX:
            self._link.leave(doubt)
            self._link.pause(for_good=True)
