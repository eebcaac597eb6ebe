"""Proves that a worker has left the block too early, by the number of its collectives.

A newcomer without a step may lack its data, or have come during the last save. A worker that got a
signal may have stopped alone, or with all. Only in the first cases do the others go on calling.
That must be proved even if it exits: NCCL may not notice, and a child may keep gloo's sockets open.
"""

import contextlib
import math
import time
import weakref
import zlib
from collections.abc import Mapping

import torch
from torch.distributed import distributed_c10d as c10d

from rdzv.torch.inprocess.channel import Tally
from rdzv.torch.inprocess.patches.checkpoints import is_any_save_under_way
from rdzv.torch.inprocess.worker.link import Link
from rdzv.torch.inprocess.worker.stay import Stay

DEFAULT = -1
"""The key of the default group. That of any other is a checksum."""

SETTLE_S = 1.0
"""A save in the background still has collectives to call. Its thread shows within this time."""


def tally(backend: str = "") -> Tally:
    return _counts(_open_groups(backend))


def remember_groups(stay: Stay) -> None:
    """DDP and a mesh keep their groups open even if the script destroys them."""
    stay.groups = weakref.WeakValueDictionary(_open_groups(""))


def _open_groups(backend: str) -> dict[int, c10d.ProcessGroup]:
    """The groups of one split share a name, so their ranks are part of the key."""
    groups = {}
    for group, (backends, _) in list(c10d._world.pg_map.items()):
        with contextlib.suppress(KeyError, RuntimeError):  # It is half built.
            key = repr((group.group_name, list(c10d._world.pg_group_ranks[group])))
            number = DEFAULT if group is c10d._world.default_pg else zlib.crc32(key.encode())
            if backend in backends:
                groups[number] = group
    return groups


def _counts(groups: Mapping[int, c10d.ProcessGroup]) -> Tally:
    counts = {}
    for number, group in groups.items():
        with contextlib.suppress(RuntimeError):  # Its backend does not count.
            counts[number] = _count(group)
    return counts


def _count(group: c10d.ProcessGroup) -> int:
    try:
        return group._get_sequence_number_for_group()
    except RuntimeError:  # torch may give a group of "cpu:gloo" no default backend.
        return group._get_backend(torch.device("cpu"))._get_sequence_number_for_group()


def report_tally(link: Link, stay: Stay) -> None:
    if not is_any_save_under_way():
        stay.doubted_at = math.inf
        link.tell_tally(stay, tally() or _counts(stay.groups))


def report_if_doubted(link: Link, stay: Stay) -> None:
    """The caller must ask again and again."""
    if time.monotonic() >= stay.doubted_at + SETTLE_S:
        report_tally(link, stay)


def break_if_ahead(link: Link, stay: Stay, backend: str) -> None:
    """Compare the groups of this backend, or all groups."""
    own = tally(backend)
    for peer in stay.early_peers:
        if any(own.get(group, 0) > count for group, count in peer.tally.items()):
            link.break_world(f"{peer.text} has left the loop too early", stay)
            return
