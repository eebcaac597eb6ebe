"""Takes the script's signal handlers away while its worker has no state that it may save."""

import contextlib
import signal
import threading
from typing import Any

from rdzv.torch.inprocess.signals import sigterm
from rdzv.torch.inprocess.signals.warm_up import (
    ONLY_IF_HANDLED,
    WITHOUT_CLEANUP,
    is_from_script,
    unguarded,
)


def is_handled_in_c(number: int) -> bool:
    """Python cannot restore a handler that it does not know, such as faulthandler's."""
    with contextlib.suppress(OSError), open("/proc/self/status", "rb") as status:
        caught = next((int(one.split()[1], 16) for one in status if one.startswith(b"SigCgt:")), 0)
        return bool(caught >> (number - 1) & 1) and not callable(signal.getsignal(number))
    return False


class Handlers:
    """The script's handlers. Python lets only the main thread change them."""

    def __init__(self) -> None:
        self._muted: dict[int, Any] = {}

    @property
    def are_muted(self) -> bool:
        return bool(self._muted)

    def mute(self) -> None:
        if not self._muted and threading.current_thread() is threading.main_thread():
            self._muted = {
                one: unguarded(sigterm.install(one, how))
                for one, how in WITHOUT_CLEANUP.items()
                if how is signal.SIG_DFL or not is_handled_in_c(one)
                if one not in ONLY_IF_HANDLED or is_from_script(signal.getsignal(one))
            }

    def mute_if_any(self) -> None:
        """Leave a script without handlers as it is."""
        others = (signal.getsignal(one) for one in WITHOUT_CLEANUP if one != signal.SIGTERM)
        if sigterm.has_handler() or any(map(is_from_script, others)):
            self.mute()

    def unmute(self, *, keep_stand_in: bool) -> None:
        """Give them back, except where the script has installed another one since."""
        while self._muted:
            number, handler = self._muted.popitem()
            if signal.getsignal(number) is WITHOUT_CLEANUP[signal.Signals(number)]:
                is_stale = handler is sigterm.stand_in and not keep_stand_in
                sigterm.install(number, signal.SIG_DFL if is_stale else handler or signal.SIG_DFL)
