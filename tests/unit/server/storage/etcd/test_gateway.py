"""Calls to etcd's JSON gateway: several members, sign-in, and what its refusals mean."""

import asyncio
import gc
import socket
import ssl
import struct
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohappyeyeballs
import aiohttp
import pytest
import trustme
from aiohttp import web

from rdzv_server.storage.base import StorageError
from rdzv_server.storage.etcd import gateway as module
from rdzv_server.storage.etcd.gateway import Gateway
from rdzv_server.storage.etcd.place import EtcdCredentials, Place
from tests.ports import free_port
from tests.unit.server.net.waiting import until

Answer = Callable[[web.Request, dict[str, Any]], web.Response]


class Members:
    """Fake etcd members, whose behavior is set by `answer`."""

    def __init__(self) -> None:
        self.asked: list[tuple[int, str]] = []
        self.answer: list[Answer] = []
        self.ports: list[int] = []

    async def start(self, count: int, tls: ssl.SSLContext | None = None) -> list[web.AppRunner]:
        runners = []
        for number in range(count):
            self.answer.append(lambda request, body: web.json_response({"ok": "yes"}))
            app = web.Application()
            app.router.add_post("/v3/{path:.*}", self._handler(number))
            runner = web.AppRunner(app, handle_signals=False)
            await runner.setup()
            self.ports.append(free_port())
            await web.TCPSite(runner, "127.0.0.1", self.ports[-1], ssl_context=tls).start()
            runners.append(runner)
        return runners

    def _handler(self, number: int) -> Callable[[web.Request], Any]:
        async def handle(request: web.Request) -> web.Response:
            self.asked.append((number, request.match_info["path"]))
            return self.answer[number](request, await request.json())

        return handle


@asynccontextmanager
async def members(
    count: int, credentials: EtcdCredentials = EtcdCredentials(), extra: tuple[str, ...] = (),  # noqa: B008
) -> AsyncIterator[tuple[Members, Gateway]]:  # fmt: skip
    made = Members()
    runners = await made.start(count)
    place = Place((*extra, *(f"127.0.0.1:{port}" for port in made.ports)), "p")
    gateway = Gateway(place, credentials, 5.0)
    try:
        yield made, gateway
    finally:
        await gateway.close()
        for runner in runners:
            await runner.cleanup()


def error(code: int, text: str, status: int = 400) -> Answer:
    return lambda request, body: web.json_response({"code": code, "message": text}, status=status)


def with_password(folder: Path) -> EtcdCredentials:
    password = folder / "password"
    password.write_text("pw\n")
    password.chmod(0o600)
    return EtcdCredentials(user="me", password_file=password)


async def test_the_member_that_answered_is_asked_again() -> None:
    async with members(2, extra=(f"127.0.0.1:{free_port()}",)) as (made, gateway):
        for _ in range(3):
            assert await gateway.call("kv/range", {}, 5.0) == {"ok": "yes"}
        assert {number for number, _ in made.asked} == {0}


@pytest.mark.parametrize(
    "fault",
    [
        error(14, "etcdserver: no leader", 503),
        error(1, "grpc: the client connection is closing", 408),
        error(2, "etcdserver: leader changed"),
        error(4, "context deadline exceeded", 504),
        lambda request, body: web.Response(status=502, text="<html>"),
    ],
)
async def test_an_unavailable_member_is_skipped(
    fault: Answer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "ATTEMPT_S", 5.0)  # Only its answer may be the reason.
    monkeypatch.setattr(module, "ATTEMPTS_IN_LEASE", 1)
    async with members(2) as (made, gateway):
        made.answer[0] = fault
        assert await gateway.call("kv/range", {}, 5.0) == {"ok": "yes"}
        assert made.asked == [(0, "kv/range"), (1, "kv/range")]


