"""Lets other modules see the script wrap a model in DDP or load its state, and see DDP fail.

torch's own hooks would not do. They are pickled with a model, or make torch compile it again.
"""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch._dynamo.eval_frame import skip_code
from torch.distributed.algorithms.join import Join
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

AROUND_DDP: list[Callable[[Module, bool], contextlib.AbstractContextManager[object]]] = []
"""Each gets the model and `find_unused_parameters`. The constructor runs inside what it returns."""

AROUND_LOAD: list[Callable[[Module], contextlib.AbstractContextManager[object]]] = []

COMMUNICATING = (
    (torch.autograd, "_engine_run_backward"),
    (Join, "notify_join_context"),
    (DistributedDataParallel, "_sync_buffers"),
    (torch.distributed.Reducer, "_rebuild_buckets"),
)
"""The functions in which a step of DDP waits for other ranks."""

ON_ERROR: list[Callable[[RuntimeError], None]] = []
"""Each gets the errors of those functions, and may raise another one instead."""


@functools.cache
def watch_models() -> None:
    create, load = DistributedDataParallel.__init__, Module.load_state_dict

    @functools.wraps(create)
    def watched(wrapper: DistributedDataParallel, module: Any, *args: Any, **kwargs: Any) -> None:
        with contextlib.ExitStack() as stack:
            for watcher in AROUND_DDP:
                stack.enter_context(watcher(module, bool(kwargs.get("find_unused_parameters"))))
            create(wrapper, module, *args, **kwargs)

    @functools.wraps(load)
    def watched_load(module: Module, *args: Any, **kwargs: Any) -> Any:
        with contextlib.ExitStack() as stack:
            for watcher in AROUND_LOAD:
                stack.enter_context(watcher(module))
            return load(module, *args, **kwargs)

    DistributedDataParallel.__init__, Module.load_state_dict = watched, watched_load
    for owner, name in COMMUNICATING:
        _watch_errors(owner, name)


@functools.cache
def watch_waits() -> None:
    """Give the wait for a handle or a future a frame, which shows where its thread sleeps."""
    work: Any = torch.distributed.Work
    future: Any = torch._C.Future
    of_work, of_future = work.wait, future.wait

    def wait(self: Any, *args: Any, **kwargs: Any) -> Any:
        return of_work(self, *args, **kwargs)

    def wait_for_future(self: Any) -> Any:
        return of_future(self)

    skip_code(wait.__code__)
    skip_code(wait_for_future.__code__)
    work.wait, future.wait = wait, wait_for_future


@functools.cache
def watch_messages() -> threading.Event:
    """The result is set once this process has begun a message between two ranks."""
    seen = threading.Event()

    def watch(name: str) -> None:
        method = getattr(torch.distributed.ProcessGroup, name)

        def watched(*args: Any, **kwargs: Any) -> Any:
            if not seen.is_set():
                seen.set()
            return method(*args, **kwargs)

        skip_code(watched.__code__)
        setattr(torch.distributed.ProcessGroup, name, watched)

    for name in ("send", "recv", "recv_anysource", "monitored_barrier"):
        watch(name)
    return seen


def _watch_errors(owner: object, name: str) -> None:
    function = getattr(owner, name)

    def watched(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except RuntimeError as error:
            for watcher in ON_ERROR:
                watcher(error)
            raise

    skip_code(watched.__code__)  # `torch.compiler.disable` would raise in an export.
    is_static = isinstance(vars(owner)[name], staticmethod)
    setattr(owner, name, staticmethod(watched) if is_static else watched)


@contextlib.contextmanager
def watching[T](watchers: list[T], watcher: T) -> Iterator[None]:
    watchers.append(watcher)
    try:
        yield
    finally:
        watchers.remove(watcher)
