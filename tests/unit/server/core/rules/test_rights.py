"""Tests of what tokens and certificates allow."""

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING, Grant, Scope
from rdzv_proto.errors import ErrorCode
from rdzv_proto.names import speaks_for
from rdzv_server.core.events import Authenticated, AuthFailed
from rdzv_server.core.settings import Settings
from tests.lab import Lab, Wire, code, expect, policy
from tests.unit.proto.tcpstore_bytes import HELLO

JOIN_A = Grant(Scope.JOIN, "a")


@dataclass
class Guarded:
    lab: Lab

    def connect(self, grant: Grant = EVERYTHING, names: tuple[str, ...] | None = None) -> Wire:
        wire = self.lab.connect()
        self.lab.handle(Authenticated(wire.conn, grant, names))
        return wire

    def hello(self, wire: Wire, run: str, node_id: str = "n") -> object:
        hello = msg.HelloNode(run=run, node_id=node_id, name=node_id, incarnation=b"i" * 16)
        return self.lab.send(wire, 1, hello)

    def admin(self, grant: Grant) -> Wire:
        wire = self.connect(grant)
        assert isinstance(self.lab.send(wire, 1, msg.HelloAdmin()), msg.Welcome)
        return wire


@pytest.fixture
def guarded() -> Guarded:
    lab = Lab(Settings(guarded=True))
    lab.world("a1", "a2", run="a")
    lab.world("b1", run="b")
    return Guarded(lab)


def test_t2_a_token_lets_a_node_into_its_own_run(guarded: Guarded) -> None:
    assert isinstance(guarded.hello(guarded.connect(JOIN_A), "a"), msg.Welcome)


@pytest.mark.parametrize("run", ["b", "nowhere"])
def test_t3_a_token_for_one_run_opens_no_other(guarded: Guarded, run: str) -> None:
    reply = guarded.hello(guarded.connect(JOIN_A), run)
    assert code(reply) is ErrorCode.NOT_PERMITTED
    assert isinstance(reply, msg.Error)
    assert reply.message == f"the token is valid for run 'a' only, not for {run!r}"


def test_t22_a_read_token_cannot_join(guarded: Guarded) -> None:
    assert code(guarded.hello(guarded.connect(Grant(Scope.READ)), "a")) is ErrorCode.NOT_PERMITTED


def test_t3_a_worker_needs_a_token_of_its_run_as_well(guarded: Guarded) -> None:
    lab = guarded.lab
    fence = lab.run("b").fence
    assert fence is not None
    hello = msg.HelloWorker(
        run="b", node_id="b1", fence=fence, rank=0, incarnation=b"w" * 16,
        worker_token=lab.core.tables.worker_token("b", "b1", fence),
    )  # fmt: skip
    assert code(lab.send(guarded.connect(JOIN_A), 1, hello)) is ErrorCode.NOT_PERMITTED
    assert isinstance(lab.send(guarded.connect(Grant(Scope.JOIN, "b")), 1, hello), msg.Welcome)


def test_t3_other_runs_look_as_if_they_did_not_exist(guarded: Guarded) -> None:
    wire = guarded.admin(Grant(Scope.ADMIN, "a"))
    lab = guarded.lab
    runs = expect(msg.Runs, lab.send(wire, 2, msg.ListRuns()))
    assert [r.run for r in runs.runs] == ["a"]
    status = expect(msg.ServerStatus, lab.send(wire, 3, msg.Status()))
    assert status.runs == 1
    asks: list[Callable[[str], msg.AnyRequest]] = [
        lambda name: msg.ListRuns(only=name),
        lambda name: msg.Members(run=name),
        lambda name: msg.ShowGeneration(run=name),
        lambda name: msg.ShowHistory(run=name),
        lambda name: msg.CloseRun(run=name),
    ]
    for ask in asks:
        texts = set()
        for name in ("b", "nowhere"):
            reply = lab.send(wire, 4, ask(name))
            assert code(reply) is ErrorCode.UNKNOWN_RUN
            assert isinstance(reply, msg.Error)
            texts.add(reply.message.replace(name, "RUN"))
        assert texts == {"there is no run 'RUN' on this server"}
    assert lab.run("b").live is not None


