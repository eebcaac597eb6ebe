"""Whatever a server says before its proof has the effect of a closed connection, and no other."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rdzv.session.events import SessionState
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import PUSHES, REPLIES, Error, Goodbye, KvGet
from tests.unit.client.driver import FENCE, joined
from tests.unit.client.session.test_session_auth import Guarded
from tests.unit.proto.strategies import often, structs


def after(messages: list[Any], *, challenged: bool, to_request: bool = False) -> tuple[object, ...]:
    """All that can be seen of a participant that meets an impostor, and then its server again."""
    driver = Guarded()
    session = driver.session
    driver.believed()
    driver.say(driver.ask(), joined())
    waiting = driver.ask(KvGet(fence=FENCE, key="k", timeout_ms=1))
    driver.drop()
    ((request_id, _),) = driver.connect()
    if challenged:
        request_id, _ = driver.challenged(request_id)
    for message in messages:
        driver.say(0 if message.op in PUSHES else waiting if to_request else request_id, message)
    driver.drop()
    seen = session.state, session.cache.view, session.welcome, driver.events()
    plan = session.reconnect.attempt_at, session.reconnect.give_up_at, session.reconnect.leader
    ((hello_id, hello),) = driver.connect()
    request_id, answer = driver.challenged(hello_id)
    return seen, plan, hello, driver.greet(request_id, proof=driver.proof(answer))


@pytest.mark.parametrize("op", [*REPLIES, *PUSHES])
@settings(often, max_examples=12)
@given(data=st.data(), challenged=st.booleans(), to_request=st.booleans())
def test_no_message_of_an_impostor_changes_anything(
    op: str, data: st.DataObject, challenged: bool, to_request: bool
) -> None:
    kind: Any = {**REPLIES, **PUSHES}[op]
    messages = data.draw(st.lists(structs(kind), min_size=1, max_size=2))
    assert after(messages, challenged=challenged, to_request=to_request) == after(
        [], challenged=challenged
    )


@pytest.mark.parametrize("challenged", [False, True])
def test_no_refusal_redirect_or_pause_of_an_impostor_changes_anything(challenged: bool) -> None:
    for code in ErrorCode:
        for refusal in (
            Error(code=code, message="no", retry_after_ms=10**9),
            Goodbye(
                code=code, message="no", retry_after_ms=10**9, leader="evil:1", leaderless=True
            ),
        ):
            assert after([refusal], challenged=challenged) == after([], challenged=challenged)


def test_a_first_contact_fails_at_once_only_for_a_wrong_token_or_version() -> None:
    final = set()
    for code in ErrorCode:
        driver = Guarded()
        ((hello_id, _),) = driver.connect()
        driver.say(hello_id, Error(code=code, message="no"))
        if driver.session.over:
            final.add(code)
    assert final == {ErrorCode.UNAUTHENTICATED, ErrorCode.UNSUPPORTED}


def test_a_proved_redirect_is_followed_and_a_proved_refusal_is_final() -> None:
    driver = Guarded()
    _, answer = driver.challenged(driver.connect()[0][0])
    driver.say(
        0, Goodbye(code=ErrorCode.NOT_LEADER, message="", leader="b:1", proof=driver.proof(answer))
    )
    assert driver.session.reconnect.leader == "b:1"
    driver.hang_up()
    request_id, answer = driver.challenged(driver.connect()[0][0])
    driver.say(request_id, Error(code=ErrorCode.FENCED, message="", proof=driver.proof(answer)))
    assert driver.session.state is SessionState.OVER
