"""Proves that a newcomer has left the block too early, by the number of its collectives.

It may have completed the block without a step because it lacks its data, or because it has come
during the last save. Only in the first case does another rank begin a collective that it has not.
"""

import contextlib
import math
import time
import zlib

from torch.distributed import distributed_c10d as c10d

from rdzv.torch.inprocess.channel import Order, Tally
from rdzv.torch.inprocess.patches.checkpoints import is_any_save_under_way
from rdzv.torch.inprocess.worker.link import Link, Stay

SETTLE_S = 1.0
"""A save in the background still has collectives to call. Its thread shows within this time."""


def tally() -> Tally:
    """The groups of one split share a name, so their ranks are part of the key."""
    counts = {}
    for group in list(c10d._world.pg_map):
        with contextlib.suppress(KeyError, RuntimeError):  # It is half built, or does not count.
            key = repr((group.group_name, list(c10d._world.pg_group_ranks[group])))
            counts[zlib.crc32(key.encode())] = group._get_sequence_number_for_group()
    return counts


def report_if_idle(link: Link, stay: Stay) -> None:
    """Do the newcomer's part. The caller must ask again and again."""
    if time.monotonic() >= stay.idle_since + SETTLE_S and not is_any_save_under_way():
        stay.idle_since = math.inf
        link.tell_idle(stay, tally())


def break_if_ahead(link: Link, stay: Stay, idle: Order) -> None:
    """gloo also counts messages between two ranks, so there the worker must be waiting, too."""
    own = tally()
    if any(own.get(group, 0) > count for group, count in idle.tally.items()):
        link.break_world(f"{idle.text} has completed the block without a step", stay)
