"""The screens and the JSON of `rdzv status`, for the runs of a real core."""

import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest
from click.testing import CliRunner

from rdzv.cli import commands, verdict
from rdzv_proto import messages as msg
from rdzv_proto.reasons import REASONS
from tests.kit.fleet import Fleet
from tests.unit.client.fake_server import FakeServer

Status = Callable[..., list[str]]


@pytest.fixture(scope="module")
def night() -> Fleet:
    return Fleet().night()


def status_of(server: FakeServer, *words: str) -> list[str]:
    """Return the lines, with a bar between columns."""
    words = ("--server", server.address, "--timeout", "60", "status", *words)
    result = CliRunner().invoke(commands.command, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return [re.sub("  +", " | ", line.strip()) for line in result.output.splitlines()]


@pytest.fixture
def status(night: Fleet) -> Iterator[Status]:
    with night.serve() as server:
        yield lambda *words: status_of(server, *words)


def test_the_overview_has_trouble_first_and_folds_the_rest(status: Status) -> None:
    first, *rest = status()
    assert first.endswith(" · serving · 7 runs, 169 nodes")
    assert rest == [
        "NEEDS A LOOK",
        "vit-g | stuck 6 min | 4 nodes | gpu-063 cannot reach MASTER_ADDR",
        "llama-70b | waiting 6 min | 40 of 48 nodes | missing gpu-011 … gpu-018",
        "llama-70B | waiting 6 min | 1 of 48 nodes | too few nodes have joined",
        "qwen-sft | restarting 21 s | 15 of 8:16 nodes | gpu-104 is still stopping its workers",
        "eval-3 | failed 21 min ago | gpu-077 failed with exit code 1: worker rank 4, after 2 restarts in 10 min",
        "RUNNING | 3 | llama-8b (64 nodes) · mix-2 (32 nodes) · spot-moe (12 elastic nodes)",
        "ENDED | 1 | --all shows them",
    ]
    assert (
        status("--all", "-o", "wide")[-1]
        == "tokenize | finished 8.0 h ago | all 2 nodes finished [Finished]"
    )


def test_a_run_that_does_not_start_is_explained_on_one_screen(status: Status) -> None:
    assert status("llama-70b")[:6] == [
        "llama-70b is WAITING for 6 min: 40 of 48 nodes are here. It gives up in 3 min 48 s.",
        "missing | gpu-011 … gpu-018 | (from SLURM_JOB_NODELIST)",
        "refused | gpu-011 (10.0.0.11): --nnodes=32, the run has 48 | 21 s ago (x3) [PolicyMismatch]",
        "refused | gpu-017 (10.0.0.17): no token | 21 s ago [Unauthenticated]",
        "similar | run 'llama-70B' waits too, with 1 node: is the run id right?",
        "next | starts at once when all 48 are here",
    ]
    rows = status("llama-70b", "--nodes")[-40:]
    assert rows == sorted(rows)
    assert rows[0].startswith("– | gpu-001 | waiting")


def test_a_slow_node_is_named_and_the_last_changes_come_last(status: Status) -> None:
    lines = status("qwen-sft", "--nodes")
    assert lines[0] == "qwen-sft is RESTARTING for 21 s: gpu-104 is still stopping its workers."
    assert any(line.startswith("– | gpu-104 | stopping workers | rack-12") for line in lines)
    assert lines[-2].endswith(
        "gpu-109 lost: connection gone | 15 | 1.0 s | 31 s | gpu-104 | 48 s | 80 s"
    )
    assert lines[-1].startswith("gpu-104 was the last in 4 of 4")


def test_a_forgotten_run_still_says_why_it_failed(status: Status) -> None:
    assert status("eval-3")[0].startswith(
        "eval-3 FAILED 21 min ago: gpu-077 failed with exit code 1"
    )


def test_a_drain_is_shown_with_its_operator(status: Status) -> None:
    lines = status("spot-moe", "--nodes")
    assert lines[1].startswith("drained | gpu-403 | by ana@login at 10.0.0.9 (token 5f1c")
    assert any("gpu-403 | running (drained)" in line for line in lines)


def test_an_elastic_run_pauses_and_needs_a_look_only_if_that_lasts() -> None:
    fleet = Fleet()
    nodes = fleet.job("spot", 1, 3, least=1)
    fleet.rejoin(nodes[0])
    nodes[2].leave("drained")
    with fleet.serve() as server:
        assert "NEEDS A LOOK" not in status_of(server)
        fleet.advance(3)
        assert "NEEDS A LOOK" in status_of(server)
        lines = status_of(server, "spot")
    assert lines[0] == "spot is PAUSED for 3 s: gpu-002 has not paused yet."
    assert not re.search("restart|SIGTERM", "".join(lines))


def test_of_two_nodes_with_one_name_only_the_disconnected_one_is_shown_so() -> None:
    fleet = Fleet()
    nodes = [fleet.node("host", node_id=one, run="job").join() for one in ("host-1", "host-2")]
    nodes[1].lose()
    with fleet.serve() as server:
        rows = [line for line in status_of(server, "job", "--nodes") if line.endswith("10.0.0.9")]
    assert ["disconnected" in row for row in rows] == [False, True]


def test_the_wait_for_nodes_does_not_count_as_the_start_of_workers() -> None:
    change = msg.HistoryEntry(
        number=1, event="start", at_ms=0, code="", reason="", gathered_ms=500_000
    )
    found = msg.Diagnosis(code="WorkersStarting", change=change, age_ms=505_000)
    said = verdict.judge(msg.RunStatus(run="r", phase="live", diagnosis=found))
    assert (said.state, said.since, said.group) == ("starting", "for 5 s", "running")


@pytest.mark.parametrize("phase", ["forming", "live", "ended", "closed"])
def test_any_code_has_a_verdict_even_one_from_a_newer_server(phase: str) -> None:
    diagnoses = [None, *(msg.Diagnosis(code=code) for code in (*REASONS, "Newer"))]
    runs = [msg.RunStatus(run="r", phase=phase, reason="why", diagnosis=d) for d in diagnoses]
    assert all(len(said.sentence) > 1 for _, said in verdict.by_trouble(runs))


@pytest.mark.parametrize(
    ("names", "total", "text"),
    [
        ("n1 n2", 0, "n1, n2"),
        ("n8 n9 n10 m11 x", 0, "n8 … n10, m11, x"),
        ("r1n1-ib r1n2-ib r1n3-ib r2n4-ib", 9, "r1n1-ib … r1n3-ib, r2n4-ib and 5 more"),
        ("a b c d e", 0, "a, b, c and 2 more"),
    ],
)
def test_only_consecutive_names_are_folded(names: str, total: int, text: str) -> None:
    assert verdict.fold(names.split(), total, parts_max=3) == text


def test_the_json_has_the_diagnosis_beside_the_run(status: Status) -> None:
    (run,) = json.loads("".join(status("llama-70b", "-o", "json")))["runs"]
    assert run["missing"] == [f"gpu-0{number}" for number in range(11, 19)]
    assert (run["code"], run["verdict"]["state"]) == ("TooFewNodes", "waiting")
    assert [row["count"] for row in run["refused"]] == [3, 1]


def test_it_loads_none_of_the_slow_modules(night: Fleet) -> None:
    with night.serve() as server:
        command = [
            sys.executable,
            "-X",
            "importtime",
            "-m",
            "rdzv",
            "--timeout",
            "60",
            "--server",
            server.address,
            "status",
        ]
        loaded = set(
            subprocess.run(command, capture_output=True, text=True, check=True).stderr.split()
        )
    assert "click" in loaded
    assert not loaded & {"aiohttp", "asyncio", "rdzv.nccl", "torch", "rdzv.base"}


def test_the_verdict_blames_rank_0_if_no_other_node_reaches_it() -> None:
    fleet = Fleet()
    for node in fleet.job("job", 1, 3)[1:]:
        node.ask(
            msg.MasterProbe(
                fence=node.live_fence(), master=node.assignment.master, error="timed out"
            )
        )
    with fleet.serve() as server:
        first, advice, *_ = status_of(server, "job")
    assert first.startswith("job is STUCK for 1 s: gpu-001 cannot be reached")
    assert advice.startswith("advice | On gpu-001")


def test_the_overview_flags_a_wrong_interface() -> None:
    fleet = Fleet()
    for name, address in (("a", "10.0.0.1/24"), ("b", "")):
        fleet.node(name).join(
            address=msg.Address(interfaces=[msg.Interface("nccl", "ib0", address)])
        )
    with fleet.serve() as server:
        _, heading, line = status_of(server)
    assert heading == "NEEDS A LOOK"
    assert line.endswith("NCCL_SOCKET_IFNAME matches no interface on b (ib0)")
