"""The programs that tests run in other processes, and their runner.

A role is a function, named `MODULE:FUNCTION`. A module without dots is in this package, and the
function defaults to `main`. Only that module is imported, so a process pays only for what it uses.
A role reads `commands` and calls `report`. The test's end of both is `processes.Process`.
"""

import gc
import importlib
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Coroutine, Iterator
from typing import Any

EVENTS = "RDZV_TEST_EVENTS"
"""This variable names the file for events. Workers inherit it from their agent."""


def command(role: str, /, *arguments: str, **options: Any) -> list[str]:
    """Return the command line that calls a role with these arguments."""
    return [sys.executable, "-m", "tests.kit", role, json.dumps(options), *arguments]


def load(role: str) -> Any:
    module, _, function = role.partition(":")
    module = module if "." in module else f"{__name__}.{module}"
    return getattr(importlib.import_module(module), function or "main")


def _load_quickly(role: str) -> None:
    """Collections take a quarter of torch's import, and the tests import it a thousand times."""
    gc.disable()
    load(role)
    gc.freeze()
    gc.enable()


def run(role: str, options: str, *arguments: str) -> None:
    if "PYTEST_CURRENT_TEST" in os.environ:  # A benchmark must measure an ordinary start.
        _load_quickly(role)
    result = load(role)(*arguments, **json.loads(options))
    if isinstance(result, Coroutine):
        import asyncio

        asyncio.run(result)


def report(event: str, path: str = "", /, **fields: Any) -> None:
    """Append an event to the file. It takes one write, so threads and processes can share it."""
    row = {"event": event, "at": time.monotonic(), "pid": os.getpid(), **fields}
    with open(path or os.environ[EVENTS], "ab", buffering=0) as file:
        file.write(json.dumps(row).encode() + b"\n")


def commands() -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each action and its arguments until stdin is closed."""
    return map(json.loads, sys.stdin)


async def async_commands() -> AsyncIterator[tuple[str, dict[str, Any]]]:
    import asyncio

    lines = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(lines)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    async for line in lines:
        yield json.loads(line)
