"""Reconnecting, and hanging up on other services."""

import pytest
from msgspec.structs import replace

from rdzv.session.events import SessionState, StateChanged
from rdzv.session.reconnect import BUSY_HELLO_S, GRACE_CAP_S, HELLO_S
from rdzv_proto import codec
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.unit.client.driver import (
    ADD,
    FENCE,
    HELLO,
    JOIN,
    TOKEN,
    WORKER,
    Driver,
    changes,
    joined,
    only,
)


def test_pending_requests_are_resent_with_their_ids_in_order(online: Driver) -> None:
    ids = [online.ask(m) for m in (JOIN, ADD, msg.KvSet(fence=FENCE, key="k", value=b"v"))]
    online.sent()
    online.receive(ids[1], msg.KvNumber(value=1))
    online.drop()
    during = online.ask(msg.Leave(kind="drained"))
    online.now += 0.5
    sent = online.welcome(resumed=True)
    assert [request_id for request_id, _ in sent] == [ids[0], ids[2], during]
    assert [type(message).op for _, message in sent] == ["join", "kv_set", "leave"]


def test_the_next_hello_proves_the_session_and_counts_the_attempt(online: Driver) -> None:
    online.drop()
    online.drop("refused")
    ((_, hello),) = online.connect()
    assert hello == replace(HELLO, attempt=2, resume=msg.Resume(7, 3, TOKEN))


def test_request_ids_are_never_reused(driver: Driver) -> None:
    ids = [driver.ask()]
    for _ in range(3):
        ((hello_id, _),) = driver.connect()
        ids.append(hello_id)
        driver.greet(hello_id)
        ids.append(driver.ask(ADD))
        driver.sent()
        driver.advance(6)
        ids += [request_id for request_id, _ in driver.sent()]
        driver.drop()
    assert len(ids) == len(set(ids)) == 10
    assert ids == sorted(ids)


def test_a_break_and_a_reconnect_are_reported(online: Driver) -> None:
    online.drop("reset by peer")
    online.now += 0.4
    online.drop("refused")
    online.now += 0.6
    online.welcome(resumed=True)
    suspended, connected = changes(online.events())
    assert suspended == StateChanged(SessionState.SUSPENDED, "reset by peer")
    assert connected.state is SessionState.CONNECTED
    assert connected.away_s == pytest.approx(1.0)


def test_an_attempt_that_fails_is_not_reported_as_a_change(driver: Driver) -> None:
    driver.fail_attempt("refused")
    assert driver.events() == []
    assert driver.session.last_error == "refused"


def test_a_partial_frame_is_discarded_with_its_connection(online: Driver) -> None:
    online.session.received(online.now, codec.encode(0, msg.Notice(message="half"))[:9])
    online.drop()
    online.welcome(resumed=True)
    assert online.session.connected_now
    assert not online.wants_disconnect()


def test_an_unsent_request_is_sent_once_after_a_reconnect(online: Driver) -> None:
    request_id = online.ask(ADD)
    online.drop()
    assert [i for i, _ in online.welcome(resumed=True)] == [request_id]


def test_the_welcome_makes_up_for_a_lost_push(member: Driver) -> None:
    member.drop()
    ended = msg.View(fence=FENCE, waiting=2, ended=msg.Ended(kind="lost", reason="b is gone"))
    member.welcome(resumed=True, view=ended)
    assert only(member.events(), msg.View) == ended


def test_a_welcome_without_this_generation_ends_it(member: Driver) -> None:
    member.drop()
    member.welcome(resumed=True, view=msg.View())
    view = only(member.events(), msg.View)
    assert view.fence == FENCE
    assert view.ended is not None
    assert view.ended.kind == "superseded"
    assert "7.1" in view.ended.reason
    assert view.waiting == 1


