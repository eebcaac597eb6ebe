"""Short forms of both campaigns, and tests of the harness, whose bugs could hide real ones."""

import json
import random
import re
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.chaos import rig
from tests.chaos.board import NOWHERE, Board, Place
from tests.chaos.crew import Crew, Member
from tests.chaos.gate import Gate
from tests.chaos.meter import Meter
from tests.chaos.recorder import Recorder, merged
from tests.kit.gauges import percentile
from tests.kit.processes import execute
from tests.sim.check.entries import entry
from tests.sim.check.judge import judge

RUN_S = 110.0
"""This allows for 45 s of faults, the setup and the checks."""


def _run(*arguments: str) -> str:
    """Run a campaign that must succeed, and return its output."""
    done = execute(sys.executable, "-m", "tests.chaos", *arguments, timeout_s=RUN_S)
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr[-3000:]
    return done.stdout


@pytest.mark.slow
@pytest.mark.root
def test_histories_are_correct_after_thirty_faults() -> None:
    missing = rig.missing()
    if missing is not None:
        pytest.skip(missing)
    output = _run(
        "--faults", "30", "--minutes", "0.75", "--clients", "16", "--no-agents", "--any-speed",
        "--states", "sqlite", "memory",
    )  # fmt: skip
    assert "0 keys undecided, 0 violations, 0 stuck, 0 troubles" in output
    counted = re.search(r"(\d+) faults in .* (\d+) operations", output)
    assert counted is not None
    assert int(counted[1]) > 5
    assert int(counted[2]) > 100


@pytest.mark.alone
def test_s32_no_session_expires_because_the_server_was_paused() -> None:
    output = _run("--stalls", "24")
    assert "24 stalls, 0 false expiries" in output


def test_an_operation_without_an_end_has_an_unknown_outcome(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path / "c.ops", "c", "r")
    first = recorder.begin("put", "k", {"value": "a"}, epoch=1)
    recorder.end(first, True, {"revision": 4})
    second = recorder.begin("id", "dp", {}, epoch=1, generation=2, rank=0, world=3)
    recorder.note(second, {"minted": "f"})
    done, cut = merged([tmp_path / "c.ops"])
    assert (done["ok"], done["result"], done["epoch"]) == (True, {"revision": 4}, 1)
    assert done["end_s"] >= done["start_s"]
    assert (cut["ok"], cut["end_s"], cut["args"]) == (None, None, {"minted": "f"})


def test_an_incomplete_line_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "c.ops"
    recorder = Recorder(path, "c", "r")
    recorder.end(recorder.begin("get", "k", {}, epoch=1), True, {"value": None})
    path.write_bytes(path.read_bytes()[:-7])
    (only,) = merged([path])
    assert only["end_s"] is None


def test_s29_a_request_without_a_connection_may_reach_a_later_server(
    tmp_path: Path,
) -> None:
    recorder = Recorder(tmp_path / "c.ops", "c", "r")
    recorder.begin("put", "k", {"value": "a"}, epoch=1, connected=False)
    recorder.begin("put", "k", {"value": "b"}, epoch=1, connected=True)
    recorder.end(recorder.begin("get", "k", {}, epoch=2), True, {"value": "a"})
    rows = list(merged([tmp_path / "c.ops"]))
    assert [(row["args"].get("value"), row["epoch"]) for row in rows] == [
        ("a", 1), ("a", 2), ("b", 1), (None, 2),
    ]  # fmt: skip
    assert all("connected" not in json.dumps(row) for row in rows)


@pytest.mark.parametrize(
    ("owner", "seen", "is_right"),
    [(0, "aa", True), (1, "--", True), (0, "--", False), (1, "aa", False), (1, "a-", False)],
)
def test_a_job_that_follows_a_killed_one_finds_all_its_keys_or_none(
    tmp_path: Path, owner: int, seen: str, is_right: bool
) -> None:
    killed, new = (Recorder(tmp_path / f"{job}.ops", f"c{job}", "r", job) for job in (0, 1))
    killed.owner(0, epoch=1)
    new.owner(owner, epoch=1)
    for revision, (key, value) in enumerate(zip("xy", seen, strict=True), 1):
        killed.end(killed.begin("put", key, {"value": "a"}, epoch=1), True, {"revision": revision})
        new.end(new.begin("get", key, {}, epoch=1), True, {"value": value.strip("-") or None})
    verdict = judge([entry(row) for row in merged(tmp_path.glob("*.ops"))])
    assert (not verdict.violations) == is_right


def test_a_slot_is_not_read_during_a_write(tmp_path: Path) -> None:
    board = Board(tmp_path / "board", 3)
    there = Place(7, 2, 1, 4, 10.5, 11.5)
    Board(tmp_path / "board").write(1, there)
    assert [board.read(slot) for slot in range(3)] == [NOWHERE, there, NOWHERE]
    with open(tmp_path / "board", "r+b") as file:  # Act like a process that is killed in a write.
        file.seek(64)
        file.write(bytes([3]))
    assert board.read(1) == NOWHERE


@pytest.fixture
def crew(tmp_path: Path) -> Iterator[Crew]:
    """Provide a crew of four members without processes."""
    path = tmp_path / "board"
    made = Crew(
        run="r", number=1, size=4, min_nodes=2, lease_s=2.0, first_slot=0, rng=random.Random(1),
        folder=tmp_path, board=Board(path, 8), board_path=path, spawn=None,  # type: ignore[arg-type]
        server_pid=lambda: 0, remembers=True,
    )  # fmt: skip
    made.members = [Member(f"m{n}", n, n, f"127.1.1.{n + 1}", f"m{n}") for n in range(4)]
    yield made
    made.board.close()


def test_a_run_has_recovered_when_all_healthy_members_pass_one_barrier(
    crew: Crew,
) -> None:
    for slot in range(4):
        crew.board.write(slot, Place(1, 5, slot, 4, 10.0 + slot / 10, 12.0 + slot))
    assert crew.together(9.0) == 15.0
    assert crew.together(10.2) is None, "two members arrived before that time"
    crew.board.write(0, Place(1, 6, 0, 3, 20.0, 21.0))
    assert crew.together(9.0) is None, "one member is in another generation"
    crew.members[0].healthy = False
    assert crew.together(9.0) == 15.0
    for member in crew.members[:3]:
        member.healthy = False
    assert crew.together(9.0) is None, "fewer than the minimum"


def test_a_recovery_is_timed_unless_faults_overlap(crew: Crew) -> None:
    meter = Meter(threading.Event(), 10)
    for slot in range(4):
        crew.board.write(slot, Place(1, 5, slot, 4, 10.0, 12.5))
    meter.measure([crew], 10.0, "loss", "a test")
    assert meter.times["loss"] == [2.5]
    assert meter.net_times["loss"] == [2.5]
    assert meter.slowest["loss"] == [(2.5, "a test of r (0.00 s held up)")]
    assert percentile(meter.times["loss"], 99) == 2.5
    assert percentile(meter.times["return"], 99) == 0.0
    with meter.on_top():
        meter.measure([crew], 10.0, "loss", "another")
    assert (meter.times["loss"], meter.untimed) == ([2.5], 1)


def test_a_server_fault_waits_for_the_faults_of_runs() -> None:
    gate = Gate(threading.Event())
    done = threading.Event()

    def alone() -> None:
        with gate.alone():
            done.set()

    with gate.shared():
        thread = threading.Thread(target=alone)
        thread.start()
        assert not done.wait(0.2)
    assert done.wait(10)
    thread.join(10)
