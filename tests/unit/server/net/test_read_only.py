"""Only some welcomes may overtake a failed commit."""

import pytest

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.events import Effect, Send
from rdzv_server.net.read_only import is_mere_refusal, take_answers
from tests.lab import Lab


def test_the_welcome_of_a_new_session_waits_until_the_session_is_stored() -> None:
    welcome = Lab().node("a").welcome
    assert welcome is not None
    new, resumed = Send(1, 1, welcome), Send(2, 1, welcome)
    effects: list[Effect] = [new, resumed]
    answers = take_answers(effects, lambda conn: conn == 2, bool, lambda send: False, "full")
    assert answers == [resumed]
    assert effects == [new]


@pytest.mark.parametrize(
    ("has_payer", "ask", "overtakes"),
    [
        (True, msg.Heartbeat(), True),
        (False, msg.Status(), True),
        (False, msg.HelloAdmin(), False),
        (True, msg.KvGet(key="k"), False),
    ],
)
def test_only_refusals_that_no_limit_bounds_overtake_a_commit(
    has_payer: bool, ask: msg.AnyRequest, overtakes: bool
) -> None:
    refusal = Send(1, 1, msg.Error(code=ErrorCode.MALFORMED, message=""))
    assert is_mere_refusal(has_payer, ask, [refusal]) == overtakes
    assert not is_mere_refusal(has_payer, ask, [Send(1, 1, msg.Done()), refusal])