async def test_a_silent_member_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "ATTEMPT_S", 0.2)

    async def swallow(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    silent = await asyncio.start_server(swallow, "127.0.0.1", 0)
    port = silent.sockets[0].getsockname()[1]
    async with members(1, extra=(f"127.0.0.1:{port}",)) as (_, gateway):
        assert await gateway.call("kv/range", {}, 5.0) == {"ok": "yes"}
    silent.close()
    await silent.wait_closed()


async def test_a_timeout_reports_its_duration_and_the_last_error() -> None:
    port = free_port()
    gateway = Gateway(Place((f"127.0.0.1:{port}",), "p"), EtcdCredentials(), 5.0)
    with pytest.raises(StorageError, match=r"no answer from etcd within 0\.3 s; last: ") as caught:
        await gateway.call("kv/range", {}, 0.3)
    assert str(port) in str(caught.value)
    assert caught.value.cause == "io"
    await gateway.close()


@pytest.mark.parametrize(
    ("fault", "cause", "words"),
    [
        (error(8, "etcdserver: mvcc: database space exceeded"), "full", "--auto-compaction"),
        (error(15, "etcdserver: corrupt cluster"), "alarm", "etcdctl alarm list"),
        (error(7, "etcdserver: permission denied"), "access", "--etcd-user"),
        (error(3, "etcdserver: request is too large"), "io", "too large"),
    ],
)
async def test_a_refusal_is_final_and_comes_with_advice(
    fault: Answer, cause: str, words: str
) -> None:
    async with members(2) as (made, gateway):
        made.answer[0] = fault
        with pytest.raises(StorageError, match=words) as caught:
            await gateway.call("kv/txn", {}, 5.0)
        assert caught.value.cause == cause
        assert len(made.asked) == 1


@pytest.mark.parametrize(
    "stale",
    [
        error(16, "etcdserver: invalid auth token", 401),
        error(3, "etcdserver: revision of auth store is old"),
    ],
)
async def test_it_signs_in_first_and_again_when_its_token_has_expired(
    tmp_path: Path, stale: Answer
) -> None:
    good = {"one"}
    given: list[str] = []

    def answer(request: web.Request, body: dict[str, Any]) -> web.Response:
        if request.path.endswith("authenticate"):
            assert body == {"name": "me", "password": "pw"}
            given.append(f"t{len(given)}")
            good.clear()
            good.add(given[-1])
            return web.json_response({"token": given[-1]})
        if request.headers.get("Authorization") not in good:
            return stale(request, body)
        return web.json_response({"ok": "yes"})

    async with members(1, with_password(tmp_path)) as (made, gateway):
        made.answer[0] = answer
        assert await gateway.call("kv/range", {}, 5.0) == {"ok": "yes"}
        good.clear()
        assert await gateway.call("kv/range", {}, 5.0) == {"ok": "yes"}
        assert given == ["t0", "t1"]


async def test_the_old_password_serves_until_etcd_has_the_new_one(tmp_path: Path) -> None:
    valid, tried = "pw", list[str]()

    def answer(request: web.Request, body: dict[str, Any]) -> web.Response:
        if not request.path.endswith("authenticate"):
            return web.json_response({"ok": "yes"})
        tried.append(body["password"])
        if body["password"] == valid:
            return web.json_response({"token": "t"})
        return error(3, "etcdserver: authentication failed, invalid user ID")(request, body)

    async def sign_in() -> list[str]:
        tried.clear()
        async with members(1, credentials) as (made, gateway):
            made.answer[0] = answer
            assert await gateway.call("kv/range", {}, 30.0) == {"ok": "yes"}
        return tried

    credentials = with_password(tmp_path)
    assert await sign_in() == ["pw"]
    (tmp_path / "password").write_text("new")
    credentials.reload_password()
    assert await sign_in() == ["pw"]
    valid = "new"
    assert await sign_in() == ["pw", "new"]
    assert await sign_in() == ["new"]


async def test_a_text_from_etcd_cannot_forge_a_line(tmp_path: Path) -> None:
    async with members(1) as (made, gateway):
        made.answer[0] = error(3, "a\nlevel=info " + "x" * 1000)
        with pytest.raises(StorageError) as caught:
            await gateway.call("kv/txn", {}, 5.0)
        assert "\n" not in str(caught.value)
        assert len(str(caught.value)) < 500


async def test_a_new_etcd_leader_is_noticed_in_any_reply() -> None:
    def in_term(term: int, *, inside: str = "") -> Answer:
        header: dict[str, object] = {"header": {"raft_term": str(term)}}
        told = {inside: header} if inside else header
        return lambda request, body: web.json_response(told)

    async with members(1) as (made, gateway):
        for term, new in ((4, False), (4, False), (5, True), (4, False), (5, False)):
            made.answer[0] = in_term(term)
            await gateway.call("kv/range", {}, 5.0)
            assert gateway.elected.is_set() == new, term
            gateway.elected.clear()
        made.answer[0] = in_term(6, inside="result")
        await gateway.call("lease/keepalive", {}, 5.0)
        assert gateway.elected.is_set()


async def test_calls_that_fail_together_all_move_to_the_next_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "ATTEMPT_S", 5.0)
    monkeypatch.setattr(module, "ATTEMPTS_IN_LEASE", 1)
    async with members(3) as (made, gateway):
        made.answer[0] = error(14, "etcdserver: no leader", 503)
        await asyncio.gather(*(gateway.call("kv/range", {}, 5.0) for _ in range(3)))
        assert sorted(number for number, _ in made.asked) == [0, 0, 0, 1, 1, 1]


