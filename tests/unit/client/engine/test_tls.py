"""TLS files, handshakes and error messages."""

import hashlib
import os
import select
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from rdzv.credentials import Credentials
from rdzv.engine import transport
from rdzv.engine.tls import CertificateError, ClientTls, context
from tests.unit.client.certificates import NAMES, Authority, server_context
from tests.unit.client.fake_server import PATIENCE_S


@pytest.fixture
def other(tmp_path: Path) -> Authority:
    return Authority(tmp_path, "other")


@contextmanager
def serving(talk: Callable[[socket.socket], object]) -> Iterator[socket.socket]:
    """Yield a connected socket, and run `talk` on its other end in a thread."""
    with closing(socket.create_server(("127.0.0.1", 0))) as listener:
        listener.settimeout(PATIENCE_S)
        near = socket.create_connection(listener.getsockname(), PATIENCE_S)
        far, _ = listener.accept()
        far.settimeout(PATIENCE_S)

        def serve() -> None:
            with suppress(OSError), closing(far):
                talk(far)

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield near
        finally:
            near.close()
            thread.join(PATIENCE_S)


def echo(made: ssl.SSLContext) -> Callable[[socket.socket], object]:
    def talk(sock: socket.socket) -> None:
        with made.wrap_socket(sock, server_side=True) as wrapped:
            wrapped.sendall(wrapped.recv(100))
            wrapped.recv(100)

    return talk


def outcome(credentials: Credentials, made: ssl.SSLContext, host: str = "localhost") -> str:
    """Return the echo, or the error from the handshake or the first read."""
    with serving(echo(made)) as sock:
        tls = ClientTls(credentials)
        try:
            with tls.handshake(sock, host) as wrapped:
                try:
                    with suppress(OSError):  # As in the engine, the read reports the error.
                        wrapped.sendall(b"hello")
                    return wrapped.recv(100).decode()
                except ssl.SSLError as error:
                    raise tls.explain(error) from None
        except CertificateError as error:
            return f"rejected: {error.strerror}"
        except OSError as error:
            return str(error.strerror)


@pytest.mark.parametrize("host", NAMES)
def test_a_valid_certificate_is_accepted(ca: Authority, host: str) -> None:
    made = server_context(ca.issue(*NAMES))
    assert outcome(Credentials(tls_ca=ca.file), made, host) == "hello"


def test_only_tls_1_3_with_checks_of_certificate_and_name(ca: Authority) -> None:
    made = context(Credentials(tls_ca=ca.file))
    assert made.minimum_version is ssl.TLSVersion.TLSv1_3
    assert made.verify_mode is ssl.CERT_REQUIRED
    assert made.check_hostname


def test_the_system_authorities_can_be_used(ca: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    made = server_context(ca.issue(*NAMES))
    words = "rejected: the server's certificate comes from an authority that is not in the system's"
    assert outcome(Credentials(tls_ca="system"), made).startswith(words)
    monkeypatch.setenv("SSL_CERT_FILE", ca.file)
    assert outcome(Credentials(tls_ca="system"), made) == "hello"


@pytest.mark.parametrize("host", ["elsewhere.example", "10.0.0.1"])
def test_a_certificate_for_another_name_is_not_trusted(ca: Authority, host: str) -> None:
    made = server_context(ca.issue(*NAMES))
    found = outcome(Credentials(tls_ca=ca.file), made, host)
    assert f"rejected: the server's certificate is not for '{host}'" in found
    assert "tls_server_name" in found


def test_another_name_can_be_asked_for(ca: Authority) -> None:
    made = server_context(ca.issue("rdzv.example"))
    given = Credentials(tls_ca=ca.file, tls_server_name="rdzv.example")
    assert outcome(given, made, "10.0.0.1") == "hello"


def test_the_final_dot_of_a_host_is_not_part_of_its_name(ca: Authority) -> None:
    made = server_context(ca.issue("rdzv.example"))
    assert outcome(Credentials(tls_ca=ca.file), made, "rdzv.example.") == "hello"


def test_the_zone_of_an_address_is_not_part_of_its_name(ca: Authority) -> None:
    made = server_context(ca.issue("fe80::1"))
    assert outcome(Credentials(tls_ca=ca.file), made, "fe80::1%eth0") == "hello"


def test_a_self_signed_certificate_is_trusted_only_if_it_is_named(
    ca: Authority, tmp_path: Path
) -> None:
    cert, key = tmp_path / "self.cert", tmp_path / "self.key"
    self_signed(cert, key)
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    made.load_cert_chain(cert, key)
    assert "rejected: the server's certificate is self-signed" in outcome(
        Credentials(tls_ca=ca.file), made
    )
    assert outcome(Credentials(tls_ca=str(cert)), made) == "hello"


def self_signed(cert: Path, key: Path) -> None:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    from tests.unit.client.certificates import DAY, NOW

    private = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "self")])
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(private.public_key())
        .serial_number(1)
        .not_valid_before(NOW - DAY)
        .not_valid_after(NOW + DAY)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(private, hashes.SHA256())
    )
    cert.write_bytes(made.public_bytes(serialization.Encoding.PEM))
    key.write_bytes(
        private.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )


