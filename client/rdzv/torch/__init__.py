"""The PyTorch integration: the torchrun plug-in, elastic training, `rdzv://`, and a `Store`.

    from rdzv.torch import RdzvStore, current_generation, elastic
    import rdzv.torch.init_method  # registers rdzv:// with init_process_group

Imports are lazy, because every torchrun loads this package for the plug-in's entry point, whatever
its backend.
"""

lazy from rdzv.torch.dist_store import RdzvStore
lazy from rdzv.torch.init_method import current_generation
lazy from rdzv.torch.inprocess.worker.loop import elastic
lazy from rdzv.torch.inprocess.worker.reconfigure import (
    reconfigure_needed,
    reconfigure_store,
    rendezvous_reconfigure,
)
lazy from rdzv.torch.inprocess.worker.world import World

__all__ = [
    "RdzvStore",
    "World",
    "current_generation",
    "elastic",
    "reconfigure_needed",
    "reconfigure_store",
    "rendezvous_reconfigure",
]
