"""`init_method="rdzv://HOST:29500/RUN?min=2&max=4"`, for scripts that are started without torchrun.

    import rdzv.torch.init_method  # registers the scheme

    torch.distributed.init_process_group("gloo", init_method="rdzv://host:29500/llama?min=2&max=4")

Rank and world size come from the server. Importing this module registers the scheme with torch; the
package itself does not, since torchrun loads it for every job.
"""

import contextlib
import functools
import multiprocessing.util
import os
import sys
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from rdzv.blocking import Generation
from rdzv.children import require_main_guard
from rdzv.torch import logs
from rdzv.torch.exit_status import ExitWatch, why_it_ends
from rdzv.torch.node import ProcessNode
from rdzv.torch.url import SCHEME, InitUrl, parse

DEFAULT_TIMEOUT = timedelta(minutes=30)
"""torch's default for process groups."""

_nodes: dict[str, ProcessNode] = {}
"""The node for each run. It lives until the process ends or asks for another kind of world."""

_newest: ProcessNode | None = None

_exits = ExitWatch()
"""It starts at import, because `sys.exit(main())` looks the function up before `main` runs."""


def current_generation() -> Generation | None:
    """Return the generation of the last `init_process_group` with an `rdzv://` URL.

    It works like the result of `Client.join`. Its `ended` flag is set when a peer is lost or a new
    one wants to join.
    """
    return None if _newest is None else _newest.generation


def handler(
    url: str, timeout: timedelta = DEFAULT_TIMEOUT, **_: Any
) -> Iterator[tuple[dist.Store, int, int]]:
    """Yield the store, rank and world size. torch calls this for every `rdzv://` URL."""
    global _newest
    require_main_guard("rdzv://")
    logs.set_up()
    _forget_failed_inits()
    target = parse(url, os.environ)
    node = _nodes.get(target.run)
    if node is not None and _in_use() and _same_world(node, target):
        _newest = node
    else:
        node = _newest = _reuse_or_create(node, target)
        _exits.watch_child()
        node.rendezvous(timeout)
    generation, store = node.generation, node.store
    assert generation is not None, "a rendezvous without a generation"
    assert store is not None, "a rendezvous without a store"
    yield (store, generation.rank, generation.world_size)
    raise RuntimeError(f"{target.url}: call init_process_group again for a new rendezvous")


@functools.cache
def _forget_failed_inits() -> None:
    """torch names a group by a count that includes failed ones. A newcomer would use another name.

    It takes the name before it calls `handler`, and tells that of no later failure.
    """
    c10d = dist.distributed_c10d
    original = c10d._process_group_name

    def name(*args: Any, **kwargs: Any) -> Any:
        if not dist.is_initialized():
            c10d._world.group_count = 0
        return original(*args, **kwargs)

    vars(c10d)["_process_group_name"] = name


def _reuse_or_create(node: ProcessNode | None, target: InitUrl) -> ProcessNode:
    """Reuse the node if possible, so that the process keeps its place ahead of any spare."""
    changed = node is not None and not node.fits(target)
    if node is not None and not node.ended and not changed:
        node.retarget(target)
        return node
    if node is not None:
        node.end_before(target)
    made = _nodes[target.run] = ProcessNode(target, follows=changed)
    multiprocessing.util.Finalize(None, _at_exit, args=(os.getpid(), made), exitpriority=0)
    return made


def _same_world(node: ProcessNode, target: InitUrl) -> bool:
    """Return True if the generation can be shared, as between `init_rpc` and a process group."""
    generation = node.generation
    if generation is None or node.store is None or generation.over:
        return False
    fits = target.options["min_nodes"] <= generation.world_size <= target.options["max_nodes"]
    if not fits or target.rank not in (None, generation.rank):
        raise ValueError(
            f"{target.url}: this process is rank {generation.rank} of {generation.world_size} in "
            f"generation {generation.number} of that run already, "
            "which does not match the rank or size given here; use another run id"
        )
    return True


def _in_use() -> bool:
    """Return True if a process group or an RPC agent still uses the current generation."""
    rpc = sys.modules.get("torch.distributed.rpc.api")
    return dist.is_initialized() or (rpc is not None and rpc._is_current_rpc_agent_set())


def _at_exit(pid: int, node: ProcessNode) -> None:
    if pid == os.getpid():  # a forked child must not leave for its parent
        with contextlib.suppress(KeyboardInterrupt):  # Ctrl-C ends the wait for the server.
            node.end(*why_it_ends(_exits.pending(), _exits.escaped))


dist.register_rendezvous_handler(SCHEME, handler)
