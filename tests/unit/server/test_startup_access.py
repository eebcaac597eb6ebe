"""Loading and reloading the configured tokens and certificates."""

import asyncio
import contextlib
import signal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trustme

from rdzv_proto.auth import EVERYTHING, Token
from rdzv_server import log, process
from rdzv_server.config import Config
from rdzv_server.startup import AccessError, ServerAccess

Lines = list[tuple[str, dict[str, object]]]

SECRET = b"s" * 32
TOKEN = Token(EVERYTHING, SECRET)


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture
def token(tmp_path: Path) -> Path:
    return write(tmp_path / "token", TOKEN.text() + "\n")


@pytest.fixture
def cert(tmp_path: Path, authority: trustme.CA) -> Path:
    """Chain and key in one file."""
    path = tmp_path / "server.pem"
    authority.issue_cert("server").private_key_and_cert_chain_pem.write_to_path(str(path))
    path.chmod(0o600)
    return path


def write(path: Path, text: str, mode: int = 0o600) -> Path:
    path.write_text(text)
    path.chmod(mode)
    return path


@pytest.fixture
def lines(monkeypatch: pytest.MonkeyPatch) -> Lines:
    seen: Lines = []
    monkeypatch.setattr(log, "event", lambda name, level="info", **more: seen.append((name, more)))
    return seen


def test_there_are_no_credentials_by_default() -> None:
    access = ServerAccess(Config())
    assert access.tokens is None
    assert access.tls is None


def test_a_token_file(token: Path) -> None:
    access = ServerAccess(Config(token_file=str(token)))
    assert access.tokens is not None
    assert access.tokens.keys == [TOKEN.key]
    assert access.tls is None


def test_a_certificate_with_its_key_in_the_same_file(cert: Path) -> None:
    access = ServerAccess(Config(tls_cert=str(cert)))
    assert access.tls is not None
    assert access.tls.paths == [cert]
    assert access.tokens is None


def test_certificate_key_and_authority_in_three_files(
    tmp_path: Path, authority: trustme.CA
) -> None:
    leaf = authority.issue_cert("server")
    names = [str(tmp_path / name) for name in ("c.pem", "k.pem", "ca.pem")]
    leaf.cert_chain_pems[0].write_to_path(names[0])
    leaf.private_key_pem.write_to_path(names[1])
    authority.cert_pem.write_to_path(names[2])
    Path(names[1]).chmod(0o600)
    access = ServerAccess(Config(tls_cert=names[0], tls_key=names[1], tls_client_ca=names[2]))
    assert access.tls is not None
    assert [str(path) for path in access.tls.paths] == names


@pytest.mark.parametrize("text", [None, "", "\n\n", "no token\n", "rdzv1:"])
@pytest.mark.parametrize(
    ("option", "words"),
    [("token_file", "token"), ("tls_cert", "TLS certificate"), ("tls_key", "TLS key")],
)
def test_a_missing_or_invalid_file_is_named_in_one_line(
    token: Path, cert: Path, option: str, words: str, text: str | None
) -> None:
    path = token.with_name("bad")
    if text is not None:
        write(path, text)
    options: dict[str, Any] = {"token_file": str(token), "tls_cert": str(cert), option: str(path)}
    with pytest.raises(AccessError, match=words) as caught:
        ServerAccess(Config(**options))
    assert str(path) in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_token_file_that_others_can_read_is_refused_and_its_secret_not_shown(
    tmp_path: Path,
) -> None:
    path = write(tmp_path / "token", TOKEN.text(), mode=0o644)
    with pytest.raises(AccessError) as caught:
        ServerAccess(Config(token_file=str(path)))
    text = str(caught.value)
    assert str(path) in text
    assert TOKEN.text() not in text
    assert SECRET.decode() not in text
    assert SECRET.hex() not in text


