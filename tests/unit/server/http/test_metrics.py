"""The page that Prometheus reads."""

import asyncio
import re
import shutil
import subprocess
import threading
import time
from collections import Counter
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from rdzv_proto import messages
from rdzv_server import core
from rdzv_server.core.state.runs import Run
from rdzv_server.core.state.tables import Totals
from rdzv_server.health import CommitStats
from rdzv_server.http import metrics
from rdzv_server.http.metrics import ENDS, OTHER, RUNS_NAMED_MAX, Metrics, render
from tests.lab import EPOCH, Lab, policy
from tests.unit.server.http.kit import metrics_of
from tests.unit.server.net.waiting import pause, until

LABELS = {
    "version", "instance_id", "storage", "state", "phase", "kind", "event", "flag", "outcome", "le",
    "run",
}  # fmt: skip
"""All labels (T18). None names a node, a key or a secret."""


def full() -> Metrics:
    """Return metrics in which every family appears."""
    lab = Lab()
    lab.world("a", "b", rules=policy(2, 2), run="llama")
    lab.node("c", run="llama", rules=policy(2, 2)).join()
    lab.node("d", run="forming", rules=policy(2, 2)).join()
    lab.advance(1)
    lab.stall(3)
    tables = lab.core.tables
    tables.runs["forming"].id = 'a"b\\c'
    tables.runs["empty"] = Run("empty", 0)
    tables.denied, tables.totals = 7, Totals(5, Counter(lost=2, made_up=3, another=4), 11, 12)
    made = metrics_of(lab, metrics_runs=True)
    made.event_counts, made.requests = {"slow_reader": 4, "made_up": 9}, lambda: 41
    made.commits = CommitStats(failures=3)
    made.damaged = lambda: True
    made.expiries = lambda: {"tls-cert": 1e9}
    made.commits.latency.observe(0.003)
    return made


def values(page: bytes) -> dict[str, float]:
    """Samples by name and labels, as they are written."""
    lines = [line for line in page.decode().splitlines() if not line.startswith("#")]
    return {name: float(value) for name, value in (line.rsplit(" ", 1) for line in lines)}


def test_promtool_accepts_the_page() -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("needs promtool, which is not installed (Debian package prometheus)")
    ran = subprocess.run(
        (promtool, "check", "metrics"),
        check=False,
        input=render(full().collect()),
        capture_output=True,
    )
    assert (ran.stdout + ran.stderr).decode() == ""
    assert ran.returncode == 0


def test_every_family_has_a_help_text_and_its_unit_in_its_name() -> None:
    for family in text_string_to_metric_families(render(full().collect()).decode()):
        assert family.documentation.endswith("."), family.name
        assert re.match("(rdzv|process)_[a-z_]+$", family.name), family.name
        assert not re.search("_(ms|s|count|kib)$", family.name), family.name
        if family.type == "histogram":
            assert family.name.endswith("_seconds")
    page = render(full().collect()).decode()
    assert len(re.findall("^# HELP ", page, re.MULTILINE)) == len(
        re.findall("^# TYPE ", page, re.MULTILINE)
    )


def test_t18_no_label_is_a_node_a_key_or_a_secret_and_only_the_runs_can_be_named() -> None:
    lab = Lab()
    lab.world("node-of-alice", "node-of-bob", rules=policy(2, 2), run="secret-project")
    page = render(metrics_of(lab).collect()).decode()
    assert "secret-project" not in page
    assert "alice" not in page
    assert "run=" not in page
    families = text_string_to_metric_families(render(full().collect()).decode())
    assert {label for f in families for s in f.samples for label in s.labels} <= LABELS


def test_t18_a_server_with_thousands_of_nodes_shows_as_many_series_as_an_empty_one() -> None:
    lab = Lab()
    for number in range(20):
        lab.world("a", "b", rules=policy(2, 2), run=f"run-{number}")
    assert len(values(render(metrics_of(lab).collect()))) == len(
        values(render(metrics_of().collect()))
    )


@pytest.mark.parametrize("insecure", [False, True])
def test_t1_insecure_mode_is_a_metric(insecure: bool) -> None:
    assert (
        values(render(metrics_of(insecure_no_auth=insecure).collect()))["rdzv_insecure"] == insecure
    )


def test_the_state_is_one_of_all_states() -> None:
    found = values(render(metrics_of().collect()))
    states = {name: value for name, value in found.items() if name.startswith("rdzv_state")}
    assert states.pop('rdzv_state{state="serving"}') == 1
    assert len(states) == 4
    assert not any(states.values())


