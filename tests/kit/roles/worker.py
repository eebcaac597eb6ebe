"""The training script. Its arguments are steps, `NAME` or `NAME=VALUE`, which it runs in order.

A step is a function here, in `library_steps` or in `torch_steps`. When it returns, an event of the
same name reports its result together with the variables that torchrun has set.
"""

import importlib
import os
import signal
import sys
import time
from typing import Any

from tests.kit import roles

_VARIABLES = (
    "RANK",
    "WORLD_SIZE",
    "GROUP_RANK",
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_RESTART_COUNT",
    "RDZV_FENCE",
)


def report(event: str, **fields: Any) -> None:
    roles.report(event, **{name: os.environ.get(name) for name in _VARIABLES}, **fields)


def sleep(seconds: str) -> None:
    time.sleep(float(seconds))


def hold() -> None:
    """Keep training until the test calls `Agent.release`."""
    while not os.path.exists(f"{os.environ[roles.EVENTS]}.released"):
        time.sleep(0.02)


def save(seconds: str) -> None:
    """From now on, take this long to save a checkpoint after SIGTERM."""

    def on_sigterm(*_: object) -> None:
        sleep(seconds)
        report("saved")
        sys.exit(143)

    signal.signal(signal.SIGTERM, on_sigterm)


def fail(code: str) -> None:
    report("exit", code=int(code))
    os._exit(int(code))


def fail_once() -> None:
    """In the first generation, rank 0 fails and the others wait to be stopped."""
    if os.environ["RDZV_FENCE"].endswith(".1"):
        if os.environ["RANK"] != "0":
            time.sleep(60)
        fail("3")


def crash() -> None:
    raise RuntimeError("the loss is NaN")


def main(*steps: str) -> None:
    report("start")
    for step in steps:
        name, *value = step.split("=", 1)
        # The search is lazy because importing torch takes seconds.
        modules = (
            importlib.import_module(f"{roles.__name__}.{module}")
            for module in ("worker", "library_steps", "torch_steps")
        )
        function = next(getattr(module, name) for module in modules if hasattr(module, name))
        report(name, **function(*value) or {})
    report("exit", code=0)
    if "gloo" in steps:
        # A normal exit is unreliable here. gloo's threads may abort the interpreter (torch 2.13),
        # and destroy_process_group() may hang if the peer was faster (torch 2.6).
        os._exit(0)
