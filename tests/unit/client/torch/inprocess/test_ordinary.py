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
