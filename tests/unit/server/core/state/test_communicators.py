"""Attempts at communicators, the format of unique ids, and the fingerprints of used ids."""

import itertools
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.state import communicators
from rdzv_server.core.state.communicators import (
    ATTEMPTS_KEPT,
    Attempt,
    AttemptState,
    Communicators,
    IdWait,
    Rank,
    SeenIds,
    Shape,
)
from rdzv_server.core.state.keys import Waiter
from rdzv_server.core.state.records import StoredSeen
from rdzv_server.core.state.refusal import Refused
from tests.ids import unique_id


@pytest.fixture
def ids() -> Communicators:
    return Communicators()


def opened(
    ids: Communicators, group: str = "dp", attempt: int = 0, nranks: int = 2, n_ids: int = 1
) -> Attempt:
    shape = Shape.of(nranks, n_ids, None)
    return ids.open(Attempt(group, attempt, 0, shape, "rank 0", 0.0, 300.0))


def rank(session_id: int, host: str = "10.0.0.1") -> Rank:
    return Rank(session_id, f"node {session_id}", host, 0.0)


def published(ids: Communicators, number: int = 1, **more: Any) -> Attempt:
    one = opened(ids, **more)
    assert ids.put(one, 0, unique_id(number), 1.0)
    return one


@pytest.mark.parametrize(
    ("nranks", "n_ids", "leaders"),
    [
        (5, 2, [0, 3]),
        (10, 3, [0, 4, 7]),
        (8, 8, [0, 1, 2, 3, 4, 5, 6, 7]),
        (64, 4, [0, 16, 32, 48]),
        (1, 1, [0]),
    ],
)
def test_the_first_rank_of_each_block_mints(nranks: int, n_ids: int, leaders: list[int]) -> None:
    shape = Shape.of(nranks, n_ids, None)
    assert [shape.minter_of(i) for i in range(n_ids)] == leaders


@given(st.integers(1, 400).flatmap(lambda n: st.tuples(st.just(n), st.integers(1, n))))
def test_each_id_is_minted_by_exactly_one_rank(size: tuple[int, int]) -> None:
    shape = Shape.of(*size, None)
    minted = [(i, r) for r in range(size[0]) for i in shape.slots(r)]
    assert [i for i, _ in minted] == list(range(size[1]))
    assert all(shape.minter_of(i) == r for i, r in minted)


def test_a_named_minter_mints_all_ids() -> None:
    shape = Shape.of(8, 3, 5)
    assert shape.slots(5) == [0, 1, 2]
    assert [shape.slots(r) for r in (0, 3, 6)] == [[], [], []]


def test_rank_0_is_the_default_minter_of_a_single_id() -> None:
    assert Shape.of(4, 1, 0) == Shape.of(4, 1, None)
    assert Shape.of(4, 2, 0) != Shape.of(4, 2, None)


def test_s19_published_when_the_last_id_is_there(ids: Communicators) -> None:
    one = opened(ids, nranks=4, n_ids=2)
    assert not ids.put(one, 1, unique_id(1), 1.0)
    assert one.to_mint == [0]
    assert ids.put(one, 0, unique_id(2), 2.0)
    assert one.state is AttemptState.PUBLISHED


def test_s22_ids_are_gone_when_the_attempt_is_over_and_never_in_a_repr(ids: Communicators) -> None:
    one = published(ids)
    raw = unique_id()
    assert repr(raw)[2:12] not in repr(one) + repr(ids)
    ids.close(one, AttemptState.SPENT, 3.0)
    assert one.ids == []
    assert ids.active() == []
    assert ids.find("dp", 0) is one


def test_the_default_attempt_counts_what_a_rank_has_finished(ids: Communicators) -> None:
    one = opened(ids)
    assert ids.attempt_of("dp", 0) == 0
    ids.finish(one, 0)
    assert ids.attempt_of("dp", 0) == 1
    assert ids.attempt_of("dp", 1) == 0
    assert ids.attempt_of("tp", 0) == 0


def test_a_place_of_a_lost_process_can_be_taken_again(ids: Communicators) -> None:
    one = opened(ids, nranks=3)
    ids.enter(one, 2, rank(7, "10.0.0.7"))
    ids.release(one, 7, "node 7: its connection closed")
    assert one.gone == {2: "node 7: its connection closed"}
    assert not one.hosts
    ids.enter(one, 2, rank(8))
    assert one.gone == {}


def test_only_the_last_ready_rank_completes_an_attempt(ids: Communicators) -> None:
    one = published(ids)
    for number in (0, 1):
        ids.enter(one, number, rank(number))
    assert not ids.ready(one, 0)
    assert not ids.ready(one, 0)
    assert ids.ready(one, 1)


def test_missing_ranks_are_counted_and_the_first_are_named(ids: Communicators) -> None:
    one = opened(ids, nranks=1000)
    ids.enter(one, 1, rank(1))
    assert one.without("asked") == ([0, *range(2, 9)], 999)


def test_waits_end_with_their_attempt(ids: Communicators) -> None:
    one = opened(ids)
    ids.wait(one, IdWait(Waiter(1, 10), 0, 5.0))
    ids.wait(one, IdWait(Waiter(2, 20), 1, 5.0))
    assert ids.drop(Waiter(1, 10)) == (one, IdWait(Waiter(1, 10), 0, 5.0))
    assert ids.drop(Waiter(1, 10)) is None
    assert ids.close(one, AttemptState.FAILED, 1.0) == [IdWait(Waiter(2, 20), 1, 5.0)]
    assert ids.waiters() == []


