"""Lets a worker leave the large transfers with which a world begins.

If a connection breaks in the middle of a message, gloo forgets who waits for that message. So these
transfers run in the background, and the worker waits only while the world lasts.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
import torch.distributed as dist
from torch._utils import _flatten_dense_tensors, _unflatten_dense_tensors
from torch.distributed import utils

from rdzv.torch.inprocess.worker.link import Link
from rdzv.torch.inprocess.worker.stay import WorldEnded

LOOK_MIN_S, LOOK_MAX_S, LOOK_SHARE = 0.0001, 0.05, 1 / 16
"""The pause between two looks at a transfer is this share of its age, which bounds the delay."""


class Transfers:
    """Serves one worker. `device` is a GPU if it uses NCCL, which has an abort instead."""

    def __init__(self, link: Link, device: torch.device) -> None:
        self._link, self._is_gloo = link, device.type == "cpu"
        self._unfinished: list[tuple[dist.Work, dist.ProcessGroup]] = []
        """A group must outlive its work, because its destructor would wait for that."""

    def run(self, collective: Callable[..., Any], *args: object) -> None:
        """Run a collective of the default group. It may go on writing after `WorldEnded`."""
        if self._is_gloo:
            self._unfinished = [one for one in self._unfinished if not one[0].is_completed()]
            self._await(collective(*args, async_op=True), dist.group.WORLD)
        else:
            collective(*args)

    @contextlib.contextmanager
    def serving_ddp(self) -> Iterator[None]:
        """Take over the broadcast of the weights in DDP's constructor."""
        original = utils._sync_params_and_buffers

        def broadcast(group: Any, tensors: list[torch.Tensor], size: int, source: int) -> None:
            is_ours = self._is_gloo and not self._link.closed and group.size() > 1
            if is_ours and tensors and all(one.is_cpu for one in tensors):
                _without_signals(lambda: self._broadcast_buckets(group, tensors, size, source))
            else:
                original(group, tensors, size, source)

        vars(utils)["_sync_params_and_buffers"] = broadcast
        try:
            yield
        finally:
            vars(utils)["_sync_params_and_buffers"] = original

    def _broadcast_buckets(
        self, group: dist.ProcessGroup, tensors: list[torch.Tensor], size: int, source: int
    ) -> None:
        """Send the same messages as torch does."""
        options, receives = dist.BroadcastOptions(), group.rank() != source
        options.rootRank = source
        for indices in dist._compute_bucket_assignment_by_size(tensors, [size])[0]:
            bucket = [tensors[index] for index in indices]
            flat = _flatten_dense_tensors(bucket)
            if receives and len(bucket) == 1:  # A late message must not reach the weights.
                flat = torch.empty_like(flat)
            self._await(group.broadcast([flat], options), group)
            for own, sent in zip(bucket, _unflatten_dense_tensors(flat, bucket), strict=True):
                if receives and sent.numel():
                    own.copy_(sent)

    def _await(self, work: dist.Work, group: dist.ProcessGroup) -> None:
        stay, began = self._link.stay, time.monotonic()
        try:
            while not work.is_completed():
                if stay.over:
                    raise WorldEnded(stay.over)
                time.sleep(min(LOOK_MIN_S + LOOK_SHARE * (time.monotonic() - began), LOOK_MAX_S))
        except BaseException:
            self._unfinished.append((work, group))
            raise
        work.wait()


def _without_signals(call: Callable[[], None]) -> None:
    """Let signal handlers wait for a call, as they do for torch's own broadcast.

    Ctrl-C would otherwise stop the ranks at different buckets, and their last save would hang.
    """
    if threading.current_thread() is not threading.main_thread():  # No handler runs there.
        call()
        return
    done: torch.futures.Future[None] = torch.futures.Future()
    with ThreadPoolExecutor(1, "rdzv-transfer") as thread:
        outcome = thread.submit(torch.inference_mode(torch.is_inference_mode_enabled())(call))
        outcome.add_done_callback(lambda _: done.set_result(None))
        done.wait()  # Python's own waits would run the handlers.
    outcome.result()
