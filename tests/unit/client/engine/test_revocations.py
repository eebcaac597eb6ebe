"""Revocations of NCCL ids, and their listeners."""

import pytest

from rdzv.engine.background import call_listener
from rdzv.engine.revocations import KEPT_MAX, Revocations, RevokedFlag
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Fence, NcclRevoked

FENCE = Fence(7, 1)
KEY = (FENCE, "dp", 0)


def push(group: str = "dp", attempt: int = 0, message: str = "rank 1 failed") -> NcclRevoked:
    return NcclRevoked(
        fence=FENCE, group=group, attempt=attempt, code=ErrorCode.ID_FAILED, message=message
    )


def test_listeners_of_that_communicator_hear_of_it_once() -> None:
    revocations, heard, others = Revocations(), list[str](), list[str]()
    revocations.listen(KEY, heard.append)
    revocations.listen((FENCE, "dp", 1), others.append)
    revocations.take(push())
    revocations.take(push())
    assert heard == ["rank 1 failed"]
    assert others == []


def test_only_recent_revocations_are_kept() -> None:
    revocations, heard = Revocations(), list[str]()
    for attempt in range(KEPT_MAX + 1):
        revocations.take(push(attempt=attempt))
    revocations.listen(KEY, heard.append)
    revocations.listen((FENCE, "dp", KEPT_MAX), heard.append)
    assert heard == ["rank 1 failed"]


def test_the_first_reason_stays_and_late_listeners_get_it() -> None:
    flag, heard = RevokedFlag(call_listener), list[str]()
    assert not flag
    flag.when_set(heard.append)
    flag.set("first")
    flag.set("second")
    flag.when_set(heard.append)
    assert flag
    assert heard == ["first", "first"]


def test_a_listener_that_raises_is_logged_and_harms_no_other(
    caplog: pytest.LogCaptureFixture,
) -> None:
    flag, heard = RevokedFlag(call_listener), list[str]()

    def broken(why: str) -> None:
        raise ValueError("my callback")

    flag.when_set(broken)
    flag.when_set(heard.append)
    flag.set("why")
    assert heard == ["why"]
    assert "my callback" in caplog.text