def test_each_number_comes_from_its_source() -> None:
    found = values(render(full().collect()))
    expected = {
        "requests_total": 41,
        "connections_limit": 1000,
        "epoch": EPOCH,
        "sessions": 4,
        "members": 4,
        "participants": 2,
        "standbys": 1,
        "stalls_total": 1,
        "auth_denied_total": 7,
        "generations_formed_total": 5,
        'generations_ended_total{kind="lost"}': 2,
        'generations_ended_total{kind="other"}': 7,
        'barrier_rounds_total{outcome="released"}': 11,
        'barrier_rounds_total{outcome="failed"}': 12,
        'refused_total{event="slow_reader"}': 4,
        'refused_total{event="half_frame"}': 0,
        'commit_seconds_bucket{le="0.005"}': 1,
        'commit_seconds_bucket{le="0.0025"}': 0,
        "commit_failures_total": 3,
        "storage_damaged": 1,
        'run_standbys{run="llama"}': 1,
        'run_members{run="a\\"b\\\\c"}': 1,
    }
    for phase in ("forming", "last_call", "live", "ended", "closed", "idle"):
        expected[f'runs{{phase="{phase}"}}'] = phase in ("forming", "live", "idle")
    assert {name: found[f"rdzv_{name}"] for name in expected} == expected
    assert 2.5 < found["rdzv_stalled_seconds_total"] <= 3
    assert found["rdzv_uptime_seconds"] > 3.9
    assert found["process_resident_memory_bytes"] > 1e6
    assert not [name for name in found if "made_up" in name or "empty" in name]
    assert b"rdzv_commit" not in render(metrics_of().collect())


@pytest.mark.parametrize(("first", "others"), [("first", 5), (OTHER, 6)])
def test_t18_runs_above_the_limit_share_one_series(first: str, others: int) -> None:
    lab = Lab()
    lab.node("a", run=first, rules=policy(2, 2)).join()
    runs = lab.core.tables.runs
    runs |= {f"r{n}": replace(runs[first], id=f"r{n}") for n in range(RUNS_NAMED_MAX + 4)}
    page = render(metrics_of(lab, metrics_runs=True).collect())
    assert page.count(b"rdzv_run_members{") == RUNS_NAMED_MAX + (first != OTHER)
    assert values(page)['rdzv_run_members{run="other"}'] == others


def test_the_kinds_are_those_that_the_protocol_names_for_the_server() -> None:
    text = Path(messages.__file__).read_text()
    told = text.partition("kind: OptionalName")[2].partition("and on the client side")[0]
    assert {word for word in ENDS if f"`{word}`" in told} == set(ENDS)
    assert told.count("`") == 2 * len(ENDS)


def test_every_kind_of_ending_has_its_own_series() -> None:
    (folder,) = core.__path__
    sources = [path.read_text() for path in Path(folder).rglob("*.py")]
    kinds = {kind for text in sources for kind in re.findall(r'kind="(\w+)"', text)}
    assert kinds
    assert kinds <= set(ENDS)


async def test_callers_share_one_page_from_another_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    threads: list[int] = []
    monkeypatch.setattr(metrics, "CACHE_S", 100)
    monkeypatch.setattr(metrics, "render", lambda _: 1 / 0)
    with closing(metrics_of()) as made:
        with pytest.raises(ZeroDivisionError):
            await made.page()  # a failure is not cached
        monkeypatch.setattr(metrics, "render", lambda _: threads.append(threading.get_ident()))
        first, *others = [asyncio.create_task(made.page()) for _ in range(50)]
        await asyncio.wait([first], timeout=0)
        first.cancel()
        await asyncio.gather(*others)
        assert len(threads) == 1
        monkeypatch.setattr(metrics, "CACHE_S", 0)
        await made.page()
    assert len(threads) == 2
    assert threading.get_ident() not in threads


async def test_loop_lag_is_measured_until_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics, "LAG_INTERVAL_S", 0.01)
    with closing(metrics_of()) as made:
        made.start()
        earlier = made.collect()
        time.sleep(0.1)  # this blocks the loop
        await until(lambda: sum(made.lag.counts) > 1)
    count = sum(made.lag.counts)
    await pause(0.03)
    assert sum(made.lag.counts) == count
    assert 0.08 < made.lag.sum_s < 5
    assert values(render(earlier))["rdzv_loop_lag_seconds_count"] == 0
