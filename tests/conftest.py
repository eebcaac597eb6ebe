"""Options and fixtures of all tests."""

import asyncio
import contextlib
import functools
import importlib.util
import os
import shutil
import signal
import tempfile
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import pytest
import uvloop
from hypothesis import HealthCheck, settings

from rdzv.torch.schedulers import SCHEDULERS
from tests import leftovers
from tests.kit import leaks, netns
from tests.kit.cluster import Cluster
from tests.kit.processes import ForkServer, marked

collect_ignore = ["launchers"]
"""These tests need their own environment. `make launchers-test` runs them."""

SETTINGS = (
    "RDZV_", "PET_", "TORCHELASTIC_", "MASTER_", "RANK", "LOCAL_RANK", "WORLD_SIZE",
    "SLURM", "FLUX_", "PBS_", "LSB_", "VC_", "JOB_COMPLETION_INDEX",
    "NOTIFY_SOCKET", "WATCHDOG_", "STATE_DIRECTORY", "CREDENTIALS_DIRECTORY",
    *(name for one in SCHEDULERS for name in (one.variable, *one.qualifiers, *one.steps)),
)  # fmt: skip
"""Variables with these prefixes steer rdzv or torchrun, so tests must not inherit them."""


# A loaded machine must not fail a property for being slow.
settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--full", action="store_true", help="play every scenario in its full length (make e2e)"
    )


def pytest_configure() -> None:
    """Make the tests independent of the job, service or shell that started them."""
    for name in [name for name in os.environ if name.startswith(SETTINGS)]:
        if name != "RDZV_NCCL_LIB":  # It chooses the library to test with.
            del os.environ[name]
    # Servers open no HTTP port and use no real state folder unless a test asks for that.
    os.environ["RDZV_HTTP_PORT"] = "off"
    os.environ["XDG_STATE_HOME"] = tempfile.mkdtemp(prefix="rdzv-state-")
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_unconfigure() -> None:
    shutil.rmtree(os.environ["XDG_STATE_HOME"], ignore_errors=True)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("--full"):
        for item in items:
            if item.get_closest_marker("full"):
                item.add_marker(pytest.mark.skip(reason="full length only: make e2e"))


def pytest_asyncio_loop_factories() -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Every async test runs on both loops that the server can run on."""
    return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


@pytest.fixture(scope="session", autouse=True)
def first_uses(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Initialize libraries now, so that the first test is not blamed for what they keep open."""
    tmp_path_factory.getbasetemp()  # Some tests move the temporary folder.
    # Each copy of libuv opens one pipe for the life of the process.
    uvloop.new_event_loop().close()
    if any(item.get_closest_marker("torch") for item in request.session.items):
        with contextlib.suppress(ImportError):
            from torch.distributed import TCPStore

            TCPStore("127.0.0.1", 0, is_master=True)


@pytest.fixture(autouse=True)
def nothing_is_left() -> Iterator[None]:
    """No test leaves a thread, a process, an open file or a variable to the next one."""
    before = leftovers.snapshot()
    yield
    left = leftovers.left_since(before)
    assert not left, f"this test left behind: {left}"


@pytest.fixture(scope="session")
def torchrun(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[], ForkServer]]:
    """Provide the fork server for agents. It starts when the first test needs it."""

    @functools.cache
    def start() -> ForkServer:
        if importlib.util.find_spec("torch") is None:
            pytest.skip("needs torch")
        with leftovers.shared():
            server = ForkServer(tmp_path_factory.mktemp("torchrun"), "torchrun")
        stack.callback(server.kill)
        return server

    with contextlib.ExitStack() as stack:
        yield start


@pytest.fixture
def cluster(
    tmp_path: Path, torchrun: Callable[[], ForkServer], request: pytest.FixtureRequest
) -> Iterator[Cluster]:
    """Start processes on a private network. Afterwards, look for internal errors and leaks."""
    with netns.private_network(), leaks.noting() as search:
        with Cluster(tmp_path, torchrun, request.config.getoption("--full")) as made:
            yield made
            assert not list(search().processes(marked(made.marker))), "a process shows a secret"
        made.check_logs()
        assert not list(search().files(tmp_path)), "a file contains a secret"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Show all logs of a failed test. The process that it waited for is seldom the cause."""
    report = yield
    made = getattr(item, "funcargs", {}).get("cluster")
    if report.failed and isinstance(made, Cluster):
        report.sections.extend(made.logs())
    return report
