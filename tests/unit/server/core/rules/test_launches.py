"""Tests of telling a job's spares from other jobs with the same run id."""

import itertools

import pytest
from msgspec.structs import replace

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Launch, Notice, Saving
from rdzv_server.core.events import StorageTrouble
from rdzv_server.core.state.sessions import SAVER_SILENT_S_MAX
from tests.lab import RUN, Lab, Node, beat_all, policy, refused, some
from tests.unit.server.core.rules.test_history import entries

PLAIN = Launch(user="ann", script="/a/train.py", arguments=b"1")
OTHER = replace(PLAIN, script="/b/train.py")
JOB = replace(PLAIN, job="slurm-7", step="0")
SPARE = replace(JOB, spare=True)


def join(lab: Lab, name: str, launch: Launch | None, least: int = 1, most: int = 1) -> Node:
    return lab.node(name, rules=policy(least, most, last_call_s=0)).join(launch=launch)


def outcome(first: Launch | None, second: Launch | None, *, restart: bool = False) -> str:
    lab = Lab()
    participant, peer = (join(lab, name, first, 2, 2) for name in ("a", "peer"))
    fence = participant.live_fence()
    if restart:
        lab.restart()
        participant.resume()
        peer.resume()
    surplus = join(lab, "b", second, 2, 2)
    status = lab.status()
    assert (status.fence, status.phase) == (fence, "live")
    if surplus.code is ErrorCode.POLICY_MISMATCH:
        return "refused"
    participant.leave("finished")
    peer.leave("finished")
    return "certain" if its_own_job_finished(surplus) else "stood by"


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (PLAIN, PLAIN, "stood by"),
        (PLAIN, OTHER, "refused"),
        (PLAIN, replace(PLAIN, user="bob"), "refused"),
        (PLAIN, replace(PLAIN, arguments=b"2"), "refused"),
        (PLAIN, replace(OTHER, spare=True), "stood by"),
        (JOB, JOB, "certain"),
        (JOB, PLAIN, "stood by"),
        (JOB, replace(JOB, folder="/b"), "stood by"),
        (replace(JOB, opaque=True), replace(JOB, opaque=True), "stood by"),
        (JOB, replace(JOB, step="1"), "stood by"),
        (JOB, replace(JOB, arguments=b"2"), "stood by"),
        (JOB, replace(JOB, script="/a/eval.py"), "refused"),
        (JOB, replace(JOB, job="slurm-8"), "refused"),
        (JOB, None, "stood by"),
        (None, JOB, "stood by"),
    ],
)
def test_a_node_without_a_place_is_judged_by_its_launch(
    first: Launch | None, second: Launch | None, expected: str, restart: bool
) -> None:
    assert outcome(first, second, restart=restart) == expected


def test_only_equal_scheduler_launches_are_certainly_the_same() -> None:
    launches = [
        Launch(user=user, script=script, arguments=arguments.encode(), job=job, step=step)
        for user, script, arguments, job, step in itertools.product(("", "x"), repeat=5)
    ]
    for first, second in itertools.product(launches, repeat=2):
        assert (outcome(first, second) == "certain") == (first == second and bool(first.job))


def test_another_launch_that_gets_a_free_place_becomes_part_of_the_job(lab: Lab) -> None:
    first = join(lab, "a", PLAIN, 1, 2)
    second = join(lab, "b", OTHER, 1, 2)
    first.join(launch=PLAIN)
    assert second.joined is not None
    assert join(lab, "c", OTHER, 1, 2).answer is None


@pytest.mark.parametrize("comes_back", [False, True])
def test_a_replacement_waits_while_a_participant_is_disconnected(
    lab: Lab, comes_back: bool
) -> None:
    first = join(lab, "a", PLAIN)
    first.lose()
    second = join(lab, "b", OTHER)
    assert second.answer is None
    if comes_back:
        first.resume()
        assert second.code is ErrorCode.POLICY_MISMATCH
    else:
        lab.advance(2)
        assert second.joined is not None


def test_another_launch_cannot_take_the_place_of_a_node_that_saves_after_a_fault(lab: Lab) -> None:
    join(lab, "a", PLAIN).ask(Saving(for_ms=60_000))
    assert join(lab, "b", replace(PLAIN, arguments=b"2")).code is ErrorCode.POLICY_MISMATCH