def test_a_replayed_join_reply_keeps_the_waiting_count(member: Driver) -> None:
    rejoin = member.ask()
    member.sent()
    member.drop()  # the answer was on its way
    later = msg.Fence(7, 2)
    member.welcome(resumed=True, view=msg.View(fence=later, waiting=1))
    member.receive(rejoin, joined(later))
    assert member.session.cache.view == msg.View(fence=later, waiting=1)


def test_a_worker_resumes_too_and_an_admin_never_does() -> None:
    worker = Driver(WORKER)
    worker.welcome()
    worker.drop()
    ((_, hello),) = worker.connect()
    assert isinstance(hello, msg.HelloWorker)
    assert (hello.attempt, hello.resume) == (2, msg.Resume(7, 3, TOKEN))

    admin = Driver(msg.HelloAdmin(client="test"))
    admin.welcome(session=0, token=b"", lease_ms=0)
    admin.ask(msg.Status())
    admin.drop()
    ((_, again),) = admin.connect()
    assert again == msg.HelloAdmin(client="test")


@pytest.mark.parametrize(("has_lease", "timeout_s"), [(False, BUSY_HELLO_S), (True, HELLO_S)])
def test_a_new_client_waits_longer_for_a_server_that_was_busy(
    driver: Driver, has_lease: bool, timeout_s: float
) -> None:
    if has_lease:
        driver.welcome()
        driver.drop()
    ((hello_id, _),) = driver.connect()
    driver.receive(hello_id, msg.Error(code=ErrorCode.SERVER_BUSY, message="a commit hangs"))
    for expected_s in (timeout_s, HELLO_S):  # The server may have frozen since.
        driver.hang_up()
        driver.connect()
        driver.advance(expected_s - 0.1)
        assert not driver.wants_disconnect()
        driver.advance(0.2)
        assert driver.wants_disconnect()


def test_a_standby_does_not_use_up_the_patience_for_its_busy_leader(driver: Driver) -> None:
    ((hello_id, _),) = driver.connect()
    driver.receive(hello_id, msg.Error(code=ErrorCode.SERVER_BUSY, message="a commit hangs"))
    driver.hang_up()
    driver.connect()
    driver.receive(0, msg.Goodbye(code=ErrorCode.NOT_LEADER, message="standing by"))
    driver.hang_up()
    driver.connect()
    driver.advance(BUSY_HELLO_S - 0.1)
    assert not driver.wants_disconnect()
    assert "is it rdzv?" not in driver.session.last_error


def test_an_unanswered_hello_times_out(driver: Driver) -> None:
    driver.connect()
    driver.advance(HELLO_S - 0.1)
    assert not driver.wants_disconnect()
    assert driver.session.next_deadline() is not None
    driver.advance(0.1)
    assert driver.wants_disconnect()
    assert "no answer to the hello within 5 s" in driver.session.last_error
    driver.hang_up()
    assert driver.session.reconnect.attempt_at is not None


@pytest.mark.parametrize("how", ["no answer in time", "broken"])
def test_s33_an_unanswered_hello_is_retried_within_the_grace(how: str) -> None:
    """The server may have read it, which starts its grace of one second."""
    for seed in range(20):
        driver = Driver()
        driver.session.reconnect._rng.seed(seed)
        driver.welcome()
        driver.drop()
        for _ in range(10):  # the server was away before, so that pauses are long
            driver.fail_attempt("connection refused")
        driver.connect()
        if how == "broken":
            driver.drop("connection reset")
        else:
            driver.advance(HELLO_S)
            driver.hang_up()
        assert driver.next_attempt() - driver.now <= GRACE_CAP_S


def test_a_hello_that_is_given_up_does_not_look_like_a_death(online: Driver) -> None:
    online.drop()
    online.connect()
    online.advance(HELLO_S)
    ((_, last),) = online.sent()
    assert getattr(last, "round_trip_ms", 0) == HELLO_S * 1000
    assert online.wants_disconnect()
    assert not online.session.keep_open