@pytest.mark.parametrize("slow", ["auth/authenticate", "kv/txn"])
async def test_a_slow_sign_in_or_write_gets_more_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow: str
) -> None:
    async def post(url: str, path: str, body: object, timeout_s: float) -> dict[str, str]:
        if path == slow and timeout_s < 3:
            raise TimeoutError
        return {"token": "t"}

    async with members(1, with_password(tmp_path)) as (_, gateway):
        monkeypatch.setattr(gateway, "_post", post)
        assert await gateway.call("kv/txn", {}, 20.0)


async def test_a_token_that_etcd_never_answers_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens = iter(["from before the restore", "new"])

    async def post(url: str, path: str, body: object, timeout_s: float) -> dict[str, str]:
        if path.endswith("authenticate"):
            return {"token": next(tokens)}
        if gateway._token != "new":
            raise TimeoutError
        return {"ok": "yes"}

    async with members(1, with_password(tmp_path)) as (_, gateway):
        monkeypatch.setattr(gateway, "_post", post)
        assert await gateway.call("kv/txn", {}, 20.0) == {"ok": "yes"}


def in_cluster(name: str) -> Answer:
    return lambda request, body: web.json_response({"header": {"cluster_id": name}})


async def test_s30_a_member_that_formed_its_own_cluster_is_not_believed() -> None:
    async with members(3) as (made, gateway):
        made.answer[:] = map(in_cluster, "211")
        assert await gateway.call("kv/range", {}, 5) == {"header": {"cluster_id": "1"}}
        made.answer[:] = map(in_cluster, "333")  # All were restored from a snapshot.
        assert await gateway.call("kv/range", {}, 5) == {"header": {"cluster_id": "3"}}


async def test_two_members_of_different_clusters_are_refused() -> None:
    async with members(2) as (made, gateway):
        made.answer[:] = map(in_cluster, "12")
        with pytest.raises(StorageError, match="not in the etcd cluster of the other members"):
            await gateway.call("kv/range", {}, 2)