def test_a_resubmission_with_other_arguments_waits_while_the_cancelled_job_saves(lab: Lab) -> None:
    first, launch = join(lab, "a", PLAIN), replace(PLAIN, arguments=b"2")
    first.ask(Saving(for_ms=60_000, leaves=True))
    second = join(lab, "b", launch)
    beat_all(lab, [first, second], 20)
    assert some(second.join(launch=launch).error).retry_after_ms
    first.ask(Saving(for_ms=0))
    first.leave("drained")
    assert second.join(launch=launch).joined is not None
    assert [entry.event for entry in entries(lab)] == ["start", "end", "start"]


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("regroups", [False, True])
def test_a_resubmission_stays_outside_the_job_that_is_stopping(
    lab: Lab, restart: bool, regroups: bool
) -> None:
    first, second = (join(lab, name, PLAIN, 2, 4) for name in "ab")
    for node in (first, second):
        node.ask(Saving(for_ms=0, leaves=True))
    if restart:
        lab.restart()
        first.resume()
        second.resume()
    if regroups:
        for node in (first, second):
            node.join(launch=PLAIN)
    assert some(join(lab, "c", PLAIN, 2, 4).error).retry_after_ms
    assert some(join(lab, "spare", SPARE, 2, 4).error).retry_after_ms, "it would take the job"
    assert lab.status().members == 2


def test_a_silent_node_does_not_let_a_resubmission_into_the_cancelled_job(lab: Lab) -> None:
    first, _ = (join(lab, name, PLAIN, 2, 2) for name in "ab")
    first.ask(Saving(for_ms=0, leaves=True))
    beat_all(lab, [first], 0.6 * lab.core.tables.nodes[RUN, "b"].lease_s)
    assert some(join(lab, "c", PLAIN, 2, 2).error).retry_after_ms


@pytest.mark.parametrize("stepped_aside", [False, True])
@pytest.mark.parametrize("end", ["closes", "falls silent"])
def test_a_fixed_node_id_stays_with_its_process_while_that_saves(
    lab: Lab, stepped_aside: bool, end: str
) -> None:
    old = join(lab, "a", PLAIN)
    old.ask(Saving(for_ms=60_000 * stepped_aside, leaves=True))
    if stepped_aside:
        old.leave("drained")
    new = lab.node("a", incarnation=2, hello=False)
    assert some(new.hello().refused).code is ErrorCode.NODE_ID_BUSY
    if end == "closes":
        old.lose()
    else:
        lab.advance(0.6 * old.lease_s)
    assert new.hello().refused is None


@pytest.mark.parametrize("stepped_aside", [False, True])
def test_a_restart_of_the_server_does_not_free_the_id_of_a_node_that_saves(
    lab: Lab, stepped_aside: bool
) -> None:
    old = join(lab, "a", PLAIN)
    old.ask(Saving(for_ms=60_000 * stepped_aside, leaves=True))
    if stepped_aside:
        old.leave("drained")
    lab.restart()
    assert some(lab.node("a", incarnation=2).refused).code is ErrorCode.NODE_ID_BUSY


def test_a_long_lease_does_not_keep_the_id_of_a_stopping_node_that_has_died(lab: Lab) -> None:
    (old,) = lab.world("a", lease_s=900)
    old.ask(Saving(for_ms=0, leaves=True))
    lab.advance(SAVER_SILENT_S_MAX + 1)
    assert lab.node("a", incarnation=2).refused is None


def test_a_join_does_not_wait_for_a_stopping_job_beyond_its_timeout(lab: Lab) -> None:
    join(lab, "a", PLAIN).ask(Saving(for_ms=0, leaves=True))
    node = lab.node("b", rules=policy(1))
    assert some(node.join(timeout_ms=500).error).retry_after_ms == 500
    error = some(node.join(timeout_ms=0).error)
    assert (error.code, error.retry_after_ms) == (ErrorCode.JOIN_TIMEOUT, 0)
    assert "is stopping" in error.action


