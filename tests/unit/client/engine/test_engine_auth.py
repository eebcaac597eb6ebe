"""The engine with servers that require tokens and certificates."""

import os
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rdzv import Client
from rdzv.credentials import Credentials
from rdzv.endpoint import Endpoint
from rdzv.engine import tls, transport
from rdzv.engine.engine import Engine
from rdzv.engine.tls import CertificateError, ClientTls
from rdzv.errors import ConnectionLost
from rdzv.session import reconnect
from rdzv.session.events import SessionState
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Authenticate, Error, HelloNode, Join, Joined, KvGet, KvValue
from tests.kit.wait import until
from tests.unit.client.certificates import NAMES, Authority, digest, server_context
from tests.unit.client.driver import FENCE, HELLO, JOIN
from tests.unit.client.fake_server import PATIENCE_S, FakeServer
from tests.unit.client.kit import Inbox, engine_to, other_service, resolve_to, submit

MASTER = Token(EVERYTHING, b"s" * 32)
OTHER = Token(EVERYTHING, b"o" * 32)
JOINER = MASTER.derive(Grant(Scope.JOIN, "llama"))


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    path = tmp_path / "token"
    write(path, JOINER)
    return path


def write(path: Path, token: Token) -> None:
    """Replace the file atomically, as tools that rotate secrets do."""
    new = path.with_suffix(".new")
    new.touch(0o600)
    new.write_text(token.text() + "\n")
    os.replace(new, path)


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer(token=MASTER) as running:
        yield running


@pytest.fixture
def encrypted(ca: Authority) -> Iterator[FakeServer]:
    """TLS, mTLS and a token."""
    leaf = ca.issue(*NAMES)
    with FakeServer(
        token=MASTER, tls=server_context(leaf, ca), certificate=digest(leaf)
    ) as running:
        yield running


@pytest.fixture
def tls_server(ca: Authority) -> Iterator[FakeServer]:
    with FakeServer(tls=server_context(ca.issue(*NAMES))) as running:
        yield running


def failure(engine: Engine) -> Error:
    assert engine.wait_connected(PATIENCE_S)
    assert engine.session.state is SessionState.OVER
    assert engine.session.failure is not None
    return engine.session.failure


def test_a_server_that_does_not_know_the_token_gets_no_request(
    server: FakeServer, token_file: Path
) -> None:
    server.prove = lambda transcript, secret: b"x" * 32
    with engine_to(server.address, credentials=Credentials(token_file=str(token_file))) as engine:
        reply = submit(engine, JOIN).wait()
    assert isinstance(reply, Error)
    assert reply.code == ErrorCode.UNAUTHENTICATED
    assert "could not prove that it knows the token" in reply.message
    assert server.all(Join) == []


