"""Fixtures for the tests of the invariants."""

import pytest

from tests.lab import Lab


@pytest.fixture
def lab() -> Lab:
    return Lab()
