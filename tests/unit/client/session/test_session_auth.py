"""Mutual authentication. A server that has not proved itself can only close the connection."""

import itertools
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from rdzv.session.auth import Prover
from rdzv.session.events import Answered, SessionState
from rdzv.session.reconnect import HELLO_S
from rdzv.session.wire import UNPROVEN_BYTES_MAX
from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token, Transcript
from rdzv_proto.errors import ErrorCode
from tests.unit.client.driver import FENCE, JOIN, TOKEN, Driver, changes, joined
from tests.unit.proto.strategies import often, structs

SECRET = Token(EVERYTHING, b"s" * 32).derive(Grant(Scope.JOIN, "llama"))
CHALLENGE = b"c" * 32
FORGED = msg.Welcome(server="x", instance="x", epoch=9, session=1, token=TOKEN)


class Guarded(Driver):
    """A session with a token, and a server that knows it."""

    def __init__(self, **more: Any) -> None:
        super().__init__(**more)
        self._nonces = (bytes([number]) * 32 for number in itertools.count(1))

    def connect(self, *, suspect: bool = False) -> list[tuple[int, msg.AnyRequest]]:
        self.prover = Prover(SECRET, lambda: next(self._nonces), source="/run/token")
        return super().connect(suspect=suspect)

    def challenged(self, hello_id: int) -> tuple[int, msg.Authenticate]:
        """Send a challenge, and return the session's answer."""
        self.receive(
            hello_id, msg.Welcome(server="rdzv", instance="", epoch=0, challenge=CHALLENGE)
        )
        ((request_id, answer),) = self.sent()
        assert isinstance(answer, msg.Authenticate)
        return request_id, answer

    def open(self) -> tuple[int, msg.Authenticate]:
        ((hello_id, _),) = self.connect()
        return self.challenged(hello_id)

    def proof(self, answer: msg.Authenticate, challenge: bytes = CHALLENGE) -> bytes:
        """Check the client's proof and return the server's."""
        transcript = Transcript(self.hello_body, challenge, answer.nonce, SECRET.grant)
        assert answer.proof == transcript.client_proof(SECRET.secret), "the server would refuse it"
        return transcript.server_proof(SECRET.secret)

    def authenticate(self, **fields: Any) -> None:
        """Complete a successful handshake."""
        ((hello_id, _),) = self.connect()
        request_id, answer = self.challenged(hello_id)
        self.greet(request_id, proof=self.proof(answer), **fields)
        assert self.session.connected_now


@pytest.fixture
def guarded() -> Guarded:
    return Guarded()


def refusal(driver: Driver) -> msg.Error:
    assert driver.session.state is SessionState.OVER
    assert driver.wants_disconnect()
    assert driver.failure().code == ErrorCode.UNAUTHENTICATED
    return driver.failure()


def test_a_challenge_is_answered_under_a_new_id_and_the_second_welcome_counts(
    guarded: Guarded,
) -> None:
    ((hello_id, _),) = guarded.connect()
    request_id, answer = guarded.challenged(hello_id)
    assert request_id > hello_id
    assert changes(guarded.events()) == [], "a challenge is not a welcome"
    guarded.greet(request_id, proof=guarded.proof(answer), session=5)
    assert guarded.session.connected_now
    assert guarded.session.welcome is not None
    assert guarded.session.welcome.session == 5


def test_the_proof_covers_each_new_hello(guarded: Guarded) -> None:
    guarded.authenticate()
    guarded.drop()
    ((hello_id, hello),) = guarded.connect()
    assert isinstance(hello, msg.HelloNode)
    assert hello.resume is not None
    request_id, answer = guarded.challenged(hello_id)
    guarded.greet(request_id, proof=guarded.proof(answer))
    assert guarded.session.connected_now


