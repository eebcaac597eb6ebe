"""Opening a session, requests and replies, and heartbeats."""

import pytest
from msgspec.structs import replace

from rdzv.session.events import Answered, SessionState, StateChanged
from rdzv.session.inflight import ACKNOWLEDGE_EVERY
from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.lab import expect
from tests.unit.client.driver import ADD, FENCE, HELLO, JOIN, LEASE_S, Driver, joined


def test_the_preamble_and_the_hello_come_first(driver: Driver) -> None:
    driver.ask()
    assert driver.connect() == [(2, replace(HELLO, attempt=1))]
    assert driver.sent() == [], "a request waits until the server has welcomed the session"


def test_a_new_session_is_due_to_connect_at_once(driver: Driver) -> None:
    assert driver.session.reconnect.attempt_at == driver.now == driver.session.next_deadline()
    assert driver.session.state is SessionState.SUSPENDED
    assert not driver.session.connected_now


def test_requests_made_before_the_welcome_are_sent_after_it_in_order(driver: Driver) -> None:
    early = [driver.ask(), driver.ask(ADD)]
    (hello_id, _), *_ = driver.connect()
    late = driver.ask(msg.Leave(kind="drained"))
    sent = driver.greet(hello_id)
    assert [request_id for request_id, _ in sent] == [*early, late]
    assert [message for _, message in sent] == [JOIN, ADD, msg.Leave(kind="drained")]
    assert driver.session.connected_now


def test_a_welcome_is_reported_with_the_server_and_no_absence(driver: Driver) -> None:
    driver.now += 20
    driver.welcome()
    assert driver.events() == [StateChanged(SessionState.CONNECTED, "rdzv test", 0.0)]
    assert driver.session.welcome is not None
    assert driver.session.lease_s == 15.0


def test_a_request_on_an_open_connection_is_sent_at_once(online: Driver) -> None:
    request_id = online.ask(ADD)
    assert online.sent() == [(request_id, ADD)]
    assert online.sent() == [], "bytes are returned once"


def test_an_answer_goes_to_its_request_whatever_the_order(online: Driver) -> None:
    first, second = online.ask(ADD), online.ask(msg.KvGet(fence=FENCE, key="k"))
    online.events()
    online.receive(second, msg.KvValue(value=b"v"))
    online.receive(first, msg.KvNumber(value=1))
    assert online.events() == [
        Answered(second, msg.KvValue(value=b"v")),
        Answered(first, msg.KvNumber(value=1)),
    ]


def test_duplicate_and_unwanted_replies_are_ignored(online: Driver) -> None:
    request_id, forgotten = online.ask(ADD), online.ask(ADD)
    online.session.forget(forgotten)
    online.events()
    for answered in (request_id, request_id, forgotten, 999):
        online.receive(answered, msg.KvNumber(value=1))
    assert list(online.answers()) == [request_id]
    assert not online.wants_disconnect()


def test_answers_arrive_byte_by_byte(online: Driver) -> None:
    request_id = online.ask()
    online.events()
    for byte in codec.encode(request_id, joined()):
        assert online.answers() == {}
        online.session.received(online.now, bytes([byte]))
    assert online.answers() == {request_id: joined()}


def test_progress_and_notices_are_passed_on(online: Driver) -> None:
    progress = msg.Progress(joined=1, min_nodes=2, max_nodes=4)
    online.receive(0, progress)
    online.receive(0, msg.Notice(message="hear"))
    assert online.events() == [progress, msg.Notice(message="hear")]


def test_a_view_is_an_event_only_when_it_changes_something(member: Driver) -> None:
    view = msg.View(fence=FENCE, waiting=1)
    for _ in range(2):
        member.receive(0, msg.ViewChanged(view=view))
    assert member.events() == [view]
    assert member.session.cache.view == view


