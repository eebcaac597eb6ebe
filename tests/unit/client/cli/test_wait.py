"""When `rdzv wait` ends, and with which exit code."""

from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from rdzv.cli import commands
from rdzv.cli.wait import Sighting, _is_older, _Watch, verdict
from rdzv.credentials import Credentials
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.lab import some
from tests.ports import free_port
from tests.unit.client.fake_server import FakeServer


def seen(phase: str, number: int = 1, kind: str = "finished", changing: bool = False) -> Sighting:
    fence, ended = msg.Fence(1, number), msg.Ended(kind=kind, reason=kind)
    return Sighting(
        1, msg.RunStatus(run="r", phase=phase, fence=fence, ended=ended, changing=changing)
    )


ABSENT, STATE_LOST = Sighting(1, None), Sighting(2, None)
AWAY = msg.Diagnosis(code="NodeDisconnected", late=["a"])
IN_DOUBT = Sighting(1, msg.RunStatus(run="r", phase="live", diagnosis=AWAY))
LOST = msg.Diagnosis(code="StateLost")
REPAIRED = [
    Sighting(2, msg.RunStatus(run="r", phase="ended", phase_age_ms=1000 * s, diagnosis=LOST), at=s)
    for s in (1, 3_600)
]
SILENT = msg.Diagnosis(code="NodeSilent")
CUT_OFF = Sighting(1, msg.RunStatus(run="r", phase="ended", diagnosis=SILENT))
CLOSED = msg.Diagnosis(code="NodeLost")
DROPPED = [
    Sighting(1, msg.RunStatus(run="r", phase="ended", phase_age_ms=age_ms, diagnosis=CLOSED))
    for age_ms in (3_000, 16_000)
]

END = msg.HistoryEntry(number=1, at_ms=0, event="end", code="Finished", reason="it finished")
YESTERDAY = msg.Diagnosis(change=END, age_ms=86_400_000)
REFUSED = Sighting(1, replace(some(DROPPED[1].status), diagnosis=msg.Diagnosis(code="NodeRefused")))
RESTORED = Sighting(1, replace(some(seen("ended").status), diagnosis=YESTERDAY), instance="new")
STOPPING = msg.Diagnosis(code="Stopping")
SAVING = Sighting(1, replace(some(seen("live", changing=True).status), diagnosis=STOPPING))
SAVER = msg.Diagnosis(code="NodeLeft", late=["a"])
LEFT_SAVING = Sighting(1, replace(some(seen("ended").status), diagnosis=SAVER))

COURSES = {
    "saves after its last node has left": ("ended", [seen("live"), LEFT_SAVING, seen("ended")], 0),
    "is queued, and the saving job is forgotten": ("live", [SAVING, ABSENT, seen("live", 2)], 0),
    "is queued behind a save": ("live", [SAVING, seen("ended", 1, "drained"), seen("live", 2)], 0),
    "returns with a mended token": ("ended", [seen("live"), REFUSED, seen("ended", 2)], 0),
    "is queued during a repair": ("live", [seen("ended"), REPAIRED[1], seen("live", 2)], 0),
    "is queued during a restore": ("live", [seen("ended", 2), RESTORED, seen("live", 3)], 0),
    "had no run before a restore": ("live", [ABSENT, RESTORED, RESTORED, seen("live", 3)], 0),
    "fits into a restart": ("live", [seen("ended"), seen("ended", 2)._replace(instance="new")], 0),
    "gathered before a repair": ("live", [seen("forming"), REPAIRED[1]], 1),
    "returns after a proxy's restart": ("ended", [DROPPED[0], seen("live", 2)], None),
    "is killed": ("ended", [seen("live"), *DROPPED], 0),
    "returns after a silence": ("ended", [seen("live"), CUT_OFF, seen("ended", 2)], 0),
    "does not return after a repair": ("ended", [seen("live"), *REPAIRED], 0),
    "nodes are not back yet": ("live", [IN_DOUBT, seen("live")], 0),
    "starts late": ("live", [ABSENT, ABSENT, seen("forming"), seen("live")], 0),
    "drain is announced": ("live", [seen("live", changing=True), seen("live", 2)], 0),
    "finishes before its drain": ("live", [seen("live", changing=True), seen("ended")], 0),
    "id was used before": ("live", [seen("ended"), seen("ended"), ABSENT, seen("live", 2)], 0),
    "never forms": ("live", [seen("ended"), seen("forming"), seen("ended")], 1),
    "finishes between two answers": ("live", [seen("ended"), seen("ended", 2)], 0),
    "fails between two answers": ("live", [ABSENT, seen("ended", 2, "failed")], 1),
    "is closed": ("live", [seen("closed")], 1),
    "is unknown": ("ended", [ABSENT], 3),
    "restarts first": ("ended", [seen("live"), seen("forming"), seen("ended", 2, "failed")], 0),
    "is forgotten at once": ("ended", [seen("live"), ABSENT], 0),
    "is younger than a snapshot": ("ended", [seen("live"), ABSENT._replace(instance="new")], None),
    "server loses its state": ("ended", [seen("live"), STATE_LOST, STATE_LOST], None),
}