def test_a_token_of_a_run_shows_that_run(guarded: Guarded) -> None:
    page = guarded.lab.send(guarded.admin(Grant(Scope.READ, "a")), 2, msg.Members(run="a"))
    assert isinstance(page, msg.MemberPage)
    assert len(page.members) == 2


@pytest.mark.parametrize(("scope", "may"), [(Scope.READ, 0), (Scope.JOIN, 0), (Scope.ADMIN, 1)])
def test_t22_only_admin_tools_close_runs(guarded: Guarded, scope: Scope, may: bool) -> None:
    reply = guarded.lab.send(guarded.admin(Grant(scope)), 2, msg.CloseRun(run="a"))
    if may:
        assert isinstance(reply, msg.Done)
    else:
        assert code(reply) is ErrorCode.NOT_PERMITTED
        assert guarded.lab.run("a").live is not None


def test_b04_a_timeout_names_other_runs_only_with_the_right_to_see_them(lab: Lab) -> None:
    lab.node("x", run="secret", rules=policy(2, join_timeout_s=90)).join()
    nodes = {}
    for name, grant in (("all", EVERYTHING), ("one", Grant(Scope.JOIN, "one"))):
        node = nodes[name] = lab.node(name, run=name, rules=policy(2, join_timeout_s=5), lease_s=60)
        node.session.grant = grant
        node.join()
    lab.advance(6)
    assert "'secret'" in nodes["all"].refusal()
    assert "secret" not in nodes["one"].refusal()


# --- certificates ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("names", "node_id", "speaks"),
    [
        (("node-3",), "node-3", True),
        (("Node-3.example",), "node-3.EXAMPLE", True),
        (("node-3",), "node-3-311-a8f0c2", True),
        (("node-3",), "node-31-311-a8f0c2", False),
        (("node-3",), "node-3-311-a8f0c2-1", False),
        (("node-3",), "node-3-x-a8f0c2", False),
        (("node-3",), "node-4", False),
        (("node-3.example",), "node-3", False),
        (("*.example",), "a.example", False),
        (("*",), "a", False),
        (("a", "node-3"), "node-3", True),
        ((), "node-3", False),
    ],
)
def test_t4_a_certificate_is_valid_for_the_nodes_it_names(
    names: tuple[str, ...], node_id: str, speaks: bool
) -> None:
    assert speaks_for(names, node_id) is speaks


def test_t4_a_node_with_the_certificate_of_another_is_refused(guarded: Guarded) -> None:
    reply = guarded.hello(guarded.connect(EVERYTHING, ("node-3", "n3")), "a", "node-4")
    assert code(reply) is ErrorCode.UNAUTHENTICATED
    assert isinstance(reply, msg.Error)
    assert reply.message == "the certificate is for node-3, n3, not for node id 'node-4'"
    assert "RDZV_NODE_ID=NAME" in reply.action
    assert "node-4" not in guarded.lab.run("a").members


def test_t5_a_certificate_takes_over_no_session_of_another_node(guarded: Guarded) -> None:
    """The correct session token does not help."""
    lab = guarded.lab
    victim = lab.node("victim", run="a")
    hello = msg.HelloNode(
        run="a", node_id="victim", name="victim", incarnation=victim.incarnation, attempt=9,
        resume=victim.resume_proof,
    )  # fmt: skip
    assert code(lab.send(guarded.connect(EVERYTHING, ("thief",)), 1, hello)) is (
        ErrorCode.UNAUTHENTICATED
    )
    assert not victim.wire.closed


# --- counting and the workers' stores -------------------------------------------------------------


