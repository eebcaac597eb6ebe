"""The connection behind `rdzv status` and `rdzv close`."""

import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from rdzv.cli.admin import RUNS_AT_ONCE, SMALL_RUN_MAX, Admin, each_run
from rdzv.errors import ConnectionLost, RequestTimeout, UnknownRun, Unsupported
from rdzv.options import CLIENT
from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token
from rdzv_proto.errors import ErrorCode
from tests.ports import free_port
from tests.unit.client.fake_server import PATIENCE_S, FakeServer


@pytest.fixture
def admin(server: FakeServer) -> Iterator[Admin]:
    made = Admin(server.address, timeout_s=PATIENCE_S)
    yield made
    made.close()


def test_runs_are_asked_about_side_by_side_and_answered_in_order() -> None:
    together = threading.Barrier(RUNS_AT_ONCE, timeout=PATIENCE_S)

    def ask(number: int) -> int:
        together.wait()
        return number

    runs = range(2 * RUNS_AT_ONCE)
    assert list(each_run(ask, runs, lambda _: SMALL_RUN_MAX)) == list(runs)


def test_large_runs_are_asked_about_in_turn() -> None:
    askers = each_run(lambda _: threading.current_thread(), "ab", lambda _: SMALL_RUN_MAX + 1)
    assert set(askers) == {threading.current_thread()}


def test_an_interrupt_does_not_wait_for_the_open_questions() -> None:
    closed, askers = threading.Event(), list[threading.Thread]()
    both = threading.Barrier(2, timeout=PATIENCE_S)

    def ask(number: int) -> None:
        askers.append(threading.current_thread())
        both.wait()
        if not number:
            raise KeyboardInterrupt
        closed.wait(PATIENCE_S)

    with pytest.raises(KeyboardInterrupt):
        list(each_run(ask, range(2), lambda _: 1))
    assert any(one.is_alive() for one in askers)
    closed.set()
    for one in askers:
        one.join(PATIENCE_S)


def test_the_admin_hello_names_no_run(server: FakeServer, admin: Admin) -> None:
    assert server.all(msg.HelloAdmin) == [msg.HelloAdmin(client=CLIENT, shard=msg.ANY_SHARD)]
    assert admin.welcome.instance == "fake"


def test_the_status_comes_with_its_round_trip(server: FakeServer, admin: Admin) -> None:
    status, round_trip_s = admin.status()
    assert status == server.status
    assert round_trip_s > 0


def test_runs_are_asked_for_page_by_page(server: FakeServer, admin: Admin) -> None:
    server.runs = {f"r{i}": msg.RunStatus(run=f"r{i}", phase="live") for i in range(5)}
    server.page_rows = 2
    assert [run.run for run in admin.runs()] == ["r0", "r1", "r2", "r3", "r4"]
    assert [ask.after for ask in server.all(msg.ListRuns)] == ["", "r1", "r3"]


def test_one_run_can_be_asked_for(server: FakeServer, admin: Admin) -> None:
    server.runs = {name: msg.RunStatus(run=name, phase="live") for name in ("a", "b", "c")}
    assert [run.run for run in admin.runs("b")] == ["b"]
    server.on(
        msg.ListRuns, lambda m: msg.Error(code=ErrorCode.UNKNOWN_RUN, message=f"no run {m.only!r}")
    )
    with pytest.raises(UnknownRun, match="no run 'x'"):
        admin.runs("x")


def test_members_are_asked_for_page_by_page(server: FakeServer, admin: Admin) -> None:
    server.members = [msg.MemberStatus(node_id=f"n{i}", name="n", state="idle") for i in range(5)]
    server.page_rows = 2
    assert [m.node_id for m in admin.members("r")] == ["n0", "n1", "n2", "n3", "n4"]
    assert [ask.offset for ask in server.all(msg.Members)] == [0, 2, 4]


def test_paging_ends_even_if_members_leave_meanwhile(server: FakeServer, admin: Admin) -> None:
    server.on(msg.Members, lambda m: msg.MemberPage(total=10))
    assert admin.members("r") == []


def test_a_run_is_closed_with_a_reason(server: FakeServer, admin: Admin) -> None:
    admin.close_run("llama", "enough")
    assert server.wait_for(msg.CloseRun) == msg.CloseRun(run="llama", detail="enough")


def test_a_silent_server_times_out(server: FakeServer) -> None:
    server.on(msg.Status, None)
    admin = Admin(server.address, timeout_s=0.1)
    try:
        with pytest.raises(RequestTimeout, match="status: no answer"):
            admin.status()
    finally:
        admin.close()


def test_an_unreachable_server_is_an_error_that_names_the_endpoint() -> None:
    where = f"127.0.0.1:{free_port()}"
    with pytest.raises(ConnectionLost, match=f"cannot reach rdzv-server at {where}"):
        Admin(where, timeout_s=0.1)


def test_a_refused_admin_leaves_nothing_behind(server: FakeServer) -> None:
    server.on(
        msg.HelloAdmin, lambda m: msg.Error(code=ErrorCode.UNSUPPORTED, message="version 9 only")
    )
    with pytest.raises(Unsupported, match="version 9 only"):
        Admin(server.address)
    assert server.peers[-1].gone.wait(PATIENCE_S)


def test_the_endpoint_may_come_from_the_environment(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RDZV_ENDPOINT", server.address)
    admin = Admin()
    try:
        assert admin.status()[0] == server.status
    finally:
        admin.close()


def test_the_token_is_chosen_by_the_rights_needed(tmp_path: Path) -> None:
    master = Token(EVERYTHING, b"s" * 32)
    path = tmp_path / "token"
    path.touch(0o600)
    grants = (Grant(Scope.READ), Grant(Scope.ADMIN, "llama"))
    path.write_text("".join(master.derive(grant).text() + "\n" for grant in grants))
    with FakeServer(token=master) as server:
        for scope, run in ((Scope.READ, ""), (Scope.ADMIN, "llama")):
            Admin(server.address, PATIENCE_S, scope=scope, run=run, token_file=str(path)).close()
        with pytest.raises(ValueError, match="allows admin for run bert"):
            Admin(server.address, scope=Scope.ADMIN, run="bert", token_file=str(path))
        asked = [(answer.scope, answer.run) for answer in server.all(msg.Authenticate)]
    assert asked == [("read", ""), ("admin", "llama")]


def test_an_unknown_argument_is_named(server: FakeServer) -> None:
    with pytest.raises(TypeError, match="min_nodes"):
        Admin(server.address, min_nodes=2)


def test_a_frozen_first_server_leaves_time_for_the_second(server: FakeServer) -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        Admin(f"127.0.0.1:{frozen.getsockname()[1]},{server.address}", timeout_s=4.9).close()
    assert server.all(msg.HelloAdmin)