@pytest.mark.parametrize("kind", ["wrong", "missing", "ours", "of another connection"])
def test_a_server_without_the_right_proof_ends_the_session(guarded: Guarded, kind: str) -> None:
    waiting = guarded.ask()
    request_id, answer = guarded.open()
    elsewhere = guarded.proof(answer, CHALLENGE) if kind == "ours" else b""
    proofs = {
        "wrong": b"x" * 32,
        "missing": None,
        "ours": answer.proof,
        "of another connection": Transcript(
            guarded.hello_body, b"d" * 32, answer.nonce, SECRET.grant
        ).server_proof(SECRET.secret),
    }
    assert proofs[kind] != elsewhere
    guarded.receive(request_id, replace(FORGED, proof=proofs[kind]))
    why = refusal(guarded)
    assert "could not prove that it knows the token in /run/token" in why.message
    assert guarded.session.welcome is None, "none of its messages was trusted"
    assert guarded.answers() == {waiting: why}
    assert guarded.sent() == [], "no request goes to it"


def test_a_server_that_does_not_ask_for_proof_ends_the_session(guarded: Guarded) -> None:
    guarded.answer_hello(FORGED)
    assert "did not ask for proof of the token" in refusal(guarded).message
    assert guarded.session.welcome is None


def test_a_downgrade_is_refused_at_a_reconnect_too(guarded: Guarded) -> None:
    guarded.authenticate()
    guarded.drop()
    guarded.answer_hello(FORGED)
    assert "did not ask for proof" in guarded.session.last_error
    assert guarded.wants_disconnect()
    assert guarded.session.state is SessionState.SUSPENDED, "the real server may come back"


def test_a_refused_proof_is_final(guarded: Guarded) -> None:
    request_id, _ = guarded.open()
    guarded.receive(request_id, msg.Error(code=ErrorCode.UNAUTHENTICATED, message="unknown key"))
    assert refusal(guarded).message == "unknown key"


@pytest.mark.parametrize("other", ["accepts", "refuses", "is silent"])
def test_a_refused_proof_leaves_the_other_server_its_turn(guarded: Guarded, other: str) -> None:
    def refuse() -> None:
        error = msg.Error(code=ErrorCode.UNAUTHENTICATED, message="unknown key")
        guarded.receive(guarded.open()[0], error)

    guarded.session.reconnect.servers = 2
    refuse()
    guarded.hang_up()
    assert not guarded.session.over
    if other == "accepts":
        guarded.authenticate()
        return
    if other == "refuses":
        refuse()
    else:
        guarded.connect()
        guarded.advance(guarded.session.reconnect.timeout_s)
    assert refusal(guarded).message == "unknown key"


def test_a_dead_server_has_had_its_turn_too(guarded: Guarded) -> None:
    guarded.session.reconnect.servers = 3
    error = msg.Error(code=ErrorCode.UNAUTHENTICATED, message="unknown key")
    guarded.receive(guarded.open()[0], error)
    guarded.hang_up()
    for _ in range(2):
        guarded.fail_attempt("connection refused")
    guarded.receive(guarded.open()[0], error)
    assert refusal(guarded).message == "unknown key"


def test_refusals_are_not_final_while_another_server_knows_the_token(guarded: Guarded) -> None:
    guarded.session.reconnect.servers = 2
    for code in [ErrorCode.UNAUTHENTICATED, ErrorCode.SERVER_BUSY] * 3:
        request_id, answer = guarded.open()
        proof = guarded.proof(answer) if code == ErrorCode.SERVER_BUSY else None
        guarded.receive(request_id, msg.Error(code=code, message="no", proof=proof))
        guarded.hang_up()
    guarded.authenticate()


@pytest.mark.parametrize("code", [ErrorCode.SERVER_BUSY, ErrorCode.SHUTTING_DOWN])
def test_a_busy_server_is_retried(guarded: Guarded, code: ErrorCode) -> None:
    request_id, _ = guarded.open()
    guarded.receive(request_id, msg.Error(code=code, message="later", retry_after_ms=10))
    guarded.hang_up()
    assert guarded.session.state is SessionState.SUSPENDED
    assert guarded.session.reconnect.attempt_at is not None