@pytest.mark.parametrize("silent", [False, True])
async def test_a_later_term_reaches_etcd_without_the_name_server(
    silent: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended, daemons = threading.Event(), list[bool]()

    def down(*_: object, **more: object) -> None:
        daemons.append(threading.current_thread().daemon)
        if silent:
            ended.wait(30)
        raise OSError("Temporary failure in name resolution")

    async with members(1) as (made, _):
        for _term in range(2):
            gateway = Gateway(Place((f"localhost:{made.ports[0]}",), "p"), EtcdCredentials(), 5.0)
            try:
                assert await gateway.call("kv/range", {}, 5) == {"ok": "yes"}
            finally:
                await gateway.close()
            monkeypatch.setattr("socket.getaddrinfo", down)
    ended.set()
    await until(lambda: daemons)
    assert daemons == [True], "the end of a term must not wait for a lookup"


async def test_a_silent_name_server_is_not_taken_for_a_silent_etcd(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ended = threading.Event()
    monkeypatch.setattr("socket.getaddrinfo", lambda *_, **more: ended.wait(30) and [])
    gateway = Gateway(Place((f"Etcd.invalid:{free_port()}",), "p"), EtcdCredentials(), 5.0)
    try:
        with pytest.raises(StorageError, match=r"from the name server for etcd\.invalid"):
            await gateway.call("kv/range", {}, 0.5)
    finally:
        ended.set()
        await gateway.close()


async def test_a_missing_gateway_is_final_only_if_no_member_has_one() -> None:
    async with members(2) as (made, gateway):
        made.answer[0] = lambda request, body: web.Response(status=404)
        assert await gateway.call("kv/range", {}, 5) == {"ok": "yes"}
        made.answer[1] = made.answer[0]
        with pytest.raises(StorageError, match="--enable-grpc-gateway") as caught:
            await gateway.call("kv/range", {}, 5)
        assert caught.value.cause == "unsupported"
        assert [member for member, _ in made.asked] == [0, 1, 1, 0]


@pytest.mark.parametrize(
    "said",
    [
        {"code": 9, "message": "etcdserver: rpc not supported for learner"},
        {"code": 9, "message": "etcdserver: authentication is not enabled"},
    ],
)
async def test_the_refusal_of_one_member_does_not_hide_the_others(said: dict[str, Any]) -> None:
    async with members(2) as (made, gateway):
        made.answer[0] = lambda request, body: web.json_response(said, status=400)
        assert await gateway.call("kv/range", {}, 5) == {"ok": "yes"}


async def test_a_streaming_call_outlasts_an_unavailable_member() -> None:
    async with members(1) as (made, gateway):
        said = {"error": {"grpc_code": 14, "message": "transport is closing"}}
        answers = [web.json_response(said, status=503), web.json_response({"ok": "yes"})]
        made.answer[0] = lambda request, body: answers.pop(0)
        assert await gateway.call("lease/keepalive", {}, 5) == {"ok": "yes"}


async def test_an_expired_lease_is_not_taken_for_a_missing_gateway() -> None:
    async with members(2) as (made, gateway):
        said = {"code": 5, "message": "etcdserver: requested lease not found"}
        made.answer[0] = lambda request, body: web.json_response(said, status=404)
        with pytest.raises(StorageError, match="lease not found"):
            await gateway.call("lease/revoke", {}, 5)


async def test_an_attempt_that_is_cut_short_does_not_hide_the_cause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    errors = iter([module.RefusedError(14, "no leader")])

    async def post(*_: object) -> None:
        raise next(errors, TimeoutError())

    async with members(1) as (_, gateway):
        monkeypatch.setattr(gateway, "_post", post)
        with pytest.raises(StorageError, match="last: no leader"):
            await gateway.call("kv/range", {}, 0.5)


async def test_it_follows_authentication_that_is_turned_off_and_on(tmp_path: Path) -> None:
    enabled = True

    def answer(request: web.Request, body: dict[str, Any]) -> web.Response:
        signs_in, token = (
            request.path.endswith("authenticate"),
            request.headers.get("Authorization"),
        )
        if not enabled and (signs_in or token):
            text = "etcdserver: authentication is not enabled"
            return web.json_response({"code": 9, "message": text}, status=400)
        if enabled and not (signs_in or token):
            text = "etcdserver: user name is empty"
            return web.json_response({"code": 3, "message": text}, status=400)
        return web.json_response({"token": "t"} if signs_in else {"ok": "yes"})

    async with members(1, with_password(tmp_path)) as (made, gateway):
        made.answer[0] = answer
        for _ in range(3):
            assert await gateway.call("kv/range", {}, 5.0) == {"ok": "yes"}
            enabled = not enabled


async def test_a_connection_that_refuses_is_not_kept() -> None:
    learner: list[object] = []

    def answer(request: web.Request, body: dict[str, Any]) -> web.Response:
        learner.append(request.transport)
        if request.transport is learner[0]:
            said = {"code": 14, "message": "etcdserver: rpc not supported for learner"}
            return web.json_response(said, status=503)
        return web.json_response({"ok": "yes"})

    async with members(1) as (made, gateway):
        made.answer[0] = answer
        assert await gateway.call("kv/range", {}, 5.0) == {"ok": "yes"}


@pytest.mark.parametrize("known", [True, False])
async def test_a_password_file_that_hangs_does_not_stop_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, known: bool
) -> None:
    credentials, disk = with_password(tmp_path), threading.Event()
    if known:
        credentials.password()
    monkeypatch.setattr(EtcdCredentials, "_read_password", lambda _: disk.wait(60) and "new")
    try:
        async with members(1, credentials) as (_, gateway):
            if known:
                assert await gateway.call("kv/range", {}, 30.0) == {"ok": "yes"}
            else:
                with pytest.raises(StorageError, match="its disk hangs"):
                    await gateway.call("kv/range", {}, 0.1)
        assert not disk.is_set()
    finally:
        disk.set()
    assert await credentials.fresh_password(30.0) in ("pw", "new")


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("CommonName of client sending a request against gateway will be ignored", "common name"),
        ("connection closed", "clientAuth"),
        ("Bad status line", "--listen-client-http-urls"),
        ("Server disconnected", "check its issuer"),
    ],
)
async def test_a_setup_that_only_the_gateway_refuses_gets_advice(text: str, hint: str) -> None:
    class Plain(EtcdCredentials):
        tls = False

    async with members(1, Plain(cert=Path("cert.pem"))) as (made, gateway):
        made.answer[0] = error(14, text, 503)
        with pytest.raises(StorageError, match=hint):
            await gateway.call("kv/range", {}, 1.0)


