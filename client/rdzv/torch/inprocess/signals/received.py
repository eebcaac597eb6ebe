"""Remembers the signals that have reached a worker, and whether torchrun has sent them."""

import signal

PASSED_ON = {signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2}
"""torchrun may stop its workers with one of these in place of SIGTERM."""


class ReceivedSignals:
    """The agent announces a stop before it passes a signal on. But the order and the signal take
    different ways, so the worker may read the signal first.
    """

    def __init__(self) -> None:
        self.any = False
        """Any signal has arrived with which people ask a script to save and stop."""
        self.sigterms = 0
        self.passed_on = False
        """torchrun has passed another signal on, and sends no SIGTERM before it kills."""
        self._interrupted = self._agent_stops = self._may_be_ahead = False

    @property
    def ask_to_stop(self) -> bool:
        """True if a signal other than SIGTERM may have made the script end its steps."""
        return self._interrupted or self.passed_on

    def note(self, numbers: bytes) -> None:
        self.any |= not {signal.SIGTERM, *PASSED_ON}.isdisjoint(numbers)
        self.sigterms += numbers.count(signal.SIGTERM)
        self._interrupted |= signal.SIGINT in numbers
        self._may_be_ahead |= not PASSED_ON.isdisjoint(numbers)
        self.passed_on |= self._agent_stops and self._may_be_ahead

    def note_stop(self) -> None:
        """The agent has announced that it passes a signal on."""
        self._agent_stops = True
        self.passed_on |= self._may_be_ahead

    def note_no_orders(self) -> None:
        """All orders have been read, so no later one explains the signals so far."""
        self._may_be_ahead = False
