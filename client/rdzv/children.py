"""Gives children of multiprocessing the current variables. A fork server keeps those of its start.

Each child imports this module, so it must not need torch.
"""

import multiprocessing
import os
from collections.abc import Callable

Read = Callable[[], dict[str, str]]


def pass_on(subject: str, read: Read) -> None:
    """Have each later child set the variables that `read` returns when that child is started."""
    # multiprocessing pickles the parent's `_config` for each child.
    getattr(multiprocessing.current_process(), "_config", {})[f"rdzv_{subject}"] = _Variables(read)


class _Variables:
    def __init__(self, read: Read) -> None:
        self._read = read

    def __reduce__(self) -> tuple[object, ...]:
        return _adopt, (self._read(),)


def _adopt(variables: dict[str, str]) -> None:
    os.environ.update(variables)