# --- the client's own certificate -------------------------------------------------------------


def test_an_unknown_client_authority_is_explained(ca: Authority, other: Authority) -> None:
    cert, key = other.files("node-1@example.com")
    given = Credentials(tls_ca=ca.file, tls_cert=cert, tls_key=key)
    found = outcome(given, server_context(ca.issue(*NAMES), ca))
    assert found == (
        f"rejected: the server does not know the authority of this client's certificate {cert}"
    )


def test_an_expired_client_certificate_is_explained(ca: Authority) -> None:
    given = ca.client(valid=False)
    found = outcome(given, server_context(ca.issue(*NAMES), ca))
    assert found == f"rejected: this client's certificate {given.tls_cert} has expired"


# --- no TLS, or an older version --------------------------------------------------------------


def failure(ca: Authority, talk: Callable[[socket.socket], object]) -> str:
    with serving(talk) as sock, pytest.raises(OSError) as failed:
        ClientTls(Credentials(tls_ca=ca.file)).handshake(sock, "localhost")
    assert not isinstance(failed.value, CertificateError)
    return str(failed.value.strerror)


def test_a_server_without_tls_is_recognized(ca: Authority) -> None:
    def http(sock: socket.socket) -> None:
        sock.recv(10_000)
        sock.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    assert "does not speak TLS: leave tls_ca and tls_cert out" in failure(ca, http)


def test_the_kernel_probes_the_server_only_during_the_handshake() -> None:
    def probes(sock: socket.socket) -> tuple[int, int]:
        is_on = sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        return is_on, sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)

    def handshake(sock: socket.socket, host: str) -> socket.socket:
        assert probes(sock) == (1, transport.KEEPALIVE_S)
        return sock

    with socket.socket() as sock:
        assert not probes(transport._encrypted(sock, "host", Mock(handshake=handshake), 1))[0]


