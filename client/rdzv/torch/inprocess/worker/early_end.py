"""Judges a worker that ends its block while the other ranks may be training on."""

import logging
import time

from rdzv.exits import is_success
from rdzv.torch.inprocess.patience import EARLY_ENDS_MAX, LEFT_IDLE, LEFT_ON_SIGNAL, PREMATURE
from rdzv.torch.inprocess.worker.exchange import TORN, Doubt, TrainingState
from rdzv.torch.inprocess.worker.groups import is_collective_error
from rdzv.torch.inprocess.worker.link import Link
from rdzv.torch.inprocess.worker.stay import Stay
from rdzv.torch.inprocess.worker.tally import SETTLE_S

log = logging.getLogger("rdzv")


class EarlyEnds:
    """A worker without a step may lack its data. One with a signal may have got it alone."""

    def __init__(self, link: Link, state: TrainingState) -> None:
        self._link, self._state = link, state
        self.has_stepped = False
        self.got_state = False
        """A peer has once sent it the state."""
        self._doubt = ""
        """Why it may have completed this world's block too early."""
        self._doubted_at = 0.0
        self._count = 0

    @property
    def is_idle_newcomer(self) -> bool:
        """One that has skipped `restore` knows from the other ranks that the script has steps."""
        is_new = self.got_state or not self._state.has_begun
        return is_new and self._link.counts_steps and not self.has_stepped

    @property
    def _has_only_counted(self) -> bool:
        """This also shows missing data in the job's first world, where no rank is a newcomer."""
        return self._link.counts_steps and not self.has_stepped and self._link.laps.has_moved

    def note_end(self, error: BaseException | None) -> None:
        """A worker without data counts all epochs at once. Nobody may get or save that state."""
        if error is None:
            is_spoiled = self.is_idle_newcomer or self._has_only_counted
        elif isinstance(error, Exception) and not is_collective_error(error):
            is_spoiled = self.is_idle_newcomer and self._has_only_counted
        else:
            is_spoiled = self.is_idle_newcomer and is_success(error)
        if is_spoiled and self._state.has_replica and not self._link.must_stop:
            self._state.version = TORN
        if self._has_only_counted:  # It may have been in a last `barrier()`.
            self._state.doubt = max(self._state.doubt, Doubt.COUNTED)

    def note_completion(self) -> None:
        stay = self._link.stay
        if (self.is_idle_newcomer or stay.joins_training) and not stay.all_steps:
            log.warning("rdzv: %s", PREMATURE)
            self._doubt = LEFT_IDLE
        elif self._link.counts_steps and not self.has_stepped:  # An object may hide its counters.
            self._doubt = LEFT_IDLE
        elif self._link.signals.any:
            self._doubt = LEFT_ON_SIGNAL
        if self._doubt:
            self._state.doubt = Doubt.COMPLETED
            self._doubted_at = stay.doubted_at = time.monotonic()

    def leave_if_proved(self, stay: Stay) -> None:
        """Call this in the next world. A restart would not help, and a failure may end the job."""
        doubt, self._doubt = self._doubt, ""
        if not (doubt and stay.retries):
            return
        self._count += 1
        if self._count >= EARLY_ENDS_MAX:
            self._link.leave(doubt)
            self._link.pause(for_good=True)
        # A destroyed group ends a world at once, and the others' signals may be on their way.
        time.sleep(max(0.0, self._doubted_at + SETTLE_S - time.monotonic()))