def test_a_hello_that_was_answered_does_not_shorten_the_pause() -> None:
    """Thousands of clients may be waiting at a standby."""
    answered, refused = Driver(), Driver()
    for driver in (answered, refused):
        driver.welcome()
        driver.drop()
        for _ in range(10):
            driver.fail_attempt("connection refused")
        driver.session.reconnect._rng.seed(3)
    answered.connect()
    answered.receive(0, msg.Goodbye(code=ErrorCode.NOT_LEADER, message="standing by"))
    answered.hang_up()
    refused.fail_attempt("connection refused")
    assert answered.session.reconnect.attempt_at == refused.session.reconnect.attempt_at


def test_a_silent_peer_gets_a_hint(driver: Driver) -> None:
    driver.connect()
    assert driver.session.last_error == (
        "host:29500 accepted the connection but does not answer: is it rdzv? "
        "A server is also silent during a failover, or when its disk has just failed"
    )


def test_a_wrong_reply_to_a_hello_ends_the_connection(driver: Driver) -> None:
    driver.answer_hello(msg.Done())
    assert driver.wants_disconnect()
    assert driver.session.last_error == "host:29500 answered a hello with done"
    assert driver.session.state is SessionState.SUSPENDED


@pytest.mark.parametrize(
    "data",
    [
        b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\n\r\n",
        b"SSH-2.0-OpenSSH_9.6\r\n",
        b"\x15\x03\x01\x00\x02\x02\x0a" + b"\0" * 20,
        b"\0\0\0\x05hello",
        b"\0\0\0\0",
        b"\xff" * 64,
    ],
)
def test_a_foreign_server_is_hung_up_on_and_named(driver: Driver, data: bytes) -> None:
    driver.connect()
    driver.session.received(driver.now, data)
    if data[:1] != b"\x15":  # a TLS alert reads as the start of a long frame: the hello times out
        assert driver.wants_disconnect()
        assert "host:29500 does not speak the rdzv protocol" in driver.session.last_error
    driver.advance(HELLO_S)
    assert driver.wants_disconnect()
    driver.hang_up()
    assert driver.session.state is SessionState.SUSPENDED, "it may be rdzv next time"


def test_messages_after_garbage_are_ignored(driver: Driver) -> None:
    ((hello_id, _),) = driver.connect()
    rubbish = b"\0\0\0\x05hello" + codec.encode(0, msg.Notice(message="boo"))
    driver.session.received(driver.now, rubbish)
    assert driver.events() == []
    assert hello_id == 1


@pytest.mark.parametrize(("lease_ms", "timeout_s"), [(3000, 1.0), (15_000, 2.5)])
def test_a_suspect_server_gets_a_shorter_hello_timeout(
    driver: Driver, lease_ms: int, timeout_s: float
) -> None:
    driver.welcome(lease_ms=lease_ms)
    driver.drop()
    driver.connect(suspect=True)
    driver.advance(timeout_s - 0.01)
    assert not driver.wants_disconnect()
    driver.advance(0.01)
    assert driver.wants_disconnect()
    assert driver.session.last_error == f"no answer to the hello within {timeout_s:g} s"
    driver.hang_up()
    driver.connect()
    driver.advance(HELLO_S - 0.01)
    assert not driver.wants_disconnect(), "the next server has the usual time"


@pytest.mark.parametrize("lease_s", [15, 45, 50, 120, 3600])
def test_any_lease_leaves_a_replaced_leader_before_a_request_times_out(lease_s: int) -> None:
    driver = Driver()
    driver.welcome(lease_ms=lease_s * 1000)
    began = driver.now
    while not driver.wants_disconnect():
        driver.advance(0.25)
        if driver.session.doubts_server(driver.now):
            driver.session.searched(driver.now, msg.Welcome(server="", instance="next", epoch=7))
    assert driver.now - began < 45


