"""The package's exports, and the cost of importing it."""

import subprocess
import sys

import pytest

import rdzv
from rdzv_proto import __version__


@pytest.mark.parametrize("name", rdzv.__all__)
def test_every_export_exists(name: str) -> None:
    assert getattr(rdzv, name) is not None


def test_lazy_exports_are_the_real_classes() -> None:
    from rdzv.aio import AsyncClient
    from rdzv.blocking import Client
    from rdzv.errors import RdzvError

    assert rdzv.Client is Client
    assert rdzv.AsyncClient is AsyncClient
    assert rdzv.RdzvError is rdzv.errors.RdzvError is RdzvError
    assert rdzv.__version__ == __version__


@pytest.mark.parametrize("name", ["errors", "RdzvError", "Client"])
def test_an_export_can_be_the_first_that_is_used(name: str) -> None:
    subprocess.run([sys.executable, "-c", f"import rdzv; rdzv.{name}.__name__"], check=True)


def test_importing_it_loads_nothing_but_itself() -> None:
    code = (
        "import sys, rdzv; "
        "heavy = {'msgspec', 'msgpack', 'click', 'torch', 'asyncio', 'socket', 'selectors'}; "
        "print(sorted(heavy & set(sys.modules)))"
    )
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "[]"


def test_the_nccl_types_are_exported() -> None:
    from rdzv import nccl

    assert {"NcclComm", "AsyncNcclComm", "UniqueIds", "AsyncUniqueIds"} <= set(vars(nccl))