def test_a_resubmission_of_another_size_asks_again_until_the_cancelled_job_has_saved(
    lab: Lab,
) -> None:
    def asks_again(name: str) -> bool:
        return bool(some(join(lab, name, PLAIN).error).retry_after_ms)

    first, second = (join(lab, name, PLAIN, 2, 2) for name in "ab")
    first.ask(Saving(for_ms=60_000, leaves=True))
    assert not asks_again("c"), "the job may go on with its other node"
    second.ask(Saving(for_ms=60_000, leaves=True))
    for node in (first, second):
        assert asks_again(f"before-{node.node_id}")
        node.ask(Saving(for_ms=0))
        node.leave("drained")
    assert join(lab, "d", PLAIN).joined is not None


@pytest.mark.parametrize("speaks_again", [False, True])
@pytest.mark.parametrize("storage_failed", [False, True])
@pytest.mark.parametrize("hinted", [False, True], ids=["another launch", "the same rank"])
def test_a_replacement_waits_while_a_participant_is_silent(
    lab: Lab, hinted: bool, storage_failed: bool, speaks_again: bool
) -> None:
    rules = policy(2)
    a, b = (lab.node(n, rules=rules, hint=r, lease_s=10) for r, n in enumerate("ab"))
    for node in (a, b):
        node.join(launch=PLAIN)
    if storage_failed:
        lab.handle(StorageTrouble("the disk is full"))
        beat_all(lab, [a], 40)
        lab.handle(StorageTrouble(""))
    else:
        beat_all(lab, [a], 6)
    new = lab.node("c", rules=rules, hint=1 if hinted else None, lease_s=10)
    new.join(launch=PLAIN if hinted else OTHER)
    beat_all(lab, [a, new], 2)
    assert new.answer is None
    if speaks_again:
        beat_all(lab, [a, b, new], 2)
        assert new.code is (ErrorCode.DUPLICATE_RANK if hinted else ErrorCode.POLICY_MISMATCH)
    else:
        beat_all(lab, [a, new], 10)
        assert a.join(launch=PLAIN).live_fence() == new.live_fence()
        assert new.rank == 1


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("least", [1, 2])
def test_a_replacement_waits_for_the_rank_of_a_node_that_saves(
    lab: Lab, restart: bool, least: int
) -> None:
    rules = policy(least, 2, join_timeout_s=100)
    a, b = (lab.node(name, rules=rules, hint=rank) for rank, name in enumerate("ab"))
    for node in (a, b):
        node.join(launch=PLAIN)
    a.ask(Saving(for_ms=60_000, leaves=True))
    if restart:
        lab.restart()
        b.resume()
    new = lab.node("c", rules=rules, hint=0).join(launch=PLAIN)
    if restart:
        a.resume()
    b.join(launch=PLAIN)
    beat_all(lab, [a, b, new], 40)
    assert new.answer is None
    a.leave("drained", saved=True)
    assert b.live_fence() == new.live_fence()
    assert new.rank == 0
    assert entries(lab)[-1].node == "a", "it caused the restart, although b noticed that first"


@pytest.mark.parametrize("saves", [False, True])
def test_a_replacement_that_waits_is_not_told_of_duplicate_agents(lab: Lab, saves: bool) -> None:
    nodes = [lab.node(host, node_id=f"n{at}", rules=policy(3)) for at, host in enumerate("aab")]
    for node in nodes:
        node.join(launch=PLAIN)
    if saves:
        nodes[0].ask(Saving(for_ms=60_000, leaves=True))
    else:
        nodes[-1].lose()
    new = lab.node("c", rules=policy(3)).join(launch=PLAIN if saves else OTHER)
    assert (new.answer, new.notices) == (None, [])


@pytest.mark.parametrize("least", [1, 3])
def test_a_derived_run_id_admits_one_command_at_a_time(lab: Lab, least: int) -> None:
    ours = replace(JOB, exclusive=True)
    theirs = replace(ours, arguments=b"2")
    nodes = [join(lab, name, ours, least, 3) for name in "ab"]
    assert [node.code for node in nodes] == [None, None]
    assert join(lab, "c", theirs, least, 3).code is ErrorCode.POLICY_MISMATCH
    for node in reversed(nodes):
        node.leave()
    assert join(lab, "d", theirs, least, 3).code is None


def its_own_job_finished(node: Node) -> bool:
    return refused(node.answer, ErrorCode.RUN_FINISHED).same_launch


