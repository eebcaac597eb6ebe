"""Finds the script that the workers will run, and its arguments."""

import inspect
import os
import shutil
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

_PLAIN = (str, int, float, os.PathLike)

_random_run_ids: set[str] = set()
"""torch writes its random id into the caller's config, so a second launch comes with it again."""


class Command(NamedTuple):
    """What a launch runs."""

    script: str
    """An absolute path where there is one. It appears in messages."""
    arguments: Sequence[str]
    """They may hold secrets, so they never leave this process."""
    opaque: bool = False
    """Script and arguments do not say everything. Equal commands may then be different jobs."""


def find() -> Command:
    """The command of the agent that is being created, or else that of this process.

    torch does not pass the command to a rendezvous handler, and each launcher has its own command line.
    But torchrun, Accelerate and `elastic_launch` all create the handler in torch's `launch_agent`, so
    the arguments of that call are read from the stack.
    """
    given = _launch_agent_locals()
    if given.get("entrypoint") and "args" in given:
        return of_entrypoint(given["entrypoint"], given["args"])
    return _of_this_process()._replace(opaque=True)


def given_run_id(run_id: str) -> str:
    """The run id as the user gave it. torch replaces an empty one with a random one on each node."""
    if run_id.isdecimal() and _launch_agent_locals().get("run_id") == run_id:
        _random_run_ids.add(run_id)
    return "" if run_id in _random_run_ids else run_id


def _launch_agent_locals() -> dict[str, Any]:
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "launch_agent":
        frame = frame.f_back
    return {} if frame is None else dict(frame.f_locals)


def of_entrypoint(entrypoint: Callable[..., object] | str, args: Sequence[object]) -> Command:
    """The command for an entry point and its arguments, as `elastic_launch` takes them."""
    # The text of other objects may contain an address, which differs from node to node.
    words = [str(arg) if isinstance(arg, _PLAIN) else type(arg).__name__ for arg in args]
    if isinstance(entrypoint, str):
        opaque = not all(isinstance(arg, _PLAIN) for arg in args)
        return _of_program(entrypoint, words)._replace(opaque=opaque)
    name = getattr(entrypoint, "__qualname__", type(entrypoint).__name__)
    if name == "run_script_path" and words:  # torchrun --run-path
        return Command(os.path.abspath(words[0]), words[1:])
    process = _of_this_process()
    # A function also depends on its closure and on global variables.
    return Command(f"{process.script}:{name}", [*process.arguments, *words], opaque=True)


def _of_program(program: str, words: list[str]) -> Command:
    pythons = (sys.executable, os.environ.get("PYTHON_EXEC"))
    if program in pythons or os.path.basename(program).startswith("python"):
        match words[1:] if words[:1] == ["-u"] else words:
            case ["-m", module, *arguments]:
                top = module.partition(".")[0]
                local = os.path.isdir(top) or os.path.isfile(f"{top}.py")
                return Command(os.path.abspath(module) if local else module, arguments)
            case [script, *arguments] if not script.startswith("-"):
                return Command(os.path.abspath(script), arguments)
            case _:
                pass
    return Command(os.path.abspath(shutil.which(program) or program), words)


def _of_this_process() -> Command:
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    if script is None:  # The command line of a notebook says nothing about the job.
        return Command(os.path.abspath("<interactive>"), [])
    return Command(os.path.abspath(script), sys.argv[1:])
