"""How a session ends: it is lost, refused or closed, or it times out."""

import pytest
from msgspec.structs import replace

from rdzv.session.events import Answered, ServerUnreachable, SessionState, StateChanged
from rdzv_proto import messages as msg
from rdzv_proto.errors import ERRORS, ErrorCode, Retry, info
from tests.unit.client.driver import FENCE, HELLO, JOIN, WORKER, Driver, changes, joined, only

GET = msg.KvGet(fence=FENCE, key="k", timeout_ms=1000)
GONE = [
    (ErrorCode.SESSION_LOST, "session_lost"),
    (ErrorCode.UNKNOWN_EPOCH, "server_restarted"),
]


def error(code: int, message: str = "because") -> msg.Error:
    return msg.Error(code=code, message=message)


# --- the server lost the session --------------------------------------------------------------


@pytest.mark.parametrize("code", [code for code, _ in GONE])
@pytest.mark.parametrize("standby", [False, True])
def test_a_standby_tells_an_empty_server_how_many_nodes_had_ranks(
    online: Driver, standby: bool, code: ErrorCode
) -> None:
    join_id = online.ask()
    fence = joined().fence if standby else None
    news = msg.Progress(joined=3, min_nodes=3, max_nodes=4, standby=standby, stands_by_for=fence)
    online.receive(0, news)
    online.drop()
    online.receive(online.connect()[0][0], error(code))
    sent = online.greet(online.sent()[0][0], epoch=8)
    assert sent == [(join_id, replace(JOIN, stood_by=3 * standby, stood_by_for=fence))]
    online.receive(join_id, joined())
    assert [(online.ask(), JOIN)] == online.sent()


def test_a_standby_remembers_its_job_while_that_restarts(online: Driver) -> None:
    join_id, fence = online.ask(), joined().fence
    news = msg.Progress(joined=3, min_nodes=3, max_nodes=3)
    online.receive(0, replace(news, standby=True, stands_by_for=fence))
    online.receive(0, news)
    online.drop()
    online.receive(online.connect()[0][0], error(ErrorCode.SESSION_LOST))
    sent = online.greet(online.sent()[0][0])
    assert sent == [(join_id, replace(JOIN, stood_by=3, stood_by_for=fence))]


def test_a_standby_tells_a_second_empty_server_what_it_told_the_first(online: Driver) -> None:
    join_id, news = online.ask(), msg.Progress(joined=3, min_nodes=3, max_nodes=3)
    online.receive(0, replace(news, standby=True))
    for epoch in (8, 9):
        online.drop()
        online.receive(online.connect()[0][0], error(ErrorCode.UNKNOWN_EPOCH))
        sent = online.greet(online.sent()[0][0], epoch=epoch)
        assert sent == [(join_id, replace(JOIN, stood_by=3))]
        online.receive(0, replace(news, joined=1))


def test_a_standby_names_its_generation_when_it_resumes(online: Driver) -> None:
    join_id, fence = online.ask(), joined().fence
    news = msg.Progress(joined=3, min_nodes=3, max_nodes=3, standby=True, stands_by_for=fence)
    online.receive(0, news)
    online.drop()
    assert online.greet(online.connect()[0][0]) == [(join_id, replace(JOIN, stands_by_for=fence))]


def test_a_standby_stops_telling_that_once_the_server_knows_the_job(online: Driver) -> None:
    stands_by = msg.Progress(joined=3, min_nodes=3, max_nodes=3, standby=True)
    join_id = online.ask()
    online.receive(0, stands_by)
    online.drop()
    online.receive(online.connect()[0][0], error(ErrorCode.UNKNOWN_EPOCH))
    online.greet(online.sent()[0][0], epoch=8)
    online.receive(0, stands_by)
    online.drop()
    assert online.greet(online.connect()[0][0], epoch=8) == [(join_id, JOIN)]


@pytest.mark.parametrize(("code", "kind"), GONE)
def test_a_lost_session_is_replaced_on_the_same_connection(
    member: Driver, code: ErrorCode, kind: str
) -> None:
    member.drop()
    ((first_id, _),) = member.connect()
    member.receive(first_id, error(code))
    ((second_id, hello),) = member.sent()
    assert second_id > first_id
    assert isinstance(hello, msg.HelloNode)
    assert (hello.resume, hello.attempt) == (None, 3)
    assert not member.wants_disconnect()
    member.greet(second_id, session=9, epoch=8)
    assert member.session.connected_now


