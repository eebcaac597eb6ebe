"""The parts of `rendezvous_reconfigure` that need no process group."""

from types import SimpleNamespace

import pytest

from rdzv.torch.inprocess.patience import PROGRESS_STEPS
from rdzv.torch.inprocess.worker import reconfigure
from rdzv.torch.inprocess.worker.stay import Stay

pytestmark = pytest.mark.torch


def test_each_question_counts_as_a_step_so_that_passing_faults_do_not_add_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    link = SimpleNamespace(stay=Stay(1, "a test"))
    monkeypatch.setattr(reconfigure, "_attach", lambda: link)
    assert not any(reconfigure.reconfigure_needed() for _ in range(PROGRESS_STEPS))
    assert link.stay.all_steps == PROGRESS_STEPS
    link.stay.over = "a collective failed"
    assert reconfigure.reconfigure_needed()