def test_a_job_of_one_node_has_no_implicit_spares(lab: Lab) -> None:
    first, second = join(lab, "a", JOB), join(lab, "b", JOB)
    first.leave()
    assert not its_own_job_finished(second)


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize(
    ("heir", "own"),
    [(JOB, True), (replace(OTHER, spare=True), True), (replace(JOB, step="1"), False)],
)
def test_a_node_that_missed_the_finish_does_not_run_the_job_again(
    lab: Lab, heir: Launch, own: bool, restart: bool
) -> None:
    first = join(lab, "a", JOB, 1, 2)
    fence = first.live_fence()
    second = join(lab, "b", heir, 1, 2)
    first.leave("drained")
    second.leave()
    if restart:
        lab.restart()
    back = lab.node("a", rules=first.rules).join(last=fence, launch=JOB)
    assert its_own_job_finished(back) == own
    assert join(lab, "next", JOB, 1, 2).joined is not None


@pytest.mark.parametrize(
    ("heir", "took_part", "stands_by"),
    [
        (replace(SPARE, job="slurm-8"), True, True),
        (replace(SPARE, job="slurm-8"), False, False),
        (replace(JOB, job="slurm-8"), True, False),
    ],
)
def test_a_node_stands_by_for_its_own_spare_of_another_scheduler_job(
    lab: Lab, heir: Launch, took_part: bool, stands_by: bool
) -> None:
    first = join(lab, "a", JOB)
    fence = first.live_fence()
    first.leave("drained")
    assert join(lab, "s", heir).joined is not None
    back = lab.node("a", rules=first.rules).join(last=fence if took_part else None, launch=JOB)
    assert back.code is (None if stands_by else ErrorCode.POLICY_MISMATCH)


def test_a_late_spare_never_runs_the_job_again(lab: Lab) -> None:
    join(lab, "a", JOB).leave()
    assert join(lab, "s", SPARE).code is ErrorCode.RUN_FINISHED
    early = join(lab, "t", replace(SPARE, job=""))
    assert "only spares" in lab.status().reason
    assert join(lab, "next", JOB).joined is not None
    assert early.answer is None
    assert "only spares waited" in entries(lab)[1].reason


@pytest.mark.parametrize("names", ["a", "ab"])
def test_an_early_spare_only_gets_a_place_left_after_the_last_call(names: str) -> None:
    lab, rules = Lab(), policy(2, 2, last_call_s=2)
    spare = lab.node("s", rules=rules).join(launch=SPARE)
    nodes = [lab.node(name, rules=rules).join(launch=JOB) for name in names]
    assert spare.answer is None
    lab.advance(3)
    assert all(node.joined for node in nodes)
    assert (spare.joined is not None) == (names == "a")


@pytest.mark.parametrize(
    ("second", "mixed"),
    [
        (OTHER, True),
        (JOB, False),
        (replace(OTHER, spare=True), True),
        (replace(SPARE, job="slurm-8"), False),
    ],
)
def test_mixed_launches_are_reported_everywhere(lab: Lab, second: Launch, mixed: bool) -> None:
    for node in [join(lab, "a", JOB, 2, 2), join(lab, "b", second, 2, 2)]:
        assert node.joined is not None
        assert (OTHER.script in str(node.wire.last(Notice))) == mixed
    assert bool(lab.reported("launches_mixed")) == mixed
    assert (OTHER.script in lab.status().reason) == mixed


def test_an_agent_on_the_host_of_a_participant_may_be_another_job(lab: Lab) -> None:
    nodes = [join(lab, name, JOB, 2, 2) for name in "ab"]
    trial = lab.node("a", node_id="a-2", rules=nodes[0].rules).join(launch=JOB)
    for node in nodes:
        node.leave()
    assert not its_own_job_finished(trial)