def test_tokens_and_certificate_are_kept_current(
    token: Path, cert: Path, authority: trustme.CA, lines: Lines
) -> None:
    access = ServerAccess(Config(token_file=str(token), tls_cert=str(cert)))
    assert access.tokens is not None
    assert access.tls is not None
    reloader, old_context = access.reloader(), access.tls.context
    other = Token(EVERYTHING, b"o" * 32)
    write(token, f"{TOKEN.text()}\n{other.text()}\n")
    reloader.reload_changed()
    assert access.tokens.keys == [TOKEN.key, other.key]
    assert access.tls.context is old_context
    authority.issue_cert("server", "more").private_key_and_cert_chain_pem.write_to_path(str(cert))
    reloader.reload_changed()
    assert access.tls.context is not old_context
    assert [(event, more["what"]) for event, more in lines] == [
        ("reloaded", "tokens"),
        ("reloaded", "certificate"),
    ]


def test_a_token_file_that_became_unusable_changes_nothing(token: Path, lines: Lines) -> None:
    access = ServerAccess(Config(token_file=str(token)))
    assert access.tokens is not None
    reloader = access.reloader()
    write(token, "rubbish")
    reloader.reload_all()
    assert access.tokens.keys == [TOKEN.key]
    assert [event for event, _ in lines] == ["reload_failed"]
    assert TOKEN.text() not in str(lines)


def test_there_is_nothing_to_reload_by_default(lines: Lines) -> None:
    reloader = ServerAccess(Config()).reloader()
    reloader.start()  # no timer, so no loop is needed
    reloader.reload_all()
    reloader.stop()
    assert lines == []