@pytest.mark.parametrize(("code", "kind"), GONE)
def test_a_lost_session_keeps_joins_completes_leaves_and_fails_the_rest(
    member: Driver, code: ErrorCode, kind: str
) -> None:
    join, get = member.ask(), member.ask(GET)
    leave, finished = member.ask(msg.Leave(kind="drained")), member.ask(msg.Finished(fence=FENCE))
    member.drop()
    why = error(code, "it is over")
    member.answer_hello(why)
    assert member.answers() == {get: why, leave: msg.Done(), finished: msg.Done()}
    ((hello_id, _),) = member.sent()
    assert member.greet(hello_id, session=9) == [(join, JOIN)]


@pytest.mark.parametrize(
    "code", [code for code in ErrorCode if info(code).retry is not Retry.LATER]
)
def test_a_sent_request_never_fails_with_a_definite_error(member: Driver, code: ErrorCode) -> None:
    """Otherwise the caller would repeat it, and it could be applied twice."""
    add = member.ask(msg.KvAdd(fence=None, key="k", delta=1))
    member.sent()
    member.drop()
    member.answer_hello(error(code, "it is over"))
    reply = member.answers().get(add)
    if reply is None:  # this refusal is not the end
        assert code in (ErrorCode.INTERNAL, ErrorCode.SUPERSEDED)
        return
    assert isinstance(reply, msg.Error)
    assert not info(reply.code).definite
    assert reply.message.startswith("it is over")


@pytest.mark.parametrize("one_was_sent", [False, True])
def test_a_key_clients_unsent_write_goes_to_its_next_session(
    online: Driver, one_was_sent: bool
) -> None:
    """Behind a write with an unknown outcome, it would break their order."""
    add = msg.KvAdd(key="k", delta=1)
    asked = [online.ask(add) for _ in range(one_was_sent)]
    online.sent()
    online.drop()
    asked.append(online.ask(add))
    online.answer_hello(error(ErrorCode.SESSION_LOST))
    assert list(online.answers()) == (asked if one_was_sent else [])
    ((hello_id, _),) = online.sent()
    assert online.greet(hello_id, session=9) == ([] if one_was_sent else [(asked[0], add)])


def test_a_worker_learns_that_its_write_may_have_been_applied() -> None:
    driver = Driver(WORKER)
    driver.welcome()
    add, get = driver.ask(msg.KvAdd(fence=FENCE, key="k", delta=1)), driver.ask(GET)
    driver.sent()
    driver.drop()
    later = driver.ask(msg.KvAdd(fence=FENCE, key="k", delta=1))
    why = error(ErrorCode.STALE_GENERATION, "generation 7.1 of run 'llama' is over")
    driver.answer_hello(why)
    answers = driver.answers()
    reply = answers[add]
    assert isinstance(reply, msg.Error)
    assert reply.code == ErrorCode.SESSION_LOST
    assert reply.message == f"{why.message}; `kv_add` was already sent and may have been applied"
    assert reply.action == info(ErrorCode.STALE_GENERATION).action
    assert answers[get] == why, "a read has no effect, so its error is definite"
    assert answers[later] == why, "it was never sent"


@pytest.mark.parametrize(("code", "kind"), GONE)
def test_a_lost_session_ends_its_generation(member: Driver, code: ErrorCode, kind: str) -> None:
    member.drop()
    member.events()
    member.answer_hello(error(code, "it is over"))
    view = only(member.events(), msg.View)
    assert view.fence == FENCE
    assert view.waiting == 1, "an agent that polls the waiting count must rejoin"
    assert view.ended is not None
    assert (view.ended.kind, view.ended.reason) == (kind, "it is over")


def test_the_generation_after_a_lost_session_is_seen(member: Driver) -> None:
    member.drop()
    join = member.ask()
    member.answer_hello(error(ErrorCode.SESSION_LOST))
    ((hello_id, _),) = member.sent()
    member.greet(hello_id, session=9, view=msg.View())
    later = joined(msg.Fence(7, 2))
    member.receive(join, later)
    assert member.session.cache.view == msg.View(fence=later.fence)
    assert member.answers()[join] == later


