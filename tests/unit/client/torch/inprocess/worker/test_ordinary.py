"""`world.leave()` in a job that is not elastic."""

import signal
import sys

import pytest

from tests.kit.processes import execute

pytestmark = pytest.mark.torch

SCRIPT = """
import logging, signal, sys, torch
from rdzv.torch import elastic

style, number, flags = sys.argv[1], int(sys.argv[2]), []

def handle(number, frame):
    if style == "late-once":
        signal.signal(number, signal.SIG_IGN)
    if style == "late-deleting":
        del number, frame
    flags.append(1) if style == "flag" else world.leave()

def install():
    for one in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(one, handle)

logging.basicConfig()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
install()
for world in elastic(model, optimizer):
    with world:
        try:
            if style.startswith("late"):
                install()
            for step in range(5):
                optimizer.step()
                if step == 1:
                    signal.raise_signal(number)
                if flags:
                    world.leave()
        finally:
            signal.raise_signal(number)
            world.check()
            print("saved in step", step)
"""


@pytest.mark.parametrize("style", ["direct", "flag", "late", "late-once", "late-deleting"])
def test_after_a_sigterm_it_ends_the_worker_at_its_next_step(style: str) -> None:
    done = execute(sys.executable, "-c", SCRIPT, style, str(signal.SIGTERM.value))
    assert (done.returncode, done.stdout) == (128 + signal.SIGTERM, "saved in step 2\n")


@pytest.mark.parametrize("style", ["direct", "flag"])
def test_a_notice_ends_nothing_because_torchrun_would_count_a_failure(style: str) -> None:
    done = execute(sys.executable, "-c", SCRIPT, style, str(signal.SIGUSR1.value))
    assert (done.returncode, done.stdout) == (0, "saved in step 4\n")
    assert "cannot leave" in done.stderr


TORN = """
import logging, signal, sys, torch
from torch.distributed.checkpoint.state_dict import get_state_dict
from rdzv.torch import elastic

class Larc:
    def __init__(self, inner):
        self.inner = inner

    def step(self):
        group = self.inner.param_groups[0]
        decay, group["weight_decay"] = group["weight_decay"], 0
        self.inner.step()
        group["weight_decay"] = decay

logging.basicConfig()
model = torch.nn.Linear(1, 1)
inner = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.5)
optimizer = inner if sys.argv[1] == "plain" else Larc(inner)
signal.signal(signal.SIGTERM, lambda *_: world.leave())
for world in elastic(model, inner):
    with world:
        try:
            signal.raise_signal(signal.SIGTERM)
            get_state_dict(model, inner)
            if sys.argv[1] == "checked":
                world.check()
            optimizer.step()
        finally:
            print(inner.param_groups[0]["lr"], inner.param_groups[0]["weight_decay"])
"""


def test_it_does_not_exit_inside_the_empty_step_of_get_state_dict() -> None:
    done = execute(sys.executable, "-c", TORN, "plain")
    assert (done.returncode, done.stdout) == (128 + signal.SIGTERM, "0.1 0.5\n")
    assert "wrapper" not in done.stderr


def test_an_exit_inside_a_wrappers_step_names_a_remedy_that_works() -> None:
    assert "call world.check() before" in execute(sys.executable, "-c", TORN, "wrapper").stderr
    done = execute(sys.executable, "-c", TORN, "checked")
    assert (done.returncode, done.stdout) == (128 + signal.SIGTERM, "0.1 0.5\n")


LOADING = """
import multiprocessing, os, signal, sys, torch
from rdzv.torch import elastic

multiprocessing.set_start_method("fork")  # torch hears of a death only from its own children.

def kill_the_loader(batches):
    (loader,) = batches._workers
    loader.kill()
    os.waitid(os.P_PID, loader.pid, os.WEXITED | os.WNOWAIT)
    signal.raise_signal(signal.SIGCHLD)

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
signal.signal(signal.SIGTERM, lambda *_: "flag" in sys.argv[1] or world.leave())
for world in elastic(model, optimizer):
    with world:
        first, second = (iter(torch.utils.data.DataLoader(range(99), num_workers=1)) for _ in 'ab')
        try:
            signal.raise_signal(signal.SIGTERM)
            if "evaluation" in sys.argv[1]:
                kill_the_loader(first)
            if sys.argv[1] == "end of an epoch":
                try:
                    next(iter(()))
                except StopIteration:
                    kill_the_loader(first)
            optimizer.step()
        finally:
            kill_the_loader(second)
            print("saved after", sys.exc_info()[0].__name__)
"""


@pytest.mark.parametrize(
    ("during", "error"),
    [
        ("evaluation", "RuntimeError"),
        ("evaluation, with a flag", "RuntimeError"),
        ("end of an epoch", "RuntimeError"),
        ("training", "SystemExit"),
    ],
)
def test_the_death_of_a_loader_ends_the_loop_but_not_the_save(during: str, error: str) -> None:
    assert execute(sys.executable, "-c", LOADING, during).stdout == f"saved after {error}\n"


def test_the_death_of_a_loader_also_ends_a_loop_inside_an_except_block() -> None:
    script = f"try:\n    1 / 0\nexcept ArithmeticError:\n    exec({LOADING!r})"
    assert (
        execute(sys.executable, "-c", script, "evaluation").stdout == "saved after RuntimeError\n"
    )
