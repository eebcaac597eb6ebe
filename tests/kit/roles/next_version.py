"""A server and a node that also speak protocol version 2, which exists only in the tests."""

import sys
from typing import Any

import pytest

from rdzv_server import cli
from tests import nextversion
from tests.kit.roles.node import NodeRole


def server(*flags: str, next_schema: bool = False) -> None:
    nextversion.install(pytest.MonkeyPatch())
    if next_schema:
        nextversion.install_schema(pytest.MonkeyPatch())
    sys.argv[1:] = flags
    cli.main()


def node(endpoint: str, only_next: bool = False, **options: Any) -> None:
    nextversion.install(pytest.MonkeyPatch(), nextversion.ONLY_2 if only_next else nextversion.BOTH)
    NodeRole(endpoint, **options).serve()