@pytest.mark.parametrize(("code", "kind"), GONE)
@pytest.mark.parametrize("breaks", [False, True])
@pytest.mark.parametrize("resumed", [False, True])
def test_s31_a_lower_epoch_is_accepted_after_a_lost_session(
    member: Driver, code: ErrorCode, kind: str, breaks: bool, resumed: bool
) -> None:
    """This also holds if the connection breaks after the refusal, or the first welcome is lost."""
    member.drop()
    join = member.ask()
    member.answer_hello(error(code))
    ((hello_id, _),) = member.sent()
    if breaks:
        member.drop()
        ((hello_id, _),) = member.connect()
    member.greet(hello_id, session=1, epoch=FENCE.epoch - 1, resumed=resumed, view=msg.View())
    behind = joined(msg.Fence(FENCE.epoch - 1, 1))
    member.receive(join, behind)
    assert member.session.cache.view == msg.View(fence=behind.fence)


LOST = msg.Ended(kind="lost", reason="node-2 was lost")


@pytest.mark.parametrize("ended", [None, LOST])
def test_s9_a_workers_generation_can_outlive_its_session(ended: msg.Ended | None) -> None:
    driver = Driver(WORKER)
    driver.welcome(view=msg.View(fence=FENCE))
    get = driver.ask(GET)
    driver.sent()
    driver.events()
    driver.drop()
    why = error(ErrorCode.SESSION_LOST, "session 3 is over")
    driver.answer_hello(why)
    assert driver.answers() == {get: why}
    assert driver.session.cache.view == msg.View(fence=FENCE)
    ((hello_id, _),) = driver.sent()
    view = msg.View(fence=FENCE, waiting=0 if ended is None else 1, ended=ended)
    driver.greet(hello_id, session=9, view=view)
    assert driver.session.cache.view == view


def test_a_server_restart_ends_a_workers_generation() -> None:
    driver = Driver(WORKER)
    driver.welcome(view=msg.View(fence=FENCE))
    driver.drop()
    driver.answer_hello(error(ErrorCode.UNKNOWN_EPOCH))
    ended = driver.session.cache.view.ended
    assert ended is not None
    assert ended.kind == "server_restarted"


def test_s2_a_resumed_session_ignores_older_generations(member: Driver) -> None:
    member.drop()
    ((hello_id, _),) = member.connect()
    member.greet(hello_id, resumed=True, view=msg.View(fence=FENCE))
    member.receive(0, msg.ViewChanged(view=msg.View(fence=msg.Fence(FENCE.epoch - 1, 1))))
    assert member.session.cache.view == msg.View(fence=FENCE)


def test_a_first_hello_refused_as_a_lost_session_is_final(driver: Driver) -> None:
    driver.answer_hello(error(ErrorCode.UNKNOWN_EPOCH))
    assert driver.session.state is SessionState.OVER
    assert driver.sent() == []


# --- refusals ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "code",
    [
        ErrorCode.FENCED,
        ErrorCode.UNAUTHENTICATED,
        ErrorCode.UNSUPPORTED,
        ErrorCode.MALFORMED,
        ErrorCode.LIMIT_EXCEEDED,
        ErrorCode.STALE_GENERATION,
    ],
)
@pytest.mark.parametrize("again", [False, True])
def test_l6_a_final_refusal_ends_the_session(driver: Driver, code: ErrorCode, again: bool) -> None:
    if again:
        driver.in_generation()
        driver.drop()
    join, get = driver.ask(), driver.ask(GET)
    driver.events()
    why = error(code, "never again")
    driver.answer_hello(why)
    events = driver.events()
    assert driver.failure() == why
    assert driver.wants_disconnect()
    assert [e for e in events if isinstance(e, Answered)] == [
        Answered(join, why),
        Answered(get, why),
    ]
    assert changes(events) == [StateChanged(SessionState.OVER, "never again")]
    if again:
        view = only(events, msg.View)
        assert view.ended is not None
        assert view.ended.kind == ("fenced" if code is ErrorCode.FENCED else "disconnected")
    driver.hang_up()
    assert driver.session.reconnect.attempt_at is None
    assert driver.session.next_deadline() is None


def test_a_session_that_is_over_answers_at_once_and_sends_nothing(driver: Driver) -> None:
    driver.answer_hello(error(ErrorCode.FENCED, "a newer process"))
    driver.hang_up()
    driver.events()
    request_id = driver.ask()
    assert driver.events() == [Answered(request_id, error(ErrorCode.FENCED, "a newer process"))]
    assert driver.sent() == []


