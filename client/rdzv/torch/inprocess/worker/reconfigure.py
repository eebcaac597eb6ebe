"""The rendezvous for `torch.distributed._reconfigure`, which keeps the group object.

    dist.init_process_group(
        "gloo", store=reconfigure_store(), rank=0, world_size=1, enable_reconfigure=True
    )
    uuid, handles = rendezvous_reconfigure(dist._get_reconfigure_handle())
    dist._reconfigure(uuid, handles).wait()  # Repeat both lines for each new world.

This provides membership only. The script itself brings newcomers up to date.
"""

import atexit
import functools
import hashlib
import os
import secrets
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from rdzv import arguments, worker
from rdzv.torch.inprocess.channel import Did
from rdzv.torch.inprocess.patience import RETRIES_MAX
from rdzv.torch.inprocess.worker import startup
from rdzv.torch.inprocess.worker.connect import connect
from rdzv.torch.inprocess.worker.groups import Groups, cut_connections, open_store
from rdzv.torch.inprocess.worker.link import Link

startup.prepare()


class _CurrentStore(dist.Store):
    """Forwards to the store of the current world."""

    def __init__(self) -> None:
        super().__init__()
        self.target = dist.HashStore()

    def set(self, *args: Any) -> None:
        self.target.set(*args)

    def get(self, key: str) -> bytes:
        return self.target.get(key)

    def add(self, *args: Any) -> int:
        return self.target.add(*args)

    def compare_set(self, *args: Any) -> bytes:
        return self.target.compare_set(*args)

    def check(self, keys: list[str]) -> bool:
        return self.target.check(keys)

    def wait(self, *args: Any) -> None:
        self.target.wait(*args)

    def clone(self) -> _CurrentStore:
        return self


@functools.cache
def reconfigure_store() -> dist.Store:
    """Return the store for a reconfigurable group. torch's own would die with the first rank 0."""
    return _CurrentStore()


def reconfigure_needed() -> bool:
    """Return True if this worker has no current world. Call it once in each step.

    A rank that is alone gets no other sign, and the calls show that a world has worked.
    """
    stay = _attach().stay
    stay.own_steps += 1
    return bool(stay.over)


def rendezvous_reconfigure(
    handle: str, timeout: timedelta = dist.default_pg_timeout
) -> tuple[int, list[str]]:
    """Wait for the next world, and return the arguments of `_reconfigure` for the default group.

    A call ends the current world for all ranks. When nodes come or go, its collectives raise.

    Args:
        handle: The result of `torch.distributed._get_reconfigure_handle()`.
        timeout: How long to wait for the handles of the other ranks.
    """
    arguments.instance(handle, str, "handle")
    link = _attach()
    if link.stay.number < 0:
        # New groups have equal handles. One that has been configured has its uuid in it.
        dist._reconfigure(secrets.randbits(62), [handle]).wait()
        handle = dist._get_reconfigure_handle()
    reason = "the script asked for a new world"
    while link.stay.retries < RETRIES_MAX:
        link.break_world(reason, link.stay)
        link.pause()
        cut_connections()
        try:
            return _exchange(link, handle, timeout)
        except dist.DistError as error:
            reason = str(error)
    raise dist.DistNetworkError(f"{RETRIES_MAX} worlds in a row have failed: {reason}")


@functools.cache
def _attach() -> Link:
    if not reconfigure_store.cache_info().currsize:
        raise ValueError("create the process group with store=rdzv.torch.reconfigure_store()")
    if dist.get_backend() != "gloo":
        raise ValueError("only gloo can be interrupted without a guard; use elastic() for NCCL")
    link = connect("gloo")
    if link is None:
        raise ValueError("rendezvous_reconfigure needs torchrun --rdzv-backend=rdzv")
    groups = Groups(link, "gloo", torch.device("cpu"), dist.default_pg_timeout)
    link.attach()

    @atexit.register
    def detach() -> None:
        link.tell(Did.EXIT)
        link.close()
        groups.join()

    return link


def _exchange(link: Link, handle: str, timeout: timedelta) -> tuple[int, list[str]]:
    store = reconfigure_store().target = open_store(link.enter(), timeout)
    ranks = range(int(os.environ["WORLD_SIZE"]))
    store.set(f"rdzv/handle/{os.environ['RANK']}", handle)
    handles = store.multi_get([f"rdzv/handle/{rank}" for rank in ranks])
    # `_reconfigure` does not update this table, which broadcasts and new groups use.
    c10d._world.pg_group_ranks[dist.group.WORLD] = {rank: rank for rank in ranks}
    link.restore_handlers()
    link.tell(Did.RESTORE)
    uuid = hashlib.sha256(os.environ[worker.FENCE].encode()).digest()[:7]
    return int.from_bytes(uuid, "big"), [one.decode() for one in handles]
