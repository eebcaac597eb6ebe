"""Fixtures of the end-to-end tests: everything a test starts is ended, and its logs are read."""

import os
import shutil
import tempfile
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import pytest

from tests import leftovers
from tests.kit import leaks
from tests.kit.agents import Launcher
from tests.kit.cluster import Cluster
from tests.kit.leaks import Search


@pytest.fixture(scope="session", autouse=True)
def no_leaks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """After all tests: no file that they left holds a secret that any of their processes had."""
    if leaks.VARIABLE in os.environ:  # Each folder that imports this fixture has its own copy.
        yield
        return
    with tempfile.TemporaryDirectory(prefix="rdzv-noted-") as folder:
        path = os.path.join(folder, "secrets")
        Path(path).touch()
        os.environ[leaks.VARIABLE] = path
        yield
        del os.environ[leaks.VARIABLE]
        found = list(Search(leaks.noted(path)).files(tmp_path_factory.getbasetemp()))
    assert not found, "secrets in files"


@pytest.fixture(scope="session")
def launcher_once(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[], Launcher]]:
    """The process that has imported torch, started when the first test needs it."""
    started: list[Launcher] = []

    def get() -> Launcher:
        if not started:
            pytest.importorskip("torch")
            with leftovers.shared():
                started.append(Launcher(tmp_path_factory.mktemp("launcher")))
        return started[0]

    yield get
    for launcher in started:
        launcher.close()


@pytest.fixture
def cluster(
    tmp_path: Path, launcher_once: Callable[[], Launcher], request: pytest.FixtureRequest
) -> Iterator[Cluster]:
    """Start servers, nodes and agents with it; all of them are ended after the test."""
    made = Cluster(tmp_path, launcher_once, bool(request.config.getoption("--full")))
    try:
        yield made
    finally:
        made.end()
    made.check_logs()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """A test that fails shows the logs of all its processes: the one that it waited for is seldom
    the one that began it."""
    report = yield
    made = getattr(item, "funcargs", {}).get("cluster")
    if report.failed and isinstance(made, Cluster):
        report.sections.extend(made.logs())
    return report


def need_root(*tools: str) -> None:
    """Skip by name what needs root, namespaces or a tool that is not here."""
    if os.geteuid() != 0:
        pytest.skip("needs root (namespaces)")
    for tool in tools:
        if shutil.which(tool) is None:
            pytest.skip(f"needs root and {tool}, which is not installed")