@pytest.mark.parametrize("code", [ErrorCode.SUPERSEDED, ErrorCode.SHUTTING_DOWN])
def test_a_temporary_refusal_is_retried(driver: Driver, code: ErrorCode) -> None:
    join = driver.ask()
    driver.answer_hello(error(code, "not now"))
    driver.hang_up()
    assert driver.session.state is SessionState.SUSPENDED
    assert driver.session.last_error == "not now"
    assert driver.session.reconnect.attempt_at is not None
    assert driver.welcome() == [(join, JOIN)]


@pytest.mark.parametrize("server_dies", [False, True])
def test_a_node_that_waits_for_its_id_blames_the_server_only_if_that_is_gone(
    driver: Driver, server_dies: bool
) -> None:
    driver.answer_hello(busy := error(ErrorCode.NODE_ID_BUSY, "it still saves"))
    driver.hang_up()
    while not driver.session.over:
        driver.now += 1
        driver.session.tick(driver.now)
        if not (server_dies or driver.session.over):
            driver.answer_hello(busy)
            driver.hang_up()
    kinds = {type(event) for event in driver.events()} - {StateChanged, msg.View}
    assert kinds == {ServerUnreachable if server_dies else msg.Notice}
    assert (driver.session.failure == busy) is not server_dies


def test_l6_a_refusal_can_request_a_pause(driver: Driver) -> None:
    driver.answer_hello(msg.Error(code=ErrorCode.SHUTTING_DOWN, message="bye", retry_after_ms=4000))
    driver.hang_up()
    assert driver.next_attempt() >= driver.now + 4


def test_a_challenge_without_a_token_ends_the_session(driver: Driver) -> None:
    join = driver.ask()
    ((hello_id, _),) = driver.connect()
    assert driver.greet(hello_id, challenge=b"nonce") == []
    failure = driver.failure()
    assert failure.code == ErrorCode.UNAUTHENTICATED
    assert failure.message == "host:29500 requires authentication; this client has no token"
    assert "--rdzv-conf=token_file" in failure.action
    assert "RDZV_TOKEN_FILE" in failure.action
    assert failure.action == ERRORS[ErrorCode.UNAUTHENTICATED].action
    assert driver.answers() == {join: failure}
    assert driver.wants_disconnect()
    assert driver.session.welcome is None


# --- goodbyes ---------------------------------------------------------------------------------


def test_l6_a_goodbye_can_request_a_pause(member: Driver) -> None:
    join = member.ask()
    member.receive(
        0, msg.Goodbye(code=ErrorCode.SHUTTING_DOWN, message="going", retry_after_ms=2000)
    )
    member.hang_up()
    assert member.session.state is SessionState.SUSPENDED
    assert changes(member.events()) == [StateChanged(SessionState.SUSPENDED, "going")]
    assert member.now + 2 <= member.next_attempt() <= member.now + 3
    assert [i for i, _ in member.welcome(resumed=True)] == [join]


def test_the_pause_is_for_the_next_connection_only(member: Driver) -> None:
    member.receive(
        0, msg.Goodbye(code=ErrorCode.SHUTTING_DOWN, message="going", retry_after_ms=60_000)
    )
    member.hang_up()
    member.welcome(resumed=True)
    member.drop()
    assert member.session.reconnect.attempt_at == member.now


def test_messages_after_a_goodbye_are_ignored(member: Driver) -> None:
    join = member.ask()
    member.receive(0, msg.Goodbye(code=ErrorCode.SHUTTING_DOWN, message="going"))
    member.receive(join, error(ErrorCode.SHUTTING_DOWN))
    assert member.answers() == {}
    member.hang_up()
    assert [i for i, _ in member.welcome(resumed=True)] == [join], "the request is sent again"


def stands_by(leader: str = "b:2") -> msg.Goodbye:
    return msg.Goodbye(code=ErrorCode.NOT_LEADER, message="b:2 leads", leader=leader)


def test_a_redirect_is_followed_immediately(driver: Driver) -> None:
    driver.connect()
    driver.receive(0, stands_by())
    driver.hang_up()
    assert driver.session.reconnect.attempt_at == driver.now
    assert driver.session.reconnect.leader == "b:2"


