"""Lets a worker leave `new_group`. gloo cannot be interrupted while it waits for a peer to connect.

So the group is created in a thread, which is left behind if that peer has died.
"""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from rdzv.torch.inprocess.patches.threads import ABANDON_S, abandon

_PARAMETERS = "group_size", "group_rank", "global_ranks_in_group", "backend"


class Subgroups:
    """Serves the groups that a script or its mesh creates in a world."""

    def __init__(self) -> None:
        self._waits: set[torch.futures.Future[None]] = set()

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        original = c10d._new_process_group_helper

        @functools.wraps(original)
        def create(*args: Any, **kwargs: Any) -> Any:
            call = functools.partial(original, *args, **kwargs)
            given = dict(zip(_PARAMETERS, args, strict=False)) | kwargs
            backend = str(given.get("backend"))
            waits = given.get("group_size", 0) > 1 and "gloo" in backend and "nccl" not in backend
            return self._in_thread(call) if waits else call()

        vars(c10d)["_new_process_group_helper"] = create
        try:
            yield
        finally:
            vars(c10d)["_new_process_group_helper"] = original

    def abort(self) -> None:
        """End all waits. Another thread calls this."""
        for wait in list(self._waits):
            _end(wait)

    def _in_thread(self, call: Callable[[], object]) -> object:
        outcome: Future[object] = Future()
        wait: torch.futures.Future[None] = torch.futures.Future()

        def work() -> None:
            try:
                outcome.set_result(call())
            except BaseException as error:  # noqa: BLE001 (the caller raises it, unless it has left)
                outcome.set_exception(error)
            _end(wait)

        thread = threading.Thread(target=work, name="rdzv-group", daemon=True)
        self._waits.add(wait)
        try:
            thread.start()
            wait.wait()  # Python's own waits would run signal handlers, and gloo's does not.
            thread.join(ABANDON_S)
        finally:
            self._waits.remove(wait)
            if is_left := not outcome.done():
                abandon(thread)
        if is_left:
            raise dist.DistNetworkError("the world has ended while a new group waited for a rank")
        return outcome.result()


def _end(wait: torch.futures.Future[None]) -> None:
    with contextlib.suppress(RuntimeError):  # It has ended already.
        wait.set_result(None)
