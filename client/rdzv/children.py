"""Looks after the children of multiprocessing, which import the main file and keep old variables.

Each child imports this module, so it must not need torch.
"""

import multiprocessing
import os
from collections.abc import Callable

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


def require_main_guard(what: str) -> None:
    """Raise if a child is importing the main file. It would join the job in its parent's name."""
    if is_importing_main():
        raise RuntimeError(
            f"{what} was reached while a child process, such as a DataLoader's, imported the main "
            'file. Put the training below `if __name__ == "__main__":`'
        )


class _Variables:
    def __init__(self, read: Read) -> None:
        self._read = read

    def __reduce__(self) -> tuple[object, ...]:
        return _adopt, (self._read(),)


def _adopt(variables: dict[str, str]) -> None:
    os.environ.update(variables)
