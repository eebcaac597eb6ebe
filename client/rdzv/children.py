"""Looks after the children of multiprocessing, which import the main file and keep old variables.

Each child imports this module, so it must not need torch.
"""

import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable, Collection

Read = Callable[[], dict[str, str]]


def pass_on(subject: str, read: Read) -> None:
    """Have each later child set the variables that `read` returns when that child is started.

    A fork server would give it those of its own start.
    """
    # multiprocessing pickles the parent's `_config` for each child.
    getattr(multiprocessing.current_process(), "_config", {})[f"rdzv_{subject}"] = _Variables(read)


def is_importing_main() -> bool:
    """True while a fork server or a spawned child runs the top of the main file."""
    return getattr(multiprocessing.current_process(), "_inheriting", False)


def advise_main_guard(what: str) -> None:
    """Write to stderr, since a child may have no logging yet."""
    sys.stderr.write(
        f"rdzv: {what} was reached while a child process, such as a DataLoader's, imported the "
        'main file. Put that call and the training below `if __name__ == "__main__":`\n'
    )
    sys.stderr.flush()


def require_main_guard(what: str) -> None:
    """End a child that is importing the main file. It would join the job in its parent's name.

    After an exception, the script's `finally` block would save an untrained model.
    """
    if is_importing_main():
        try:
            advise_main_guard(what)
        finally:
            os._exit(1)


def block_during_forks(signals: Collection[int]) -> None:
    """Hold these signals back until the fork handlers registered so far have run in the child."""
    before = threading.local()

    def block() -> None:
        before.mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)

    def restore() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, before.mask)

    os.register_at_fork(before=block, after_in_parent=restore, after_in_child=restore)


class _Variables:
    def __init__(self, read: Read) -> None:
        self._read = read

    def __reduce__(self) -> tuple[object, ...]:
        return _adopt, (self._read(),)


def _adopt(variables: dict[str, str]) -> None:
    os.environ.update(variables)