def test_an_assignment_is_the_first_view_of_its_generation(online: Driver) -> None:
    request_id = online.ask()
    online.events()
    online.receive(request_id, joined())
    assert online.events() == [msg.View(fence=FENCE), Answered(request_id, joined())]


def test_a_replayed_join_reply_does_not_hide_an_end(online: Driver) -> None:
    request_id = online.ask()
    ended = msg.View(fence=FENCE, waiting=1, ended=msg.Ended(kind="lost", reason="b is gone"))
    online.receive(0, msg.ViewChanged(view=ended))
    online.receive(request_id, joined())
    assert online.session.cache.view == ended
    assert online.answers() == {request_id: joined()}


def test_a_request_too_large_for_a_frame_is_refused_before_it_is_sent(online: Driver) -> None:
    value = bytes(limits.FRAME_BYTES_MAX)
    with pytest.raises(ValueError, match=r"kv_set: \d+ bytes exceed the limit of \d+"):
        online.ask(msg.KvSet(fence=FENCE, key="k", value=value))
    assert online.sent() == []
    online.drop()
    assert online.welcome() == [], "it is not pending either"


def test_the_largest_value_is_not_too_large(online: Driver) -> None:
    key = "k" * limits.KEY_CHARS_MAX
    online.ask(msg.KvSet(fence=FENCE, key=key, value=bytes(limits.VALUE_BYTES_MAX)))
    assert len(online.sent()) == 1


# --- heartbeats -------------------------------------------------------------------------------


def beats(sent: list[tuple[int, msg.AnyRequest]]) -> list[tuple[int, int]]:
    """Return the request id and the acknowledgement of each heartbeat that was sent."""
    return [(i, m.acknowledged) for i, m in sent if isinstance(m, msg.Heartbeat)]


def until_beat(driver: Driver) -> tuple[int, int]:
    """Advance time until a heartbeat is due, and return it."""
    due = driver.session.next_deadline()
    assert due is not None
    driver.advance(due - driver.now)
    (beat,) = beats(driver.sent())
    return beat


def test_a_heartbeat_is_due_within_every_third_of_the_lease(online: Driver) -> None:
    last = online.now
    for count in range(4):
        beat, _ = until_beat(online)
        assert online.now - last <= LEASE_S / 3
        if count:
            assert online.now - last == pytest.approx(LEASE_S / 3)
        last = online.now
        online.receive(beat, msg.Alive())


def test_the_lease_in_the_welcome_applies(driver: Driver) -> None:
    driver.welcome(lease_ms=3000)
    until_beat(driver)
    assert driver.now - 100 <= 1.0


def test_a_heartbeat_reply_causes_no_event(online: Driver) -> None:
    beat, _ = until_beat(online)
    online.receive(beat, msg.Alive())
    assert online.events() == []


def test_half_a_lease_without_an_answer_makes_the_session_hang_up(online: Driver) -> None:
    until_beat(online)
    first = online.now
    online.advance(LEASE_S / 2 - 0.01)
    assert not online.wants_disconnect()
    online.advance(0.01)
    assert online.wants_disconnect()
    assert online.session.last_error == "no answer to a heartbeat for 7.5 s"
    assert online.now - first == pytest.approx(LEASE_S / 2)
    last = online.sent()[-1][1]
    assert getattr(last, "round_trip_ms", 0) == 7_500, "its close must not look like a death"
    online.hang_up()
    assert online.session.state is SessionState.SUSPENDED
    assert online.session.reconnect.attempt_at == online.now


def test_the_timeout_starts_at_the_first_unanswered_heartbeat(online: Driver) -> None:
    until_beat(online)
    first = online.now
    until_beat(online)
    assert online.session.next_deadline() == pytest.approx(first + LEASE_S / 2)