def test_a_token_file_is_read_again_at_each_connection(
    server: FakeServer, token_file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with engine_to(server.address, credentials=Credentials(token_file=str(token_file))) as engine:
        engine.wait_connected(PATIENCE_S)
        server.token = OTHER
        write(token_file, OTHER.derive(Grant(Scope.JOIN)))
        server.peers[-1].cut()
        server.wait_for(Authenticate, 2)
        until(lambda: engine.connected, PATIENCE_S, "connected again")
    first, second = server.all(Authenticate)
    assert (first.key.hex(), first.run) == (MASTER.key, "llama")
    assert (second.key.hex(), second.run) == (OTHER.key, "")


def test_a_missing_token_file_is_named_and_does_not_stop_a_reconnect(
    server: FakeServer,
    token_file: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    with engine_to(server.address, credentials=Credentials(token_file=str(token_file))) as engine:
        engine.wait_connected(PATIENCE_S)
        token_file.unlink()
        server.peers[-1].cut()
        until(lambda: f"{token_file}: No such file" in caplog.text, PATIENCE_S, "the warning")
        until(lambda: engine.connected, PATIENCE_S, "connected again")


# --- TLS --------------------------------------------------------------------------------------


def test_proof_and_certificates_go_together(
    encrypted: FakeServer, ca: Authority, token_file: Path
) -> None:
    own = ca.client()
    given = Credentials(str(token_file), own.tls_ca, own.tls_cert, own.tls_key)
    with engine_to(encrypted.address, credentials=given) as engine:
        assert isinstance(submit(engine, JOIN).wait(), Joined)
        assert engine.local_host == engine.remote_host == "127.0.0.1"


def test_a_relayed_proof_is_rejected(ca: Authority, token_file: Path) -> None:
    """The relay has a valid certificate, but the proof is bound to it and not to the server's."""
    his, its = ca.issue(*NAMES), ca.issue(*NAMES)
    with FakeServer(token=MASTER, tls=server_context(his), certificate=digest(its)) as relay:
        given = Credentials(str(token_file), ca.file)
        with engine_to(relay.address, credentials=given) as engine:
            assert failure(engine).message == "the proof is wrong"


def test_large_messages_pass_in_both_directions_in_pieces(
    tls_server: FakeServer, ca: Authority
) -> None:
    value = os.urandom(900_000)
    tls_server.on(KvGet, lambda ask: KvValue(value=ask.key.encode() + value))
    with engine_to(tls_server.address, credentials=Credentials(tls_ca=ca.file)) as engine:
        for name in ("a" * 1000, "b"):
            assert submit(engine, KvGet(fence=FENCE, key=name)).wait() == KvValue(
                value=name.encode() + value
            )


def test_many_threads_write_while_one_reads(tls_server: FakeServer, ca: Authority) -> None:
    tls_server.on(KvGet, lambda ask: KvValue(value=ask.key.encode() * 100))
    with engine_to(tls_server.address, credentials=Credentials(tls_ca=ca.file)) as engine:
        inboxes = {f"{i}-{j}": Inbox() for i in range(4) for j in range(50)}

        def ask(thread: int) -> None:
            for number in range(50):
                key = f"{thread}-{number}"
                engine.submit(KvGet(fence=FENCE, key=key), inboxes[key])

        threads = [threading.Thread(target=ask, args=(i,)) for i in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert all(i.wait() == KvValue(value=k.encode() * 100) for k, i in inboxes.items())
    assert len(tls_server.peers) == 1


def test_a_broken_tls_connection_is_replaced(tls_server: FakeServer, ca: Authority) -> None:
    tls_server.on(Join, None)
    with engine_to(tls_server.address, credentials=Credentials(tls_ca=ca.file)) as engine:
        submit(engine, JOIN)
        tls_server.wait_for(Join)
        tls_server.peers[-1].cut()
        tls_server.wait_for(Join, 2)


def test_closing_sends_close_notify_without_waiting(ca: Authority) -> None:
    context = server_context(ca.issue(*NAMES))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(PATIENCE_S)
        where = f"127.0.0.1:{listener.getsockname()[1]}"
        with engine_to(where, credentials=Credentials(tls_ca=ca.file)):
            sock, _ = listener.accept()
            sock.settimeout(PATIENCE_S)
            spoken = context.wrap_socket(sock, server_side=True, suppress_ragged_eofs=False)
            until(lambda: HELLO.node_id.encode() in spoken.recv(10_000), PATIENCE_S, "the hello")
        with closing(spoken):  # the engine has ended, though this side never answered
            assert spoken.recv(100) == b"", "close_notify arrived"


@pytest.mark.parametrize("kind", ["authority", "name", "expired", "no own", "wrong own"])
def test_a_certificate_that_is_refused_ends_the_first_contact_at_once(
    ca: Authority, tmp_path: Path, kind: str
) -> None:
    other = Authority(tmp_path, "other")
    strange = other.client()
    leaf = (
        ca.issue("elsewhere.example")
        if kind == "name"
        else ca.issue(*NAMES, valid=kind != "expired")
    )
    clients = ca if "own" in kind else None
    given = {
        "authority": Credentials(tls_ca=other.file),
        "wrong own": Credentials("", ca.file, strange.tls_cert, strange.tls_key),
    }.get(kind, Credentials(tls_ca=ca.file))
    words = {
        "authority": f"comes from an authority that is not in {other.file} (tls_ca)",
        "name": "is not for '127.0.0.1'",
        "expired": "the server's certificate has expired",
        "no own": "the server requires a client certificate (tls_cert, tls_key)",
        "wrong own": "does not know the authority of this client's certificate",
    }
    with (
        FakeServer(tls=server_context(leaf, clients)) as server,
        engine_to(server.address, credentials=given) as engine,
    ):
        why = failure(engine)
    assert why.code == ErrorCode.UNAUTHENTICATED
    assert server.address in why.message or "own" in kind
    assert words[kind] in why.message
    assert why.action == tls.ACTION


def test_after_the_first_contact_a_refused_certificate_is_tried_again(
    ca: Authority, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(reconnect, "WARN_S", 0.02)
    good = server_context(ca.issue(*NAMES))
    with (
        FakeServer(tls=good) as server,
        engine_to(server.address, credentials=Credentials(tls_ca=ca.file)) as engine,
    ):
        engine.wait_connected(PATIENCE_S)
        server.tls = server_context(ca.issue(*NAMES, valid=False))
        server.peers[-1].cut()
        until(lambda: "certificate has expired" in caplog.text, PATIENCE_S, "the warning")
        assert engine.session.state is SessionState.SUSPENDED
        server.tls = good
        until(lambda: engine.connected, PATIENCE_S, "connected again")


def test_a_plain_client_of_a_tls_server_gets_a_hint(tls_server: FakeServer, ca: Authority) -> None:
    with engine_to(tls_server.address, connect_timeout_s=0.3) as engine:
        message = failure(engine).message
    assert tls_server.all(HelloNode) == []
    assert "does it want TLS (tls_ca)?" in message or "speaks TLS" in message


@pytest.mark.parametrize(
    ("response", "with_tls", "hint"),
    [
        (b"", False, "closed the connection during the hello; does it want TLS (tls_ca)?"),
        (b"", True, "during the TLS handshake: if it runs without --tls-cert"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", False, "does not speak the rdzv protocol"),
    ],
)
def test_another_service_gets_a_hint(
    ca: Authority, response: bytes, with_tls: bool, hint: str
) -> None:
    given = Credentials(tls_ca=ca.file if with_tls else "")
    with other_service(response) as where, engine_to(where, credentials=given) as engine:
        until(lambda: hint in engine.last_error, PATIENCE_S, lambda: engine.last_error)


# --- connecting -------------------------------------------------------------------------------


def test_a_handshake_has_its_own_timeout(ca: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconnect, "HANDSHAKE_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        to = Endpoint("127.0.0.1", listener.getsockname()[1])
        with pytest.raises(TimeoutError, match=r"no answer to the TLS handshake within 0\.05 s"):
            transport.connect(to, PATIENCE_S, ClientTls(Credentials(tls_ca=ca.file)))


def test_a_first_handshake_ends_with_the_connect_timeout(ca: Authority) -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        where = f"127.0.0.1:{frozen.getsockname()[1]}"
        with (
            Client(where, run="r", tls_ca=ca.file, connect_timeout_s=0.3) as client,
            pytest.raises(ConnectionLost, match=r"TLS handshake within 0\.3 s"),
        ):
            client.connect()


def test_a_refused_certificate_is_not_hidden_by_the_next_address(
    ca: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    with FakeServer(tls=server_context(ca.issue("elsewhere.example"))) as server:
        resolve_to(monkeypatch, server.port, 1)
        with pytest.raises(CertificateError):
            transport.connect(
                Endpoint("a.example", 1), PATIENCE_S, ClientTls(Credentials(tls_ca=ca.file))
            )


def test_an_invalid_host_name_fails_only_the_attempt(ca: Authority) -> None:
    with engine_to("..:1", connect_timeout_s=0.1) as engine:
        assert "idna" in failure(engine).message


def test_a_tls_socket_is_non_blocking(tls_server: FakeServer, ca: Authority) -> None:
    to = Endpoint("127.0.0.1", tls_server.port)
    with closing(transport.connect(to, PATIENCE_S, ClientTls(Credentials(tls_ca=ca.file)))) as sock:
        assert isinstance(sock, ssl.SSLSocket)
        assert not sock.getblocking()
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
