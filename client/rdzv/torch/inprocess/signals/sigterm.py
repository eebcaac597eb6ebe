"""Stands in for SIGTERM's default action, which would kill a worker in the middle of a step.

The script must not see the stand-in. Many handlers call their predecessor if there is one, and
nothing tells us whether they then expect to end or to go on. So `signal` shows it as `SIG_DFL`.
"""

import signal
from types import FrameType
from typing import Any, Protocol

TERMINATED = 128 + signal.SIGTERM

SENDERS = frozenset(("kill", "killpg", "pthread_kill", "raise_signal"))
"""Python does not tell a handler who has sent its signal. But a thread's own signal interrupts the
function that has called one of these.
"""

install, installed = signal.signal, signal.getsignal
"""The functions that hide nothing."""


class Listener(Protocol):
    """Only the main thread calls these."""

    def note_sigterm(self, *, is_own: bool) -> None:
        """The stand-in has got a signal, perhaps from the script itself."""

    def read_signals(self) -> None:
        """The stand-in returns now. The signals so far were the script's to handle."""


_listener: Listener | None = None


def stand_in(number: int, frame: FrameType | None) -> None:
    """Keep the process alive. The link's thread learns of the signal through a socket."""
    if installed(number) is not stand_in:  # A later handler asks for the default action.
        raise SystemExit(TERMINATED)
    if _listener is not None:
        _listener.note_sigterm(is_own=bool(frame and SENDERS.intersection(frame.f_code.co_names)))


def is_unhandled() -> bool:
    return installed(signal.SIGTERM) is stand_in


def has_handler() -> bool:
    """Return True if the script handles or ignores the signal."""
    return installed(signal.SIGTERM) not in (stand_in, signal.SIG_DFL)


def begin(listener: Listener) -> None:
    """Replace the default action."""
    global _listener
    _listener = listener
    signal.signal, signal.getsignal = _signal, _getsignal
    if installed(signal.SIGTERM) is signal.SIG_DFL:
        install(signal.SIGTERM, stand_in)


def end(*, keep_handler: bool) -> None:
    global _listener
    _listener = None
    if signal.signal is _signal:
        signal.signal, signal.getsignal = install, installed
    if not keep_handler and is_unhandled():
        install(signal.SIGTERM, signal.SIG_DFL)


def _signal(signalnum: int, handler: Any) -> Any:
    if _listener is not None and signalnum == signal.SIGTERM and handler is signal.SIG_DFL:
        _listener.read_signals()
        handler = stand_in
    return _shown(install(signalnum, handler))


def _getsignal(signalnum: int) -> Any:
    return _shown(installed(signalnum))


def _shown(handler: Any) -> Any:
    return signal.SIG_DFL if handler is stand_in else handler