def test_a_redirect_loop_backs_off(driver: Driver) -> None:
    pauses = []
    for _ in range(8):
        driver.connect()
        driver.receive(0, stands_by())
        driver.hang_up()
        pauses.append(driver.next_attempt() - driver.now)
    assert pauses[0] == 0
    assert all(pauses[1:]), "further redirects count as failed attempts"


def test_without_a_leader_the_others_are_asked_after_a_pause(driver: Driver) -> None:
    driver.connect()
    driver.receive(0, stands_by(leader=""))
    driver.hang_up()
    assert driver.next_attempt() > driver.now
    assert driver.session.reconnect.leader == ""


@pytest.mark.parametrize(
    "code",
    [ErrorCode.SESSION_LOST, ErrorCode.SUPERSEDED, ErrorCode.INTERNAL, 999],
)
def test_a_goodbye_that_is_not_final_is_a_broken_connection(member: Driver, code: int) -> None:
    member.receive(0, msg.Goodbye(code=code, message="off you go"))
    member.hang_up()
    assert member.session.state is SessionState.SUSPENDED
    assert member.session.reconnect.attempt_at == member.now


@pytest.mark.parametrize(
    "code",
    [
        ErrorCode.FENCED,
        ErrorCode.UNSUPPORTED,
        ErrorCode.UNAUTHENTICATED,
        ErrorCode.FRAME_TOO_LARGE,
        ErrorCode.MALFORMED,
    ],
)
def test_l6_a_final_goodbye_ends_the_session(member: Driver, code: ErrorCode) -> None:
    join = member.ask()
    member.events()
    member.receive(0, msg.Goodbye(code=code, message="final"))
    failure = msg.Error(code=code, message="final", action=ERRORS[code].action)
    assert member.failure() == failure
    assert member.answers() == {join: failure}
    member.hang_up()
    assert member.session.reconnect.attempt_at is None


def test_a_goodbye_before_the_hello_is_answered_counts_too(driver: Driver) -> None:
    driver.connect()
    driver.receive(0, msg.Goodbye(code=ErrorCode.UNSUPPORTED, message="version 9 only"))
    assert driver.failure().message == "version 9 only"


# --- giving up --------------------------------------------------------------------------------


def test_before_the_first_contact_it_gives_up_after_connect_timeout(driver: Driver) -> None:
    join = driver.ask()
    driver.fail_attempt("Connection refused")
    driver.advance(59.9)
    assert driver.session.state is SessionState.SUSPENDED
    driver.events()
    driver.advance(0.1)
    failure = driver.failure()
    assert failure.code == ErrorCode.CONNECTION_LOST
    assert failure.message == (
        "cannot reach rdzv-server at host:29500 for 60.0 s (limit 60 s); last error: "
        "Connection refused"
    )
    assert failure.action == ERRORS[ErrorCode.CONNECTION_LOST].action
    assert driver.answers() == {join: failure}


def test_after_a_contact_it_gives_up_after_reconnect_timeout(member: Driver) -> None:
    member.now += 1000
    member.drop("reset by peer")
    member.advance(29.9)
    assert member.session.state is SessionState.SUSPENDED
    member.advance(0.1)
    assert member.failure().message == (
        "lost contact with rdzv-server at host:29500 for 30.0 s (limit 30 s); last error: "
        "reset by peer"
    )
    view = member.session.cache.view
    assert view.ended is not None
    assert view.ended.kind == "disconnected"


def test_the_time_for_which_the_process_was_stopped_does_not_count(member: Driver) -> None:
    member.drop("reset by peer")
    member.advance(1000)
    assert any(isinstance(one, ServerUnreachable) for one in member.events())
    member.advance(29)
    assert member.session.state is SessionState.SUSPENDED
    member.advance(1)
    assert "for 1030.0 s" in member.failure().message


def test_failing_lookups_before_the_first_contact_are_no_stop() -> None:
    driver = Driver(connect_timeout_s=300)
    for _ in range(3):
        driver.advance(80)
        assert any(isinstance(one, ServerUnreachable) for one in driver.events())
    driver.advance(80)
    assert "for 320.0 s (limit 300 s)" in driver.failure().message