@pytest.mark.parametrize(
    ("ca", "failure", "hint"),
    [
        (None, "Server disconnected", "if etcd uses TLS"),
        (Path("ca"), "Cannot connect to host e:1 ssl:default [None]", "if etcd runs without TLS"),
        (Path("ca"), "tlsv13 alert certificate required", "may require --etcd-cert"),
    ],
)
async def test_a_mismatch_of_tls_names_the_flag(ca: Path | None, failure: str, hint: str) -> None:
    async with members(1, EtcdCredentials(ca=ca)) as (_, gateway):
        assert hint in gateway._explain(failure, "")
        assert gateway._explain("Connect call failed", "") == "Connect call failed"


async def test_the_flags_for_tls_are_not_blamed_once_they_have_worked() -> None:
    async with members(1) as (_, gateway):
        await gateway.call("kv/range", {}, 1.0)
        assert gateway._explain("Server disconnected", "") == "Server disconnected"


@pytest.mark.parametrize(
    "refusal",
    [
        aiohttp.ServerDisconnectedError(),
        module.RefusedError(14, "CommonName of client sending a request against gateway"),
    ],
    ids=["hang-up", "common name"],
)
async def test_a_call_goes_back_to_the_old_certificate_if_etcd_refuses_the_new_one(
    refusal: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(EtcdCredentials, "_read_context", lambda _: object())
    credentials = EtcdCredentials(cert=Path("absent"))
    old = credentials.context()

    async def post(*_: object) -> dict[str, Any]:
        if credentials.context() is not old:
            raise refusal
        return {"ok": "yes"}

    async with members(1, credentials) as (_, gateway):
        monkeypatch.setattr(gateway, "_post", post)
        await gateway.call("kv/range", {}, 5.0)
        credentials.reload()
        assert await gateway.call("kv/range", {}, 5.0) == {"ok": "yes"}
    assert credentials.certificate_unused()


@pytest.mark.parametrize("status", [404, 503])
async def test_a_member_that_cannot_be_reached_is_named(status: int) -> None:
    absent = f"127.0.0.1:{free_port()}"
    async with members(2, extra=(absent,)) as (made, gateway):
        made.answer[1] = lambda request, body: web.Response(status=status)
        assert list(await gateway.unreachable()) == [absent, f"127.0.0.1:{made.ports[1]}"]


async def test_the_last_member_of_a_restored_etcd_is_named_with_advice() -> None:
    async with members(3) as (made, gateway):
        gateway.cluster_id = "1"
        made.answer[:] = [in_cluster("2"), *[lambda request, body: web.Response(status=503)] * 2]
        with pytest.raises(StorageError, match="If you have restored etcd there"):
            await gateway.call("kv/range", {}, 1)


async def test_a_stall_of_the_loop_is_not_blamed_on_etcd() -> None:
    async with members(1) as (_, gateway):
        call = asyncio.create_task(gateway.call("kv/range", {}, 0.1))
        asyncio.get_running_loop().call_soon(threading.Event().wait, 0.2 + module.STALL_S)
        assert await call == {"ok": "yes"}


async def test_a_blocking_call_moves_on_until_a_member_of_its_cluster_answers() -> None:
    def says(cluster: str) -> Answer:
        return lambda *_: web.json_response({"header": {"cluster_id": cluster}})

    async with members(3, extra=(f"127.0.0.1:{free_port()}",)) as (made, gateway):
        made.answer[:] = error(14, "no leader"), says("2"), says("1")
        gateway.cluster_id, gateway._attempt_s = "1", 60
        answers = [await asyncio.to_thread(gateway.call_blocking, "kv/range", {}) for _ in range(5)]
    assert list(map(bool, answers)) == [False] * 3 + [True] * 2


async def test_a_blocking_call_checks_the_certificate_without_the_final_dot_of_a_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca, tls, made = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), Members()
    ca.issue_cert("etcd.example").configure_cert(tls)
    ca.cert_pem.write_to_path(tmp_path / "ca")
    (runner,) = await made.start(1, tls)
    made.answer[0] = in_cluster("1")
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *rest: resolve("127.0.0.1", *rest))
    place = Place(tuple(f"{name}.example.:{made.ports[0]}" for name in ("other", "etcd")), "p")
    gateway = Gateway(place, EtcdCredentials(ca=tmp_path / "ca"), 5.0)
    gateway._attempt_s = 60
    try:
        answers = [await asyncio.to_thread(gateway.call_blocking, "kv/range", {}) for _ in range(2)]
    finally:
        await gateway.close()
        await runner.cleanup()
    assert list(map(bool, answers)) == [False, True]


