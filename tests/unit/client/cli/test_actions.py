"""How `rdzv drain` and `rdzv undrain` find their runs and ask for confirmation."""

import contextlib
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from click.testing import CliRunner, Result

from rdzv.cli import actions, commands
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.unit.client.fake_server import FakeServer

HOSTS = {"bert": ["a", "b"], "llama": ["b", "c"], "qwen": ["d"]}
FINE = msg.Acted(effect="all is well")


@pytest.fixture
def server() -> Iterator[FakeServer]:
    def members(ask: msg.Members) -> msg.MemberPage:
        rows = [msg.MemberStatus(node_id=f"{n}-1", name=n, state="") for n in HOSTS[ask.run]]
        return msg.MemberPage(members=rows, total=len(rows))

    with FakeServer() as running:
        running.runs = {run: msg.RunStatus(run=run, phase="live") for run in HOSTS}
        running.on(msg.Members, members)
        running.on(msg.Drain, lambda _: FINE)
        running.on(msg.Undrain, lambda _: FINE)
        yield running


def rdzv(server: FakeServer, line: str, text: str = "") -> Result:
    return CliRunner().invoke(commands.command, f"--server {server.address} {line}", input=text)


def drained(server: FakeServer) -> dict[str, list[str]]:
    return {ask.run: ask.nodes for ask in server.all(msg.Drain) if not ask.dry_run}


def test_without_a_run_each_run_gets_its_own_nodes(server: FakeServer) -> None:
    assert rdzv(server, "drain b c-1 --yes").exit_code == 0
    assert drained(server) == {"bert": ["b"], "llama": ["b", "c-1"]}


@pytest.mark.parametrize("refusing", ["", "bert"])
def test_all_runs_are_drained_although_the_output_is_a_closed_pipe(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, refusing: str
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise BrokenPipeError

    refusal = msg.Error(code=ErrorCode.DRAIN_REFUSED, message="too few")
    server.on(msg.Drain, lambda ask: refusal if ask.run == refusing else FINE)
    monkeypatch.setattr("rdzv.cli.actions.say", fail)
    with contextlib.suppress(BrokenPipeError):
        rdzv(server, "drain b --yes")
    assert drained(server) == {run: ["b"] for run in ("bert", "llama") if run != refusing}


def test_a_drained_host_is_found_while_it_is_down(server: FakeServer) -> None:
    server.inside = msg.GenerationStatus(drains=[msg.DrainStatus(node="down", by="ada")])
    assert "run bert: all is well" in rdzv(server, "undrain down --yes").output


def test_a_run_that_refuses_is_named_and_holds_up_no_other(server: FakeServer) -> None:
    refusal = msg.Error(code=ErrorCode.DRAIN_REFUSED, message="too few")
    server.on(msg.Drain, lambda ask: refusal if ask.run == "bert" else FINE)
    result = rdzv(server, "drain b --yes")
    assert (result.exit_code, drained(server)) == (1, {"llama": ["b"]})
    assert "run bert refuses: too few" in result.output
    assert "1 of 2 runs refused the drain: bert" in result.output


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("drain a typo --yes", 1, "no run has typo, so nothing was changed"),
        ("drain a --run '' --yes", 2, "run id must have"),
        ("drain a", 2, "confirm with --yes"),
        ("undrain a", 2, "confirm with --yes"),
        ("close bert --undo", 2, "confirm with --yes"),
    ],
)
def test_a_mistake_changes_nothing(server: FakeServer, line: str, code: int, text: str) -> None:
    result = rdzv(server, line, "y\n")
    assert (result.exit_code, drained(server)) == (code, {})
    assert text in result.output


@pytest.mark.parametrize("answer", ["y", "n", ""])
def test_a_terminal_shows_the_effect_and_asks(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, answer: str
) -> None:
    monkeypatch.setattr(actions, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))
    result = rdzv(server, "drain a --now", f"{answer}\n")
    assert result.output.startswith("If you drain a in run bert, all is well.\nContinue?")
    assert (result.exit_code, drained(server)) == (
        (0, {"bert": ["a"]}) if answer == "y" else (1, {})
    )


@pytest.mark.parametrize("name", ["b", "b.cluster", "b.cluster.org"])
def test_a_host_is_found_with_and_without_its_domain(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setitem(HOSTS, "llama", ["b.cluster"])
    rdzv(server, f"drain {name} --yes")
    assert drained(server) == {"bert": [name], "llama": [name]}


def test_a_short_name_of_two_hosts_drains_neither(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(HOSTS, "bert", ["b.east"])
    monkeypatch.setitem(HOSTS, "llama", ["b.west"])
    result = rdzv(server, "drain b --yes")
    assert (result.exit_code, drained(server)) == (1, {})
    assert "b.east or b.west" in result.output


@pytest.mark.parametrize(("name", "changed"), [("b", {"bert": ["b"], "llama": ["b"]}), ("e", {})])
def test_a_run_with_similar_host_names_holds_up_no_other(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, name: str, changed: dict[str, list[str]]
) -> None:
    monkeypatch.setitem(HOSTS, "qwen", [f"{name}.x", f"{name}.y"])
    result = rdzv(server, f"drain {name} --yes")
    assert (result.exit_code, drained(server)) == (1, changed)
    assert f"{name}.x or {name}.y, so it is left as it is in run qwen" in result.output


def test_a_long_list_of_similar_hosts_is_shortened(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(HOSTS, "qwen", [f"e.{a}{b}" for a in "vwxyz" for b in "vwxyz"])
    assert "e.xw and 13 more, so it is left" in rdzv(server, "drain e --yes").output


def test_each_unclear_name_is_shown_and_the_clear_ones_are_drained(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(HOSTS, "qwen", ["e.x", "e.y", "f.x", "f.y"])
    result = rdzv(server, "drain e a f --yes")
    assert (result.exit_code, drained(server)) == (1, {"bert": ["a"]})
    assert result.output.count("left as it is in run qwen") == 2
