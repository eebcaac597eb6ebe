"""A node that has completed the loop holds the state while another may still need it."""

from types import SimpleNamespace

import pytest

from rdzv.engine.latch import Latch
from rdzv.torch.inprocess.agent import completion
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("trouble", "at_s", "ends_at_s"),
    [("outage", 0, 31), ("outage", 100, 130), ("loss", 100, 130), ("none", 0, 331)],
)
def test_the_patience_counts_from_the_trouble(
    monkeypatch: pytest.MonkeyPatch, trouble: str, at_s: int, ends_at_s: int
) -> None:
    clock, reply = SimpleNamespace(now=0), Latch[msg.AnyReply]()
    monkeypatch.setattr(completion, "time", SimpleNamespace(monotonic=lambda: clock.now))
    wait = completion.Completion(reply, 300, 30)
    while not wait.is_futile(connected=trouble != "outage" or clock.now < at_s):
        clock.now += 1
        if trouble == "loss" and clock.now == at_s:
            reply.set(msg.Error(code=ErrorCode.BARRIER_BROKEN, message="", action=""))
    assert clock.now == ends_at_s
