"""The rights and the record that all actions of operators share."""

import pytest

from rdzv_proto import messages as msg
from rdzv_proto.auth import Grant, Scope
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.events import Authenticated, SocketClosed, StorageTrouble
from rdzv_server.core.rules.actions import Action
from tests.lab import RUN, Lab, Wire, code, policy

ACTIONS: list[Action] = [
    msg.Drain(run=RUN, nodes=["b"], detail="bad fan"),
    msg.Undrain(run=RUN, nodes=["b"]),
    msg.CloseRun(run=RUN),
    msg.ReopenRun(run=RUN),
]


def tool(lab: Lab, grant: Grant) -> Wire:
    wire = lab.connect("10.0.0.5")
    lab.handle(Authenticated(wire.conn, grant, ("ops",), "00ff"))
    lab.send(wire, 1, msg.HelloAdmin(user="ada@login"))
    return wire


def test_each_action_is_recorded_once_with_its_token_even_if_it_is_repeated(lab: Lab) -> None:
    lab.world("a", "b", rules=policy(1, 2))
    for ask in ACTIONS:
        for _ in range(2):
            reply = lab.send(tool(lab, Grant(Scope.ADMIN, RUN)), 2, ask)
            assert getattr(reply, "op", None) == ask.answer
    who = "by ada@login at 10.0.0.5 (token 00ff, certificate for ops)"
    records = [report.fields for report in lab.reported("operator_action")]
    assert [record["text"] for record in records] == [
        f"b was drained {who}: bad fan",
        f"b was undrained {who}",
        f"run 'llama' was closed {who}",
        f"run 'llama' was reopened {who}",
    ]
    assert {(record["key"], record["token_run"]) for record in records} == {("00ff", RUN)}


@pytest.mark.parametrize("ask", ACTIONS, ids=lambda ask: ask.op)
def test_t3_t22_an_action_needs_an_admin_token_for_its_run(lab: Lab, ask: Action) -> None:
    lab.world("a", "b", rules=policy(1, 2))
    assert code(lab.send(tool(lab, Grant(Scope.JOIN)), 2, ask)) is ErrorCode.NOT_PERMITTED
    assert code(lab.send(tool(lab, Grant(Scope.ADMIN, "other")), 2, ask)) is ErrorCode.UNKNOWN_RUN


def test_s28_no_action_is_confirmed_before_it_is_stored(lab: Lab) -> None:
    lab.world("a", "b", rules=policy(1, 2))
    wire = lab.admin()
    lab.handle(StorageTrouble("the disk is full"))
    for number, ask in enumerate(ACTIONS, 2):
        assert lab.core.request(wire.conn, number, ask) is None


@pytest.mark.parametrize("since", ["", "a restart", "a slow commit"])
def test_closing_a_run_frees_the_places_of_its_absent_nodes(lab: Lab, since: str) -> None:
    rules = msg.Policy(min_nodes=9, max_nodes=9, reconnect_grace_ms=3_600_000)
    for node in lab.nodes("a", "b", "c", rules=rules, lease_s=3_600):
        node.join().lose()
    if since == "a restart":
        lab.restart()
    elif since:
        lab.handle(StorageTrouble("it hangs"))
        lab.handle(StorageTrouble(""))
    lab.send(lab.admin(), 2, msg.CloseRun(run=RUN))
    lab.advance(14)
    assert len(lab.core.tables.sessions) == 3, "S33: they may be on their way back"
    lab.advance(2)
    assert not lab.core.tables.sessions


def test_closing_a_run_frees_the_places_of_nodes_that_were_cut_for_not_reading(lab: Lab) -> None:
    *cut, _ = lab.nodes(*"abcdef", "connected", rules=policy(9), lease_s=3_600)
    for node in cut:
        lab.handle(SocketClosed(node.join().wire.conn))
    lab.handle(SocketClosed(lab.node("never joined", lease_s=3_600).wire.conn))
    lab.send(lab.admin(), 2, msg.CloseRun(run=RUN))
    lab.advance(16)
    assert [one.node_id for one in lab.core.tables.sessions.values()] == ["connected"]
    assert not lab.reported("connections_lost_together")


def test_closing_a_run_frees_the_places_of_sessions_that_never_joined(lab: Lab) -> None:
    lab.node("a", lease_s=3_600).ask(msg.KvSet(key="k", value=b""))
    lab.restart()
    lab.send(lab.admin(), 2, msg.CloseRun(run=RUN))
    lab.advance(16)
    assert not lab.core.tables.sessions


def test_an_agent_of_a_closed_job_does_not_return_when_the_run_is_reopened(lab: Lab) -> None:
    launch = msg.Launch(user="ada", script="/train.py", arguments=bytes(16))
    agent = lab.node("a", rules=policy(1)).join(launch=launch)
    lab.send(lab.admin(), 2, msg.CloseRun(run=RUN))
    lab.send(lab.admin(), 2, msg.ReopenRun(run=RUN))
    assert agent.join(launch=launch).code is ErrorCode.RUN_CLOSED
    assert lab.node("next", rules=policy(1)).join(launch=launch).joined
    assert agent.join(launch=launch).code is ErrorCode.RUN_CLOSED


def test_the_next_job_gets_the_ranks_of_a_closed_one(lab: Lab) -> None:
    lab.node("a", rules=policy(1), hint=0).join()
    lab.send(lab.admin(), 2, msg.CloseRun(run=RUN))
    lab.send(lab.admin(), 2, msg.ReopenRun(run=RUN))
    assert lab.node("next", rules=policy(1), hint=0).join().joined


def test_an_agent_that_was_restarting_at_the_close_does_not_return_either(lab: Lab) -> None:
    launch = msg.Launch(user="ada", script="/train.py", arguments=bytes(16))
    agent, other = (lab.node(name, rules=policy(2)).join(launch=launch) for name in "ab")
    other.leave("drained")
    assert agent.ended_kind == "drained"
    lab.send(lab.admin(), 2, msg.CloseRun(run=RUN))
    lab.send(lab.admin(), 2, msg.ReopenRun(run=RUN))
    assert agent.join(launch=launch).code is ErrorCode.RUN_CLOSED


def test_a_run_that_has_nothing_but_sessions_can_be_closed(lab: Lab) -> None:
    lab.node("a", lease_s=3_600)
    lab.restart()
    assert lab.send(lab.admin(), 2, msg.CloseRun(run=RUN)) == msg.Done()
    lab.advance(16)
    assert not lab.core.tables.sessions
    lab.advance(lab.core.tables.settings.run_keep_s + 1)
    assert not lab.core.tables.runs


@pytest.mark.parametrize("away", ["restart", "lost session"])
def test_a_standby_that_missed_the_close_does_not_run_the_job_again(away: str) -> None:
    lab, launch = Lab(durable=True), msg.Launch(user="ada", script="/train.py", arguments=bytes(16))
    fence = lab.node("a", rules=policy(1)).join(launch=launch).live_fence()
    standby = lab.node("b", rules=policy(1)).join(launch=launch)
    standby.lose()
    lab.send(lab.admin(), 2, msg.CloseRun(run=RUN))
    lab.send(lab.admin(), 2, msg.ReopenRun(run=RUN))
    if away == "restart":
        lab.restart()
        standby.resume().join(launch=launch)
    else:
        standby = lab.node("b", rules=policy(1)).join(launch=launch, stood_by_for=fence)
    assert standby.code is ErrorCode.RUN_CLOSED
    assert lab.node("next", rules=policy(1)).join(launch=launch).joined
