"""One run cannot take all connections, whatever kind it opens."""

from collections.abc import Callable

import pytest

from rdzv_proto.auth import Grant, Scope
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import HelloAdmin, Welcome
from rdzv_server.core.events import Authenticated
from rdzv_server.core.settings import Settings
from tests.lab import RUN, Lab, Node, policy

SMALL = Settings(guarded=True, connections_max=32, admin_idle_s=1)


def tool(lab: Lab, run: str = RUN, scope: Scope = Scope.JOIN) -> bool:
    wire = lab.connect()
    lab.handle(Authenticated(wire.conn, Grant(scope, run), None))
    return isinstance(lab.send(wire, 1, HelloAdmin()), Welcome)


OPEN: dict[str, Callable[[Node, int], bool]] = {
    "tools": lambda node, n: tool(node.lab),
    "nodes": lambda node, n: node.lab.node(f"n{n}").refused is None,
    "workers": lambda node, n: isinstance(node.worker(n)[1], Welcome),
    "store clients": lambda node, n: not node.lab.store(node.lab.port_last, hello=False).closed,
}


@pytest.mark.parametrize("kind", OPEN)
def test_a_greedy_run_leaves_room_for_others_and_for_its_own_members(kind: str) -> None:
    lab = Lab(SMALL)
    (node,) = lab.world("a", rules=policy(1, worker_store="server"))
    assert sum(OPEN[kind](node, n) for n in range(32)) == 28 - 2, "the node and its store hold two"
    assert lab.node("b", run="other").refused is None
    assert tool(lab, "other")
    node.lose()
    assert node.resume().refused is None
    assert lab.node("a", incarnation=2).refused is None


def test_the_agents_learn_once_that_their_workers_get_no_connection() -> None:
    lab = Lab(SMALL)
    (node,) = lab.world("a", rules=policy(1, worker_store="server"))
    for n in range(32):
        OPEN["store clients"](node, n)
    (notice,) = node.notices
    assert "holds 28 of the server's 32 connections" in notice


def test_a_dashboard_for_all_runs_leaves_room_and_time_for_the_operator() -> None:
    lab, payers = Lab(SMALL), {}
    for scope in [Scope.READ] * 32 + [Scope.ADMIN]:
        wire = lab.connect()
        lab.handle(Authenticated(wire.conn, Grant(scope), None))
        if isinstance(lab.send(wire, 1, HelloAdmin()), Welcome):
            payers[scope] = lab.core.payer(wire.conn)
    assert payers[Scope.READ] != payers[Scope.ADMIN]


@pytest.mark.parametrize("run", [RUN, ""], ids=["one run", "all runs"])
def test_t22_a_token_that_only_reads_leaves_room_for_the_job_and_its_owner(run: str) -> None:
    lab = Lab(SMALL)
    assert sum(tool(lab, run, Scope.READ) for _ in range(32)) == 4
    assert all(lab.node(f"n{n}").refused is None for n in range(23))
    assert tool(lab, RUN, Scope.ADMIN)
    lab.advance(1.5)
    assert not lab.core.tables.viewers


def test_a_disconnected_session_counts_until_it_expires() -> None:
    lab = Lab(SMALL)
    for n in range(28):
        lab.node(f"n{n}").lose()
    late = lab.node("late")
    assert late.refused is not None
    assert late.refused.code == ErrorCode.SERVER_BUSY
    assert "run 'llama' holds 28 of the server's 32 connections" in late.refused.message
    lab.advance(1.5)
    assert late.hello().refused is None


def test_tools_free_their_slots_however_they_end() -> None:
    lab = Lab(SMALL)
    lab.lose(lab.admin())
    assert tool(lab)
    lab.advance(1.5)
    assert not lab.core.tables.tools


@pytest.mark.parametrize("guarded", [True, False])
def test_t12_newcomers_do_not_take_the_places_of_restored_sessions(guarded: bool) -> None:
    lab = Lab(Settings(guarded=guarded, connections_max=8))
    members = [lab.world("a", run=f"run-{n}", rules=policy(1))[0] for n in range(8)]
    lab.restart()
    late = lab.node("late")
    assert late.refused is not None
    assert late.refused.code == ErrorCode.SERVER_BUSY
    assert all(member.resume().refused is None for member in members)


def test_without_tokens_one_run_may_fill_the_server_and_a_tool_can_still_close_it() -> None:
    lab = Lab(Settings(connections_max=32))
    for node in lab.nodes(*(f"n{n}" for n in range(32))):
        assert node.refused is None
        node.lose()
    late = lab.node("late")
    assert late.refused is not None
    assert "all 32 of the server's connections" in late.refused.message
    assert tool(lab)
    lab.advance(1.5)
    assert late.hello().refused is None