@pytest.mark.parametrize("tls", [False, True])
def test_an_answer_may_take_several_leases_to_arrive_but_not_stop_halfway(
    online: Driver, tls: bool
) -> None:
    frame = codec.encode(online.ask(), msg.KvValue(value=bytes(100)))
    for byte in frame[:12]:
        online.advance(LEASE_S / 3)
        online.session.received(online.now, b"" if tls else bytes([byte]))
    assert not online.wants_disconnect()
    assert sum(isinstance(one, msg.Heartbeat) for _, one in online.sent()) == 12
    online.advance(LEASE_S / 2 + 0.01)
    assert online.wants_disconnect()


def test_a_heartbeat_reply_resets_the_timeout(online: Driver) -> None:
    for _ in range(5):
        beat, _ = until_beat(online)
        online.advance(LEASE_S / 6)
        online.receive(beat, msg.Alive())
    online.advance(0.01)
    assert not online.wants_disconnect()


def test_heartbeats_pause_without_a_connection(online: Driver) -> None:
    until_beat(online)
    online.drop()
    online.advance(LEASE_S)
    assert online.sent() == []
    online.welcome(resumed=True)
    online.advance(0.01)
    assert not online.wants_disconnect(), "the lost answer is not waited for any more"
    until_beat(online)


def test_a_heartbeat_acknowledges_up_to_the_first_pending_request(online: Driver) -> None:
    first, second, third = (online.ask(ADD) for _ in range(3))
    online.sent()
    online.receive(first, msg.KvNumber(value=1))
    online.receive(third, msg.KvNumber(value=3))
    beat, acknowledged = until_beat(online)
    assert acknowledged == first == second - 1
    online.receive(beat, msg.Alive())
    online.receive(second, msg.KvNumber(value=2))
    beat, acknowledged = until_beat(online)
    assert acknowledged == beat - 1


def test_a_request_pending_over_a_break_is_never_acknowledged(online: Driver) -> None:
    pending = online.ask()
    online.drop()
    online.welcome(resumed=True)
    for _ in range(3):
        request_id = online.ask(ADD)
        online.sent()
        online.receive(request_id, msg.KvNumber(value=1))
        beat, acknowledged = until_beat(online)
        assert acknowledged < pending
        online.receive(beat, msg.Alive())


def test_replies_are_acknowledged_before_the_window_fills(online: Driver) -> None:
    sent: list[tuple[int, msg.AnyRequest]] = []
    for count in range(ACKNOWLEDGE_EVERY):
        assert not beats(sent), f"too early, after {count} answers"
        request_id = online.ask(ADD)
        online.sent()
        online.receive(request_id, msg.KvNumber(value=1))
        sent += online.sent()
    assert [acknowledged for _, acknowledged in beats(sent)] == [request_id]
    assert ACKNOWLEDGE_EVERY * 2 <= limits.REPLIES_RECORDED_MAX


def test_a_heartbeat_resets_the_reply_count(online: Driver) -> None:
    for _ in range(ACKNOWLEDGE_EVERY - 1):
        online.receive(online.ask(ADD), msg.KvNumber(value=1))
    online.sent()
    until_beat(online)
    online.receive(online.ask(ADD), msg.KvNumber(value=1))
    assert beats(online.sent()) == []


def test_an_error_counts_as_a_reply(online: Driver) -> None:
    request_id = online.ask(ADD)
    online.events()
    error = msg.Error(code=ErrorCode.NOT_A_NUMBER, message="no")
    online.receive(request_id, error)
    assert online.answers() == {request_id: error}
    assert online.session.connected_now
    assert until_beat(online)[1] == request_id


def test_an_admin_sends_no_heartbeats() -> None:
    driver = Driver(msg.HelloAdmin())
    driver.welcome(session=0, token=b"", lease_ms=60_000)
    status = msg.ServerStatus(server="s", protocol=1, instance="i", epoch=1, state="memory")
    for _ in range(ACKNOWLEDGE_EVERY + 1):
        driver.receive(driver.ask(msg.Status()), status)
    driver.advance(0.001)
    assert beats(driver.sent()) == []
    assert not driver.wants_disconnect()


