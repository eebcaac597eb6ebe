"""The command `rdzv`: what it prints, and its exit codes."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from types import SimpleNamespace

import click
import pytest
from click.testing import CliRunner, Result

from rdzv.cli import commands
from rdzv.cli.common import say
from rdzv_proto import __version__
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.ports import free_port
from tests.unit.client.fake_server import FakeServer

LLAMA = msg.RunStatus(
    run="llama", phase="live", fence=msg.Fence(7, 3), policy=msg.Policy(min_nodes=2, max_nodes=2),
    members=2, participants=2, reason="2 of 2 joined",
)  # fmt: skip
BERT = msg.RunStatus(run="bert", phase="forming", members=1, reason="1 of min 2")


@pytest.fixture(autouse=True)
def _no_endpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RDZV_ENDPOINT", raising=False)


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as running:
        running.members = [
            msg.MemberStatus(node_id=f"n{i}-1", name=f"n{i}", state="participant", group_rank=i)
            for i in range(2)
        ]
        yield running


def rdzv(*arguments: str, text: str | None = None) -> Result:
    return CliRunner().invoke(commands.command, arguments, prog_name="rdzv", input=text)


def at(server: FakeServer, *arguments: str, text: str | None = None) -> Result:
    return rdzv("--server", server.address, "--timeout", "10", *arguments, text=text)


def error_line(result: Result) -> str:
    """Return the error, and check that it is a single line."""
    (line,) = result.output.splitlines()
    return line


def test_without_a_command_it_shows_the_help() -> None:
    result = rdzv("--help")
    assert result.exit_code == 0
    assert "status" in result.output
    assert "close" in result.output
    assert "RDZV_ENDPOINT" in result.output


def test_the_version_is_that_of_the_package() -> None:
    assert rdzv("--version").output == f"rdzv {__version__}\n"


def test_it_can_be_run_as_a_module() -> None:
    command = [sys.executable, "-m", "rdzv", "--version"]
    run = subprocess.run(command, capture_output=True, text=True, check=True)
    assert run.stdout == f"rdzv {__version__}\n"


def test_an_unknown_command_is_wrong_usage_and_the_nearest_one_is_named() -> None:
    result = rdzv("stauts")
    assert result.exit_code == 2
    assert "'stauts'" in result.output
    assert "'status'" in result.output


@pytest.mark.parametrize(
    "arguments",
    [
        ("--nonsense", "status"),
        ("status", "-o", "yaml"),
        ("--timeout", "0", "status"),
        ("--timeout", "soon", "status"),
        ("status", "a", "b"),
        ("close",),
    ],
)
def test_wrong_usage_exits_with_2(arguments: tuple[str, ...]) -> None:
    result = rdzv(*arguments)
    assert result.exit_code == 2
    assert "Error:" in result.output


def test_a_global_option_after_the_command_is_explained() -> None:
    result = rdzv("status", "--server", "host")
    assert result.exit_code == 2
    assert "--server goes before the command" in result.output


@pytest.mark.parametrize("where", ["::1:29500", "host:x", ":5", ","])
def test_a_wrong_endpoint_is_one_line_and_exits_with_2(where: str) -> None:
    result = rdzv("--server", where, "status")
    assert result.exit_code == 2
    assert error_line(result).startswith("rdzv: ")
    assert "endpoint" in error_line(result)


def test_an_unreachable_server_is_one_line_and_exits_with_4() -> None:
    where = f"127.0.0.1:{free_port()}"
    result = rdzv("--server", where, "--timeout", "0.2", "status")
    assert result.exit_code == 4
    assert error_line(result).startswith(f"rdzv: cannot reach rdzv-server at {where} for 0.")
    assert "Connection refused" in error_line(result)
    assert "[RDZV-E101]" in error_line(result)


def test_a_server_without_runs(server: FakeServer) -> None:
    result = at(server, "status")
    assert result.exit_code == 0
    assert result.output == f"rdzv-server {server.address} · serving · 0 runs, 0 nodes\n"


def test_a_server_without_diagnoses_or_history_still_has_a_status(server: FakeServer) -> None:
    server.runs = {"llama": LLAMA, "bert": BERT}
    server.on(msg.ShowHistory, lambda m: msg.Error(code=ErrorCode.UNSUPPORTED, message="unknown"))
    _, _, waiting, running = at(server, "status").output.splitlines()
    assert waiting == "  bert  waiting 1 s  1 node  1 of min 2"
    assert running.endswith("llama (2 nodes)")
    shown = at(server, "status", "llama", "-o", "wide").output
    assert shown.startswith("llama is RUNNING for 1 s: 2 of 2 joined.")
    assert "n1-1" in shown
    assert "bert" not in shown


def test_an_unknown_run_is_one_line_and_exits_with_3(server: FakeServer) -> None:
    server.on(
        msg.ListRuns, lambda m: msg.Error(code=ErrorCode.UNKNOWN_RUN, message="there is no run 'x'")
    )
    result = at(server, "status", "x")
    assert result.exit_code == 3
    assert error_line(result).startswith("rdzv: there is no run 'x'. ")


def test_json_output_is_one_document(server: FakeServer) -> None:
    server.runs = {"llama": LLAMA, "bert": BERT}
    result = at(server, "status", "-o", "json")
    assert result.exit_code == 0
    data = json.loads(result.output)
    assert data["server"]["address"] == server.address
    assert [run["run"] for run in data["runs"]] == ["bert", "llama"]
    assert [m["node_id"] for m in data["runs"][1]["members"]] == ["n0-1", "n1-1"]
    only = json.loads(at(server, "status", "llama", "--output", "json").output)
    assert [run["run"] for run in only["runs"]] == ["llama"]


def test_the_endpoint_may_come_from_the_environment(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RDZV_ENDPOINT", server.address)
    assert rdzv("status").exit_code == 0


def test_a_search_that_times_out_names_the_run(server: FakeServer) -> None:
    server.on(msg.ListRuns, lambda m: msg.Runs(runs=[BERT]))
    server.on(
        msg.ShowGeneration, lambda m: msg.Error(code=ErrorCode.REQUEST_TIMEOUT, message="slow")
    )
    result = at(server, "drain", "n0", "--yes")
    assert result.exit_code == 4
    assert "run 'bert' cannot be searched" in error_line(result)


def test_close_prints_a_confirmation(server: FakeServer) -> None:
    result = at(server, "close", "llama", "--yes", "--reason", "maintenance")
    assert result.exit_code == 0
    assert result.output == "run llama is closed\n"
    assert server.all(msg.CloseRun) == [msg.CloseRun(run="llama", detail="maintenance")]


def test_close_without_a_terminal_needs_yes(server: FakeServer) -> None:
    result = at(server, "close", "llama", text="y\n")
    assert result.exit_code == 2
    assert "confirm with --yes" in result.output
    assert server.peers == [], "the server is not even asked"


@pytest.mark.parametrize(("answer", "closed"), [("y", 1), ("n", 0), ("", 0)])
def test_close_asks_on_a_terminal(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, answer: str, closed: int
) -> None:
    terminal = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True), exit=sys.exit)
    monkeypatch.setattr("rdzv.cli.actions.sys", terminal)
    result = at(server, "close", "llama", text=f"{answer}\n")
    assert "End run 'llama' for all its nodes?" in result.output
    assert len(server.all(msg.CloseRun)) == closed
    assert result.exit_code == (0 if closed else 1)


def test_close_of_an_unknown_run_exits_with_3(server: FakeServer) -> None:
    server.on(
        msg.CloseRun, lambda m: msg.Error(code=ErrorCode.UNKNOWN_RUN, message="there is no run")
    )
    result = at(server, "close", "x", "--yes")
    assert result.exit_code == 3
    assert "there is no run" in error_line(result)


@pytest.mark.parametrize("reason", ["two\nlines", "x" * 1025])
def test_any_reason_for_closing_can_be_read_by_the_server(server: FakeServer, reason: str) -> None:
    assert at(server, "close", "x", "--yes", "--reason", reason).exit_code in (0, 2)


@pytest.mark.parametrize(
    "arguments",
    [
        ("barrier", "job", "b"),
        ("barrier", "job", "b", "--count", "0"),
        ("kv",),
        ("kv", "get", "job"),
        ("kv", "add", "job", "n", "much"),
        ("kv", "delete", "job"),
        ("kv", "set", "job", "k", "v", "--if-absent", "--if-revision", "3"),
    ],
)
def test_wrong_use_of_barriers_and_keys_exits_with_2(arguments: tuple[str, ...]) -> None:
    assert rdzv(*arguments).exit_code == 2


def test_a_run_is_shown_with_its_details(server: FakeServer) -> None:
    server.runs = {"llama": LLAMA}
    row = msg.BarrierStatus(name="ckpt", of="nodes", round=1, arrived=1, needed=2)
    server.inside = msg.GenerationStatus(barriers=[row])
    assert "barrier ckpt (round 1): 1 of 2 nodes" in at(server, "status", "llama").output


def test_details_are_left_out_if_the_server_is_too_old(
    server: FakeServer,
) -> None:
    server.runs = {"llama": LLAMA}
    server.on(
        msg.ShowGeneration, lambda m: msg.Error(code=ErrorCode.UNSUPPORTED, message="unknown")
    )
    result = at(server, "status", "llama")
    assert result.exit_code == 0
    assert "llama is RUNNING" in result.output


@pytest.mark.parametrize(("text", "seconds"), [("10m", 600), ("500ms", 0.5), ("1e3", 1000)])
def test_each_wait_takes_a_duration(text: str, seconds: float) -> None:
    for command, name, arguments in (
        (commands.barrier, "timeout_s", ["r", "b", "--count", "2", "--timeout", text]),
        (commands.kv_get, "wait_s", ["r", "k", "--wait", text]),
        (commands.command, "timeout", ["--timeout", text, "status"]),
    ):
        assert command.make_context("rdzv", arguments).params[name] == seconds


def test_a_terminal_without_unicode_still_tells_the_marks_apart() -> None:
    command = click.Command("say", callback=lambda: say("✓ é ✗ ≥"))
    assert CliRunner(charset="latin-1").invoke(command).output == "+ é x ?\n"


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_output_that_cannot_be_written_is_an_error_of_one_line() -> None:
    command = [sys.executable, "-m", "rdzv", "token", "new"]
    with open("/dev/full", "w") as full:
        run = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False)
    assert (run.returncode, run.stderr) == (1, "rdzv: [Errno 28] No space left on device\n")


def test_a_command_works_without_a_standard_output(server: FakeServer) -> None:
    server.values["k"], server.revisions["k"] = b"v", 1
    script = f'"$0" -m rdzv --server {server.address} kv get llama k >&-'
    done = subprocess.run(
        ["sh", "-c", script, sys.executable], capture_output=True, timeout=30, check=False
    )
    assert (done.returncode, done.stderr) == (0, b"")