@pytest.mark.parametrize(("goal", "course", "code"), COURSES.values(), ids=list(COURSES))
def test_only_the_last_answer_ends_the_wait(
    goal: str, course: list[Sighting], code: int | None
) -> None:
    verdicts = [verdict(goal, *pair) for pair in zip([None, *course], course, strict=False)]
    assert verdicts == [*[None] * (len(course) - 1), code]
    watch = _Watch("r", goal)
    assert [watch.see(one, str)[0] for one in course] == verdicts


@pytest.mark.parametrize("first", [ABSENT, seen("forming"), seen("ended", 2)])
def test_a_job_whose_last_node_is_killed_before_it_is_live_fails_the_wait(first: Sighting) -> None:
    watch = _Watch("r", "live")
    assert [watch.see(one, str)[0] for one in (first, *DROPPED)] == [None, None, 1]


@pytest.mark.parametrize(
    ("code", "last_code", "refused_ms", "waits"),
    [
        ("Abandoned", "", None, False),
        ("Abandoned", "NodeSilent", None, True),
        ("NodeLost", "NodeRefused", None, True),
        ("NodeLost", "NodeLost", 1_000, False),  # Any stranger can cause such a refusal.
        ("NodeLost", "NodeLost", 60_000, False),
        ("Finished", "", 1_000, False),
    ],
)
def test_the_last_node_gets_its_time_whatever_ended_the_job(
    code: str, last_code: str, refused_ms: int | None, waits: bool
) -> None:
    row = msg.RefusedNode(run="r", node="a", peer="", code=ErrorCode.UNAUTHENTICATED, reason="")
    refused = [] if refused_ms is None else [replace(row, age_ms=refused_ms)]
    found = msg.Diagnosis(code=code, change=replace(END, last_code=last_code), refused=refused)
    status = msg.RunStatus(run="r", phase="ended", phase_age_ms=20_000, diagnosis=found)
    assert verdict("ended", seen("forming"), Sighting(1, status)) == (None if waits else 0)


def test_an_outage_after_the_first_answer_is_waited_out() -> None:
    forming, live = (msg.Runs(runs=[msg.RunStatus(run="r", phase=p)]) for p in ("forming", "live"))
    answers: list[msg.AnyReply] = [
        forming,
        msg.Error(code=ErrorCode.SHUTTING_DOWN, message="bye"),
        live,
    ]
    with FakeServer() as server:
        server.on(msg.ListRuns, lambda _: answers.pop(0))
        result = CliRunner().invoke(commands.command, ["--server", server.address, "wait", "r"])
    assert (result.exit_code, answers) == (0, [])


@pytest.mark.parametrize(
    ("timeout", "code", "text"), [("1h", 4, "cannot reach"), ("soon", 2, "soon"), ("nan", 2, "nan")]
)
def test_a_wrong_server_or_timeout_fails_at_once(timeout: str, code: int, text: str) -> None:
    arguments = f"--server 127.0.0.1:{free_port()} --timeout 0.1 wait r --timeout {timeout}"
    result = CliRunner().invoke(commands.command, arguments)
    assert result.exit_code == code
    assert text in result.output


def test_an_end_that_the_server_cannot_store_does_not_count(server: FakeServer) -> None:
    server.runs = {"r": msg.RunStatus(run="r", phase="closed")}
    server.status = replace(server.status, read_only="the disk is full")
    line = f"--server {server.address} wait r --for ended --timeout 0"
    result = CliRunner().invoke(commands.command, line)
    assert result.exit_code == 124
    assert "the disk is full" in result.output


def test_the_end_of_an_earlier_job_in_a_restored_backup_does_not_count() -> None:
    course = [seen("live", 5), seen("ended", 2), seen("ended", 2), seen("ended", 6)]
    answers = [msg.Runs(runs=[one.status]) for one in course if one.status]
    with FakeServer() as server:
        server.on(msg.ListRuns, lambda _: answers.pop(0))
        result = CliRunner().invoke(
            commands.command, f"--server {server.address} wait r --for ended"
        )
    assert (result.exit_code, answers) == (0, [])