def test_a_later_term_keeps_credentials_whose_files_have_gone_bad(
    token: Path, cert: Path, lines: Lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    terms: list[process.Term] = []

    async def run(term: process.Term) -> bool:
        terms.append(term)
        assert term._cluster is not None
        await term._cluster.close()
        credentials = term._cluster._gateway._credentials
        assert credentials.password() == TOKEN.text()
        assert credentials.context() is not None
        term._reloader.reload_changed()
        token.unlink(missing_ok=True)
        cert.unlink(missing_ok=True)
        return len(terms) == 3

    monkeypatch.setattr(process.Term, "run", run)
    monkeypatch.setattr(process, "Resources", lambda _: Mock(connections_max=1))
    monkeypatch.setattr(log, "set_up", Mock())
    config = Config(
        state="etcd://localhost/rdzv",
        token_file=str(token),
        tls_cert=str(cert),
        etcd_cert=str(cert),
        etcd_user="me",
        etcd_password_file=str(token),
    )
    assert process.serve(config) == 0
    failed = sorted(str(more["what"]) for event, more in lines if event == "reload_failed")
    assert failed == ["certificate", "certificate for etcd", "password for etcd", "tokens"]


def test_a_signal_that_comes_while_a_lost_term_winds_down_stops_the_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    tasks: list[asyncio.Task[None]] = []
    begun = asyncio.Event()

    async def wind_down() -> None:
        begun.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        signal.raise_signal(signal.SIGTERM)

    async def run(term: process.Term) -> bool:
        assert not tasks, "another term has begun"
        tasks.append(asyncio.create_task(wind_down()))
        await begun.wait()
        return False

    monkeypatch.setattr(process.Term, "run", run)
    monkeypatch.setattr(process, "Resources", lambda _: Mock(connections_max=1))
    monkeypatch.setattr(log, "set_up", Mock())
    assert process.serve(Config(state="memory", loop="asyncio")) == 0


def test_the_expiry_of_the_certificate_for_etcd_is_known(cert: Path) -> None:
    config = Config(state="etcd://localhost/rdzv", tls_cert=str(cert), etcd_cert=str(cert))
    expiries = ServerAccess(config).expiries()
    assert expiries["etcd-cert"] == expiries["tls-cert"]
    assert ServerAccess(Config()).expiries() == {}


@pytest.mark.parametrize(("at", "why"), [(0.0, "not valid yet"), (1e12, "has expired")])
def test_a_certificate_for_etcd_with_a_bad_date_does_not_replace_the_good_one(
    cert: Path, monkeypatch: pytest.MonkeyPatch, at: float, why: str
) -> None:
    etcd = ServerAccess(Config(state="etcd://e/p", etcd_cert=str(cert))).etcd
    good = etcd.context()
    monkeypatch.setattr("rdzv_server.storage.etcd.place.now", lambda: at)
    with pytest.raises(ValueError, match=why):
        etcd.reload()
    assert etcd.context() is good


def test_the_old_certificate_for_etcd_serves_until_the_new_one_has_worked(cert: Path) -> None:
    etcd = ServerAccess(Config(state="etcd://e/p", etcd_cert=str(cert))).etcd
    etcd.answered(old := etcd.context())
    etcd.reload()
    new = etcd.context()
    etcd.answered(old)
    for refused, by_etcd, then in (
        (new, False, new), (new, True, old), (new, True, old), (old, True, new),
        (new, True, old), (old, False, new),
    ):  # fmt: skip
        etcd.refused(refused, by_etcd=by_etcd)
        assert etcd.context() is then
    etcd.answered(new)
    assert not etcd.refused(new, by_etcd=True)
    assert etcd.context() is new is not old


def test_a_start_with_an_early_certificate_for_etcd_is_logged(
    cert: Path, lines: Lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv_server.storage.etcd.place.now", lambda: 0.0)
    ServerAccess(Config(state="etcd://e/p", etcd_cert=str(cert)))
    assert [name for name, _ in lines] == ["etcd_certificate_not_valid"]


def test_the_expiry_of_the_authorities_is_known(cert: Path, tmp_path: Path) -> None:
    trustme.CA().cert_pem.write_to_path(ca := str(tmp_path / "ca.pem"))
    config = Config(state="etcd://e/p", tls_cert=str(cert), tls_client_ca=ca, etcd_ca=ca)
    expiries = ServerAccess(config).expiries()
    assert expiries["etcd-ca"] == expiries["tls-client-ca"] > 0


def test_a_start_with_a_certificate_from_the_future_is_logged(
    cert: Path, lines: Lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv_server.tls.now", lambda: 0.0)
    ServerAccess(Config(tls_cert=str(cert)))
    assert [name for name, _ in lines] == ["certificate_not_valid_yet"]


def test_a_password_file_that_goes_bad_is_noticed_before_the_next_start(
    tmp_path: Path, lines: Lines
) -> None:
    file = write(tmp_path / "password", "secret")
    config = Config(state="etcd://e/p", etcd_user="rdzv", etcd_password_file=str(file))
    reloader = ServerAccess(config).reloader()
    file.chmod(0o644)
    reloader.reload_all()
    assert reloader.failing()
    assert [name for name, _ in lines] == ["reload_failed"]


def test_a_certificate_that_etcd_refuses_is_shown_until_the_new_one_is_in_use(
    cert: Path, lines: Lines
) -> None:
    access = ServerAccess(Config(state="etcd://e/p", etcd_cert=str(cert)))
    etcd, reloader = access.etcd, access.reloader()
    etcd.answered(etcd.context())
    etcd.reload()
    etcd.refused(etcd.context(), by_etcd=True)
    reloader.reload_changed()
    reloader.reload_changed()
    assert reloader.failing()
    assert [name for name, _ in lines] == ["reload_failed"]
    reloader.reload_all()
    assert not reloader.failing()


def test_a_password_that_etcd_does_not_have_yet_is_shown(tmp_path: Path, lines: Lines) -> None:
    file = write(tmp_path / "password", "new")
    config = Config(state="etcd://e/p", etcd_user="rdzv", etcd_password_file=str(file))
    access = ServerAccess(config)
    reloader, access.etcd.accepted = access.reloader(), "old"
    reloader.reload_all()
    reloader.reload_changed()
    assert reloader.failing()
    assert [name for name, _ in lines] == ["reloaded", "reload_failed"]
    access.etcd.accepted = "new"
    assert not reloader.failing()
