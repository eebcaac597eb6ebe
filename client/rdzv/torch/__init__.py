"""The PyTorch integration: the torchrun plug-in, `init_method="rdzv://…"`, and a `Store`.

    from rdzv.torch import RdzvStore, current_generation
    import rdzv.torch.init_method  # registers rdzv:// with init_process_group

Imports are lazy, because every torchrun loads this package for the plug-in's entry point, whatever
its backend.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rdzv.torch.dist_store import RdzvStore
    from rdzv.torch.init_method import current_generation

__all__ = ["RdzvStore", "current_generation"]


def __getattr__(name: str) -> Any:
    if name == "current_generation":
        from rdzv.torch import init_method

        return init_method.current_generation
    if name == "RdzvStore":
        from rdzv.torch import dist_store

        return dist_store.RdzvStore
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