def test_a_wait_leaves_a_server_that_has_only_an_earlier_job() -> None:
    live, earlier, finished = (
        msg.Runs(runs=[replace(some(one.status), members=members)])
        for one, members in [(seen("live", 5), 2), (seen("ended", 2), 0), (seen("ended", 5), 0)]
    )
    stale, moved = iter([live]), iter([live])
    with FakeServer() as stray, FakeServer() as own:
        stray.on(msg.ListRuns, lambda _: next(stale, earlier))
        own.on(msg.ListRuns, lambda _: next(moved, finished))
        line = f"--server {stray.address},{own.address} wait r --for ended --timeout 30"
        assert CliRunner().invoke(commands.command, line).exit_code == 0


@pytest.mark.parametrize(("age_ms", "waits"), [(0, True), (300_000, False)])
def test_after_a_repair_the_nodes_get_time_to_show_that_their_job_runs(
    age_ms: int, waits: bool
) -> None:
    before = seen("live", 5)
    status = msg.RunStatus(run="r", phase="ended", phase_age_ms=age_ms)
    gathering = Sighting(before.epoch, msg.RunStatus(run="r", phase="forming"))
    for earlier in (before, gathering):
        assert _is_older(Sighting(before.epoch + 1, status, at=age_ms / 1000), earlier) is waits


@pytest.mark.parametrize("phase", ["ended", "closed"])
@pytest.mark.parametrize("epoch", [0, 1, 2])
@pytest.mark.parametrize("has_fence", [False, True])
def test_an_end_from_long_before_the_job_was_seen_running_is_not_its_own(
    phase: str, epoch: int, has_fence: bool
) -> None:
    status = msg.RunStatus(
        run="r",
        phase=phase,
        fence=msg.Fence(epoch, 2) if has_fence else None,
        diagnosis=YESTERDAY,
    )
    assert _is_older(Sighting(epoch, status, instance="next", at=10), seen("live", 5))


@pytest.mark.parametrize(("age_ms", "older"), [(20_000, True), (1_000, False)])
def test_a_close_on_a_restored_backup_counts_if_it_is_new(age_ms: int, older: bool) -> None:
    status = replace(some(seen("closed", 2).status), phase_age_ms=age_ms)
    assert _is_older(Sighting(1, status, instance="next", at=10), seen("live", 5)) is older


def test_the_close_of_a_restored_earlier_job_ends_the_wait(server: FakeServer) -> None:
    course = [
        (seen("live", 5), None),
        (seen("ended", 2), YESTERDAY),
        (seen("closed", 2), replace(YESTERDAY, age_ms=0)),
    ]
    answers = [msg.Runs(runs=[replace(some(one.status), diagnosis=why)]) for one, why in course]
    server.on(msg.ListRuns, lambda _: answers.pop(0) if answers[1:] else answers[0])
    line = f"--server {server.address} wait r --for ended --timeout 30"
    assert CliRunner().invoke(commands.command, line).exit_code == 0
    assert len(answers) == 1


def test_a_timeout_says_why_an_end_does_not_count_yet(server: FakeServer) -> None:
    server.runs = {"r": some(CUT_OFF.status)}
    line = f"--server {server.address} wait r --for ended --timeout 0"
    result = CliRunner().invoke(commands.command, line)
    assert (result.exit_code, "a node may still come back" in result.output) == (124, True)


def test_a_failure_is_named_as_the_status_names_it(server: FakeServer) -> None:
    change = msg.HistoryEntry(number=1, at_ms=0, event="end", code="NodeFailed", reason="b failed")
    found = msg.Diagnosis(code="NodeFailed", change=change)
    server.runs = {"r": msg.RunStatus(run="r", phase="ended", reason="b rejoined", diagnosis=found)}
    result = CliRunner().invoke(commands.command, f"--server {server.address} wait r --for ended")
    assert (result.exit_code, result.output) == (0, "run r has failed: b failed\n")


@pytest.mark.parametrize("age_ms", [0, 300_000])
def test_a_repair_does_not_end_the_wait_for_a_job_that_has_not_begun(age_ms: int) -> None:
    status = msg.RunStatus(run="r", phase="ended", phase_age_ms=age_ms)
    assert _is_older(Sighting(ABSENT.epoch + 1, status), ABSENT)
    assert not _is_older(Sighting(ABSENT.epoch, status), ABSENT)


def test_a_repair_ends_the_wait_for_a_job_whose_end_the_failing_server_had_shown() -> None:
    status = msg.RunStatus(run="r", phase="ended", phase_age_ms=300_000)
    assert not _is_older(Sighting(ABSENT.epoch + 1, status), ABSENT._replace(unstored=True))