def test_an_endless_handshake_times_out(ca: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    """A real flood might run dry for a moment, and then Python's own timeout would end it."""
    monkeypatch.setattr(
        ssl.SSLSocket, "do_handshake", lambda sock: select.select([sock], [], [], PATIENCE_S)
    )
    with serving(lambda sock: sock.recv(1)) as sock:
        sock.settimeout(0.01)
        with pytest.raises(TimeoutError):
            ClientTls(Credentials(tls_ca=ca.file)).handshake(sock, "localhost").close()


def test_a_handshake_that_computes_is_left_behind_and_blocks_only_its_own_address(
    ca: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls, parsed, held = ClientTls(Credentials(tls_ca=ca.file)), threading.Event(), []

    def parse(sock: ssl.SSLSocket) -> None:
        held.append((sock, threading.current_thread()))
        parsed.wait(PATIENCE_S)

    with socket.create_server(("127.0.0.1", 0)) as impostor:
        with monkeypatch.context() as patched:
            patched.setattr(ssl.SSLSocket, "do_handshake", parse)
            with pytest.raises(TimeoutError):
                tls.handshake(socket.create_connection(impostor.getsockname(), 0.2), "localhost")
        with pytest.raises(OSError, match="still being worked on"):
            tls.handshake(socket.create_connection(impostor.getsockname(), 0.2), "localhost")
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue(*NAMES).configure_cert(made)
    with serving(echo(made)) as sock:
        tls.handshake(sock, "localhost").close()
    ((sock, thread),) = held
    assert sock.fileno() >= 0, "OpenSSL must not find another file under its descriptor"
    parsed.set()
    thread.join(PATIENCE_S)
    assert sock.fileno() == -1


def test_an_exit_waits_for_a_handshake_that_was_left_behind() -> None:
    script = """
import atexit, contextlib, socket, threading
from rdzv.engine.handshake import Handshake

class Parsing(socket.socket):
    def do_handshake(self):
        exiting.wait()
        threading.Event().wait(0.5)  # An exit that does not wait is over by then.
        print("parsed")

exiting, sock = threading.Event(), Parsing()
atexit.register(exiting.set)
sock.settimeout(0.05)
with contextlib.suppress(TimeoutError):
    Handshake(sock).complete()
"""
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True
    )
    assert done.stdout == "parsed\n"


@pytest.mark.skipif(not hasattr(time, "pthread_getcpuclockid"), reason="needs a thread's clock")
def test_a_handshake_that_computes_is_given_up_without_any_timeout(
    ca: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    given_up = threading.Event()

    def parse(sock: ssl.SSLSocket) -> None:
        while not given_up.is_set() and time.thread_time() < PATIENCE_S:
            hashlib.sha256(bytes(1 << 20))

    monkeypatch.setattr(ssl.SSLSocket, "do_handshake", parse)
    monkeypatch.setattr("rdzv.engine.handshake.CPU_S_MAX", 0.05)
    with serving(lambda sock: sock.recv(1)) as sock, pytest.raises(TimeoutError):  # noqa: PT012
        sock.settimeout(None)
        ClientTls(Credentials(tls_ca=ca.file)).handshake(sock, "localhost").close()
    given_up.set()


@pytest.mark.parametrize("bytes_read", [10_000, 1])
def test_a_server_that_hangs_up_may_run_without_tls(ca: Authority, bytes_read: int) -> None:
    """Unread bytes turn the close into a reset."""
    assert "closed the connection during the TLS handshake" in failure(
        ca, lambda sock: sock.recv(bytes_read)
    )


def test_tls_1_2_is_refused(ca: Authority) -> None:
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    made.maximum_version = ssl.TLSVersion.TLSv1_2
    ca.issue(*NAMES).configure_cert(made)
    assert failure(ca, echo(made)) == "the server does not offer TLS 1.3"


def test_other_errors_keep_their_message(ca: Authority) -> None:
    tls = ClientTls(Credentials(tls_ca=ca.file))
    error = ssl.SSLError(1, "[SSL] something (_ssl.c:1)")
    error.reason = "BAD_RECORD_TYPE"
    assert tls.explain(error).strerror == "TLS: bad record type"
    unknown = ssl.SSLCertVerificationError(1, "x")
    unknown.verify_code, unknown.verify_message = 99, "odd"
    assert tls.explain(unknown).strerror == "the server's certificate is refused: odd"


# --- files ------------------------------------------------------------------------------------


@pytest.mark.parametrize("system", [False, True])
def test_a_replaced_file_is_used_for_the_next_connection(
    ca: Authority, other: Authority, monkeypatch: pytest.MonkeyPatch, system: bool
) -> None:
    if system:
        monkeypatch.setenv("SSL_CERT_FILE", ca.file)
    tls = ClientTls(Credentials(tls_ca="system" if system else ca.file))
    made = server_context(other.issue(*NAMES))
    with serving(echo(made)) as sock, pytest.raises(CertificateError):
        tls.handshake(sock, "localhost")
    os.replace(other.file, ca.file)
    tls.reload()
    with serving(echo(made)) as sock, tls.handshake(sock, "localhost") as wrapped:
        assert wrapped.version() == "TLSv1.3"


def test_a_file_that_is_gone_is_named_and_the_next_connection_works(ca: Authority) -> None:
    tls = ClientTls(Credentials(tls_ca=ca.file))
    os.unlink(ca.file)
    made = server_context(ca.issue(*NAMES))
    with pytest.raises(ValueError, match=f"{ca.file}: No such file"):
        tls.reload()
    with serving(echo(made)) as sock, tls.handshake(sock, "localhost") as wrapped:
        assert wrapped.version() == "TLSv1.3"


def test_the_context_is_cached_until_the_files_change(
    ca: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = ClientTls(Credentials(tls_ca=ca.file))
    monkeypatch.setattr("rdzv.engine.tls.context", lambda credentials: pytest.fail("made again"))
    with (
        serving(echo(server_context(ca.issue(*NAMES)))) as sock,
        tls.handshake(sock, "localhost") as wrapped,
    ):
        assert wrapped.version() == "TLSv1.3"


@pytest.fixture
def damaged(ca: Authority, tmp_path: Path) -> dict[str, str]:
    """Files by name."""
    cert, key = ca.files("a.example")
    _, other_key = ca.files("b.example")
    texts = tmp_path / "text"
    texts.write_text("nothing\n")
    texts.chmod(0o600)
    both = tmp_path / "both"
    both.write_text(Path(cert).read_text() + Path(key).read_text())
    both.chmod(0o644)
    open_key = tmp_path / "open.key"
    open_key.write_text(Path(key).read_text())
    open_key.chmod(0o644)
    return {
        "ca": ca.file, "cert": cert, "key": key, "other": other_key, "text": str(texts),
        "none": str(tmp_path / "none"), "both": str(both), "open": str(open_key),
        "locked": locked_key(tmp_path / "locked", key),
    }  # fmt: skip


def locked_key(path: Path, key: str) -> str:
    from cryptography.hazmat.primitives import serialization

    private = serialization.load_pem_private_key(Path(key).read_bytes(), None)
    kind, form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    path.write_bytes(private.private_bytes(kind, form, serialization.BestAvailableEncryption(b"p")))
    path.chmod(0o600)
    return str(path)


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"tls_ca": "none"}, "tls file {none}: no such file"),
        ({"tls_ca": "text"}, "tls_ca {text}: there is no pem certificate"),
        ({"tls_cert": "none", "tls_key": "key"}, "{none}: no such file"),
        ({"tls_cert": "cert", "tls_key": "none"}, "{none}: no such file"),
        ({"tls_cert": "cert", "tls_key": "other"}, "key does not belong to the certificate {cert}"),
        ({"tls_cert": "cert", "tls_key": "open"}, "chmod 600 {open}"),
        ({"tls_cert": "both"}, "chmod 600 {both}"),
        ({"tls_cert": "cert", "tls_key": "text"}, "certificate or the key is missing"),
        ({"tls_cert": "text", "tls_key": "key"}, "certificate or the key is missing"),
        ({"tls_cert": "text"}, "must hold a pem certificate and its key"),
        ({"tls_cert": "cert", "tls_key": "locked"}, "{locked}: the key is encrypted"),
    ],
)
def test_a_file_that_cannot_be_used_is_named(
    damaged: dict[str, str], given: dict[str, str], words: str
) -> None:
    files = {name: damaged[file] for name, file in given.items()}
    with pytest.raises(ValueError) as refused:
        ClientTls(Credentials(**{"tls_ca": damaged["ca"], **files}))
    assert words.format(**damaged).lower() in str(refused.value).lower()


def test_certificate_and_key_may_share_a_file(ca: Authority, damaged: dict[str, str]) -> None:
    os.chmod(damaged["both"], 0o600)
    given = Credentials(tls_ca=ca.file, tls_cert=damaged["both"])
    assert outcome(given, server_context(ca.issue(*NAMES), ca)) == "hello"


def test_a_certificate_that_is_not_valid_now_does_not_replace_a_good_one(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    good, bad = authority.client("node"), authority.client("other", valid=False)
    tls = ClientTls(good)
    for new, old in ((bad.tls_cert, good.tls_cert), (bad.tls_key, good.tls_key)):
        Path(new).replace(old)
    with pytest.raises(ValueError, match="expired"):
        tls.reload()