@pytest.mark.parametrize(
    ("hello_s", "beat_s", "received", "attempt_s"),
    [(0.01, 0.01, [], 0.3), (2.0, 0.01, [0], 0.3), (1.0, 0.5, [0, 500], 1.3)],
    ids=["near", "busy server", "far"],
)
def test_only_a_slow_link_gets_more_time(
    driver: Driver, hello_s: float, beat_s: float, received: list[int], attempt_s: float
) -> None:
    ((hello_id, _),) = driver.connect()
    driver.advance(hello_s)
    driver.greet(hello_id)
    driver.advance(0)
    for round_trip_ms in received:
        ((request_id, beat),) = driver.sent()
        assert isinstance(beat, msg.Heartbeat)
        assert beat.round_trip_ms == round_trip_ms
        driver.advance(beat_s)
        driver.receive(request_id, msg.Alive())
        driver.advance(0)
    assert not driver.sent()
    driver.drop()
    assert driver.session.reconnect.attempt_s == pytest.approx(attempt_s)


PUT_OFF = msg.Error(code=ErrorCode.POLICY_MISMATCH, message="other size", retry_after_ms=200)


def _joins(driver: Driver) -> list[tuple[int, msg.AnyRequest]]:
    return [one for one in driver.sent() if isinstance(one[1], msg.Join)]


def test_a_join_that_is_put_off_comes_again_with_the_rest_of_its_timeout(online: Driver) -> None:
    request_id = online.ask(replace(JOIN, timeout_ms=1000))
    online.sent()
    online.receive(request_id, PUT_OFF)
    assert online.answers() == {}
    assert (online.session.next_deadline() or 0) <= online.now + 0.2
    online.advance(0.1)
    assert _joins(online) == []
    online.advance(0.11)
    assert _joins(online) == [(request_id, replace(JOIN, timeout_ms=800))]
    online.receive(request_id, final := replace(PUT_OFF, retry_after_ms=0))
    assert online.answers() == {request_id: final}


def test_a_join_that_is_put_off_tells_each_reason_once(online: Driver) -> None:
    request_id = online.ask()
    for reply in (PUT_OFF, PUT_OFF, replace(PUT_OFF, message="other script")):
        online.receive(request_id, reply)
        online.advance(0.3)
    told = [one.message for one in online.events() if isinstance(one, msg.Notice)]
    assert [text.partition(";")[0] for text in told] == ["other size", "other script"]


@pytest.mark.parametrize("crosses", [False, True], ids=["after the refusal", "before it"])
def test_a_join_that_is_put_off_gives_way_to_a_newer_one(online: Driver, crosses: bool) -> None:
    older = online.ask(replace(JOIN, workers="starting"))
    if not crosses:
        online.receive(older, PUT_OFF)
    online.ask(replace(JOIN, workers="ready"))
    if crosses:
        online.receive(older, PUT_OFF)
    online.sent()
    (answer,) = online.answers().values()
    assert expect(msg.Error, answer).code is ErrorCode.SUPERSEDED
    online.advance(0.3)
    assert _joins(online) == []


def test_a_join_that_was_abandoned_while_it_was_put_off_stays_away(online: Driver) -> None:
    request_id = online.ask()
    online.sent()
    online.receive(request_id, PUT_OFF)
    online.session.forget(request_id)
    online.advance(0.3)
    assert _joins(online) == []


@pytest.mark.parametrize(("explicit", "host"), [(False, "10.0.0.5"), (True, "127.0.0.1")])
def test_a_join_that_waits_through_a_failover_names_its_new_address(
    online: Driver, explicit: bool, host: str
) -> None:
    online.session.bound_to("127.0.0.1")
    address = msg.Address(host="127.0.0.1", port=7, explicit=explicit)
    request_id = online.ask(replace(JOIN, address=address))
    online.drop()
    online.session.bound_to("10.0.0.5")
    assert (request_id, replace(JOIN, address=replace(address, host=host))) in online.welcome()
