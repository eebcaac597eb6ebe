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

def install():
    for one in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(one, lambda *_: flags.append(1) if style == "flag" else world.leave())

logging.basicConfig()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
install()
for world in elastic(model, optimizer):
    with world:
        try:
            if style == "late":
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


@pytest.mark.parametrize("style", ["direct", "flag", "late"])
def test_after_a_sigterm_it_ends_the_worker_at_its_next_step(style: str) -> None:
    done = execute(sys.executable, "-c", SCRIPT, style, str(signal.SIGTERM.value))
    assert (done.returncode, done.stdout) == (128 + signal.SIGTERM, "saved in step 2\n")


@pytest.mark.parametrize("style", ["direct", "flag"])
def test_a_notice_ends_nothing_because_torchrun_would_count_a_failure(style: str) -> None:
    done = execute(sys.executable, "-c", SCRIPT, style, str(signal.SIGUSR1.value))
    assert (done.returncode, done.stdout) == (0, "saved in step 4\n")
    assert "cannot leave" in done.stderr


TORN = """
import signal, sys, torch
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

model = torch.nn.Linear(1, 1)
inner = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.5)
optimizer = Larc(inner) if sys.argv[1] == "wrapper" else inner
other, passes = torch.optim.SGD([torch.ones(1)]), 0
signal.signal(signal.SIGTERM, lambda *_: world.leave())
for world in elastic(model, inner):
    with world:
        try:
            signal.raise_signal(signal.SIGTERM)
            get_state_dict(model, inner)
            for step in range(5):
                model(torch.ones(1)).backward()
                passes += 1
                optimizer.step()
                other.step()
        finally:
            print(step, passes, inner.param_groups[0]["lr"], inner.param_groups[0]["weight_decay"])
"""


@pytest.mark.parametrize(("style", "step"), [("plain", 0), ("wrapper", 1)])
def test_it_does_not_exit_while_a_step_has_changed_the_settings(style: str, step: int) -> None:
    done = execute(sys.executable, "-c", TORN, style)
    assert (done.returncode, done.stdout) == (128 + signal.SIGTERM, f"{step} 1 0.1 0.5\n")
