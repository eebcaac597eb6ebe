"""The fork server outlives a SIGTERM, and its children react to one as they would without rdzv."""

import sys
from pathlib import Path
from typing import Any

import pytest

from rdzv.torch.inprocess import channel
from tests.kit.processes import execute

WORKER: Any = {channel.VARIABLE: ""}

SCRIPT = """
import multiprocessing, os, signal, sys, time
from importlib import import_module

MODULE = "rdzv.torch.inprocess.patches.fork_server"
if "imports" in sys.argv:
    import_module(MODULE)
if "handles" in sys.argv:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))

def child(pipe):
    pipe.send(os.getppid())
    while True:
        time.sleep(0.01)

def start():
    near, far = multiprocessing.Pipe()
    process = multiprocessing.Process(target=child, args=(far,), daemon=True)
    process.start()
    return process, near.recv()

if __name__ == "__main__":
    if "imports" not in sys.argv:
        import_module(MODULE).protect_fork_server()
    first, server = start()
    os.kill(server, signal.SIGTERM)
    os.kill(server, signal.SIGUSR1)
    second, same = start()
    for process in (first, second):
        process.terminate()
        process.join()
    print(server == same, first.exitcode, second.exitcode)
"""


@pytest.mark.parametrize("how", ["imports", "preloads"])
@pytest.mark.parametrize(("handler", "code"), [("handles", 7), ("has none", -15)])
def test_only_the_fork_server_ignores_sigterm(
    tmp_path: Path, how: str, handler: str, code: int
) -> None:
    (script := tmp_path / "train.py").write_text(SCRIPT)
    done = execute(sys.executable, str(script), how, handler, **WORKER)
    assert done.stdout == f"True {code} {code}\n", done.stderr


HASTY = """
import multiprocessing, os, pathlib, signal, time

STARTED = pathlib.Path(__file__).with_name("started")

def terminate():
    deadline = time.monotonic() + 60
    while not STARTED.exists() and time.monotonic() < deadline:  # `start` still writes to it.
        time.sleep(0.01)
    STARTED.unlink(missing_ok=True)
    signal.raise_signal(signal.SIGTERM)

if __name__ != "__main__":  # This runs in each child, before its handlers are restored.
    os.register_at_fork(after_in_child=terminate)
import rdzv.torch.inprocess.patches.fork_server

if __name__ == "__main__":
    for _ in range(2):
        process = multiprocessing.Process(target=int)
        process.start()
        STARTED.touch()
        process.join()
        print(process.exitcode)
"""


def test_a_child_that_is_terminated_as_it_starts_does_not_lose_the_signal(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(HASTY)
    done = execute(sys.executable, str(script), **WORKER)
    assert done.stdout == "-15\n-15\n", done.stderr