@pytest.mark.parametrize(("instance", "epoch"), [("i1", 7), ("unrelated", 8)])
def test_a_long_lease_keeps_a_silent_connection_unless_its_server_has_a_successor(
    instance: str, epoch: int
) -> None:
    driver, searches = Driver(), 0
    driver.welcome(lease_ms=600_000)
    for _ in range(300):
        driver.advance(1)
        if driver.session.doubts_server(driver.now):
            searches += 1
            other = msg.Welcome(server="", instance=instance, epoch=epoch)
            driver.session.searched(driver.now, other)
    assert not driver.wants_disconnect()
    assert 20 < searches < 40


def test_a_slow_search_for_a_successor_is_followed_by_time_to_read() -> None:
    driver = Driver()
    driver.welcome(lease_ms=600_000)
    while not driver.session.doubts_server(driver.now):
        driver.advance(1)
    driver.advance(20)
    driver.session.searched(driver.now, None)
    driver.advance(5)
    assert not driver.session.doubts_server(driver.now)


def test_a_short_lease_has_an_attempt_in_each_lease() -> None:
    driver = Driver()
    driver.welcome(lease_ms=1000)
    driver.drop()
    for _ in range(40):
        assert driver.next_attempt() - driver.now < 0.7
        driver.advance(driver.next_attempt() - driver.now)
        driver.fail_attempt("connection refused")


@pytest.mark.parametrize("lease_s", [15, 100, 3600])
def test_a_silent_server_counts_as_away_whatever_the_lease(lease_s: int) -> None:
    driver = Driver()
    driver.welcome(lease_ms=lease_s * 1000)
    while not driver.sent():
        driver.advance(0.5)
    seen = []
    for _ in range(70):
        driver.advance(0.5)
        if driver.wants_disconnect():
            driver.hang_up()
        seen.append(driver.session.away_s(driver.now))
    assert seen == [max(0, n / 2 - 7.5) for n in range(1, 71)]
    driver.drop()
    driver.welcome(resumed=True)
    assert not driver.session.away_s(driver.now + 1)


OTHER_STATE = msg.Error(code=ErrorCode.UNKNOWN_EPOCH, message="it has lost its state")


def lose_server(*, failover: bool, servers: int = 2) -> Driver:
    driver = Driver()
    driver.session.reconnect.servers = servers
    driver.welcome(failover=failover)
    driver.receive(driver.ask(), joined(FENCE))
    driver.drop()
    return driver


def avoids(driver: Driver, reply: msg.AnyReply = OTHER_STATE) -> bool:
    driver.answer_hello(reply)
    if avoided := driver.wants_disconnect():
        driver.hang_up()
    assert (driver.session.cache.view.ended is None) == avoided
    return avoided


def test_a_client_without_another_server_accepts_other_state_at_once() -> None:
    assert not avoids(lose_server(failover=False))
    assert not avoids(lose_server(failover=True, servers=1))


@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("code", [ErrorCode.UNKNOWN_EPOCH, ErrorCode.UNKNOWN_RUN])
def test_a_new_worker_looks_for_its_agents_state_on_the_other_servers(
    servers: int, code: ErrorCode
) -> None:
    driver, error = Driver(WORKER), replace(OTHER_STATE, code=code)
    driver.session.reconnect.servers = servers
    driver.answer_hello(error)
    if servers > 1:
        driver.hang_up()
        assert not driver.session.over
        driver.advance(driver.session.reconnect.timeout_s / 2)
        driver.answer_hello(error)
    assert driver.failure() == error


def test_a_client_with_failover_waits_for_its_own_state_in_each_outage() -> None:
    driver = lose_server(failover=True)
    for _ in range(3):
        assert avoids(driver)
        driver.advance(10)
        assert avoids(driver, msg.Welcome(server="stray", instance="i2", epoch=8))
        driver.welcome(resumed=True, failover=True)
        driver.drop()


@pytest.mark.parametrize("outage_s", [0, 20])
def test_a_client_with_failover_accepts_other_state_before_it_would_give_up(outage_s: int) -> None:
    driver = lose_server(failover=True)
    driver.advance(outage_s)
    assert avoids(driver)
    driver.advance((driver.session.reconnect.give_up_at - driver.now) / 2)
    assert not avoids(driver)
