import os
import random
from pathlib import Path

import pytest

from rdzv.session.auth import Prover
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token
from rdzv_proto.messages import HelloAdmin
from rdzv_server.net.admission import Stage
from rdzv_server.net.auth import (
    ADDRESSES_MAX,
    DELAY_S,
    DELAY_S_MAX,
    FORGOTTEN_S,
    Delays,
    Gate,
    TokenBook,
)
from tests.unit.server.net.peers import MASTER, prove

A, B = Token(EVERYTHING, b"a" * 32), Token(EVERYTHING, b"b" * 32)
JOIN = Grant(Scope.JOIN, "llama")
BODY = b"the hello as it was sent"
CERTIFICATE = b"d" * 32


def passes(gate: Gate, token: Token = MASTER, **changed: bytes) -> bool:
    asked = gate.challenge(HelloAdmin(), BODY)
    seen = {"body": BODY, "challenge": asked.nonce, "certificate": CERTIFICATE} | changed
    return gate.check(asked, prove(token=token, **seen)[0], CERTIFICATE) is not None


def test_t2_a_correct_proof_passes_and_gets_the_servers_proof(gate: Gate) -> None:
    asked = gate.challenge(HelloAdmin(), BODY)
    answer, expected = prove(BODY, asked.nonce, MASTER.derive(JOIN), CERTIFICATE)
    assert gate.check(asked, answer, CERTIFICATE) == (HelloAdmin(), JOIN, expected)


def test_t2_challenges_are_never_the_same(gate: Gate) -> None:
    assert len({gate.challenge(HelloAdmin(), BODY).nonce for _ in range(1000)}) == 1000


def test_t4_t6_t21_a_proof_covers_certificate_challenge_and_hello(gate: Gate) -> None:
    assert passes(gate)
    assert not passes(gate, certificate=b"x" * 32)
    assert not passes(gate, certificate=b"")
    assert not passes(gate, challenge=gate.challenge(HelloAdmin(), BODY).nonce)
    assert not passes(gate, body=BODY + b"!")


@pytest.mark.parametrize(("token", "text"), [(MASTER, "the token is right"), (A, "is not valid")])
def test_a_refusal_tells_a_proxy_from_a_wrong_token(gate: Gate, token: Token, text: str) -> None:
    asked = gate.challenge(HelloAdmin(ticket=Prover(token).ticket()), BODY)
    answer, _ = prove(BODY, asked.nonce, token, b"the proxy's certificate")
    assert gate.check(asked, answer, CERTIFICATE) is None
    assert text in gate.wrong_proof(asked, answer).message


def test_t3_a_token_cannot_claim_another_grant(gate: Gate) -> None:
    token = MASTER.derive(JOIN)
    for grant in (Grant(Scope.ADMIN, "llama"), Grant(Scope.JOIN, "other"), EVERYTHING):
        assert not passes(gate, Token(grant, token.secret, token.key))


def test_t2_unknown_tokens_fail_even_with_the_decoy_secret(gate: Gate) -> None:
    assert not passes(gate, A)
    assert not passes(gate, gate._tokens._decoy)


# --- delays -----------------------------------------------------------------------------------


def test_t19_refusals_are_delayed_more_with_each_failure() -> None:
    delays = Delays(random.Random(1))
    seen = [delays.next_s("10.0.0.1", 100.0) for _ in range(200)]
    assert 0.1 <= DELAY_S[0] <= seen[0] <= DELAY_S[1]
    assert sum(seen[:10]) < sum(seen[10:20]) < sum(seen[20:30])
    assert max(seen) == DELAY_S_MAX
    assert delays.next_s("10.0.0.2", 100.0) <= DELAY_S[1], "other addresses are not affected"
    assert delays.next_s("10.0.0.1", 100.1 + FORGOTTEN_S) <= DELAY_S[1], "failures are forgotten"


