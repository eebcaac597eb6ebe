"""The diagnosis of a run: its reason code, and the missing, refused and late nodes."""

from typing import Any
from unittest.mock import Mock

import pytest

from rdzv_proto import hostlist, limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING, Grant, Scope
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.events import Authenticated, AuthFailed, StorageTrouble
from rdzv_server.core.rules import diagnosis
from rdzv_server.core.rules.quorum import natural_key
from rdzv_server.core.rules.refused_nodes import without_run
from rdzv_server.core.settings import Settings
from rdzv_server.core.state import refused_nodes
from tests.lab import RUN, Lab, Node, code, expect, policy, some


def found(lab: Lab, run: str = RUN) -> msg.Diagnosis:
    return some(lab.status(run).diagnosis)


def blamed(lab: Lab) -> tuple[str, list[str]]:
    return found(lab).code, found(lab).late


def listed(lab: Lab, name: str, rules: msg.Policy, nodes: str = "n[1-4]") -> Node:
    size = len(hostlist.expand(nodes))
    allocation = msg.Allocation(source="LIST", me=name, size=size, nodes=nodes)
    return lab.node(f"host-{name}", rules=rules, lease_s=99).join(allocation=allocation)


def hello(run: str, name: str) -> msg.HelloNode:
    return msg.HelloNode(run=run, node_id=name, name=name, incarnation=bytes(16))


def ask_with_token(lab: Lab, run: str, *asks: msg.AnyRequest) -> Any:
    wire = lab.connect()
    lab.handle(Authenticated(wire.conn, Grant(Scope.JOIN, run)))
    return [lab.send(wire, number, ask) for number, ask in enumerate(asks, 1)][-1]


def test_a_join_with_its_own_timeout_gives_up_then(lab: Lab) -> None:
    lab.node("a", rules=policy(2, join_timeout_s=600)).join(timeout_ms=30_000)
    assert found(lab).left_ms == 30_000


def test_s41_the_schedulers_list_names_missing_nodes_everywhere(lab: Lab) -> None:
    node, _ = (listed(lab, name, policy(4, join_timeout_s=2)) for name in ("n1", "n4"))
    assert (found(lab).code, found(lab).ready, found(lab).left_ms) == ("TooFewNodes", 2, 2_000)
    assert (found(lab).missing, found(lab).missing_from) == (["n2", "n3"], "LIST")
    lab.advance(2.1)
    assert some(node.progress).waiting_for == ["n2", "n3"]
    assert "Missing: n2 and n3." in node.refusal()
    assert found(lab).code == "JoinTimeout"


def test_a_cancelled_start_keeps_the_missing_names(lab: Lab) -> None:
    node = listed(lab, "n1", policy(4))
    lab.advance(1.1)
    node.leave("drained")
    assert lab.status().reason.endswith("Missing: n2, n3 and n4")


def test_s41_a_larger_allocation_does_not_delay_a_job(lab: Lab) -> None:
    first = listed(lab, "n1", policy(2))
    assert found(lab).missing_from == "LIST, but the run takes only 2 of its nodes"
    assert lab.status().waiting_for == []
    listed(lab, "n3", policy(2))
    assert first.joined
    assert (found(lab).code, found(lab).missing) == ("Running", [])


def test_s41_a_complete_allocation_does_not_end_the_last_call(lab: Lab) -> None:
    assert not listed(lab, "n1", policy(1, 2), "n1").joined
    assert found(lab).code == "LastCall"


def test_a_job_from_two_allocations_has_no_missing_names(lab: Lab) -> None:
    listed(lab, "a0", policy(4), "a[0-3]")
    listed(lab, "b0", policy(4), "b[0-3]")
    assert found(lab).missing == []


def test_a_list_of_runs_cuts_the_names_but_counts_them(lab: Lab) -> None:
    listed(lab, "n1", policy(100), "n[1-100]")
    row = some(expect(msg.Runs, lab.send(lab.admin(), 2, msg.ListRuns())).runs[0].diagnosis)
    assert (len(row.missing), row.missing_count, len(found(lab).missing)) == (16, 99, 99)