@pytest.mark.parametrize(("age_ms", "older"), [(86_400_000, True), (1_000, False)])
def test_the_history_of_a_restored_etcd_may_have_an_earlier_job(age_ms: int, older: bool) -> None:
    status, before = msg.RunStatus(run="r", phase="ended", phase_age_ms=age_ms), seen("live")
    assert _is_older(Sighting(before.epoch, status, instance="next"), before) is older


def test_the_wait_for_a_lost_run_ends_when_no_node_can_come_back(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    live, gone = (
        [msg.RunStatus(run="r", phase="live")],
        msg.Error(code=ErrorCode.UNKNOWN_RUN, message="no such run"),
    )
    server.on(msg.ListRuns, lambda _: msg.Runs(runs=[live.pop()]) if live else gone)
    monkeypatch.setattr("rdzv.cli.wait.verdict", lambda *_: None)
    monkeypatch.setattr("rdzv.cli.wait.ABSENT_S_MAX", 0)
    result = CliRunner().invoke(commands.command, f"--server {server.address} wait r --for ended")
    assert (result.exit_code, "no node came back" in result.output) == (3, True)


def test_an_earlier_job_does_not_prolong_the_wait_for_a_lost_one(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    live, earlier = [some(seen("live", 5).status)], some(seen("ended", 2).status)
    server.on(msg.ListRuns, lambda _: msg.Runs(runs=[live.pop() if live else earlier]))
    monkeypatch.setattr("rdzv.cli.wait.ABSENT_S_MAX", 0)
    line = f"--server {server.address} wait r --for ended --timeout 30"
    result = CliRunner().invoke(commands.command, line)
    assert (result.exit_code, "no node came back" in result.output) == (3, True)


def test_a_refusal_of_the_token_is_final_only_at_the_start(server: FakeServer) -> None:
    forming, live = (msg.Runs(runs=[msg.RunStatus(run="r", phase=p)]) for p in ("forming", "live"))
    refusal = msg.Error(code=ErrorCode.UNAUTHENTICATED, message="a wrong token")
    answers: list[msg.AnyReply] = [refusal, forming, refusal, live]
    server.on(msg.ListRuns, lambda _: answers.pop(0))
    arguments = f"--server {server.address} wait r"
    first, second = (CliRunner().invoke(commands.command, arguments) for _ in range(2))
    assert (first.exit_code, second.exit_code) == (1, 0)
    assert "a wrong token; trying again" in second.output


def test_an_outage_does_not_use_up_the_time_in_which_nodes_may_come_back(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    live, earlier, ended = (
        msg.Runs(runs=[some(one.status)])
        for one in (seen("live", 5), seen("ended", 2), seen("ended", 6))
    )
    outage = msg.Error(code=ErrorCode.SHUTTING_DOWN, message="bye")
    answers: list[msg.AnyReply] = [live, earlier, outage, earlier, ended]
    server.on(msg.ListRuns, lambda _: answers.pop(0))
    monkeypatch.setattr("rdzv.cli.wait.ABSENT_S_MAX", 0)
    result = CliRunner().invoke(commands.command, f"--server {server.address} wait r --for ended")
    assert (result.exit_code, answers) == (0, [])


def test_a_run_that_only_had_keys_is_not_lost_while_its_job_is_queued(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone = msg.Error(code=ErrorCode.UNKNOWN_RUN, message="no such run")
    idle, ended = (msg.Runs(runs=[some(seen(phase).status)]) for phase in ("idle", "ended"))
    answers: list[msg.AnyReply] = [idle, gone, gone, gone, ended]
    server.on(msg.ListRuns, lambda _: answers.pop(0))
    monkeypatch.setattr("rdzv.cli.wait.ABSENT_S_MAX", 0)
    result = CliRunner().invoke(commands.command, f"--server {server.address} wait r --for ended")
    assert (result.exit_code, answers) == (0, [])


def test_a_token_file_may_be_empty_for_a_moment_during_an_outage(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    forming, live = (msg.Runs(runs=[msg.RunStatus(run="r", phase=p)]) for p in ("forming", "live"))
    answers: list[msg.AnyReply] = [
        forming,
        msg.Error(code=ErrorCode.SHUTTING_DOWN, message="bye"),
        live,
    ]
    server.on(msg.ListRuns, lambda _: answers.pop(0))
    monkeypatch.setattr(Credentials, "tokens", Mock(side_effect=[[], ValueError("0 tokens"), []]))
    result = CliRunner().invoke(commands.command, f"--server {server.address} wait r")
    assert (result.exit_code, answers) == (0, [])
    assert "0 tokens; trying again" in result.output