async def writers(made: Members, gateway: Gateway, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return the members that get a slow write, and the write after the survey that it causes."""
    surveyed = asyncio.Event()

    async def pause(_: float) -> None:
        surveyed.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(module, "SLOW_WRITE_S", -1)
    monkeypatch.setattr(module, "pause", pause)
    avoiding = asyncio.create_task(gateway.avoid_slow_member())
    await gateway.call("kv/txn", {}, 5)
    began, took_s = gateway._writes[gateway._urls[0]]
    gateway._writes[gateway._urls[0]] = began, took_s + 1  # uvloop's clock may have shown 0.
    await surveyed.wait()
    await gateway.call("kv/txn", {}, 5)
    avoiding.cancel()
    await asyncio.wait([avoiding])
    return [number for number, path in made.asked if path == "kv/txn"]


@pytest.mark.parametrize(("second", "chosen"), [("b", 1), ("c", 0)], ids=["leader", "follower"])
async def test_a_slow_write_makes_the_server_turn_only_to_the_leader_of_its_etcd(
    monkeypatch: pytest.MonkeyPatch, second: str, chosen: int
) -> None:
    def member(cluster: str, own: str, term: int = 3) -> Answer:
        header = {"cluster_id": cluster, "member_id": own, "raft_term": term}
        return lambda *_: web.json_response({"header": header, "leader": "b"})

    async with members(5, extra=(f"127.0.0.1:{free_port()}",)) as (made, gateway):
        gateway.cluster_id = "1"
        made.answer[:3] = [member("1", "a"), member("1", second), error(7, "no")]
        made.answer[3:] = [member("2", "b"), member("1", "b", term=2)]
        assert await writers(made, gateway, monkeypatch) == [0, chosen]


@pytest.mark.parametrize(("ago_s", "chosen"), [(0, 3), (86_400, 2)])
async def test_a_slow_write_moves_the_server_on_if_only_root_may_ask_for_the_leader(
    monkeypatch: pytest.MonkeyPatch, ago_s: float, chosen: int
) -> None:
    def denies(request: web.Request, body: dict[str, Any]) -> web.Response:
        if request.path.endswith("status"):
            return error(7, "etcdserver: permission denied")(request, body)
        return web.json_response({})

    async with members(4) as (made, gateway):
        made.answer[:] = denies, error(14, "it is down"), denies, denies
        # It was tried before, and was even slower.
        gateway._writes[gateway._urls[2]] = asyncio.get_running_loop().time() - ago_s, 60
        assert await writers(made, gateway, monkeypatch) == [0, chosen]


async def test_a_reset_before_the_handshake_leaves_no_descriptor_to_be_closed_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A socket that the garbage collector closes raises a ResourceWarning."""
    connect = aiohappyeyeballs.start_connection

    async def connect_and_reset(**options: Any) -> socket.socket:
        sock = await connect(**options)
        with proxy.accept()[0] as far:
            far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        return sock

    monkeypatch.setattr(aiohappyeyeballs, "start_connection", connect_and_reset)
    trustme.CA().cert_pem.write_to_path(ca := tmp_path / "ca.pem")
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        extra = (f"127.0.0.1:{proxy.getsockname()[1]}",)
        async with members(0, EtcdCredentials(ca=ca), extra) as (_, gateway):
            assert list(await gateway.unreachable()) == list(extra)
    gc.collect()
