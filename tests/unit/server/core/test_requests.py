"""Tests of which role may send which request."""

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core import requests
from rdzv_server.core.requests import WITHOUT_SESSION
from rdzv_server.core.state.sessions import Role
from tests.lab import Lab, code, policy


def test_every_request_is_allowed_for_some_role() -> None:
    tables = (*WITHOUT_SESSION.values(), *requests.HANDLERS.values())
    allowed = {kind for kinds in tables for kind in kinds}
    # The network layer handles `Authenticate` itself.
    assert allowed == set(msg.REQUESTS.values()) - {msg.Authenticate}


def test_every_role_has_its_table() -> None:
    assert {*WITHOUT_SESSION, *requests.HANDLERS} == {None, *Role}
    assert not {*WITHOUT_SESSION} & {*requests.HANDLERS}


def test_workers_cannot_change_membership_or_send_agent_reports() -> None:
    nodes, workers = requests.HANDLERS[Role.NODE], requests.HANDLERS[Role.WORKER]
    assert set(nodes) - set(workers) == {
        msg.MasterProbe, msg.WorkersStarted, msg.Join, msg.Finished, msg.Leave, msg.CloseRun,
        msg.WorkersUp, msg.Saving,
    }  # fmt: skip
    assert set(workers) <= set(nodes)


def test_s34_requests_of_other_roles_are_refused(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    join = msg.Join(policy=policy(2))
    started = msg.WorkersStarted(fence=a.live_fence(), ranks=[0], pids=[1])
    for ask in (join, started, msg.Leave(kind="failed"), msg.Status()):
        assert code(lab.send(a.worker()[0], 2, ask)) is ErrorCode.UNSUPPORTED
    assert code(a.ask(msg.Status())) is ErrorCode.UNSUPPORTED
    assert code(lab.send(lab.admin(), 2, join)) is ErrorCode.UNSUPPORTED
    assert code(lab.send(lab.admin(), 2, msg.HelloAdmin())) is ErrorCode.MALFORMED
    assert code(lab.send(lab.connect(), 1, msg.Status())) is ErrorCode.NOT_A_MEMBER
    assert lab.run().live is not None
