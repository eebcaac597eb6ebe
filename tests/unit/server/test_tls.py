"""Certificates of the server and of its clients; handshakes are made in memory."""

import contextlib
import datetime
import hashlib
import hmac
import os
import ssl
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from rdzv.credentials import Credentials
from rdzv.engine import tls as client_tls
from rdzv_proto.framing import PREAMBLE
from rdzv_server import tls
from rdzv_server.config import Config
from rdzv_server.reload import Reloadable, Reloader
from rdzv_server.startup import ServerAccess
from rdzv_server.tls import ServerTls
from tests.kit.processes import execute


@dataclass
class Files:
    folder: Path
    ca: trustme.CA

    def write(self, name: str, cert: trustme.LeafCert) -> Path:
        """Chain and key in one file."""
        path = self.folder / name
        cert.private_key_and_cert_chain_pem.write_to_path(str(path))
        path.chmod(0o600)
        return path

    @property
    def ca_path(self) -> Path:
        path = self.folder / "ca.pem"
        self.ca.cert_pem.write_to_path(str(path))
        return path


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture
def files(tmp_path: Path, authority: trustme.CA) -> Files:
    return Files(tmp_path, authority)


def client_context(files: Files, cert: trustme.LeafCert | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(files.ca_path))
    if cert is not None:
        cert.configure_cert(context)
    return context