def test_the_deadline_of_a_hello_covers_the_answer_to_its_challenge(guarded: Guarded) -> None:
    ((hello_id, _),) = guarded.connect()
    guarded.advance(HELLO_S * 0.6)
    guarded.challenged(hello_id)
    guarded.advance(HELLO_S * 0.3)
    assert not guarded.wants_disconnect()
    guarded.advance(HELLO_S * 0.2)
    assert guarded.wants_disconnect()
    assert "no answer to the hello" in guarded.session.last_error


def test_the_deadline_ends_with_the_welcome(guarded: Guarded) -> None:
    guarded.authenticate()
    guarded.advance(HELLO_S)
    assert not guarded.wants_disconnect()


@pytest.mark.parametrize(
    "push",
    [
        msg.ViewChanged(view=msg.View(fence=FENCE, ended=msg.Ended(kind="lost", reason="x"))),
        msg.Notice(message="x"),
        msg.Progress(joined=1, min_nodes=2, max_nodes=2),
    ],
)
def test_messages_before_the_proof_are_ignored(guarded: Guarded, push: msg.AnyPush) -> None:
    get = guarded.ask(msg.KvGet(fence=FENCE, key="k", timeout_ms=1))
    ((hello_id, _),) = guarded.connect()
    before = guarded.session.cache.view
    for request_id in (0, hello_id):
        guarded.receive(request_id, push)
    guarded.receive(get, msg.Done())
    assert guarded.events() == []
    assert guarded.session.cache.view == before
    request_id, answer = guarded.challenged(hello_id)
    guarded.receive(get, msg.Done())
    assert guarded.events() == []
    assert len(guarded.greet(request_id, proof=guarded.proof(answer))) == 1, (
        "the request is still pending"
    )
    guarded.receive(get, msg.Done())
    assert [e for e in guarded.events() if isinstance(e, Answered)] == [Answered(get, msg.Done())]


def test_a_goodbye_before_the_proof_only_ends_the_connection(guarded: Guarded) -> None:
    guarded.connect()
    guarded.receive(0, msg.Goodbye(code=ErrorCode.SERVER_BUSY, message="full", retry_after_ms=5))
    guarded.hang_up()
    assert guarded.session.state is SessionState.SUSPENDED
    assert guarded.session.last_error == "host:29500 sent an unauthenticated refusal: full"


def test_a_new_session_needs_a_new_proof(guarded: Guarded) -> None:
    guarded.authenticate()
    join = guarded.ask()
    guarded.sent()
    guarded.drop()
    request_id, first = guarded.open()
    guarded.receive(
        request_id,
        msg.Error(code=ErrorCode.SESSION_LOST, message="gone", proof=guarded.proof(first)),
    )
    ((hello_id, _),) = guarded.sent()
    request_id, second = guarded.challenged(hello_id)
    assert first.nonce != second.nonce
    assert guarded.greet(request_id, proof=guarded.proof(second), session=9) == [(join, JOIN)]
    guarded.receive(join, joined())
    assert guarded.answers()[join] == joined()


@pytest.mark.parametrize("met", [False, True])
def test_a_rejected_certificate_is_final_only_at_first_contact(guarded: Guarded, met: bool) -> None:
    if met:
        guarded.authenticate()
        guarded.drop()
    guarded.session.connecting()
    guarded.session.certificate_rejected(guarded.now, "host:1: it has expired", "renew it")
    if met:
        assert guarded.session.state is SessionState.SUSPENDED
        assert guarded.session.last_error == "host:1: it has expired"
        assert guarded.session.reconnect.attempt_at is not None
    else:
        assert guarded.failure() == msg.Error(
            code=ErrorCode.UNAUTHENTICATED, message="host:1: it has expired", action="renew it"
        )


def test_a_rejected_certificate_does_not_change_an_ended_session(guarded: Guarded) -> None:
    guarded.session.close("done")
    failure = guarded.session.failure
    guarded.session.certificate_rejected(guarded.now, "it has expired", "renew it")
    assert guarded.session.failure == failure


