"""The rules for elastic jobs. The scenarios `elastic_*` show the usual course of events."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_proto.limits import REJOIN_S
from rdzv_server.core.events import StorageTrouble
from rdzv_server.core.rules.elastic import STOPPING_S
from rdzv_server.core.rules.views import PROGRESS_S
from tests.kit.garbage import no_garbage
from tests.lab import RUN, Lab, Node, beat_all, expect, policy, some

TRAIN = msg.Launch(script="train.py")
OTHER_ARGUMENTS = msg.Launch(script="train.py", arguments=b"other", calls_elastic=True)


def join(*nodes: Node, workers: msg.WorkerStage = "ready", launch: msg.Launch = TRAIN) -> None:
    for node in nodes:
        node.join(workers=workers, launch=launch)


def training(lab: Lab, rules: msg.Policy, *names: str, launch: msg.Launch = TRAIN) -> list[Node]:
    nodes = lab.nodes(*names, rules=rules)
    join(*nodes, launch=launch)
    for node in nodes:
        node.ask(msg.WorkersUp(fence=node.live_fence(), elastic=True))
    return nodes


def test_s37_the_next_job_under_the_id_is_not_taken_for_elastic(lab: Lab) -> None:
    (old,) = training(lab, policy(1), "a")
    old.leave()
    new = lab.node("b", rules=policy(1))
    join(new, workers="stopped")
    assert not new.assignment.elastic
    assert not lab.status().elastic


@pytest.mark.parametrize("witness", ["trains", "restarts", "stands by", "is gone"])
def test_s37_a_command_is_elastic_only_while_a_node_that_showed_it_remains(
    lab: Lab, witness: str
) -> None:
    rules = policy(2)
    a, b = training(lab, rules, "a", "b")
    join(lab.node("c", rules=rules), workers="starting")
    if witness == "stands by":
        join(lab.node("spare", rules=rules))
    a.leave("drained")
    if witness == "restarts":
        join(b, workers="starting")
    elif witness != "trains":
        b.leave("drained")
    new = lab.node("d", rules=rules)
    join(new, workers="stopped")
    assert new.code is (None if witness == "is gone" else ErrorCode.WARM_UP_FIRST)


@pytest.mark.parametrize(
    ("launch", "is_known"),
    [
        (msg.Launch(script="/copy/train.py"), True),
        (msg.Launch(script="train.py", user="service"), True),
        (msg.Launch(script="train.py", calls_elastic=True), True),
        (msg.Launch(script="/copy/pretrain.py"), False),
        (msg.Launch(script="train.py", arguments=b"other"), False),
    ],
)
def test_an_elastic_script_is_known_in_any_folder(
    lab: Lab, launch: msg.Launch, is_known: bool
) -> None:
    _, gone = training(lab, policy(2), "a", "b")
    gone.leave("drained")
    new = lab.node("c", rules=policy(2))
    new.join(workers="stopped", launch=launch)
    assert (new.code is ErrorCode.WARM_UP_FIRST) == is_known


@pytest.mark.parametrize("unread", [False, True])
def test_a_script_that_is_missing_has_not_lost_its_call_of_elastic(lab: Lab, unread: bool) -> None:
    a, b, new = lab.nodes("a", "b", "c", rules=policy(2))
    for node in (a, b):
        node.join(workers="ready", launch=msg.Launch(script="train.py", calls_elastic=True))
    b.leave("drained")
    new.join(workers="stopped", launch=msg.Launch(script="train.py", unread=unread))
    assert (new.code is ErrorCode.WARM_UP_FIRST) == unread


@pytest.mark.parametrize(
    ("launch", "warms_up"),
    [
        (msg.Launch(script="train.py", arguments=b"--resume", calls_elastic=True), True),
        (msg.Launch(script="train.py", arguments=b"--resume"), False),
        (msg.Launch(script="train.py", arguments=b"--resume", unread=True), False),
        (msg.Launch(script="other.py", calls_elastic=True), True),
        (msg.Launch(script="other.py"), False),
        (msg.Launch(script="train.py", arguments=b"--resume", wraps_elastic=True), True),
        (msg.Launch(script="other.sh", wraps_elastic=True), False),
        (msg.Launch(script="trian.py", arguments=b"--resume", unread=True, missing=True), True),
    ],
)
def test_another_command_warms_up_if_it_is_unlikely_to_train_alone(
    lab: Lab, launch: msg.Launch, warms_up: bool
) -> None:
    _, gone = training(lab, policy(2), "a", "b")
    gone.leave("drained")
    new = lab.node("c", rules=policy(2))
    new.join(workers="stopped", launch=launch)
    assert (new.code is ErrorCode.WARM_UP_FIRST) == warms_up


@pytest.mark.parametrize(
    ("arguments", "code"),
    [(b"trian.py", ErrorCode.POLICY_MISMATCH), (b"train.py", ErrorCode.WARM_UP_FIRST)],
)
def test_a_wrapper_that_is_given_another_script_does_not_restart_the_job(
    lab: Lab, arguments: bytes, code: ErrorCode
) -> None:
    right = msg.Launch(script="nice", arguments=b"train.py", wraps_elastic=True)
    training(lab, policy(2), "a", "b", launch=right)
    new = lab.node("c", rules=policy(2))
    new.join(workers="stopped", launch=msg.Launch(script="nice", arguments=arguments))
    assert new.code is code


@pytest.mark.parametrize("other", ["trains", "waits", "has failed and saves"])
def test_other_arguments_warm_up_while_a_node_may_have_the_state(lab: Lab, other: str) -> None:
    rules = policy(3)
    a, b, c = training(lab, rules, "a", "b", "c")
    a.leave("drained")
    c.leave("drained")
    if other == "waits":
        join(b)
    elif other != "trains":
        b.ask(msg.Saving(for_ms=60_000))
        join(b, workers="starting")
    new = lab.node("d", rules=rules).join(workers="stopped", launch=OTHER_ARGUMENTS)
    assert (new.code is ErrorCode.WARM_UP_FIRST) == (other in ("trains", "waits"))


@pytest.mark.parametrize("workers", ["starting", "ready"])
@pytest.mark.parametrize(
    "other",
    ["a newcomer", "a spare", "a spare that is left", "drained", "lost", "stopped with the server"],
)
def test_other_arguments_warm_up_beside_a_node_that_would_have_to_start_again(
    lab: Lab, other: str, workers: msg.WorkerStage
) -> None:
    a, b, c = lab.nodes(*"abc", rules=policy(2))
    launch = replace(TRAIN, calls_elastic=True)
    for node in (a, b):
        node.join(workers="ready", launch=launch)
    c.join(workers=workers, launch=replace(launch, spare="spare" in other))
    b.ask(msg.Saving(for_ms=60_000))
    a.leave("drained")
    if other != "a spare":
        b.leave("drained")
    if other == "drained":
        lab.send(lab.admin(), 2, msg.Drain(run=RUN, nodes=["c"], force=True))
    elif other == "lost":
        c.lose()
    elif other == "stopped with the server":
        lab.restart()
    new = lab.node("d", rules=policy(2)).join(workers="stopped", launch=OTHER_ARGUMENTS)
    assert (new.code is ErrorCode.WARM_UP_FIRST) == (other in ("a newcomer", "a spare"))


@pytest.mark.parametrize("spare", [False, True])
@pytest.mark.parametrize(
    ("known", "new", "case", "is_refused"),
    [
        ("/a/train.py", "/a/copy.py", "", True),
        ("/a/train.py", "/b/train.py", "", False),
        ("/a/train.py", "/a/pkg.train", "", False),
        ("/a/run.sh", "/a/train.py", "", False),
        ("/a/train.py", "/a/copy.py", "a wrapper", False),
        ("/a/train.py", "/a/copy.py", "the holder is silent", False),
        ("/a/train.py", "/a/copy.py", "the holder saves", False),
    ],
)
def test_a_script_that_cannot_get_the_state_is_refused_before_it_gets_a_rank(
    lab: Lab, known: str, new: str, case: str, is_refused: bool, spare: bool
) -> None:
    own = msg.Launch(script=known, calls_elastic=True)
    a, b = training(lab, policy(2), "a", "b", launch=own)
    if not spare:
        b.leave("drained")
    if not spare and case != "the holder saves":
        join(a, launch=own)
    for node in (a, b)[: 1 + spare]:
        if case == "the holder saves":
            node.ask(msg.Saving(for_ms=60_000))
    if case == "the holder is silent":
        lab.advance(0.6 * lab.run().members["a"].session.lease_s)
    launch = msg.Launch(script=new, calls_elastic=case != "a wrapper", spare=spare)
    c = lab.node("c", rules=policy(2)).join(workers="starting", launch=launch)
    assert c.answer is None
    c.join(workers="ready", launch=launch)
    assert (c.code is ErrorCode.POLICY_MISMATCH) == is_refused
    assert not (is_refused and launch in lab.run().elastic_launches)


@pytest.mark.parametrize(
    "case",
    ["", "elastic=no", "elastic=yes", "the name is known", "drained", "silent", "saves"],
)
def test_another_script_does_not_restart_a_job_whose_state_is_alive(lab: Lab, case: str) -> None:
    rules = policy(2, below_min="wait")
    a, b = training(lab, rules, "a", "b")
    b.leave("failed")
    if case == "saves":
        a.ask(msg.Saving(for_ms=60_000))
    else:
        join(a)
    if case == "drained":
        lab.send(lab.admin(), 2, msg.Drain(run=RUN, nodes=["a"], force=True))
    if case == "silent":
        lab.advance(0.6 * lab.run().members["a"].session.lease_s)
    stages: dict[str, msg.WorkerStage] = {"elastic=no": "ordinary", "elastic=yes": "starting"}
    name = "train.py" if case == "the name is known" else "config.yaml"
    c = lab.node("c", rules=rules)
    c.join(workers=stages.get(case, "stopped"), launch=msg.Launch(script=name, arguments=b"x"))
    assert c.code is (None if case else ErrorCode.POLICY_MISMATCH)
    if not case:
        c.leave("failed")
        join(lab.node("d", rules=rules))
        assert a.assignment.elastic


@pytest.mark.parametrize("stops", [False, True])
def test_another_script_asks_again_while_the_job_may_be_stopping(lab: Lab, stops: bool) -> None:
    rules, other = policy(2, below_min="wait", join_timeout_s=600), msg.Launch(script="eval.py")
    a, b = training(lab, rules, "a", "b")
    b.leave("failed")
    join(a)
    c = lab.node("c", rules=rules).join(workers="stopped", launch=other)
    assert expect(msg.Error, c.answer).retry_after_ms
    beat_all(lab, [a, c], STOPPING_S + 1)
    if stops:
        a.leave("failed")
    c.join(workers="stopped", launch=other)
    assert c.answer is None if stops else not expect(msg.Error, c.answer).retry_after_ms


def test_the_refusal_of_another_script_does_not_keep_its_request_in_memory(lab: Lab) -> None:
    training(lab, policy(2), "a", "b")
    with no_garbage():
        other = lab.node("c").join(workers="stopped", launch=msg.Launch(script="eval.py"))
    assert other.code is ErrorCode.POLICY_MISMATCH


def test_an_early_spare_with_another_script_is_refused_when_the_job_trains(lab: Lab) -> None:
    a, b, right, wrong = lab.nodes("a", "b", "right", "wrong", rules=policy(2))
    join(a, b, right, workers="stopped")
    wrong.join(workers="stopped", launch=msg.Launch(script="plain.py", spare=True))
    assert wrong.answer is None
    a.ask(msg.WorkersUp(fence=a.live_fence(), elastic=True))
    assert (right.code, wrong.code) == (ErrorCode.WARM_UP_FIRST, ErrorCode.POLICY_MISMATCH)


def test_a_spare_of_a_single_node_may_run_another_script(lab: Lab) -> None:
    own = msg.Launch(script="a.py", calls_elastic=True)
    other = replace(own, script="b.py", spare=True)
    training(lab, policy(1), "a", launch=own)
    assert lab.node("b", rules=policy(1)).join(workers="ready", launch=other).answer is None


def test_another_script_does_not_warm_up_for_a_state_that_is_only_saved(lab: Lab) -> None:
    a, b = training(lab, policy(2), "a", "b")
    a.ask(msg.Saving(for_ms=60_000))
    b.leave("drained")
    other = msg.Launch(script="other.py", calls_elastic=True)
    assert lab.node("c", rules=policy(2)).join(workers="stopped", launch=other).answer is None


def test_other_arguments_warm_up_beside_a_survivor_that_restarts(lab: Lab) -> None:
    a, b = training(lab, policy(2), "a", "b")
    a.leave("drained")
    join(b, workers="starting")
    new = lab.node("c", rules=policy(2)).join(workers="stopped", launch=OTHER_ARGUMENTS)
    assert new.code is ErrorCode.WARM_UP_FIRST


@pytest.mark.parametrize("other", ["has left", "saves too", "trains"])
def test_other_arguments_do_not_warm_up_for_a_state_that_is_only_saved(
    lab: Lab, other: str
) -> None:
    rules = policy(2)
    a, b = training(lab, rules, "a", "b")
    a.ask(msg.Saving(for_ms=60_000))
    if other == "has left":
        b.leave("drained")
    elif other == "saves too":
        b.ask(msg.Saving(for_ms=60_000))
    new = lab.node("c", rules=rules).join(workers="stopped", launch=OTHER_ARGUMENTS)
    assert (new.code is ErrorCode.WARM_UP_FIRST) == (other == "trains")


def test_other_arguments_run_as_a_job_after_the_server_was_stopped_with_the_last(lab: Lab) -> None:
    training(lab, policy(2), "a", "b")
    lab.restart()
    new = lab.nodes("c", "d", rules=policy(2))
    for node in new:
        node.join(workers="stopped", launch=OTHER_ARGUMENTS)
    beat_all(lab, new, 25)
    assert [node.assignment.elastic for node in new] == [False, False]


@pytest.mark.parametrize("how", ["resumes", "has a new session"])
def test_other_arguments_warm_up_when_the_state_returns_to_a_restarted_server(
    lab: Lab, how: str
) -> None:
    a, _ = training(lab, policy(2), "a", "b")
    last = a.live_fence()
    lab.restart()
    new = lab.node("c", rules=policy(2)).join(workers="stopped", launch=OTHER_ARGUMENTS)
    assert new.answer is None
    if how == "resumes":
        a.resume()
    else:
        lab.node("d", rules=policy(2)).join(workers="ready", launch=TRAIN, last=last)
    assert new.code is ErrorCode.WARM_UP_FIRST


def test_a_world_that_forms_without_the_holders_ends_the_doubt(lab: Lab) -> None:
    rules = policy(1, 2, join_timeout_s=600)
    a, b = lab.nodes("a", "b", rules=rules, lease_s=90)
    join(a, b)
    a.ask(msg.WorkersUp(fence=a.live_fence(), elastic=True))
    b.leave("drained")
    lab.restart()
    first = lab.node("c", rules=rules).join(workers="stopped", launch=OTHER_ARGUMENTS)
    beat_all(lab, [first], 40)
    first.ask(msg.WorkersUp(fence=first.live_fence(), elastic=True))
    third = replace(OTHER_ARGUMENTS, arguments=b"third")
    late = lab.node("d", rules=rules).join(workers="stopped", launch=third)
    assert late.code is ErrorCode.WARM_UP_FIRST


@pytest.mark.parametrize("away", ["disconnected", "silent"])
def test_other_arguments_warm_up_for_a_state_that_may_only_be_cut_off(lab: Lab, away: str) -> None:
    a, b = training(lab, policy(2), "a", "b")
    if away == "silent":
        lab.advance(0.8 * a.session.lease_s)
    else:
        a.lose()
        b.lose()
    new = lab.node("c", rules=policy(2)).join(workers="stopped", launch=OTHER_ARGUMENTS)
    assert new.code is ErrorCode.WARM_UP_FIRST


def test_spares_warm_up_again_when_a_job_that_began_anew_trains(lab: Lab) -> None:
    (only,) = training(lab, policy(1), "a")
    warm, other, late = lab.nodes("b", "c", "d", rules=policy(1))
    join(warm)
    only.ask(msg.Saving(for_ms=60_000))
    other.join(workers="stopped", launch=replace(OTHER_ARGUMENTS, spare=True))
    only.ask(msg.Saving(for_ms=0))
    only.leave("drained")
    warm.ask(msg.WorkersUp(fence=warm.live_fence(), elastic=True))
    join(late, workers="stopped")
    assert other.code is late.code is ErrorCode.WARM_UP_FIRST


def test_other_arguments_warm_up_after_all_when_the_state_returns(lab: Lab) -> None:
    spare, early, holder, late = lab.nodes(*"abcd", rules=policy(5))
    spare.join(workers="ready", launch=replace(TRAIN, spare=True))
    assert early.join(workers="stopped", launch=OTHER_ARGUMENTS).answer is None
    holder.join(workers="ready", launch=TRAIN, last=msg.Fence(epoch=1, generation=1))
    late.join(workers="stopped", launch=OTHER_ARGUMENTS)
    assert early.code is late.code is ErrorCode.WARM_UP_FIRST


def test_an_elastic_replacement_with_other_arguments_changes_places_with_a_spare(lab: Lab) -> None:
    a, b, spare = lab.nodes("a", "b", "c", rules=policy(2))
    join(a)
    b.join(workers="ready", launch=OTHER_ARGUMENTS)
    spare.join(workers="ready", launch=msg.Launch(script="train.py", spare=True))
    b.join(workers="starting", launch=OTHER_ARGUMENTS)
    join(a)
    assert spare.joined
    assert b.answer is None


def test_a_missing_script_makes_no_ordinary_job_elastic(lab: Lab) -> None:
    only = lab.node("a", rules=policy(1))
    assert only.join(workers="stopped", launch=msg.Launch(script="x.py", missing=True)).joined


def test_a_node_that_warms_up_learns_that_the_job_has_finished(lab: Lab) -> None:
    (only,) = training(lab, policy(1), "a")
    late = lab.node("b", rules=policy(1))
    join(late, workers="starting")
    only.finish()
    assert late.code is ErrorCode.RUN_FINISHED


def test_nodes_whose_workers_all_restart_keep_their_job_and_their_ranks(lab: Lab) -> None:
    a, b, c = training(lab, policy(2, 3), "a", "b", "c")
    join(a, b, workers="starting")
    c.leave("failed")
    join(b)
    assert "1 more still starting workers" in lab.status().reason
    assert some(lab.status().diagnosis).late == ["a"]
    join(a)
    assert (a.rank, b.rank) == (0, 1)


@pytest.mark.parametrize("speaks_again", [False, True])
def test_a_silent_spare_gets_no_world_of_its_own(lab: Lab, speaks_again: bool) -> None:
    (only,) = training(lab, policy(1), "a")
    spare, bystander = lab.node("spare", rules=policy(1)), lab.node("other", run="other")
    join(spare)
    bystander.join()
    beat_all(lab, [spare, bystander], 3)
    beat_all(lab, [bystander], 3.5, every=0.5)
    assert "a" not in lab.members()
    assert "missed their heartbeats" in lab.status().reason
    assert some(lab.status().diagnosis).late == ["spare"]
    beat_all(lab, [spare, bystander] if speaks_again else [bystander], 1 if speaks_again else 3)
    assert (spare.joined is not None) == speaks_again
    assert lab.run().number == only.assignment.fence.generation + speaks_again


def test_l13_a_warm_spare_replaces_a_node_that_warms_up(lab: Lab) -> None:
    a, b = training(lab, policy(2), "a", "b")
    spare = lab.node("c", rules=policy(2))
    join(spare)
    join(b, workers="starting")
    join(a)
    assert (spare.rank, b.joined) == (1, None)


def test_a_spare_does_not_cut_the_grace_of_the_last_node_with_the_state(lab: Lab) -> None:
    a, b = training(lab, policy(1, 2), "a", "b")
    spare = lab.node("c", rules=policy(1, 2))
    join(spare)
    b.leave("drained")
    a.lose()
    assert spare.joined is None
    join(a.resume())
    assert (a.rank, spare.rank) == (0, 1)


def test_idle_time_counts_from_the_last_generation_that_trained(lab: Lab) -> None:
    (only,) = training(lab, policy(1), "a")
    idle_ms = [only.assignment.idle_ms]
    for _ in range(2):
        join(only, workers="starting")
        beat_all(lab, [only], 2)
        join(only)
        idle_ms.append(only.assignment.idle_ms)
    assert idle_ms == [None, 2000, 4000]


def test_an_elastic_generation_names_the_one_before_it(lab: Lab) -> None:
    (only,) = training(lab, policy(1), "a")
    fence = only.live_fence()
    join(only)
    assert only.assignment.previous == fence


def test_warm_nodes_that_come_and_go_are_not_held_back(lab: Lab) -> None:
    stable, other = training(lab, policy(1, 2), "a", "b")
    for number in range(6):
        other.leave("drained")
        join(stable)
        other = lab.node(f"spot-{number}", rules=policy(1, 2))
        join(other, stable)
        assert other.rank == 1


@pytest.mark.parametrize(
    ("fault", "code", "node"),
    [
        (Node.lose, "NodeLost", "b"),
        (lambda b: b.leave("drained"), "NodeLeft", "b"),
        (lambda b: join(b, workers="starting"), "WorkersRestarted", "b"),
        (join, "Regrouped", "a"),
    ],
)
def test_the_history_blames_the_cause_and_not_the_first_to_notice(
    lab: Lab, fault: Callable[[Node], None], code: str, node: str
) -> None:
    a, b = training(lab, policy(1, 2), "a", "b")
    join(a)
    fault(b)
    lab.advance(0.1)
    for one in (one for one in (a, b) if one.joined and one.joined.fence == lab.run().fence):
        one.ask(msg.WorkersUp(fence=one.live_fence(), elastic=True))
    entry = some(some(lab.status().diagnosis).change)
    assert (entry.code, entry.node, entry.pause, entry.workers_up_ms) == (code, node, True, 100)


@pytest.mark.parametrize(
    ("crashing", "is_pause", "restarts"), [("ab", False, 3), ("b", True, 3), ("", True, 0)]
)
def test_an_elastic_job_that_keeps_waiting_for_crashed_workers_restarts_often(
    lab: Lab, crashing: str, is_pause: bool, restarts: int
) -> None:
    nodes = dict(zip("ab", training(lab, policy(2), "a", "b"), strict=True))
    for _ in range(3):
        for name, node in nodes.items():
            join(node, workers="starting" if name in crashing else "ready")
        lab.advance(1)
        join(*(nodes[name] for name in crashing))
        for node in nodes.values():
            node.ask(msg.WorkersUp(fence=node.live_fence(), elastic=True))
    found = some(lab.status().diagnosis)
    assert (some(found.change).pause, found.recent_restarts) == (is_pause, restarts)
    assert (found.code == "RestartsOften") == bool(restarts)


def test_an_elastic_world_is_not_running_until_all_have_loaded_their_state(lab: Lab) -> None:
    a, b = lab.nodes("a", "b", rules=policy(2))
    join(a, b)
    a.ask(msg.WorkersUp(fence=a.live_fence(), elastic=True))
    b.ask(msg.WorkersUp(fence=b.live_fence()))  # It has only reached its store.
    found = some(lab.status().diagnosis)
    assert (found.code, found.late) == ("WorkersLoading", ["b"])
    b.ask(msg.WorkersUp(fence=b.live_fence(), elastic=True))
    assert some(lab.status().diagnosis).code == "Running"


def test_mixed_launches_are_shown_already_while_an_elastic_job_loads(lab: Lab) -> None:
    a, b = lab.nodes("a", "b", rules=policy(2))
    join(a)
    b.join(workers="ready", launch=OTHER_ARGUMENTS)
    assert some(lab.status().diagnosis).code == "MixedLaunches"


def test_a_spare_that_takes_over_without_the_state_is_a_restart(lab: Lab) -> None:
    (only,) = training(lab, policy(1), "a")
    join(spare := lab.node("spare", rules=policy(1)))
    only.leave("failed")
    assert spare.joined
    assert not some(some(lab.status().diagnosis).change).pause


def test_a_crash_that_the_others_do_not_wait_for_is_no_restart(lab: Lab) -> None:
    a, b = training(lab, policy(1, 2), "a", "b")
    join(b, workers="starting")
    join(a)
    lab.advance(1)
    join(b, a)
    assert b.joined
    assert not some(lab.status().diagnosis).recent_restarts


def test_a_runs_grace_is_limited_by_the_lease(lab: Lab) -> None:
    rules = msg.Policy(min_nodes=2, max_nodes=2, reconnect_grace_ms=10**9)
    a, b = lab.world("a", "b", rules=rules)
    b.lose()
    beat_all(lab, [a], a.session.lease_s + 1)
    assert a.ended_kind == "lost"


def test_after_a_loss_of_state_a_standby_leaves_the_places_to_those_who_trained(lab: Lab) -> None:
    standby, b = lab.node("a").join(stood_by=2), lab.node("b").join()
    beat_all(lab, [standby, b], 10)
    assert "last call for 1 that had a rank" in lab.status().reason
    assert (lab.node("c").join().rank, b.rank, standby.answer) == (1, 0, None)


def test_former_standbys_go_on_alone_if_nobody_returns(lab: Lab) -> None:
    standby = lab.node("a", rules=policy(1, join_timeout_s=60)).join(stood_by=1)
    beat_all(lab, [standby], REJOIN_S - 1)
    assert standby.answer is None
    beat_all(lab, [standby], 2)
    assert standby.rank == 0


def test_a_world_that_was_cut_off_as_a_whole_returns_without_a_last_call(lab: Lab) -> None:
    rules = policy(1, 4)
    old = lab.nodes("a", "b", rules=rules)
    join(*old)
    beat_all(lab, old, rules.last_call_timeout_ms / 1000 + 1)
    fence = old[0].assignment.fence
    for node in old:
        node.lose()
    lab.advance(1)
    a, b = lab.nodes("a", "b", rules=rules)
    assert a.join(last=fence, workers="ready", launch=TRAIN).answer is None
    b.join(last=fence, workers="ready", launch=TRAIN)
    assert (a.rank, b.rank) == (0, 1)


@pytest.mark.parametrize("still_calls", [True, False])
def test_s37_a_script_that_no_longer_calls_elastic_is_not_told_to_warm_up(
    lab: Lab, still_calls: bool
) -> None:
    rules = policy(1, 2)
    old = lab.node("a", rules=rules)
    old.join(workers="ready", launch=msg.Launch(script="train.py", calls_elastic=True))
    new = lab.node("b", rules=rules)
    new.join(workers="stopped", launch=msg.Launch(script="train.py", calls_elastic=still_calls))
    assert new.code is (ErrorCode.WARM_UP_FIRST if still_calls else None)


@pytest.mark.parametrize("still_calls", [True, False])
@pytest.mark.parametrize("warming_stays", [True, False])
def test_s37_nodes_that_are_replaced_in_turn_warm_up_side_by_side(
    lab: Lab, still_calls: bool, warming_stays: bool
) -> None:
    launch = msg.Launch(script="train.py", calls_elastic=True)
    a, b, c, d = lab.nodes("a", "b", "c", "d", rules=policy(2))
    for node in (a, b):
        node.join(workers="ready", launch=launch)
    a.leave("drained")
    c.join(workers="starting", launch=launch)
    b.leave("drained")
    if not warming_stays:
        c.leave("drained")
    d.join(workers="stopped", launch=msg.Launch(script="train.py", calls_elastic=still_calls))
    assert d.code is (ErrorCode.WARM_UP_FIRST if still_calls and warming_stays else None)


def test_replacements_that_cannot_warm_up_in_time_stop_vouching_for_each_other(lab: Lab) -> None:
    launch = msg.Launch(script="train.py", calls_elastic=True)
    a, b, c, d, e = lab.nodes(*"abcde", rules=policy(2, join_timeout_s=30))
    for node in (a, b):
        node.join(workers="ready", launch=launch)
    a.leave("drained")
    c.join(workers="starting", launch=launch)
    b.leave("drained")
    beat_all(lab, [c, d, e], 20)
    d.join(workers="starting", launch=launch)
    beat_all(lab, [c, d, e], 31)
    assert "raise join_timeout" in c.refusal(ErrorCode.JOIN_TIMEOUT)
    c.join(workers="starting", launch=launch)
    e.join(workers="stopped", launch=launch)
    assert e.code is None


def admit(old: Node, new: Node) -> None:
    join(new, old)
    assert (old.rank, new.rank) == (0, 1)


def is_up(*nodes: Node) -> None:
    for node in nodes:
        node.ask(msg.WorkersUp(fence=node.live_fence(), elastic=True))


def test_the_status_names_the_newcomer_that_a_job_pauses_for(lab: Lab) -> None:
    old, first = training(lab, policy(1, 2), "a", "b")
    first.leave("drained")
    admit(old, new := lab.node("c", rules=policy(1, 2)))
    for _ in range(2):
        found = some(lab.status().diagnosis)
        assert (found.code, found.late) == ("NewcomersConnecting", ["c"])
        join(old, new)
    is_up(old, new)
    assert some(lab.status().diagnosis).code != "NewcomersConnecting"


def test_a_newcomer_is_not_blamed_while_the_server_cannot_store(lab: Lab) -> None:
    old, first = training(lab, policy(1, 2), "a", "c")
    first.leave("drained")
    admit(old, lab.node("b", rules=policy(1, 2)))
    lab.advance(0.1)
    lab.handle(StorageTrouble("the disk is full"))
    assert some(lab.status().diagnosis).code == "ServerReadOnly"


@pytest.mark.parametrize("in_the_pause", [False, True])
def test_nodes_that_restart_each_other_in_turn_are_held_back(lab: Lab, in_the_pause: bool) -> None:
    old, new = training(lab, policy(1, 2), "a", "b")
    join(new, workers="starting")
    join(old)
    for _ in range(3):
        admit(old, new)
        if not in_the_pause:
            is_up(old, new)
        join(old, workers="starting")
        join(new)
        is_up(new)
        old, new = new, old
    assert bool(lab.reported("newcomers_held_back")) == in_the_pause


@pytest.mark.parametrize("connects", [False, True])
@pytest.mark.parametrize("leaves", [False, True])
def test_a_newcomer_that_never_connects_is_held_back_after_three_tries(
    lab: Lab, connects: bool, leaves: bool
) -> None:
    rules = policy(1, 2)
    old, new = training(lab, rules, "a", "b")
    join(new, workers="starting")
    join(old)
    for number in range(3):
        admit(old, new)
        if connects:
            is_up(old, new)
        join(new, workers="starting")
        if leaves:
            new.leave("failed")
            new = lab.node(f"b{number}", rules=rules)
        join(old)
    join(new, old)
    assert (new.joined is not None) is connects
    assert ("held back" in lab.status().reason and "last b" in lab.status().reason) is not connects


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("unaware", ["a participant", "an outsider", "nobody"])
def test_s39_a_generation_that_a_participant_never_heard_of_has_not_trained(
    lab: Lab, unaware: str, restart: bool
) -> None:
    a, b = training(lab, policy(2, 3, last_call_s=0), "a", "b")
    first = a.live_fence()
    join(a, b)
    second = a.live_fence()
    if restart:
        lab.restart()
        a.resume()
        b.resume()
    join(a)
    if unaware == "an outsider":
        lab.node("c", rules=policy(2, 3)).join(last=first, workers="ready", launch=TRAIN)
    b.join(last=first if unaware == "a participant" else second, workers="ready", launch=TRAIN)
    assert a.assignment.previous == (first if unaware == "a participant" else second)


def test_s39_a_participant_that_was_away_for_long_does_not_hide_that_nobody_began(lab: Lab) -> None:
    a, b, c = training(lab, policy(3), "a", "b", "c")
    first = a.live_fence()
    join(a, b, c)
    second = a.live_fence()
    join(a, b, c)
    lab.restart()
    for node in (a, b, c):
        node.resume()
    join(c)
    a.join(last=first, workers="ready", launch=TRAIN)
    b.join(last=second, workers="ready", launch=TRAIN)
    assert b.assignment.previous == second


@pytest.mark.parametrize("is_same_process", [True, False])
def test_s39_a_participant_that_was_lost_meanwhile_shows_too_that_nobody_began(
    lab: Lab, is_same_process: bool
) -> None:
    a, b = training(lab, policy(2), "a", "b")
    first = a.live_fence()
    join(a, b)
    second = a.live_fence()
    beat_all(lab, [b], 20)
    join(b)
    back = a.hello() if is_same_process else lab.node("a", rules=policy(2), incarnation=2)
    back.join(last=first, workers="ready", launch=TRAIN)
    assert back.assignment.previous == (first if is_same_process else second)


@pytest.mark.parametrize("had_state", [False, True])
@pytest.mark.parametrize("restarts", [0, 2])
def test_a_replacement_that_fails_before_it_has_the_state_does_not_stop_the_job(
    lab: Lab, restarts: int, had_state: bool
) -> None:
    rules = policy(2)
    a, b = training(lab, rules, "a", "b")
    spare = lab.node("spare", rules=rules)
    b.leave("drained")
    join(spare, a)
    if had_state:
        spare.ask(msg.WorkersUp(fence=spare.live_fence(), elastic=True))
    for _ in range(restarts):
        join(spare, workers="starting")
        join(a, spare)
    join(spare, workers="starting")
    join(a)
    spare.leave("failed")
    assert (a.code is not None) == had_state
    if not had_state:
        join(lab.node("c", rules=rules))
        assert a.assignment.world_size == 2


@pytest.mark.parametrize(
    ("who", "unproven", "goes_on"), [("c", True, True), ("c", False, False), ("a", True, False)]
)
def test_only_a_replacement_that_fails_in_its_first_steps_leaves_the_job_waiting(
    lab: Lab, who: str, unproven: bool, goes_on: bool
) -> None:
    a, b = training(lab, policy(2), "a", "b")
    b.leave("drained")
    join(c := lab.node("c", rules=policy(2)), a)
    c.ask(msg.WorkersUp(fence=c.live_fence(), elastic=True))
    failing, other = (c, a) if who == "c" else (a, c)
    join(failing, workers="starting")
    join(other)
    failing.leave("failed", unproven=unproven)
    assert (other.code is None) == goes_on


@pytest.mark.parametrize(("had_state", "unproven"), [(False, False), (True, True), (True, False)])
def test_a_restarted_server_still_knows_which_replacement_may_fail_alone(
    lab: Lab, had_state: bool, unproven: bool
) -> None:
    a, b = training(lab, policy(2), "a", "b")
    b.leave("drained")
    join(c := lab.node("c", rules=policy(2)), a)
    if had_state:
        c.ask(msg.WorkersUp(fence=c.live_fence(), elastic=True))
    lab.restart()
    a.resume()
    c.resume()
    join(c, workers="starting")
    join(a)
    c.leave("failed", unproven=unproven)
    assert (a.code is None) == (unproven or not had_state)


def test_a_replacement_counts_like_any_node_once_all_workers_have_restarted(lab: Lab) -> None:
    rules = policy(2)
    a, b = training(lab, rules, "a", "b")
    spare = lab.node("spare", rules=rules)
    b.leave("drained")
    join(spare, a)
    for node in (a, spare):
        node.join(workers="stopped", launch=msg.Launch(script="ordinary.py"))
    assert not a.assignment.elastic
    spare.leave("failed")
    a.join(workers="stopped", launch=msg.Launch(script="ordinary.py"))
    assert a.code is not None


@pytest.mark.parametrize("returns", [False, True])
def test_s28_no_world_skips_a_disconnected_survivor_while_the_storage_fails(
    lab: Lab, returns: bool
) -> None:
    survivor, restarted = training(lab, policy(1, 2), "a", "b")
    lab.handle(StorageTrouble("the disk is full"))
    join(restarted)
    survivor.lose()
    lab.advance(0.1)
    assert lab.run().live is None
    if returns:
        survivor.resume()
    lab.handle(StorageTrouble(""))
    lab.advance(PROGRESS_S)
    if returns:
        join(survivor)
    assert len(some(lab.run().live).participants) == 1 + returns


@pytest.mark.parametrize("returns", [False, True])
@pytest.mark.parametrize("storage_failed", [False, True])
def test_l13_no_world_skips_the_last_node_with_the_state_before_it_is_lost(
    lab: Lab, storage_failed: bool, returns: bool
) -> None:
    survivor, restarted = training(lab, policy(1, 2), "a", "b")
    if storage_failed:
        lab.handle(StorageTrouble("the disk is full"))
    join(restarted, workers="starting")
    join(restarted)
    survivor.lose()
    if storage_failed:
        lab.handle(StorageTrouble(""))
    lab.advance(1.5 if storage_failed else 0.1)
    assert lab.run().live is None
    if returns:
        join(survivor.resume())
    else:
        beat_all(lab, [restarted], 6)
    assert len(some(lab.run().live).participants) == 1 + returns