def test_finished_attempts_are_forgotten_but_never_open_again(ids: Communicators) -> None:
    for attempt in range(ATTEMPTS_KEPT + 3):
        ids.close(opened(ids, attempt=attempt), AttemptState.SPENT, 1.0)
    kept = [r.number for r in ids.attempts()]
    assert len(kept) <= ATTEMPTS_KEPT + 1
    assert ids.forgotten("dp", 0)
    assert not ids.forgotten("dp", kept[0])
    assert ids.attempt_of("dp", 1) == kept[0]


def test_s25_only_finished_communicators_are_evicted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "NCCL_GROUPS_MAX", 3)
    ids = Communicators()
    names = (f"step {n}" for n in itertools.count())
    for _ in range(5):
        ids.close(opened(ids, next(names)), AttemptState.SPENT, 1.0)
    assert len(ids.attempts()) == 3
    for _ in range(3):
        opened(ids, next(names))
    with pytest.raises(Refused) as caught:
        opened(ids, next(names))
    assert caught.value.code is ErrorCode.LIMIT_EXCEEDED


# --- unique ids ---------------------------------------------------------------------------------


def refusal(raw: bytes) -> Refused:
    with pytest.raises(Refused) as caught:
        communicators.check(raw)
    return caught.value


@pytest.mark.parametrize(
    ("host", "shown"),
    [
        ("10.0.0.1", "10.0.0.1:4711"),
        ("fd00::7", "[fd00::7]:4711"),
        ("::ffff:10.0.0.1", "10.0.0.1:4711"),
    ],
)
def test_the_address_of_the_root_is_read(host: str, shown: str) -> None:
    raw = unique_id(1, host)
    assert str(communicators.root_of(raw)) == shown
    communicators.check(raw)


@pytest.mark.parametrize(
    ("host", "loopback"), [("127.0.0.1", True), ("::1", True), ("10.0.0.1", False)]
)
def test_a_loopback_root_is_known(host: str, loopback: bool) -> None:
    assert communicators.root_of(unique_id(1, host)).loopback is loopback


def test_an_unknown_address_family_passes() -> None:
    raw = bytes(range(1, 129))
    communicators.check(raw)
    root = communicators.root_of(raw)
    assert not root.known
    assert not root.loopback
    assert "unknown address family" in str(root)


@pytest.mark.parametrize("size", [0, 127, 129])
def test_b35_a_wrong_size_is_refused_with_both_sizes(size: int) -> None:
    error = refusal(b"x" * size)
    assert error.code is ErrorCode.MALFORMED
    assert "128 bytes" in error.message
    assert f"has {size}" in error.message


def test_the_magic_of_nccl_comm_id_is_refused_with_the_hint() -> None:
    raw = communicators.COMM_ID_MAGIC.to_bytes(8, "little") + unique_id()[8:]
    error = refusal(raw)
    assert error.code is ErrorCode.UNROUTABLE_ROOT
    assert "NCCL_COMM_ID" in error.action


def test_s22_an_id_is_shown_as_its_fingerprint_and_root() -> None:
    raw = unique_id()
    shown = communicators.show(raw)
    assert shown == f"sha256 {communicators.digest(raw).hex()[:8]} at 10.0.0.1:4711"
    assert raw[:8].hex() not in shown


# --- used ids -----------------------------------------------------------------------------------


def seen(number: int) -> StoredSeen:
    return StoredSeen(bytes([number]) * 32, "run", f"communicator {number}")


def test_only_used_ids_are_found() -> None:
    ids = SeenIds()
    assert ids.add(seen(1)) == [1]
    assert ids.add(seen(2)) == [2]
    assert ids.find(seen(2).digest) == seen(2)
    assert ids.find(seen(3).digest) is None


def test_the_oldest_fingerprint_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(communicators, "IDS_SEEN_MAX", 2)
    ids = SeenIds()
    assert [ids.add(seen(n)) for n in (1, 2, 3)] == [[1], [2], [3, 1]]
    assert ids.find(seen(1).digest) is None
    assert list(ids.by_number) == [2, 3]


def test_fingerprint_numbers_continue_after_the_stored_ones() -> None:
    ids = SeenIds()
    ids.enter(7, seen(1))
    assert ids.add(seen(2)) == [8]


def test_l10_many_evictions_need_only_one_pass(
    ids: Communicators, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Counted(dict[str, communicators.Group]):
        passes = 0

        def __iter__(self) -> Iterator[str]:
            self.passes += 1
            return super().__iter__()

    opened(ids, "busy")
    monkeypatch.setattr(limits, "NCCL_BYTES_MAX", ids.bytes_used + 1)
    for number in range(100):
        ids.close(opened(ids, f"done-{number}"), AttemptState.SPENT, 1.0)
    groups = ids.groups = Counted(ids.groups)
    ids.reserve("new")
    assert (groups.passes, list(groups)) == (1, ["busy"])


def test_one_unconfirmed_revocation_does_not_keep_the_room_of_many(ids: Communicators) -> None:
    attempts = [opened(ids, group=f"g{number}") for number in range(200)]
    for attempt in attempts:
        ids.revoke(attempt, [7])
    for attempt in attempts[1:]:
        ids.confirm(attempt, 7)
    assert len(ids.revoked[7]) == 1
    assert ids.revoked[7].__sizeof__() < 1000
