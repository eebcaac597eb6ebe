"""A large reply is stored once, survives a restart, and is deleted with its last request."""

import pytest

from rdzv_proto import limits
from rdzv_proto.messages import Barrier, Heartbeat, KvCas, KvSet, Released
from rdzv_server.core.durable import contents
from tests.lab import Lab, Node, expect

LARGE = b"<" + b"x" * 5_000 + b">"
GATHER = Barrier(name="b", of="count", count=4, timeout_ms=9_000, payload=b"")


def copies(lab: Lab) -> int:
    return sum(record.count(LARGE) for record in lab.stored.values())


def forgotten_gather(lab: Lab) -> list[Node]:
    """Three nodes have not acknowledged request 50, and later rounds have pushed its round out."""
    first, *others = lab.nodes("a", "b", "c", "d")
    first.ask(Barrier(name="b", of="count", count=4, timeout_ms=9_000, payload=LARGE))
    for node in others:
        node.ask(GATHER, 50)
    for _ in range(limits.BARRIER_ROUNDS_KEPT):
        first.ask(Barrier(name="b", of="count", count=1, timeout_ms=9_000))
    first.ask(Heartbeat(acknowledged=49))
    first.ask(KvSet(key="k", value=b""), 60)
    return others


def test_a_gather_that_left_the_history_is_stored_once_until_all_have_it(lab: Lab) -> None:
    for node in forgotten_gather(lab):
        assert copies(lab) == 1
        lab.restart()
        again = expect(Released, node.resume().ask(GATHER, 50))
        assert again.payloads == [LARGE, b"", b"", b""]
        node.ask(Heartbeat(acknowledged=50))
        node.ask(KvSet(key="k", value=b""), 60)
    assert copies(lab) == 0


def test_the_copies_of_an_older_server_become_one_and_end_with_their_sessions(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as older:
        older.setattr(contents, "INLINE_BYTES_MAX", 1 << 30)
        forgotten_gather(lab)
    assert copies(lab) == 3
    lab.restart()
    assert copies(lab) == 1
    lab.advance(10)
    assert copies(lab) == 0


def test_repeated_requests_for_a_past_round_store_only_one_more_copy(lab: Lab) -> None:
    (node,) = lab.world("a")
    first = node.meet(payload=LARGE)
    for _ in range(10):
        assert node.meet(round=1) == first
    assert copies(lab) == 2


def test_failed_swaps_store_the_value_once_more(lab: Lab) -> None:
    node = lab.node("a")
    node.ask(KvSet(key="k", value=LARGE))
    for _ in range(10):
        node.ask(KvCas(key="k", value=b""))
    assert copies(lab) == 2


def test_an_error_that_left_the_history_is_stored_once(lab: Lab) -> None:
    first, *others = lab.nodes("a", "b", "c", "d")
    for node in others:
        node.ask(Barrier(name="b", of="count", count=9, timeout_ms=10))
    lab.advance(0.1)
    for _ in range(limits.BARRIER_ROUNDS_KEPT):
        first.ask(Barrier(name="b", of="count", count=1, timeout_ms=9_000))
    assert sum(record.count(b"3 of 9 arrived") for record in lab.stored.values()) == 1
