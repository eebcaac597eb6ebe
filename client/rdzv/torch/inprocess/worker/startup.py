"""Prepares a worker as soon as its script imports `elastic`.

A script may load its data for minutes before it reaches the loop, and wrap its model meanwhile.
"""

import functools
import multiprocessing.util
import os
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from rdzv import worker
from rdzv.children import advise_main_guard, is_importing_main
from rdzv.torch.inprocess import channel
from rdzv.torch.inprocess.patches.compiled import watch_compiler
from rdzv.torch.inprocess.patches.fork_server import is_fork_server, protect_fork_server
from rdzv.torch.inprocess.patches.wrapping import watch_models
from rdzv.torch.inprocess.signals.warm_up import guard_handlers

inherited_groups: list[dist.ProcessGroup] = []
"""A fork has copied these groups without their threads. To destroy one would hang."""


@functools.cache
def prepare() -> None:
    """Prepare this process, and the workers that it may fork. Only the first call has an effect."""
    _watch_script()
    if channel.VARIABLE in os.environ and is_importing_main():
        _watch_helper()
    multiprocessing.util.register_after_fork(prepare, _prepare_child)


def _watch_script() -> None:
    if os.environ.get(channel.VARIABLE):
        guard_handlers()
        protect_fork_server()  # The script may use a loader before its loop.
        watch_compiler()
        watch_models()


def _watch_helper() -> None:
    """A worker's child runs the top of the script, with a model that is never trained."""
    # Before the loop it is guarded already. Any other child lives on, and needs its handlers.
    if is_fork_server() and not os.environ[channel.VARIABLE]:
        guard_handlers()
    meet = vars(c10d)["rendezvous"]

    def warn_and_meet(*args: Any, **kwargs: Any) -> Any:
        if is_importing_main():  # It may work, and otherwise torch's error hides the cause.
            advise_main_guard("init_process_group()")
        return meet(*args, **kwargs)

    vars(c10d)["rendezvous"] = warn_and_meet


def _prepare_child(_: object) -> None:
    """A launcher that forks its workers has imported `elastic` before they had an agent."""
    parent = multiprocessing.parent_process()
    in_agent = os.environ.get(worker.TOKEN_LINK, "")  # This path names the agent's process.
    if parent is not None and in_agent.startswith(f"/proc/{parent.pid}/"):
        inherited_groups.extend(c10d._world.pg_map)
        _watch_script()