def test_addresses_are_counted_within_a_bound() -> None:
    delays = Delays(random.Random(1))
    for n in range(ADDRESSES_MAX * 2):
        delays.next_s(str(n), 100.0)
    assert len(delays._failures) == ADDRESSES_MAX


def test_only_the_ticket_of_a_token_in_force_makes_a_hello_credible(gate: Gate) -> None:
    def stage(token: Token | None) -> Stage:
        return gate.stage(HelloAdmin(ticket=Prover(token).ticket()))

    assert stage(MASTER.derive(Grant(Scope.JOIN, "llama"))) is Stage.CREDIBLE
    for token in (None, gate._tokens._decoy, Token(EVERYTHING, b"w" * 32, MASTER.key)):
        assert stage(token) is Stage.SPOKE


# --- the token file -----------------------------------------------------------------------------


def write(path: Path, *tokens: Token) -> Path:
    path.write_text("".join(f"{token.text()}\n" for token in tokens))
    path.chmod(0o600)
    return path


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "token"


def test_a_master_token_admits_all_tokens_derived_from_it(path: Path) -> None:
    book = TokenBook(write(path, A))
    assert book.secret(A.key, EVERYTHING) == (A.secret, True)
    assert book.secret(A.key, JOIN) == (A.derive(JOIN).secret, True)


def test_a_derived_token_in_the_file_admits_only_itself(path: Path) -> None:
    book = TokenBook(write(path, A.derive(JOIN)))
    assert book.secret(A.key, JOIN) == (A.derive(JOIN).secret, True)
    for grant in (EVERYTHING, Grant(Scope.JOIN, "other"), Grant(Scope.READ, "llama")):
        secret, known = book.secret(A.key, grant)
        assert not known
        assert secret not in (A.secret, A.derive(grant).secret, A.derive(JOIN).secret)


def test_two_tokens_are_valid_during_a_rotation(path: Path) -> None:
    book = TokenBook(write(path, A, B))
    assert book.keys == [A.key, B.key]
    for token in (A, B):
        assert book.secret(token.key, JOIN) == (token.derive(JOIN).secret, True)


def test_an_unknown_key_gets_a_random_secret(path: Path) -> None:
    one, other = TokenBook(write(path, A)), TokenBook(path)
    secret, known = one.secret(B.key, JOIN)
    assert not known
    assert secret != B.derive(JOIN).secret
    assert secret != other.secret(B.key, JOIN)[0]


def test_a_removed_token_is_invalid_after_a_reload(path: Path) -> None:
    book = TokenBook(write(path, A, B))
    write(path, B)
    assert book.secret(A.key, JOIN)[1]
    book.reload()
    assert not book.secret(A.key, JOIN)[1]
    assert book.secret(B.key, JOIN)[1]


def test_a_bad_file_leaves_the_old_tokens_valid(path: Path) -> None:
    book = TokenBook(write(path, A))
    path.write_text("rubbish\n")
    with pytest.raises(ValueError, match="line 1"):
        book.reload()
    assert book.secret(A.key, JOIN)[1]


def test_t20_a_file_that_is_missing_or_open_to_others_is_refused(path: Path) -> None:
    with pytest.raises(ValueError, match=f"cannot read token file {path}.*rdzv token new > {path}"):
        TokenBook(path)
    write(path, A).chmod(0o644)
    with pytest.raises(ValueError, match="chmod 600"):
        TokenBook(path)


def test_a_pipe_is_refused_without_blocking(path: Path) -> None:
    os.mkfifo(path, 0o600)
    with pytest.raises(ValueError, match="not a regular file"):
        TokenBook(path)


def test_a_secret_mounted_through_links_is_read(path: Path, tmp_path: Path) -> None:
    """Orchestrators mount a secret as a link into a folder that they replace."""
    (tmp_path / "..data").mkdir()
    write(tmp_path / "..data" / "token", A)
    path.symlink_to("..data/token")
    assert TokenBook(path).keys == [A.key]
