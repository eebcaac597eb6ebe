"""Only some welcomes may overtake a failed commit."""

from rdzv_server.core.events import Effect, Send
from rdzv_server.net.read_only import take_answers
from tests.lab import Lab


def test_the_welcome_of_a_new_session_waits_until_the_session_is_stored() -> None:
    welcome = Lab().node("a").welcome
    assert welcome is not None
    new, resumed = Send(1, 1, welcome), Send(2, 1, welcome)
    effects: list[Effect] = [new, resumed]
    assert take_answers(effects, lambda conn: conn == 2, lambda send: False, "full") == [resumed]
    assert effects == [new]