def test_a_tls_server_is_recognized_by_how_it_turns_a_plain_client_away(driver: Driver) -> None:
    driver.connect()
    driver.session.received(driver.now, b"\x15\x03\x01\x00\x02\x02\x46")
    assert driver.wants_disconnect()
    assert (
        driver.session.last_error
        == "host:29500 speaks TLS; this client has TLS turned off (tls_ca)"
    )


# --- impostors --------------------------------------------------------------------------------


def after(messages: list[Any], *, challenged: bool, to_request: bool = False) -> tuple[object, ...]:
    """Return the visible state of a node that meets an impostor and then its real server."""
    driver = Guarded()
    session = driver.session
    driver.authenticate()
    driver.receive(driver.ask(), joined())
    waiting = driver.ask(msg.KvGet(fence=FENCE, key="k", timeout_ms=1))
    driver.drop()
    ((request_id, _),) = driver.connect()
    if challenged:
        request_id, _ = driver.challenged(request_id)
    for message in messages:
        driver.receive(
            0 if message.op in msg.PUSHES else waiting if to_request else request_id, message
        )
    driver.drop()
    seen = session.state, session.cache.view, session.welcome, driver.events()
    plan = session.reconnect.attempt_at, session.reconnect.give_up_at, session.reconnect.leader
    ((hello_id, hello),) = driver.connect()
    request_id, answer = driver.challenged(hello_id)
    return seen, plan, hello, driver.greet(request_id, proof=driver.proof(answer))


@pytest.mark.parametrize("op", [*msg.REPLIES, *msg.PUSHES])
@settings(often, max_examples=12)
@given(data=st.data(), challenged=st.booleans(), to_request=st.booleans())
def test_no_message_of_an_impostor_changes_anything(
    op: str, data: st.DataObject, challenged: bool, to_request: bool
) -> None:
    kind: Any = {**msg.REPLIES, **msg.PUSHES}[op]
    messages = data.draw(st.lists(structs(kind), min_size=1, max_size=2))
    assert after(messages, challenged=challenged, to_request=to_request) == after(
        [], challenged=challenged
    )


@pytest.mark.parametrize("challenged", [False, True])
def test_no_refusal_redirect_or_pause_of_an_impostor_changes_anything(challenged: bool) -> None:
    for code in ErrorCode:
        for refusal in (
            msg.Error(code=code, message="no", retry_after_ms=10**9),
            msg.Goodbye(
                code=code, message="no", retry_after_ms=10**9, leader="evil:1", leaderless=True
            ),
        ):
            assert after([refusal], challenged=challenged) == after([], challenged=challenged)


def test_a_first_contact_fails_at_once_only_for_a_wrong_token_or_version() -> None:
    final = set()
    for code in ErrorCode:
        driver = Guarded()
        driver.answer_hello(msg.Error(code=code, message="no"))
        if driver.session.over:
            final.add(code)
    assert final == {ErrorCode.UNAUTHENTICATED, ErrorCode.UNSUPPORTED}


def test_a_proved_redirect_is_followed_and_a_proved_refusal_is_final(guarded: Guarded) -> None:
    _, answer = guarded.open()
    guarded.receive(
        0,
        msg.Goodbye(
            code=ErrorCode.NOT_LEADER, message="", leader="b:1", proof=guarded.proof(answer)
        ),
    )
    assert guarded.session.reconnect.leader == "b:1"
    guarded.hang_up()
    request_id, answer = guarded.open()
    guarded.receive(
        request_id, msg.Error(code=ErrorCode.FENCED, message="", proof=guarded.proof(answer))
    )
    assert guarded.session.state is SessionState.OVER


@pytest.mark.parametrize("frames", [1, 100])
def test_an_unproven_server_gets_few_bytes_on_each_connection(
    guarded: Guarded, frames: int
) -> None:
    reply = msg.KvValue(value=bytes(UNPROVEN_BYTES_MAX // frames))
    guarded.authenticate()
    for _ in range(frames):
        guarded.receive(999, reply)
    assert not guarded.wants_disconnect()
    guarded.session.disconnected(guarded.now, "the server has stopped")
    guarded.connect()
    for _ in range(frames):
        guarded.receive(999, reply)
    assert guarded.wants_disconnect()
