"""Decides whether a worker is elastic, restarts like any other, or must not train at all."""

import contextlib
import fcntl
import inspect
import logging
import os
import threading

import torch
import torch.distributed as dist

from rdzv import worker
from rdzv.children import require_main_guard
from rdzv.torch import logs
from rdzv.torch.inprocess import channel
from rdzv.torch.inprocess.worker.abrupt_exit import exit_without_cleanup
from rdzv.torch.inprocess.worker.link import Link

log = logging.getLogger("rdzv")


def connect(backend: str) -> Link | None:
    """Connect to the agent, or return None if this worker must be restarted like any other."""
    require_main_guard("elastic()")
    if worker.is_elastic:
        raise RuntimeError(
            "a process can have only one elastic loop, because a newcomer could not tell which "
            "one the others are in. Keep the phase of the training in a dict"
        )
    if not (address := os.environ.get(channel.VARIABLE)):
        return None
    worker.is_elastic = True
    os.environ[channel.VARIABLE] = ""  # A job that it starts is not the agent's.
    logs.set_up()
    if foreign := worker.foreign_agent(os.environ):
        log.warning("rdzv: every change will restart the workers: %s", foreign)
        return None
    obstacle = _obstacle(backend)
    if not obstacle:
        try:
            return Link(address, backend)
        except OSError as error:
            obstacle = f"this worker cannot reach its torchrun agent ({error})"
    if is_agent_gone():  # It would train on beside the job, and save.
        exit_without_cleanup("its torchrun agent is gone")
    if not os.environ[worker.FENCE]:  # It has no place in the job, and would train alone.
        exit_without_cleanup(f"{obstacle}. If it is meant to restart, use --rdzv-conf=elastic=no")
    if has_agent_moved_on():
        exit_without_cleanup("its torchrun agent has replaced it")
    log.warning(
        "rdzv[%s] every change will restart the workers: %s", os.environ[worker.RUN], obstacle
    )
    return None


def _obstacle(backend: str) -> str:
    names = {one.rpartition(":")[2] for one in backend.split(",")}
    if "nccl" in names and _nccl_means_nccl2():
        return (
            f"`nccl` means nccl2 in this torch {torch.__version__}, and elastic() cannot safely "
            "abort that. Use torch 2.15 with TORCH_DIST_USE_NCCL2=0"
        )
    if unknown := names - {"gloo", "nccl"}:
        return f"elastic() cannot safely abort the backend {unknown.pop()}"
    if not inspect.isbuiltin(threading.get_ident):
        return "elastic() needs real threads, and gevent or eventlet has replaced them"
    return ""


def _nccl_means_nccl2() -> bool:
    """It is the default of torch 2.15, and 2.16 has no other implementation."""
    with contextlib.suppress(AttributeError, KeyError):
        dist.Backend._ensure_backend_registered("nccl")
        return "nccl2" in dist.Backend._plugins["NCCL"].creator_fn.__name__
    return False


def is_agent_gone() -> bool:
    """An agent locks its token file. A worker in a container of its own may not see that file."""
    path, link = _token_paths()
    try:
        with worker.open_token(path, link) as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:  # The next agent removes the files of dead ones.
        return os.path.isdir(os.path.dirname(path))
    except OSError:
        return False
    return True


def has_agent_moved_on() -> bool:
    """A restart misses a worker that a wrapper such as `timeout` has put into its own group."""
    with contextlib.suppress(OSError):
        return worker.read_fence_and_token(*_token_paths())[0] != os.environ[worker.FENCE]
    return False


def _token_paths() -> tuple[str, str]:
    return os.environ.get(worker.TOKEN_FILE, ""), os.environ.get(worker.TOKEN_LINK, "")
