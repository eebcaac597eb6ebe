"""Lets a worker leave the large transfers with which a world begins.

If a connection breaks in the middle of a message, gloo forgets who waits for that message. So these
transfers run in the background, and the worker waits only while the world lasts.
"""

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch._utils import _flatten_dense_tensors, _unflatten_dense_tensors

from rdzv.torch.inprocess.link import Link, WorldEnded

LOOK_MIN_S, LOOK_MAX_S, LOOK_SHARE = 0.0001, 0.05, 1 / 16
"""The pause between two looks at a transfer is this share of its age, which bounds the delay."""


class Transfers:
    """Serves one worker. `device` is a GPU if it uses NCCL, which has an abort instead."""

    def __init__(self, link: Link, device: torch.device) -> None:
        self._link, self._is_gloo = link, device.type == "cpu"
        self._unfinished: dict[dist.Work, dist.ProcessGroup] = {}
        """A group must outlive its work, because its destructor would wait for that."""

    def run(self, collective: Callable[..., Any], *args: object) -> None:
        """Run a collective of the default group. It may go on writing after `WorldEnded`."""
        if self._is_gloo:
            self._await(collective(*args, async_op=True), dist.group.WORLD)
        else:
            collective(*args)

    @contextlib.contextmanager
    def wrapping(self, *_: object) -> Iterator[None]:
        """Take over the broadcast of the weights in DDP's constructor."""
        original = dist._broadcast_coalesced

        def broadcast(group: Any, tensors: list[torch.Tensor], size: int, source: int = 0) -> None:
            if self._is_gloo and not self._link.closed and all(one.is_cpu for one in tensors):
                self._broadcast_buckets(group, tensors, size, source)
            else:
                original(group, tensors, size, source)

        vars(dist)["_broadcast_coalesced"] = broadcast
        try:
            yield
        finally:
            vars(dist)["_broadcast_coalesced"] = original

    def _broadcast_buckets(
        self, group: dist.ProcessGroup, tensors: list[torch.Tensor], size: int, source: int
    ) -> None:
        """Send the same messages as torch does."""
        options = dist.BroadcastOptions()
        options.rootRank = source
        for indices in dist._compute_bucket_assignment_by_size(tensors, [size])[0]:
            bucket = [tensors[index] for index in indices]
            flat = _flatten_dense_tensors(bucket)
            if len(bucket) == 1:  # That is a view, and a late message must not reach the weights.
                flat = flat.clone()
            self._await(group.broadcast([flat], options), group)
            for own, sent in zip(bucket, _unflatten_dense_tensors(flat, bucket), strict=True):
                if sent.numel():
                    own.copy_(sent)

    def _await(self, work: dist.Work, group: dist.ProcessGroup) -> None:
        self._unfinished = {
            one: of for one, of in self._unfinished.items() if not one.is_completed()
        }
        self._unfinished[work] = group
        stay, began = self._link.stay, time.monotonic()
        while not work.is_completed():
            if stay.over:
                raise WorldEnded(stay.over)
            time.sleep(min(LOOK_MIN_S + LOOK_SHARE * (time.monotonic() - began), LOOK_MAX_S))
        del self._unfinished[work]
        work.wait()
