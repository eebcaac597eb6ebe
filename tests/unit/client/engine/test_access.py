"""The credentials for each connection attempt."""

import socket
import threading
from pathlib import Path

import pytest

from rdzv.credentials import Credentials
from rdzv.engine.access import ClientAccess
from rdzv.engine.tls import CertificateError
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token
from rdzv_proto.messages import Welcome
from tests.kit.wait import TIMEOUT_S, until
from tests.unit.client.certificates import Authority

WANTED = Grant(Scope.JOIN, "llama")
TOKEN = Token(EVERYTHING, b"s" * 32).derive(WANTED)
ASKED = Welcome(server="rdzv", instance="", epoch=0, challenge=b"c" * 32)


@pytest.fixture
def given(tmp_path: Path) -> Credentials:
    path = tmp_path / "token"
    path.touch(0o600)
    path.write_text(TOKEN.text())
    return Credentials(token_file=str(path))


def test_without_credentials_no_proof_is_required() -> None:
    access = ClientAccess(Credentials(), WANTED)
    assert (access.token(), access.tls) == (None, None)
    with socket.socket() as sock:
        assert not access.prover(None, sock).required


def test_certificate_files_are_checked_immediately(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="No such file"):
        ClientAccess(Credentials(tls_ca=str(tmp_path / "none")), WANTED)


def test_each_connection_gets_nonces_of_its_own(given: Credentials) -> None:
    access = ClientAccess(given, WANTED)
    nonces = set()
    for _ in range(3):
        with socket.socket() as sock:
            prover = access.prover(access.token(), sock)
        assert prover.required
        for hello in (b"1", b"2"):
            prover.hello(hello)
            answer = prover.answer(ASKED)
            assert answer is not None
            nonces.add(answer.nonce)
    assert len(nonces) == 6


def test_a_file_that_hangs_holds_up_no_attempt(
    given: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    access, answers = ClientAccess(given, WANTED), threading.Event()
    monkeypatch.setattr(Credentials, "token", lambda *_: answers.wait(TIMEOUT_S) and TOKEN)
    assert "takes long" in access.reload()
    assert access.token() == TOKEN
    answers.set()
    until(lambda: not access.reload(), TIMEOUT_S, "the file answers")


def test_a_token_outlives_its_file_and_follows_a_new_one(
    given: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv.engine.access.READ_S", TIMEOUT_S)
    access, path = ClientAccess(given, WANTED), Path(given.token_file)
    path.write_text("half a tok")
    assert str(path) in access.reload()
    assert access.token() == TOKEN
    path.write_text((new := Token(EVERYTHING, b"n" * 32).derive(WANTED)).text())
    assert not access.reload()
    assert access.token() == new
    path.unlink()
    assert "No such file" in access.reload()
    assert access.token() == new


def test_the_hint_depends_on_the_tls_settings(ca: Authority) -> None:
    end = ConnectionResetError()
    plain = ClientAccess(Credentials(), WANTED)
    assert plain.hint("it closed", end) == (
        "it closed during the hello; does it want TLS (tls_ca)? "
        "Or is it a proxy without a healthy server?"
    )
    checked = ClientAccess(Credentials(tls_ca=ca.file), WANTED)
    assert "require a client certificate (tls_cert)?" in checked.hint("it closed", end)
    own = ca.client()
    assert f"accept the certificate {own.tls_cert}?" in ClientAccess(own, WANTED).hint(
        "it closed", end
    )
    assert checked.hint("it has expired", CertificateError()) == "it has expired"


@pytest.mark.parametrize("renewed", [False, True])
def test_an_expired_certificate_is_reported_once_unless_its_file_was_renewed(
    tmp_path: Path, renewed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv.engine.access.READ_S", TIMEOUT_S)
    authority = Authority(tmp_path)
    old, new = authority.client(valid=False), authority.client()
    access = ClientAccess(old, WANTED)
    assert not ClientAccess(new, WANTED).expiry_warning()
    if renewed:
        Path(new.tls_cert).replace(old.tls_cert)
        Path(new.tls_key).replace(old.tls_key)
    assert (f"{old.tls_cert} has expired" in access.expiry_warning()) is not renewed
    assert not access.expiry_warning()


def test_an_expired_authority_is_reported_with_what_keeps_its_renewal_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv.engine.access.READ_S", TIMEOUT_S)
    ca, _ = Authority(tmp_path).files("ca", valid=False)
    access = ClientAccess(Credentials(tls_ca=ca), WANTED)
    Path(ca).write_text("half a file")
    warning = access.expiry_warning()
    assert f"{ca} has expired" in warning
    assert "no PEM certificate" in warning
