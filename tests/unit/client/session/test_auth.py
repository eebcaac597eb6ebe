"""Answering a challenge and verifying the server's proof."""

import itertools
from collections.abc import Iterator

import pytest

from rdzv.session.auth import Prover, unauthenticated
from rdzv_proto import auth
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token, Transcript
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Authenticate, Welcome

TOKEN = Token(EVERYTHING, b"s" * 32).derive(Grant(Scope.JOIN, "llama"))
HELLO, CHALLENGE = b"hello body", b"c" * 32
ASKED = Welcome(server="rdzv", instance="", epoch=0, challenge=CHALLENGE)


def nonces() -> Iterator[bytes]:
    return (bytes([number]) * 32 for number in itertools.count(1))


def prover(**more: bytes) -> Prover:
    drawn = nonces()
    made = Prover(TOKEN, lambda: next(drawn), source="/run/token", **more)
    made.hello(HELLO)
    return made


def answer(of: Prover) -> Authenticate:
    found = of.answer(ASKED)
    assert found is not None
    return found


def welcome(proof: bytes | None = None) -> Welcome:
    return Welcome(server="rdzv 1", instance="i", epoch=7, proof=proof)


def transcript(nonce: bytes, hello: bytes = HELLO, certificate: bytes = b"") -> Transcript:
    return Transcript(hello, CHALLENGE, nonce, TOKEN.grant, certificate)


@pytest.mark.parametrize("certificate", [b"", b"d" * 32])
def test_the_answer_proves_the_token_without_showing_it(certificate: bytes) -> None:
    sent = answer(prover(certificate=certificate))
    assert (sent.key.hex(), sent.scope, sent.run) == (TOKEN.key, "join", "llama")
    assert sent.nonce == b"\x01" * 32
    assert sent.proof == transcript(sent.nonce, certificate=certificate).client_proof(TOKEN.secret)
    assert TOKEN.secret not in repr(sent).encode()


def test_a_server_that_proves_itself_is_trusted() -> None:
    one = prover()
    proof = transcript(answer(one).nonce).server_proof(TOKEN.secret)
    assert one.verify(welcome(proof), "host:1") is None


@pytest.mark.parametrize(
    "kind", ["missing", "wrong", "ours sent back", "of another hello", "challenge"]
)
def test_a_server_without_a_valid_proof_is_rejected(kind: str) -> None:
    one = prover()
    sent = answer(one)
    claims = {
        "missing": welcome(),
        "wrong": welcome(b"x" * 32),
        "ours sent back": welcome(sent.proof),
        "of another hello": welcome(
            transcript(sent.nonce, hello=b"other").server_proof(TOKEN.secret)
        ),
        "challenge": ASKED,
    }
    error = one.verify(claims[kind], "host:1")
    assert error is not None
    assert error.code == ErrorCode.UNAUTHENTICATED
    assert "host:1 could not prove that it knows the token in /run/token" in error.message


def test_a_server_that_sends_no_challenge_is_rejected() -> None:
    error = prover().verify(welcome(), "host:1")
    assert error is not None
    assert "host:1 did not ask for proof of the token in /run/token" in error.message
    assert "runs without --token-file" in error.message


def test_a_second_challenge_is_not_answered() -> None:
    one = prover()
    answer(one)
    assert one.answer(ASKED) is None


def test_each_hello_gets_a_new_nonce() -> None:
    one = prover()
    first = answer(one)
    one.hello(b"second hello")
    second = answer(one)
    assert first.nonce != second.nonce
    old = transcript(first.nonce).server_proof(TOKEN.secret)
    assert one.verify(welcome(old), "host:1") is not None, "an earlier proof is invalid"


def test_a_prover_shows_no_secret() -> None:
    assert TOKEN.secret.hex() not in repr(vars(prover())) + repr(prover())
    assert "\\x" not in repr(TOKEN)


def test_an_authentication_error_has_an_action() -> None:
    assert unauthenticated("because").action
    assert unauthenticated("because", "do this").action == "do this"
    assert auth.NONCE_BYTES == 32