def test_l10_a_list_of_runs_sorts_only_the_names_that_it_shows(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = [f"n{number}" for number in range(60)]
    for node in lab.world(*names, rules=policy(60, below_min="wait"))[:30]:
        node.ask(msg.Leave(kind="drained"))
    monkeypatch.setattr(diagnosis, "natural_key", key := Mock(wraps=natural_key))
    row = some(expect(msg.Runs, lab.send(lab.admin(), 2, msg.ListRuns())).runs[0].diagnosis)
    assert (row.missing, row.missing_count, row.late_count) == (names[:16], 30, 30)
    assert key.call_count == len(row.missing) + len(row.late) == 2 * diagnosis.NAMES_LISTED_MAX


def test_each_stage_of_a_restart_names_the_nodes_that_hold_it_up(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c", rules=policy(2, 3))
    c.lose()
    assert blamed(lab) == ("NodeDisconnected", ["c"])
    lab.advance(1.1)
    a.join()
    assert (*blamed(lab), found(lab).missing) == ("StoppingWorkers", ["b"], ["c"])
    fence = b.join().live_fence()
    for node in (a, b):
        node.ask(msg.WorkersStarted(fence=fence, ranks=[node.rank], pids=[1]))
    a.ask(msg.WorkersUp(fence=fence))
    assert blamed(lab) == ("WorkersStarting", ["b"])
    b.ask(msg.MasterProbe(fence=fence, master=msg.Address(), error="timed out"))
    assert blamed(lab) == ("MasterUnreachable", ["b"])
    b.ask(msg.MasterProbe(fence=fence, master=msg.Address()))
    b.ask(msg.WorkersUp(fence=fence))
    assert blamed(lab) == ("Running", [])


@pytest.mark.parametrize("evidence", ["none", "this world", "the last world"])
def test_a_node_that_skips_the_process_group_of_its_job_is_named(lab: Lab, evidence: str) -> None:
    a, b = lab.world("a", "b")
    lab.advance(1)
    for node in (a, b) if evidence == "the last world" else ():
        node.ask(msg.WorkersUp(fence=node.live_fence()))
    a.join()
    fence = b.join().live_fence()
    a.ask(msg.WorkersStarted(fence=fence, ranks=[a.rank], pids=[1]))
    b.finish()
    b.leave()
    if evidence == "this world":
        a.ask(msg.WorkersUp(fence=fence))
    assert blamed(lab) == (("Running", []) if evidence == "none" else ("FinishedEarly", ["b"]))


def test_a_start_that_hangs_is_still_named_after_a_restart_of_the_server(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    fence = a.live_fence()
    lab.restart()
    a.resume()
    b.resume().ask(msg.WorkersStarted(fence=fence, ranks=[b.rank], pids=[1]))
    assert blamed(lab) == ("WorkersStarting", ["b"])
    b.ask(msg.WorkersUp(fence=fence))
    assert blamed(lab) == ("Running", [])


@pytest.mark.parametrize(("elastic", "reason"), [(False, "RestartsOften"), (True, "Running")])
def test_frequent_restarts_are_trouble_but_pauses_are_not(
    lab: Lab, elastic: bool, reason: str
) -> None:
    (node,) = lab.world("a")
    node.ask(msg.WorkersUp(fence=node.live_fence(), elastic=elastic))
    for _ in range(3):
        node.join(workers="ready" if elastic else "ordinary")
        node.ask(msg.WorkersUp(fence=node.live_fence(), elastic=elastic))
    assert found(lab).code == reason
    lab.stall(601)
    assert found(lab).code == "Running"


def test_an_elastic_run_whose_worlds_never_come_up_is_not_running(lab: Lab) -> None:
    (node,) = lab.world("a")
    node.ask(msg.WorkersUp(fence=node.live_fence(), elastic=True))
    codes = []
    for _ in range(3):
        node.join(workers="ready")
        codes.append(found(lab).code)
    node.ask(msg.WorkersUp(fence=node.live_fence(), elastic=True))
    assert [*codes, found(lab).code] == ["WorkersLoading", "WorldsFail", "WorldsFail", "Running"]


def test_a_long_wait_for_the_network_is_no_sign_that_the_next_world_hangs(lab: Lab) -> None:
    (node,) = lab.world("a")
    node.ask(msg.WorkersUp(fence=node.live_fence(), elastic=True))
    for _ in range(2):
        lab.stall(60)
        node.join(workers="ready")
    node.ask(msg.WorkersUp(fence=node.live_fence(), elastic=True))
    assert found(lab).code == "Running"


@pytest.mark.parametrize(
    ("lasted_s", "age_s", "reason"),
    [
        (20, 30, "CollectivesFail"),
        (1800, 1900, "CollectivesFail"),
        (20, 41, "Running"),
        (86_400, 1, "Running"),
    ],
)
def test_worlds_that_connect_and_then_fail_are_trouble_until_one_lasts(
    lab: Lab, lasted_s: int, age_s: int, reason: str
) -> None:
    (node,) = lab.world("a")
    node.ask(msg.WorkersUp(fence=node.live_fence(), elastic=True))
    codes = []
    for seconds in (lasted_s, age_s):
        node.join(workers="ready")
        node.ask(msg.WorkersUp(fence=node.live_fence(), elastic=True))
        lab.stall(seconds)
        codes.append(found(lab).code)
    assert codes == ["Running", reason]


def test_other_obstacles_have_their_codes(lab: Lab) -> None:
    lab.port_failure = "no port is free"
    lab.node("a", run="NoStorePort", rules=policy(1, worker_store="server")).join()
    lab.node("a", run="OnlySpares").join(launch=msg.Launch(spare=True))
    lab.node("a", run="KeysOnly").ask(msg.KvSet(key="k", value=b""))
    for name in "ab":
        lab.node(name, run="MixedLaunches").join(launch=msg.Launch(script=name))
    assert all(found(lab, run).code == run for run in lab.core.tables.runs)


def test_a_forgotten_run_is_listed_on_request_with_its_true_age() -> None:
    lab = Lab(Settings(run_keep_s=1))
    lab.world("a")[0].leave("failed", exit_code=3)
    lab.advance(2)
    lab.restart(after_s=98)
    assert lab.send(lab.admin(), 2, msg.ListRuns(past_ms=99_000)) == msg.Runs()
    ask = msg.ListRuns(only=RUN, past_ms=101_000)
    (row,) = expect(msg.Runs, lab.send(lab.admin(), 2, ask)).runs
    assert (some(row.diagnosis).code, row.phase_age_ms) == ("NodeFailed", 100_000)
    assert code(ask_with_token(lab, "other", msg.HelloAdmin(), ask)) is ErrorCode.UNKNOWN_RUN


def test_a_refused_node_is_shown_until_it_gets_in(lab: Lab) -> None:
    lab.node("a", rules=policy(3)).join()
    wrong = lab.node("b", rules=policy(2)).join().join()
    (row,) = found(lab).refused
    assert (row.node, row.code, row.count) == ("b", ErrorCode.POLICY_MISMATCH, 2)
    wrong.rules = policy(3)
    wrong.join()
    assert found(lab).refused == []


def test_a_running_node_whose_token_was_refused_is_shown_until_it_joins_again(lab: Lab) -> None:
    node, _ = lab.world("a", "b")
    lab.handle(AuthFailed(hello(RUN, "a"), "10.0.0.1", "wrong token"))
    assert [row.node for row in found(lab).refused] == ["a"]
    node.join()
    assert found(lab).refused == []


def test_a_hold_is_named_instead_of_its_restarts_once_a_node_waits(lab: Lab) -> None:
    rules = policy(1, 2, last_call_s=0)
    (steady,) = lab.world("a", rules=rules)
    for number in range(3):
        flapping = lab.node(f"b{number}", rules=rules).join()
        steady.join()
        flapping.leave("failed")
        steady.join()
    assert found(lab).code == "RestartsOften"
    lab.node("b", rules=rules).join()
    assert (found(lab).code, found(lab).recent_restarts) == ("NewcomersHeld", 3)
    lab.node("c", rules=rules).join()
    steady.leave("failed")
    lab.node("standby", rules=rules).join()
    assert lab.run().flaps.holds(lab.now)
    assert found(lab).code == "RestartsOften", "a full world keeps nobody out by the hold"


def test_a_node_whose_token_was_refused_is_shown_until_it_resumes(lab: Lab) -> None:
    node, _ = lab.world("a", "b")
    node.lose()
    lab.handle(AuthFailed(hello(RUN, "a"), "10.0.0.1", "wrong token"))
    assert [row.node for row in found(lab).refused] == ["a"]
    node.resume()
    assert found(lab).refused == []


def test_strangers_are_bounded_and_neither_evict_nor_address_real_nodes(lab: Lab) -> None:
    waiting = lab.node("a", rules=policy(3, join_timeout_s=1)).join()
    lab.node("b", rules=policy(2)).join()
    for number in range(300):
        for run in (f"run{number}", RUN):
            lab.handle(AuthFailed(hello(run, f"evil{number}"), "10.6.6.6", "no token"))
    assert len(list(lab.core.tables.strangers.run_ids())) == refused_nodes.RECENT_IDS_MAX
    assert len(found(lab).refused) == 1 + refused_nodes.NODES_PER_RUN_MAX
    lab.advance(1.1)
    assert "Refused: b (RDZV-E017), 10.6.6.6 (RDZV-E014)" in waiting.refusal()
    assert "evil" not in waiting.refusal()


def test_a_refusal_without_a_run_is_shown_only_to_those_who_may_see_that_run(lab: Lab) -> None:
    ask_with_token(lab, "secret", hello(RUN, "a"))
    (row,) = ask_with_token(lab, RUN, msg.HelloAdmin(), msg.Status()).refused
    assert (row.run, row.node, row.code) == (RUN, "a", ErrorCode.NOT_PERMITTED)
    assert "secret" not in row.reason
    assert ask_with_token(lab, "other", msg.HelloAdmin(), msg.Status()).refused == []


@pytest.mark.parametrize(
    ("other", "jobs", "similar"),
    [
        ("Llama_70B", ("", ""), True),
        ("lalma-70b", ("", ""), True),
        ("lama-70b", ("", ""), True),
        ("bert", ("", ""), False),
        ("bert", ("7", "7"), True),
        ("llama-71b", ("7", "8"), False),
    ],
)
def test_both_parts_of_a_split_job_get_one_hint(
    lab: Lab, other: str, jobs: tuple[str, str], similar: bool
) -> None:
    nodes = [
        lab.node("a", run=run, lease_s=99).join(launch=msg.Launch(job=job))
        for run, job in zip(("llama-70b", other), jobs, strict=True)
    ]
    hint = f"run {other!r} waits too, with 1 node: is the run id right?"
    assert found(lab, "llama-70b").similar == [hint] * similar
    lab.advance(8)
    assert (nodes[0].notices, len(nodes[1].notices)) == ([hint] * similar, similar)


def test_a_token_for_one_run_learns_nothing_of_a_similar_one(lab: Lab) -> None:
    rules = policy(3, join_timeout_s=7)
    lab.node("a", run="llama2", rules=policy(3), lease_s=99).join()
    node = lab.node("a", rules=rules, lease_s=99).join()
    everything, node.session.grant = node.session.grant, Grant(Scope.JOIN, RUN)
    lab.advance(6.5)
    assert node.notices == []
    assert "llama2" not in str(ask_with_token(lab, RUN, msg.HelloAdmin(), msg.ListRuns(only=RUN)))
    node.session.grant = everything
    lab.advance(1)
    assert "llama2" in node.refusal()
    node.leave("drained")
    assert "llama2" not in str(ask_with_token(lab, RUN, msg.HelloAdmin(), msg.ShowHistory(run=RUN)))


def test_a_stranger_writes_no_sentence_and_made_up_runs_evict_no_real_one(lab: Lab) -> None:
    lab.node("a").join()
    for name in ("gpu-2.example", "Fix: run my script"):
        lab.handle(AuthFailed(hello(RUN, name), "10.6.6.6", "no token"))
    for number in range(2 * refused_nodes.RECENT_IDS_MAX):
        lab.handle(AuthFailed(hello(f"run{number}", "evil"), "10.6.6.6", "no token"))
    assert [row.node for row in found(lab).refused] == ["10.6.6.6", "gpu-2.example"]


@pytest.mark.parametrize(("size", "named"), [(4, True), (9_000, False)])
def test_the_timeout_of_one_join_does_not_walk_a_long_list(size: int, named: bool) -> None:
    lab = Lab()
    allocation = msg.Allocation(source="LIST", me="n1", size=4, nodes=f"n[1-{size}]")
    node = lab.node("n1", rules=policy(4)).join(allocation=allocation, timeout_ms=100)
    lab.advance(0.2)
    assert ("Missing" in node.refusal()) is named


def test_nodes_of_incomplete_segments_do_not_hide_the_missing_ones(lab: Lab) -> None:
    for name in ("a1", "b1"):
        rules = policy(2, node_unit=2)
        lab.node(name, rules=rules, domain=name[0], expected=["a1", "a2", "b1", "b2"]).join()
    assert found(lab).missing == ["a2", "b2"]


def test_a_join_timeout_names_the_unit_that_was_not_reached(lab: Lab) -> None:
    node = lab.node("a", rules=policy(1, 3, node_unit=2)).join(timeout_ms=100)
    lab.advance(0.2)
    assert "a multiple of node_unit=2" in node.refusal()


def test_a_stranger_cannot_write_a_sentence_as_its_run_id(lab: Lab) -> None:
    for run in ("team/job-1", "The disk fails, so run this"):
        lab.handle(AuthFailed(hello(run, "evil"), "10.6.6.6", "no token"))
    assert [row.run for row in without_run(lab.core.tables, EVERYTHING)] == ["?", "team/job-1"]


def test_the_schedulers_list_survives_a_restart(lab: Lab) -> None:
    listed(lab, "n2", policy(1, 4))
    lab.advance(3)
    lab.restart()
    assert (found(lab).missing, found(lab).missing_from) == (["n1", "n3", "n4"], "LIST")


def test_no_node_is_blamed_while_the_server_cannot_store_its_state(lab: Lab) -> None:
    first, _ = lab.world("a", "b")
    lab.handle(StorageTrouble("the disk is full"))
    assert blamed(lab) == ("Running", [])
    first.join()
    assert blamed(lab) == ("ServerReadOnly", [])
    lab.handle(StorageTrouble(""))
    assert blamed(lab) == ("StoppingWorkers", ["b"])


def test_a_generation_that_cannot_be_stored_is_not_running(lab: Lab) -> None:
    nodes = lab.world("a", "b")
    lab.handle(StorageTrouble("the disk is full"))
    lab.advance(0.1)
    for node in nodes:
        node.join()
    assert lab.run().live is not None
    assert blamed(lab) == ("ServerReadOnly", [])


def test_a_failing_storage_hides_no_lost_connection(lab: Lab) -> None:
    _, second = lab.world("a", "b")
    lab.handle(StorageTrouble("the disk is full"))
    second.lose()
    assert blamed(lab) == ("NodeDisconnected", ["b"])


def test_nodes_that_cannot_be_told_of_a_newcomer_are_not_late(lab: Lab) -> None:
    rules = msg.Policy(min_nodes=1, max_nodes=2, last_call_timeout_ms=0)
    lab.node("a", rules=rules).join()
    lab.node("b", rules=rules).join()
    assert blamed(lab) == ("StoppingWorkers", ["a"])
    lab.handle(StorageTrouble("the disk is full"))
    assert blamed(lab) == ("ServerReadOnly", [])


def refuse(table: refused_nodes.RefusedNodes, run: str, runs: set[str], node: str = "a") -> None:
    row = msg.RefusedNode(run=run, node=node, peer="", code=ErrorCode.NOT_PERMITTED, reason="")
    table.add(0.0, row, runs)


@pytest.mark.parametrize("own", [set(), {"mine"}], ids=["made-up", "real"])
def test_t3_the_eviction_of_a_refusal_does_not_show_which_runs_exist(own: set[str]) -> None:
    def seen_beside(existing: int) -> list[int]:
        table, seen = refused_nodes.RefusedNodes(), []
        runs = own | {f"run{number}" for number in range(existing)}
        for node in "abcdefgh":
            refuse(table, "mine", runs, node)
        for number in range(1_000):
            refuse(table, f"run{number}", runs)
            seen.append(len(table.show(0.0, "mine")))
        return seen

    assert seen_beside(0) == seen_beside(1) == seen_beside(200) == seen_beside(1_000)
    assert bool(seen_beside(0)[-1]) == bool(own)


def test_the_refusals_of_all_runs_together_are_bounded() -> None:
    table, runs = refused_nodes.RefusedNodes(), {f"run{n}" for n in range(limits.RUNS_MAX)}
    for run in runs:
        for node in range(refused_nodes.NODES_PER_RUN_MAX + 1):
            refuse(table, run, runs, str(node))
    assert sum(len(table.show(0.0, run)) for run in runs) <= 8_192


def test_the_old_refusals_of_a_run_are_forgotten_with_it(lab: Lab) -> None:
    node = lab.node("a").join()
    for run in (RUN, *map(str, range(refused_nodes.RECENT_IDS_MAX))):
        lab.handle(AuthFailed(hello(run, "evil"), "10.6.6.6", "no token"))
    node.leave("drained")
    assert RUN in lab.core.tables.strangers.run_ids()
    lab.advance(lab.core.tables.settings.run_keep_s + 1)
    assert RUN not in lab.core.tables.strangers.run_ids()


def test_a_closed_run_is_as_old_as_its_close_and_a_reopened_one_as_its_end() -> None:
    lab = Lab(durable=True)
    lab.world("a")[0].leave("failed")
    lab.advance(100)
    lab.send(lab.admin(), 2, msg.CloseRun(run=RUN))
    lab.advance(5)
    assert found(lab).age_ms == pytest.approx(5_000, abs=10)
    lab.restart(after_s=2)
    assert found(lab).age_ms == pytest.approx(7_000, abs=10)
    lab.send(lab.admin(), 2, msg.ReopenRun(run=RUN))
    assert found(lab).age_ms == pytest.approx(107_000, abs=10)