def shake(
    server: ssl.SSLContext, client: ssl.SSLContext, name: str = "server"
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """A whole handshake; raises what either side raises."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    near = client.wrap_bio(to_client, to_server, server_hostname=name)
    far = server.wrap_bio(to_server, to_client, server_side=True)
    done = {near: False, far: False}
    while not all(done.values()):
        for end in (near, far):
            try:
                end.do_handshake()
                done[end] = True
            except ssl.SSLWantReadError:
                continue
    return near, far


def test_t4_a_client_sees_the_certificate_whose_digest_the_server_knows(files: Files) -> None:
    cert = files.write("s.pem", files.ca.issue_cert("server"))
    near, far = shake(ServerTls(cert, None, None).context, client_context(files))
    der = near.getpeercert(binary_form=True)
    assert der is not None
    assert tls.own_digest(far) == hashlib.sha256(der).digest()
    assert near.version() == "TLSv1.3"


def test_t4_older_tls_is_refused(files: Files) -> None:
    cert = files.write("s.pem", files.ca.issue_cert("server"))
    old = client_context(files)
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(ssl.SSLError):
        shake(ServerTls(cert, None, None).context, old)


def test_a_key_that_tls_1_3_cannot_use_does_not_replace_a_good_one(
    files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None)
    monkeypatch.setattr(ec, "SECP256R1", ec.SECP256K1)
    files.write("s.pem", files.ca.issue_cert("server"))
    with pytest.raises(ValueError, match="cannot use this key"):
        server.reload()
    shake(server.context, client_context(files))


def test_a_good_key_is_not_blamed_for_the_groups_that_this_host_offers(
    files: Files, tmp_path: Path
) -> None:
    (conf := tmp_path / "openssl.cnf").write_text(
        "openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\nGroups = ffdhe2048\n"
    )
    cert = files.write("s.pem", files.ca.issue_cert("server"))
    load = f"import pathlib, rdzv_server.tls as t; t.ServerTls(pathlib.Path('{cert}'), None, None)"
    done = execute(sys.executable, "-c", load, OPENSSL_CONF=str(conf))
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("group", ["X25519", "P-256", "P-384"])
def test_a_client_that_prefers_a_costly_group_gets_a_cheap_one(files: Files, group: str) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None).context
    client = client_context(files)
    client.set_groups(f"P-521:{group}")
    near, _ = shake(server, client)
    assert near.group() in {"x25519", "X25519", "secp256r1", "secp384r1"}
    client.set_groups("P-521")
    with pytest.raises(ssl.SSLError, match="NO_SUITABLE_KEY_SHARE"):
        shake(server, client)


def test_groups_that_this_openssl_lacks_are_left_out(
    files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "GROUPS", ("unknown", "P-256", "unheard-of"))
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None).context
    assert shake(server, client_context(files))[0].group() == "secp256r1"


def test_t4_an_issuing_authority_is_trusted_without_its_root_and_its_siblings(files: Files) -> None:
    issuing, sibling = files.ca.create_child_ca(), files.ca.create_child_ca()
    issuing.cert_pem.write_to_path(path := files.folder / "issuing.pem")
    server = ServerTls(files.write("s.pem", issuing.issue_cert("server")), None, path).context
    own = files.write("c.pem", issuing.issue_cert("node"))
    client = client_tls.context(Credentials(tls_ca=str(path), tls_cert=str(own)))
    assert tls.peer_names(shake(server, client)[1]) == ("node",)
    with pytest.raises(ssl.SSLError):
        shake(server, client_context(files, sibling.issue_cert("node")))


def test_a_fifo_in_place_of_a_file_fails_a_reload_at_once(files: Files) -> None:
    server = ServerTls(path := files.write("s.pem", files.ca.issue_cert("server")), None, None)
    path.unlink()
    os.mkfifo(path)
    with pytest.raises(ValueError, match="not a regular file"):
        server.reload()


def test_a_client_ca_that_is_cut_short_is_named_in_plain_words(files: Files) -> None:
    (ca := files.ca_path).write_bytes(ca.read_bytes()[:200])
    with pytest.raises(ValueError, match="the expected PEM data is missing"):
        ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, ca)


def test_a_revocation_list_is_not_ignored_in_silence(
    files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv_server.log.event", event := Mock())
    cert, ca = files.write("s.pem", files.ca.issue_cert("s")), files.ca_path
    config = Config(tls_cert=str(cert), tls_client_ca=str(ca))
    running = ServerAccess(config)
    event.assert_not_called()
    today = datetime.datetime.now(datetime.UTC)
    revoked = x509.CertificateRevocationListBuilder(x509.Name([]), today, today)
    signed = revoked.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
    ca.write_bytes(ca.read_bytes() + signed.public_bytes(serialization.Encoding.PEM))
    running.reloader().reload_all()
    ServerAccess(config)
    logged = [call.args[0] for call in event.call_args_list]
    assert logged == ["revocation_list_ignored", "reloaded", "revocation_list_ignored"]
    ca.write_bytes(signed.public_bytes(serialization.Encoding.PEM))
    with pytest.raises(ValueError, match="it holds no certificate"):
        ServerTls(cert, None, ca)


def test_t4_a_connection_keeps_its_digest_after_a_reload(files: Files) -> None:
    path = files.write("s.pem", files.ca.issue_cert("server"))
    server = ServerTls(path, None, None)
    _, before = shake(server.context, client_context(files))
    first = tls.own_digest(before)
    files.write("s.pem", files.ca.issue_cert("server"))
    server.reload()
    near, after = shake(server.context, client_context(files))
    assert tls.own_digest(before) == first
    der = near.getpeercert(binary_form=True)
    assert der is not None
    assert tls.own_digest(after) == hashlib.sha256(der).digest() != first


@pytest.mark.parametrize(
    ("issued", "names"),
    [
        ({"identities": ("node-3", "node-3.example")}, ("node-3", "node-3.example")),
        ({"identities": ("10.0.0.3",)}, ("10.0.0.3",)),
        ({"identities": ("node-3",), "common_name": "other"}, ("node-3",)),
        ({"identities": ("someone@example.org",), "common_name": "node-3"}, ("node-3",)),
    ],
)
def test_t4_a_clients_names_are_those_of_its_certificate(
    files: Files, issued: dict[str, object], names: tuple[str, ...]
) -> None:
    identities = issued["identities"]
    assert isinstance(identities, tuple)
    common = issued.get("common_name")
    assert common is None or isinstance(common, str)
    client = files.ca.issue_cert(*identities, common_name=common)
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, files.ca_path)
    _, far = shake(server.context, client_context(files, client))
    assert tls.peer_names(far) == names


def test_t4_a_certificate_without_other_names_has_its_common_name(
    files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, files.ca_path)
    # trustme always adds the list of names, so put a harmless extension in its place.
    monkeypatch.setattr(x509, "SubjectAlternativeName", lambda _: x509.InhibitAnyPolicy(0))
    client = files.ca.issue_cert(common_name="node-3")
    _, far = shake(server.context, client_context(files, client))
    assert tls.peer_names(far) == ("node-3",)


def test_t4_without_a_client_ca_clients_have_no_names(files: Files) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None)
    _, far = shake(server.context, client_context(files, files.ca.issue_cert("node-3")))
    assert tls.peer_names(far) is None
    assert tls.peer_names(None) is None
    assert tls.own_digest(None) == b""


def bad_clients(ca: trustme.CA) -> dict[str, trustme.LeafCert | None]:
    past = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
    return {
        "none": None,
        "of another authority": trustme.CA().issue_cert("node-3"),
        "expired": ca.issue_cert("node-3", not_before=past, not_after=past + datetime.timedelta(1)),
    }


@pytest.mark.parametrize("kind", ["none", "of another authority", "expired"])
def test_t4_bad_client_certificates_are_refused(files: Files, kind: str) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, files.ca_path)
    with pytest.raises(ssl.SSLError):
        shake(server.context, client_context(files, bad_clients(files.ca)[kind]))


def test_t4_no_ticket_outlives_a_certificate(files: Files) -> None:
    cert = files.write("s.pem", files.ca.issue_cert("server"))
    near, far = shake(ServerTls(cert, None, files.ca_path).context,
                      client_context(files, files.ca.issue_cert("n")))  # fmt: skip
    far.write(b"x")
    assert near.read(1) == b"x"
    assert near.session is None or not near.session.has_ticket


# --- files ------------------------------------------------------------------------------------


def test_key_and_certificate_may_be_in_two_files(files: Files) -> None:
    leaf = files.ca.issue_cert("server")
    cert, key = files.folder / "c.pem", files.folder / "k.pem"
    leaf.cert_chain_pems[0].write_to_path(str(cert))
    leaf.private_key_pem.write_to_path(str(key))
    key.chmod(0o600)
    server = ServerTls(cert, key, files.ca_path)
    assert server.paths == [cert, key, files.ca_path]
    shake(server.context, client_context(files, files.ca.issue_cert("n")))


def test_a_bad_file_is_named_with_the_expected_content(files: Files) -> None:
    good = files.write("s.pem", files.ca.issue_cert("server"))
    other = files.folder / "other.pem"
    files.ca.issue_cert("x").private_key_pem.write_to_path(str(other))
    other.chmod(0o600)
    rubbish = files.folder / "rubbish"
    rubbish.write_text("not PEM")
    rubbish.chmod(0o600)
    open_to_all = files.write("open.pem", files.ca.issue_cert("server"))
    open_to_all.chmod(0o644)
    rsa = files.write("rsa.pem", files.ca.issue_cert("server", key_type=trustme.KeyType.RSA))
    missing = files.folder / "missing"
    cut_short = files.folder / "chain.pem"
    cut_short.write_bytes(good.read_bytes() + files.ca.cert_pem.bytes()[:200])
    for cert, key, ca, text in (
        (cut_short, good, None, f"TLS certificate {cut_short}: a part of it is damaged"),
        (missing, None, None, f"TLS certificate {missing}: No such file"),
        (rubbish, None, None, f"TLS certificate {rubbish}: it contains no PEM certificate"),
        (good, missing, None, f"TLS key {missing}: No such file"),
        (good, other, None, f"TLS key {other}: the key does not match the certificate"),
        (good, rsa, None, f"TLS key {rsa}: the key does not match the certificate"),
        (good, rubbish, None, f"TLS key {rubbish}: the expected PEM data is missing"),
        (open_to_all, None, None, f"TLS certificate {open_to_all}: it holds the key: others can"),
        (good, None, missing, f"TLS client CA {missing}: No such file"),
        (good, None, rubbish, f"TLS client CA {rubbish}: the expected PEM data is missing"),
    ):
        with pytest.raises(ValueError, match="TLS") as caught:
            ServerTls(cert, key, ca)
        assert text in str(caught.value)


def test_a_failed_reload_keeps_the_old_certificate(files: Files) -> None:
    path = files.write("s.pem", files.ca.issue_cert("server"))
    server = ServerTls(path, None, None)
    before = server.context
    path.write_text("rubbish")
    with pytest.raises(ValueError, match="PEM"):
        server.reload()
    assert server.context is before


@pytest.mark.parametrize("chain", [False, True])
def test_an_expired_certificate_does_not_replace_a_good_one(files: Files, chain: bool) -> None:
    ca = files.ca.create_child_ca() if chain else files.ca
    server = ServerTls(files.write("s.pem", ca.issue_cert("server")), None, None)
    past = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
    files.write("s.pem", ca.issue_cert("server", not_after=past))
    with pytest.raises(ValueError, match="it has expired"):
        server.reload()
    shake(server.context, client_context(files))


def test_a_chain_with_an_expired_issuer_replaces_a_good_one_only_at_the_last_moment(
    files: Files,
) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None)
    reloader = Reloader([Reloadable("tls", server.paths, server.reload)])
    before, past = server.context, datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
    with files.write("s.pem", files.ca.issue_cert("server")).open("ab") as chain:
        chain.write(files.ca.issue_cert("issuer", not_after=past).cert_chain_pems[0].bytes())
    reloader.reload_changed()
    assert reloader.failing()
    assert server.context is before
    before.expires_at = datetime.datetime.now(datetime.UTC).timestamp() + 60
    reloader.reload_changed()
    assert server.context is not before


def test_a_certificate_from_the_future_takes_over_when_it_is_valid(
    files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None)
    before, reloader = server.context, Reloader([Reloadable("tls", server.paths, server.reload)])
    tomorrow = datetime.datetime.now(datetime.UTC) + datetime.timedelta(1)
    files.write("s.pem", files.ca.issue_cert("server", not_before=tomorrow))
    reloader.reload_all()
    assert server.context is before
    monkeypatch.setattr("rdzv_server.tls.now", tomorrow.timestamp)
    reloader.reload_changed()
    assert server.context is not before


class RawPeer:
    """A client that makes its own records, because `ssl` cannot send a key update (RFC 8446)."""

    def __init__(self, files: Files) -> None:
        cert, keys = files.write("s.pem", files.ca.issue_cert("server")), files.folder / "keys"
        context = client_context(files)
        context.keylog_filename = str(keys)
        _, server = shake(ServerTls(cert, None, None).context, context)
        assert isinstance(server, tls.TlsConnection)
        self.server = server
        self.secret = bytes.fromhex(keys.read_text().split("CLIENT_TRAFFIC_SECRET_0")[1].split()[1])
        self.sequence = 0

    def derive(self, label: bytes, size: int) -> bytes:
        info = bytes([0, size, len(label) + 6]) + b"tls13 " + label + b"\0\1"
        return hmac.digest(self.secret, info, "sha384")[:size]

    def record(self, data: bytes, kind: bytes = b"\x17") -> bytes:
        header = b"\x17\3\3" + (len(data) + 17).to_bytes(2, "big")
        nonce = int.from_bytes(self.derive(b"iv", 12), "big") ^ self.sequence
        self.sequence += 1
        cipher = AESGCM(self.derive(b"key", 32))
        return header + cipher.encrypt(nonce.to_bytes(12, "big"), data + kind, header)

    def key_update(self) -> bytes:
        record = self.record(b"\x18\0\0\1\1", b"\x16")
        self.secret, self.sequence = self.derive(b"traffic upd", 48), 0
        return record

    def deliver(self, records: bytes) -> bytes:
        """Return the data that the server reads. Like uvloop, it reads only if input is pending."""
        self.server.received.write(records)
        data = b""
        with contextlib.suppress(ssl.SSLWantReadError):
            while self.server.received.pending or self.server.pending():
                data += self.server.read(1 << 14)
        return data


@pytest.mark.parametrize("kind", ["updates", "empty", "mixed", "stranger"])
def test_a_flood_of_records_is_refused_before_it_is_decrypted(files: Files, kind: str) -> None:
    peer = RawPeer(files)
    if kind != "stranger":
        tls.mark_authenticated(peer.server)
    makers: dict[str, Callable[[], bytes]] = {
        "updates": peer.key_update,
        "empty": lambda: peer.record(b""),
        "mixed": lambda: peer.key_update() + peer.record(b"x" * 100),
        "stranger": lambda: peer.record(b"x"),
    }
    flood = b"".join(makers[kind]() for _ in range(4 * tls.RECORDS_MAX))
    with pytest.raises(ssl.SSLError):
        peer.deliver(flood)
    assert peer.server.received.pending > len(flood) / 2


@pytest.mark.parametrize("step", [1, 7, 1 << 20])
def test_records_with_data_are_unlimited_however_they_arrive(files: Files, step: int) -> None:
    peer, count = RawPeer(files), 2 * tls.RECORDS_MAX
    tls.mark_authenticated(peer.server)
    sent = peer.key_update() + b"".join(peer.record(b"x") for _ in range(count))
    found = [peer.deliver(sent[at : at + step]) for at in range(0, len(sent), step)]
    assert b"".join(found) == b"x" * count


def test_data_earns_key_updates(files: Files) -> None:
    peer, data = RawPeer(files), bytes(tls.BYTES_PER_EMPTY_RECORD // 4)
    tls.mark_authenticated(peer.server)
    for _ in range(2 * tls.RECORDS_MAX):
        sent = peer.key_update() + b"".join(peer.record(data) for _ in range(4))
        assert peer.deliver(sent) == data * 4


def test_an_oversized_client_hello_is_refused(files: Files) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None).context
    client = client_context(files)
    client.set_alpn_protocols(["x" * 200] * 20)
    shake(server, client)
    client.set_alpn_protocols(["x" * 200] * 50)
    with pytest.raises(ssl.SSLError, match="ClientHello is too large"):
        shake(server, client)


def hello_with_key(group: int, key: bytes, offered: int, *more: tuple[int, bytes]) -> bytes:
    def vector(length_bytes: int, data: bytes) -> bytes:
        return len(data).to_bytes(length_bytes, "big") + data

    extensions = {
        43: vector(1, b"\3\4"),
        13: vector(2, b"\4\3\x08\4"),
        10: vector(2, offered.to_bytes(2, "big")),
        51: vector(2, key and group.to_bytes(2, "big") + vector(2, key)),
    } | dict(more)
    body = b"".join(kind.to_bytes(2, "big") + vector(2, one) for kind, one in extensions.items())
    return b"\1" + vector(3, b"\3\3" + bytes(33) + b"\0\2\x13\1\1\0" + vector(2, body))


def in_records(hello: bytes, size: int) -> bytes:
    parts = (hello[at : at + size] for at in range(0, len(hello), size))
    return b"".join(b"\x16\3\3" + len(part).to_bytes(2) + part for part in parts)


@pytest.mark.parametrize("record_bytes", [50, 2_000])
@pytest.mark.parametrize("retried", [False, True])
def test_a_key_of_a_finite_field_is_refused_before_openssl_works_on_it(
    files: Files, retried: bool, record_bytes: int
) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None).context
    incoming = ssl.MemoryBIO()
    end = server.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True)

    def deliver(hello: bytes) -> None:
        incoming.write(in_records(hello, record_bytes))
        end.do_handshake()

    if retried:
        with pytest.raises(ssl.SSLWantReadError):
            deliver(hello_with_key(0, b"", offered=23))
    with pytest.raises(ssl.SSLError, match=r"NO_SUITABLE_KEY_SHARE|BAD_KEY_SHARE"):
        deliver(hello_with_key(0x104, (4).to_bytes(1024, "big"), offered=0x104))


@pytest.mark.parametrize("record_bytes", [50, 8_000])
@pytest.mark.parametrize("retried", [False, True])
@pytest.mark.parametrize("kind", tls.KEPT_LISTS)
def test_t15_a_hello_cannot_make_its_connection_keep_a_long_list(
    files: Files, kind: int, retried: bool, record_bytes: int
) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None).context

    def greet(count: int) -> None:
        entries = (b"\0\2\x30\0" if kind == 47 else b"\0\4\xa2\2\4\0") * count
        listed = len(entries).to_bytes(2) + entries
        extension = kind, listed if kind == 47 else b"\1" + listed + b"\0\0"
        hellos = [hello_with_key(0, b"", 29)] * retried
        incoming = ssl.MemoryBIO()
        for hello in (*hellos, hello_with_key(29, b"\x09" + bytes(31), 29, extension)):
            incoming.write(in_records(hello, record_bytes))
        server.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True).do_handshake()

    with pytest.raises(ssl.SSLWantReadError):
        greet(3)
    with pytest.raises(ssl.SSLError, match="lists too many"):
        greet(900)


@pytest.mark.parametrize("message", [bytes(4), b"\1\0\0\0"])
def test_a_record_of_countless_empty_messages_is_refused_after_a_few(
    files: Files, message: bytes
) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None).context
    incoming = ssl.MemoryBIO()
    incoming.write(in_records(message * 2_000, 8_000))
    with pytest.raises(ssl.SSLError, match="too many messages"):
        server.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True).do_handshake()


@pytest.mark.parametrize("start", [b"", b"\1\0\x1f\x3c" + bytes(38) + b"\x1f\x14"])
def test_a_hello_of_countless_empty_parts_is_not_read_to_its_end(
    files: Files, start: bytes
) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None).context
    incoming = ssl.MemoryBIO()
    incoming.write(b"\x16\3\3\x1f\x40" + start.ljust(8_000, b"\0"))
    with pytest.raises(ssl.SSLError) as refused:
        server.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True).do_handshake()
    assert not isinstance(refused.value, ssl.SSLWantReadError)


def test_a_valid_hello_with_countless_extensions_is_refused(files: Files) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None).context
    padding = [(0x7000 + number, b"") for number in range(1_000)]
    incoming = ssl.MemoryBIO()
    incoming.write(in_records(hello_with_key(29, b"\x09" + bytes(31), 29, *padding), 8_000))
    with pytest.raises(ssl.SSLError, match="too many extensions"):
        server.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True).do_handshake()


def test_t4_a_connection_that_a_bad_record_has_ended_names_no_node(files: Files) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, files.ca_path)
    _, far = shake(server.context, client_context(files, files.ca.issue_cert("node-3")))
    assert isinstance(far, tls.TlsConnection)
    far.received.write(b"\x17\3\3\0\x20" + bytes(32))
    with pytest.raises(ssl.SSLError):
        far.read()
    assert tls.peer_names(far) == ()


def test_an_oversized_certificate_chain_is_refused(files: Files) -> None:
    cert = files.write("s.pem", files.ca.issue_cert("server"))
    server = ServerTls(cert, None, files.ca_path).context
    names = [f"{'n' * 45}{number}" for number in range(400)]
    shake(server, client_context(files, files.ca.issue_cert(*names[:200])))
    with pytest.raises(ssl.SSLError, match="handshake is too large"):
        shake(server, client_context(files, files.ca.issue_cert(*names)))


def test_the_expiry_is_that_of_an_intermediate_if_it_comes_first(tmp_path: Path) -> None:
    late = datetime.datetime(4000, 1, 1, tzinfo=datetime.UTC)
    path = tmp_path / "chain.pem"
    leaf = trustme.CA().create_child_ca().issue_cert("localhost", not_after=late)
    leaf.private_key_and_cert_chain_pem.write_to_path(path)
    path.chmod(0o600)
    expires_at = ServerTls(path, None, None).context.expires_at
    assert expires_at < late.timestamp()


def test_t4_other_kinds_of_names_do_not_hide_the_common_name() -> None:
    others = (("DirName", ((("commonName", "x"),),)), ("othername", "<unsupported>"))
    end = Mock(context=Mock(verify_mode=ssl.CERT_REQUIRED))
    end.getpeercert.return_value = {"subjectAltName": others, "subject": [[("commonName", "n3")]]}
    assert tls.peer_names(end) == ("n3",)


@pytest.mark.parametrize(
    ("sent", "words"),
    [
        (PREAMBLE, "does not speak TLS"),
        (b"PROXY TCP4 ", "send-proxy"),
        (b"\r\n\r\n\0\r\nQUIT\n", "send-proxy"),
    ],
)
def test_a_client_without_tls_is_named_as_that(files: Files, sent: bytes, words: str) -> None:
    server = ServerTls(files.write("s.pem", files.ca.issue_cert("server")), None, None).context
    incoming = ssl.MemoryBIO()
    incoming.write(sent)
    with pytest.raises(ssl.SSLError, match=words):
        server.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True).do_handshake()


def test_a_certificate_whose_names_are_no_text_names_no_node() -> None:
    end = Mock(context=Mock(verify_mode=ssl.CERT_REQUIRED))
    end.getpeercert.side_effect = lambda: b"\xff".decode()
    assert tls.peer_names(end) == ()
