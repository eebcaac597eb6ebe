"""A DDP object outlives a world, but its reducer belongs to one process group."""

from typing import NoReturn

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from rdzv.torch.inprocess.state.heap import instances


def renew_reducer(wrapper: DistributedDataParallel) -> None:
    hooks, wrapper._comm_hooks = wrapper._comm_hooks, []
    vars(wrapper).pop("_sync_buffers", None)
    wrapper.__setstate__({
        "require_forward_param_sync": True,
        "require_backward_grad_sync": True,
        "_has_rebuilt_buckets": False,
        "_static_graph_delay_allreduce_enqueued": False,
    })  # fmt: skip
    for hook, state in hooks:
        wrapper.register_comm_hook(None if state is None else dist.group.WORLD, hook)


def reduced_by(wrapper: DistributedDataParallel) -> list[torch.Tensor]:
    """Return the parameters that were trainable when a model was wrapped."""
    parameters = list(wrapper.parameters())
    reducer = vars(wrapper).get("reducer")
    if all(one.requires_grad for one in parameters) or not isinstance(reducer, dist.Reducer):
        return [one for one in parameters if one.requires_grad]
    # This briefly takes as much memory as the gradients.
    return [one for bucket in reducer._get_zeros_like_grad_buckets() for one in bucket.parameters()]


def in_buckets() -> set[torch.Tensor]:
    """Return the parameters of this world's DDP objects, whether the script passed those or not."""
    found = instances(DistributedDataParallel)
    live = (one for one in found if isinstance(vars(one).get("reducer"), dist.Reducer))
    return {parameter for one in live for parameter in one.parameters()}


def retire_reducers(kept: list[DistributedDataParallel]) -> None:
    """An old reducer would still react to each gradient. `kept` objects get a new one later."""
    for wrapper in (*kept, *instances(DistributedDataParallel)):
        if isinstance(vars(wrapper).get("reducer"), dist.Reducer):
            wrapper.reducer._remove_autograd_hooks()
            wrapper.reducer = wrapper.logger = _RetiredReducer()
            wrapper.process_group = None
            wrapper._sync_buffers = _do_nothing  # An evaluation would crash without a group.
            for hook in () if wrapper in kept else vars(wrapper).get("_accum_grad_hooks", ()):
                hook.remove()  # These are the reducer under `optimize_ddp="python_reducer"`.


def _do_nothing() -> None:
    pass


class _RetiredReducer:
    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            "this DistributedDataParallel belongs to an earlier world: pass it to elastic(), or "
            "create a new one in each world. After `model = DDP(model)` in the loop, the next "
            "world wraps the old wrapper, so give it a name of its own. To train or copy a model "
            "in `load`, use the inner one"
        )