@pytest.mark.parametrize(("silent_s", "advice"), [(20, "=40 "), (3000, "=3600 "), (4000, "")])
def test_the_advice_after_a_pause_stays_within_the_longest_lease(
    member: Driver, silent_s: float, advice: str
) -> None:
    member.session.ran_late(member.now, silent_s, silent_s)
    (notice,) = member.events()
    assert isinstance(notice, msg.Notice)
    assert (f"set lease_s{advice}" in notice.message) == bool(advice)


@pytest.mark.parametrize("hours", [1, 8])
def test_a_lease_that_the_server_has_cut_gets_a_warning(hours: int) -> None:
    driver = Driver(replace(HELLO, lease_ms=hours * 3_600_000))
    driver.greet(driver.connect()[0][0], lease_ms=3_600_000)
    notices = [one.message for one in driver.events() if isinstance(one, msg.Notice)]
    assert notices == ["the server limits this node's lease to 3600 s, not 28800 s"] * (hours > 1)


def test_it_gives_up_also_while_an_attempt_hangs() -> None:
    driver = Driver(connect_timeout_s=3)
    driver.connect()
    driver.advance(3)
    assert driver.session.state is SessionState.OVER
    assert driver.wants_disconnect()


def test_the_time_to_give_up_is_a_deadline() -> None:
    driver = Driver(connect_timeout_s=3)
    driver.session.connecting()
    assert driver.session.next_deadline() == driver.now + 3


def test_an_outage_is_reported_every_five_seconds() -> None:
    driver = Driver(connect_timeout_s=300)
    start = driver.now
    complaints = []
    driver.fail_attempt("name lookup failed")
    while driver.now < start + 21:
        driver.advance(0.25)
        if driver.session.reconnect.attempt_at is not None:
            driver.fail_attempt("name lookup failed")
        complaints += [(driver.now - start, e) for e in driver.events()]
    assert [at for at, _ in complaints] == [5, 10, 15, 20]
    assert complaints[1][1] == ServerUnreachable(10, 300, "name lookup failed")


# --- closing ----------------------------------------------------------------------------------


def test_close_fails_what_is_pending_and_hangs_up(member: Driver) -> None:
    join = member.ask()
    member.sent()
    member.session.close("closed by this process")
    events = member.events()
    assert member.session.state is SessionState.OVER
    assert member.wants_disconnect()
    answers: dict[int, msg.AnyReply] = {
        e.request_id: e.reply for e in events if isinstance(e, Answered)
    }
    assert answers == {
        join: msg.Error(code=ErrorCode.CONNECTION_LOST, message="closed by this process")
    }
    assert changes(events) == [StateChanged(SessionState.OVER, "closed by this process")]


def test_close_twice_and_after_the_end_changes_nothing(member: Driver) -> None:
    member.session.close()
    member.events()
    member.session.close("again")
    assert member.events() == []
    assert member.failure().message == "closed by this process"


def test_a_closed_session_stays_closed(member: Driver) -> None:
    member.session.close()
    member.hang_up()
    member.events()
    member.advance(1000)
    member.drop()
    assert member.events() == []
    assert member.session.next_deadline() is None
    assert member.session.reconnect.attempt_at is None


@pytest.mark.parametrize("leaderless", [False, True])
@pytest.mark.parametrize("running", [False, True])
def test_only_a_running_job_outwaits_a_leaderless_cluster(
    driver: Driver, leaderless: bool, running: bool
) -> None:
    if running:
        driver.in_generation()
        driver.drop()
    timeout_s = driver.session.reconnect.timeout_s
    for _ in range(2):
        driver.connect()
        driver.receive(
            0, msg.Goodbye(code=ErrorCode.NOT_LEADER, message="etcd is full", leaderless=leaderless)
        )
        driver.hang_up()
        driver.now += 0.6 * timeout_s
        driver.session.tick(driver.now)
    assert driver.session.over != (leaderless and running)
    driver.session.tick(driver.now + timeout_s)
    assert "etcd is full" in driver.failure().message


def test_a_node_does_not_go_back_to_the_generation_of_an_old_copy(member: Driver) -> None:
    old = msg.Fence(FENCE.epoch - 1, 1)
    member.drop()
    member.receive(member.connect()[0][0], error(ErrorCode.UNKNOWN_EPOCH))
    member.greet(member.sent()[0][0], epoch=old.epoch, view=msg.View(fence=old))
    member.receive(0, msg.ViewChanged(view=msg.View(fence=old, waiting=1)))
    assert member.session.cache.view.fence == FENCE
