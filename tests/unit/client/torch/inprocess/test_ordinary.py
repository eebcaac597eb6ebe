"""`world.leave()` in a job that is not elastic."""

import signal
import sys

import pytest

from tests.kit.processes import execute

pytestmark = pytest.mark.torch

SCRIPT = """
import logging, signal, sys, torch
from rdzv.torch import elastic

logging.basicConfig()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
signal.signal(signal.SIGTERM, lambda *_: world.leave())
for world in elastic(model, optimizer):
    with world:
        try:
            for step in range(5):
                optimizer.step()
                if step == 1 and sys.argv[1] == "signal":
                    signal.raise_signal(signal.SIGTERM)
                elif step == 1:
                    world.leave("the disk is full")
        finally:
            signal.raise_signal(signal.SIGTERM if sys.argv[1] == "signal" else signal.SIGCHLD)
            world.check()
            print("saved in step", step)
"""


def test_a_sigterm_handler_that_leaves_ends_the_worker_at_its_next_step() -> None:
    done = execute(sys.executable, "-c", SCRIPT, "signal")
    assert (done.returncode, done.stdout) == (128 + signal.SIGTERM, "saved in step 2\n")


def test_a_notice_alone_ends_nothing_because_torchrun_would_only_restart_the_worker() -> None:
    done = execute(sys.executable, "-c", SCRIPT, "notice")
    assert (done.returncode, done.stdout) == (0, "saved in step 4\n")
    assert "cannot leave" in done.stderr
