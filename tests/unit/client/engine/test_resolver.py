"""A client that has found its server once no longer depends on the name server."""

import socket
import threading
from unittest.mock import Mock

import pytest

from rdzv.endpoint import Endpoint
from rdzv.engine import resolver
from rdzv.engine.resolver import Resolver
from tests.kit.wait import TIMEOUT_S, until

TO = Endpoint("rdzv.example", 1)


@pytest.fixture
def lookup(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(socket, "getaddrinfo", made := Mock(return_value=["old"]))
    monkeypatch.setattr(resolver, "FRESH_S", TIMEOUT_S)
    return made


def test_a_new_address_is_used_except_in_a_quick_attempt(lookup: Mock) -> None:
    names = Resolver()
    assert names.addresses(TO) == ["old"]
    lookup.return_value = ["new"]
    assert [names.addresses(TO, fresh=False), names.addresses(TO)] == [["old"], ["new"]]


def test_only_the_first_lookup_can_fail(lookup: Mock) -> None:
    names, down = Resolver(), socket.gaierror(socket.EAI_AGAIN, "Try again")
    lookup.side_effect = [down, ["old"], down]
    with pytest.raises(socket.gaierror):
        names.addresses(TO)
    assert names.addresses(TO) == names.addresses(TO) == ["old"]


def test_a_lookup_that_hangs_is_neither_awaited_nor_repeated(
    lookup: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    names, answers = Resolver(), threading.Event()
    names.addresses(TO)
    monkeypatch.setattr(resolver, "FRESH_S", 0)
    lookup.side_effect = lambda *_, **__: answers.wait(TIMEOUT_S) and ["new"]
    assert [names.addresses(TO) for _ in range(3)] == 3 * [["old"]]
    answers.set()
    until(lambda: names.addresses(TO, fresh=False) == ["new"], TIMEOUT_S, "the late answer")
    assert lookup.call_count == 2


def test_an_optional_name_is_not_awaited_and_is_known_later(
    lookup: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    names, answers = Resolver(), threading.Event()
    monkeypatch.setattr(resolver, "FRESH_S", 0)
    lookup.side_effect = lambda *_, **__: answers.wait(TIMEOUT_S) and ["new"]
    with pytest.raises(socket.gaierror):
        names.addresses(TO, optional=True)
    answers.set()
    until(lambda: names._known, TIMEOUT_S, "the late answer")
    assert names.addresses(TO, fresh=False, optional=True) == ["new"]


def test_a_client_with_a_lease_awaits_no_new_name(
    lookup: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    names, answers = Resolver(), threading.Event()
    names.has_lease = True
    monkeypatch.setattr(resolver, "FRESH_S", 0)
    lookup.side_effect = lambda *_, **__: answers.wait(TIMEOUT_S) and ["new"]
    with pytest.raises(socket.gaierror):
        names.addresses(TO)
    answers.set()