def test_t5_every_guess_is_counted(guarded: Guarded) -> None:
    lab = guarded.lab
    before = lab.core.tables.denied
    guarded.hello(guarded.connect(EVERYTHING, ()), "a")
    lab.handle(AuthFailed())
    status = expect(msg.ServerStatus, lab.send(lab.admin(), 2, msg.Status()))
    assert status.denied == before + 2


def test_t2_only_nodes_addresses_reach_the_workers_store_under_a_token() -> None:
    lab = Lab(Settings(guarded=True))
    rules = policy(2, worker_store="server")
    lab.node("x", rules=rules, peer="10.0.0.7").join()
    port = lab.node("y", rules=rules, peer="10.0.0.8").join().assignment.store_port
    for peer in ("10.0.0.7", "10.0.0.8"):
        assert not lab.store(port, peer).closed
    for _ in range(3):
        stranger = lab.store(port, "10.0.0.66", hello=False)
        assert stranger.closed
        assert stranger.send(HELLO) == b""
    (line,) = lab.reported("store_client_closed")
    assert line.fields["peer"] == "10.0.0.66"
    assert lab.core.tables.denied == 3


def test_t2_a_stranger_that_comes_before_the_generation_keeps_no_worker_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lab, rules = Lab(Settings(guarded=True)), policy(2, worker_store="server")
    first, second = lab.nodes("x", "y", rules=rules, peer="10.0.0.7")
    first.join()
    opens = lab._open

    def opens_late(listener: int) -> object:
        second.leave("failed")
        return opens(listener)

    monkeypatch.setattr(lab, "_open", opens_late)
    second.join()
    assert lab.store(lab.port_last, "10.0.0.66", hello=False).closed
    port = lab.node("z", rules=rules).join().assignment.store_port
    assert not lab.store(port, "10.0.0.7").closed


def test_without_a_token_the_workers_store_is_open_to_all(lab: Lab) -> None:
    (node,) = lab.world("x", rules=policy(1, worker_store="server"))
    assert not lab.store(node.assignment.store_port, "10.0.0.66").closed


def test_t2_the_store_forgets_the_address_of_a_node_that_has_finished_and_gone() -> None:
    lab, rules = Lab(Settings(guarded=True)), policy(2, worker_store="server")
    stays = lab.node("x", rules=rules, peer="10.0.0.7", lease_s=600).join()
    goes = lab.node("y", rules=rules, peer="10.0.0.8").join()
    assert not lab.store(stays.assignment.store_port, "10.0.0.8").closed
    goes.finish()
    goes.lose()
    lab.advance(20)
    assert lab.store(stays.assignment.store_port, "10.0.0.8", hello=False).closed
    assert not lab.store(stays.assignment.store_port, "10.0.0.7").closed


def test_t2_the_store_admits_the_new_address_of_a_resumed_node() -> None:
    lab = Lab(Settings(guarded=True))
    (node,) = lab.world("x", rules=policy(1, worker_store="server"))
    assert lab.store(node.assignment.store_port, "10.0.0.77", hello=False).closed
    node.lose()
    node.peer = "10.0.0.77"
    node.resume()
    assert not lab.store(node.assignment.store_port, "10.0.0.77").closed


@pytest.mark.parametrize("replaced", [False, True])
def test_a_session_of_another_run_looks_like_a_missing_one(replaced: bool) -> None:
    guarded = Guarded(lab := Lab(Settings(guarded=True)))
    guess = msg.Resume(lab.core.tables.identity.epoch, 1, b"t" * 16)
    hello = msg.HelloNode(run="a", node_id="n", name="n", incarnation=b"i" * 16, resume=guess)
    absent = lab.send(guarded.connect(JOIN_A), 1, hello)
    assert lab.node("b1", run="b").resume_proof.session == guess.session
    if replaced:
        lab.node("b1", run="b", incarnation=2)
    assert lab.send(guarded.connect(JOIN_A), 1, hello) == absent