@pytest.mark.parametrize("finished", [False, True])
@pytest.mark.parametrize(
    ("launch", "size"), [(OTHER, 2), (replace(PLAIN, arguments=b"2"), 2), (PLAIN, 1), (PLAIN, 2)]
)
def test_a_leftover_spare_neither_blocks_nor_displaces_the_next_job(
    lab: Lab, launch: Launch, size: int, finished: bool
) -> None:
    for node in [join(lab, name, PLAIN, 2, 2) for name in "ab"]:
        node.leave("finished" if finished else "drained")
    spare = join(lab, "s", SPARE, 2, 2)
    rules = policy(size, size, last_call_s=2)
    nodes = [lab.node(name, rules=rules).join(launch=launch) for name in "cd"[:size]]
    assert all(node.joined for node in nodes)
    assert spare.code is (None if (launch, size) == (PLAIN, 2) else ErrorCode.POLICY_MISMATCH)


@pytest.mark.parametrize("first", [JOB, OTHER])
def test_a_spare_resumes_its_job_after_the_last_node_left(lab: Lab, first: Launch) -> None:
    join(lab, "a", first).leave("drained")
    assert (join(lab, "s", SPARE).joined is not None) == (first is JOB)


@pytest.mark.parametrize("node_id", ["a", "a2"])
@pytest.mark.parametrize("step", ["", "0"])
@pytest.mark.parametrize("killed_s_ago", [None, 0, 2])
def test_an_agent_restarted_in_the_exit_barrier_is_the_next_job_only_in_a_step(
    lab: Lab, node_id: str, killed_s_ago: int | None, step: str
) -> None:
    launch = replace(JOB, step=step)
    a, b = (join(lab, name, launch, 2, 2) for name in "ab")
    a.finish()
    if killed_s_ago is None:
        a.leave("drained")
    else:
        a.lose()
        lab.advance(killed_s_ago)
    again = lab.node("a", node_id=node_id, incarnation=2, rules=a.rules).join(launch=launch)
    b.leave()
    assert again.answer is None if step else not its_own_job_finished(again)


def test_a_mixed_world_has_no_certain_spare(lab: Lab) -> None:
    nodes = [join(lab, "a", JOB, 2, 2), join(lab, "b", OTHER, 2, 2)]
    displaced = join(lab, "c", JOB, 2, 2)
    for node in nodes:
        node.leave()
    assert not its_own_job_finished(displaced)


def test_a_lost_node_does_not_repeat_what_all_others_finished(lab: Lab) -> None:
    a, b = (join(lab, name, JOB, 2, 2) for name in "ab")
    fence = b.live_fence()
    a.leave()
    b.lose()
    lab.advance(6)
    assert not its_own_job_finished(lab.node("b", rules=b.rules).join(last=fence, launch=JOB))


@pytest.mark.parametrize("restart", ["never", "before it joins", "while it stands by"])
@pytest.mark.parametrize("kind", ["failed", "drained"])
def test_only_the_first_agent_of_a_host_is_a_certain_spare(
    lab: Lab, kind: str, restart: str
) -> None:
    a, b, c, spare = (join(lab, name, JOB, 2, 2) for name in "abcd")
    a.leave(kind)
    fence = b.join(launch=JOB).live_fence()
    trial = lab.node("a", node_id="a2", rules=a.rules)
    if restart == "while it stands by":
        trial.join(launch=JOB)
    if restart != "never":
        lab.restart()
        for node in (b, c, spare, trial):
            node.resume()
    for node in (spare, trial):
        node.join(launch=JOB)
    assert lab.status().fence == fence
    b.leave()
    c.leave()
    assert (its_own_job_finished(spare), its_own_job_finished(trial)) == (True, False)


@pytest.mark.parametrize("second", [JOB, replace(JOB, step="1"), replace(JOB, arguments=b"2")])
@pytest.mark.parametrize("host", ["c", "late"])
def test_a_repeated_launch_has_no_certain_spare(lab: Lab, second: Launch, host: str) -> None:
    for node in [join(lab, name, JOB, 2, 2) for name in "abc"]:
        node.leave()
    a, b, spare = (
        lab.node(name, node_id=f"{name}2").join(launch=second) for name in ("a", "b", host)
    )
    a.leave()
    b.leave()
    assert its_own_job_finished(spare) == (second != JOB)


def test_a_spare_that_lost_its_session_is_still_certain(lab: Lab) -> None:
    a, b, spare = (join(lab, name, JOB, 2, 2) for name in "abc")
    spare.lose()
    lab.advance(2)
    spare.hello().join(launch=JOB)
    a.leave()
    b.leave()
    assert its_own_job_finished(spare)
