"""Finds a scheduler that the script has not passed. A newcomer's would begin again at step 0."""

import gc
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from rdzv.torch.inprocess.parts import Parts


def check_schedulers(parts: Parts, given: tuple[Any, ...]) -> None:
    """Raise if a scheduler drives one of the optimizers, and its position is not in the state."""
    if _forgotten(parts, given):
        gc.collect()  # The script may have dropped it.
        if name := _forgotten(parts, given):
            raise ValueError(
                f"a {name} sets the optimizer's learning rate, but is not part of the state. Pass "
                "it to elastic() too, or a newcomer would train at another rate than the others"
            )


def _forgotten(parts: Parts, given: tuple[Any, ...]) -> str:
    for one in gc.get_objects() if parts.optimizers else ():
        if issubclass(type(one), LRScheduler) and not any(one is other for other in given):
            optimizer = getattr(one, "optimizer", None)
            drives = getattr(optimizer, "optimizer", optimizer) in parts.optimizers
            if drives and hasattr(one, "last_epoch") and not _is_carried(one, parts):
                return type(one).__name__
    return ""


def _is_carried(scheduler: LRScheduler, parts: Parts) -> bool:
    """Any object may wrap a scheduler. So move it by a step, and see whether the state changes."""

    def read() -> list[bytes]:
        capture = parts.capture()
        return [one.tree for one in (*capture.weights, *capture.rest)]

    before, position = read(), scheduler.last_epoch
    scheduler.last_epoch = position + 1
    try:
        return read() != before
    finally:
        scheduler.last_epoch = position
