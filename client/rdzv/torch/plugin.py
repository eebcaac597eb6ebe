"""The entry point `rdzv` in the group `torchrun.handlers`.

torch loads this module in every torchrun, whatever the backend, and turns any exception into a
warning. Imports that can fail or take time therefore wait until a job asks for this backend.
"""

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousParameters

ENDPOINT_KEY = "rdzv_endpoint"
"""The name under which the setting `endpoint` passes through torch."""


def get_handler_factory() -> Callable[[RendezvousParameters], RendezvousHandler]:
    """Return the function that torch registers for this backend."""
    _allow_endpoint_key()
    return create_handler


def _allow_endpoint_key() -> None:
    """Rename the key `endpoint` when torch parses --rdzv-conf.

    torch calls `RendezvousParameters(endpoint=…, **conf)`, so this key raises a TypeError before
    any backend sees it. Command lines without the key are parsed as before.
    """
    utils = sys.modules.get("torch.distributed.elastic.rendezvous.utils")
    original = getattr(utils, "_parse_rendezvous_config", None)
    if original is None or original.__module__ == __name__:
        return

    def parse(config_str: str) -> dict[str, str]:
        config: dict[str, str] = original(config_str)
        if "endpoint" in config:
            config[ENDPOINT_KEY] = config.pop("endpoint")
        return config

    vars(utils)["_parse_rendezvous_config"] = parse


def create_handler(params: RendezvousParameters) -> RendezvousHandler:
    """Create the rendezvous handler of one agent."""
    try:
        from rdzv.torch.handler import RdzvHandler
    except ImportError as error:
        from rdzv_proto import __version__

        what = f"module {error.name!r}" if error.name else "a module"
        raise RuntimeError(
            f"the torchrun backend 'rdzv' (package rdzv {__version__}) cannot be loaded: {what} "
            f"is missing or broken ({error}); reinstall the wheel with pip --force-reinstall"
        ) from None
    if ENDPOINT_KEY in params.config:
        params.config["endpoint"] = params.config.pop(ENDPOINT_KEY)
    return RdzvHandler.create(params)
