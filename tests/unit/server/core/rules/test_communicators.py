"""Ranks request, publish and confirm unique ids."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Done, Heartbeat, NcclIds, NcclPut
from rdzv_server.core.rules.communicators import version_text
from rdzv_server.core.state import communicators
from rdzv_server.core.state.communicators import AttemptState
from tests.ids import Process, processes, publish, unique_id, workers
from tests.lab import Lab, beat_all, policy, refused, some

ID = unique_id()


def to_mint(reply: object) -> list[int]:
    assert isinstance(reply, NcclIds), reply
    assert not reply.ids
    return reply.mint


def test_s18_the_elected_rank_mints_and_all_get_the_same_bytes(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    assert b.get() is None
    assert to_mint(a.get()) == [0]
    assert a.put(ID) == Done()
    assert b.answer == NcclIds(attempt=0, ids=[ID])
    assert a.get() == NcclIds(attempt=0, ids=[ID])


def test_an_attempt_whose_successor_would_not_fit_a_message_is_refused(lab: Lab) -> None:
    _, (a, _) = processes(lab)
    refused(a.get(attempt=(1 << 63) - 1), ErrorCode.LIMIT_EXCEEDED)


def test_workers_take_part_as_nodes_do(lab: Lab) -> None:
    nodes, _ = processes(lab)
    publish(workers(lab, nodes))


def test_several_ids_come_in_order_from_the_first_rank_of_each_block(lab: Lab) -> None:
    _, all_of = processes(lab, 5)
    ids = [unique_id(1), unique_id(2)]
    orders = [process.get(5, n_ids=2) for process in all_of]
    assert [to_mint(orders[0]), to_mint(orders[3])] == [[0], [1]]
    assert [orders[i] for i in (1, 2, 4)] == [None] * 3
    assert all_of[3].put(ids[1], index=1) == Done()
    assert all_of[1].answer is None
    assert all_of[0].put(ids[0]) == Done()
    assert all(all_of[i].answer == NcclIds(attempt=0, ids=ids) for i in (1, 2, 4))


def test_a_named_minter_is_asked_for_all_ids(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    assert a.get(n_ids=2, minter=1) is None
    assert to_mint(b.get(n_ids=2, minter=1)) == [0, 1]


def test_s20_a_second_fetch_before_ready_gives_the_same_bytes(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    raw = publish([a, b])
    for process in (a, b, b):
        assert process.get() == NcclIds(attempt=0, ids=[raw])


def test_a_wait_that_is_sent_again_is_answered_once(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    assert b.get(request_id=900) is None
    assert b.get(request_id=900) is None
    a.get()
    a.put(ID)
    assert len(b.wire.replies(900)) == 1


def test_a_minter_that_asks_again_gets_the_same_order(lab: Lab) -> None:
    _, (a, _) = processes(lab)
    assert to_mint(a.get()) == to_mint(a.get()) == [0]


# --- disagreement -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"nranks": 2}, {"nranks": 3}),
        ({"n_ids": 1}, {"n_ids": 2}),
        ({}, {"minter": 1}),
    ],
)
def test_only_the_rank_that_disagrees_is_refused(
    lab: Lab, first: dict[str, Any], second: dict[str, Any]
) -> None:
    _, (a, b) = processes(lab)
    a.get(**first)
    error = refused(b.get(**second), ErrorCode.ID_MISMATCH)
    assert "n0" in error.message
    assert "n1" in error.message
    assert a.put(ID) == Done()
    assert isinstance(a.get(**first), NcclIds)


def test_another_nccl_version_is_refused_with_both(lab: Lab) -> None:
    _, (a, b, c) = processes(lab, 3)
    a.get(3, version=22809)
    error = refused(b.get(3, version=23007), ErrorCode.NCCL_VERSION_MISMATCH)
    assert "2.28.9" in error.message
    assert "2.30.7" in error.message
    assert c.get(3) is None, "an unknown version is not compared"


def test_the_first_known_version_counts_also_when_it_comes_late(lab: Lab) -> None:
    _, (a, b, c) = processes(lab, 3)
    a.get(3)
    b.get(3, version=22809)
    refused(c.get(3, version=2804), ErrorCode.NCCL_VERSION_MISMATCH)


def test_a_rank_that_another_process_has_is_refused_naming_both(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    a.get()
    error = refused(b.get(rank=0), ErrorCode.DUPLICATE_RANK)
    assert "n0" in error.message
    assert "n1" in error.message


def test_a_rank_outside_the_communicator_is_refused_and_opens_nothing(lab: Lab) -> None:
    _, (a, _) = processes(lab)
    refused(a.get(rank=2), ErrorCode.DUPLICATE_RANK)
    refused(a.get(n_ids=3), ErrorCode.MALFORMED)
    refused(a.get(minter=2), ErrorCode.MALFORMED)
    assert some(lab.run().generation).communicators.attempts() == []


# --- put --------------------------------------------------------------------------------------


def test_s19_only_the_elected_process_may_put(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    a.get()
    b.get()
    for rank in (0, 1):
        error = refused(b.put(ID, rank=rank), ErrorCode.ID_MISMATCH)
        assert "minted by rank 0 (n0)" in error.message
    assert a.put(ID) == Done()


def test_s19_a_put_may_be_repeated_but_not_changed(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    publish([a, b])
    assert a.put(ID) == Done()
    for process in (a, b):
        error = refused(process.put(unique_id(9)), ErrorCode.DUPLICATE_ID)
        assert "the first one counts" in error.message
    assert b.get() == NcclIds(attempt=0, ids=[ID])


def test_s19_an_equal_put_after_the_end_is_still_fine(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    raw = publish([a, b])
    a.ready()
    b.ready()
    assert a.put(raw) == Done()
    refused(a.put(unique_id(3)), ErrorCode.DUPLICATE_ID)


@pytest.mark.parametrize(
    ("raw", "code", "text"),
    [
        (bytes(range(1, 128)), ErrorCode.MALFORMED, "127"),
        (bytes(128), ErrorCode.MALFORMED, "zero"),
        (
            communicators.COMM_ID_MAGIC.to_bytes(8, "little") + ID[8:],
            ErrorCode.UNROUTABLE_ROOT,
            "NCCL_COMM_ID",
        ),
        (unique_id(1, port=0), ErrorCode.UNROUTABLE_ROOT, "port 0"),
    ],
)
def test_s19_an_invalid_id_is_refused_and_can_be_corrected(
    raw: bytes, code: ErrorCode, text: str
) -> None:
    _, (a, b) = processes(Lab())
    a.get()
    b.get()
    assert text in refused(a.put(raw), code).message
    assert b.answer is None
    assert a.put(ID) == Done()
    assert b.answer == NcclIds(attempt=0, ids=[ID])


def test_b35_any_128_bytes_arrive_as_they_are(lab: Lab) -> None:
    raw = bytes([7, 0, 255, 0] * 32)
    _, (a, b) = processes(lab)
    a.get()
    b.get()
    assert a.put(raw) == Done()
    assert b.answer == NcclIds(attempt=0, ids=[raw])


def test_an_id_that_does_not_exist_is_refused(lab: Lab) -> None:
    _, (a, _) = processes(lab)
    refused(a.put(ID), ErrorCode.MALFORMED)
    a.get()
    refused(a.put(ID, index=1), ErrorCode.MALFORMED)
    refused(a.ready(), ErrorCode.MALFORMED)


def test_s18_the_same_bytes_for_a_second_communicator_are_refused(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    publish([a, b])
    a.ready()
    b.ready()
    assert to_mint(a.get()) == [0]
    assert "communicator 'dp'" in refused(a.put(ID, attempt=1), ErrorCode.DUPLICATE_ID).message


def test_s18_the_same_bytes_are_refused_in_a_later_generation_too(lab: Lab) -> None:
    nodes, all_of = processes(lab)
    raw = publish(all_of)
    for node in nodes:
        node.join()
    (a, _) = [Process(lab, node.wire, node.live_fence(), node.rank) for node in nodes]
    assert to_mint(a.get()) == [0]
    refused(a.put(raw), ErrorCode.DUPLICATE_ID)


# --- unreachable roots ------------------------------------------------------------------------


def hosts(lab: Lab, *peers: str) -> list[Process]:
    rules = policy(len(peers))
    nodes = [lab.node(f"n{i}", rules=rules, peer=peer).join() for i, peer in enumerate(peers)]
    return [Process(lab, node.wire, node.live_fence(), node.rank) for node in nodes]


def test_a_loopback_root_is_refused_when_the_ranks_are_on_several_hosts(lab: Lab) -> None:
    a, b = hosts(lab, "10.0.0.2", "10.0.0.3")
    a.get()
    b.get()
    error = refused(a.put(unique_id(1, "127.0.0.1")), ErrorCode.UNROUTABLE_ROOT)
    assert "127.0.0.1:4711" in error.message
    assert "NCCL_SOCKET_IFNAME" in error.action
    assert a.put(ID) == Done()


def test_a_loopback_root_is_good_on_one_host_however_it_reaches_the_server(lab: Lab) -> None:
    a, b = hosts(lab, "127.0.0.1", "10.0.0.1")  # the server's own address is 10.0.0.1
    a.get()
    b.get()
    assert a.put(unique_id(1, "127.0.0.1")) == Done()


def test_a_late_rank_on_another_host_revokes_a_loopback_root(lab: Lab) -> None:
    a, b, c = hosts(lab, "10.0.0.2", "10.0.0.2", "10.0.0.3")
    a.get(3)
    assert a.put(unique_id(1, "::1")) == Done()
    assert isinstance(b.get(3), NcclIds)
    refused(c.get(3), ErrorCode.UNROUTABLE_ROOT)
    (push,) = b.revoked
    assert push.code == ErrorCode.UNROUTABLE_ROOT


# --- ready, attempts, other generations -------------------------------------------------------


def test_s18_a_spent_attempt_is_never_given_out_again(lab: Lab) -> None:
    nodes, (a, b) = processes(lab)
    publish([a, b])
    a.ready()
    refused(a.get(attempt=0), ErrorCode.ALREADY_USED)
    b.ready()
    beat_all(lab, nodes, 3)
    error = refused(b.get(attempt=0), ErrorCode.ALREADY_USED)
    assert "all 2 ranks were ready 3.0 s ago" in error.message
    assert b.ready() == Done(), "repeating it is fine"


def test_the_next_get_is_the_next_attempt_and_all_ranks_stay_in_step(lab: Lab) -> None:
    _, all_of = processes(lab)
    for number in range(4):
        order = all_of[0].get()
        assert order == NcclIds(attempt=number, mint=[0])
        all_of[1].get()
        all_of[0].put(unique_id(number), attempt=number)
        all_of[0].get()
        for process in all_of:
            assert process.answer == NcclIds(attempt=number, ids=[unique_id(number)])
            process.ready(attempt=number)


def test_a_fast_rank_starts_the_next_attempt_before_the_others_are_ready(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    publish([a, b])
    a.ready()
    assert a.get() == NcclIds(attempt=1, mint=[0])
    assert b.ready() == Done()


def test_each_rank_learns_of_a_failure_once_and_then_moves_on(lab: Lab) -> None:
    _, (a, b, c) = processes(lab, 3)
    a.get(3)
    b.get(3)
    a.fail()
    refused(b.answer, ErrorCode.MINT_FAILED)
    refused(c.get(3), ErrorCode.MINT_FAILED)
    assert a.get(3) == NcclIds(attempt=1, mint=[0])
    assert b.get(3) is None
    assert c.get(3) is None
    a.put(ID, attempt=1)
    assert b.answer == c.answer == NcclIds(attempt=1, ids=[ID])


def test_ready_without_ids_or_for_another_rank_is_refused(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    a.get()
    refused(a.ready(), ErrorCode.MALFORMED)
    a.put(ID)
    b.get()
    refused(b.ready(rank=0), ErrorCode.DUPLICATE_RANK)


def test_s20_requests_with_an_old_fence_are_refused(lab: Lab) -> None:
    nodes, (a, b) = processes(lab)
    a.get()
    for node in nodes:
        node.join()
    for reply in (a.get(), a.put(ID), b.ready(), b.fail()):
        refused(reply, ErrorCode.STALE_GENERATION)


def test_a_standby_has_no_ids(lab: Lab) -> None:
    nodes, (a, _) = processes(lab)
    other = lab.node("late", rules=nodes[0].rules).join()
    stranger = Process(lab, other.wire, a.fence, 1)
    refused(stranger.get(), ErrorCode.NOT_A_MEMBER)


def test_a_get_with_a_zero_timeout_is_refused_at_once(lab: Lab) -> None:
    _, (_, b) = processes(lab)
    assert "rank 0 (n0), which mints, has not asked yet" in refused(b.get(timeout_s=0)).message


@pytest.mark.parametrize(
    ("code", "shown"), [(22809, "2.28.9"), (23203, "2.32.3"), (2804, "2.8.4"), (21003, "2.10.3")]
)
def test_nccl_version_codes_are_formatted(code: int, shown: str) -> None:
    assert version_text(code) == shown


# --- any order of events ------------------------------------------------------------------------


RANKS = 3
WAIT_S = 20.0

step = st.one_of(
    st.tuples(st.just("get"), st.integers(0, RANKS - 1), st.integers(1, 2)),
    st.tuples(st.just("put"), st.integers(0, RANKS - 1), st.integers(0, 1)),
    st.tuples(st.just("ready"), st.integers(0, RANKS - 1), st.integers(0, 2)),
    st.tuples(st.just("fail"), st.integers(0, RANKS - 1), st.integers(0, 2)),
    st.tuples(st.just("cut"), st.integers(0, RANKS - 1), st.just(0)),
    st.tuples(st.just("time"), st.integers(1, 30), st.just(0)),
    st.tuples(st.just("rejoin"), st.just(0), st.just(0)),
)


class Play:
    def __init__(self) -> None:
        self.lab = Lab()
        self.nodes, _ = processes(self.lab, RANKS)
        self.minted = 0
        self.given: dict[tuple[str, int], set[bytes]] = {}
        self.attach()

    def attach(self) -> None:
        self.processes = workers(self.lab, self.nodes)

    def take(self, what: str, number: int, more: int) -> None:
        lab, process = self.lab, self.processes[number % RANKS]
        if what == "time":
            self.pass_time(number / 10)
        elif what == "rejoin":
            for node in self.nodes:
                node.join()
            self.attach()
        elif process.wire.closed:
            return
        elif what == "get":
            process.get(RANKS, n_ids=more, timeout_s=WAIT_S, init_timeout_ms=15_000)
        elif what == "put":
            self.minted += 1
            for attempt in range(3):
                process.put(unique_id(self.minted), index=more, attempt=attempt)
        elif what == "ready":
            process.ready(attempt=more)
        elif what == "fail":
            process.fail(attempt=more)
        else:
            lab.lose(process.wire)
        self.note()

    def note(self) -> None:
        """All ranks of an attempt got the same ids, and no other attempt did (S18, S20)."""
        for process in self.processes:
            for reply in process.wire.all(NcclIds):
                if reply.ids:
                    key = (str(process.fence), reply.attempt)
                    self.given.setdefault(key, set()).add(b"".join(reply.ids))
        assert all(len(ids) == 1 for ids in self.given.values())
        every = [raw for ids in self.given.values() for raw in ids]
        assert len(every) == len(set(every))

    def pass_time(self, seconds: float) -> None:
        ends_at = self.lab.now + seconds
        while self.lab.now < ends_at:
            for node in self.nodes:
                node.beat()
            for process in self.processes:
                if not process.wire.closed:
                    self.lab.send(process.wire, next(process.request_ids), Heartbeat())
            self.lab.advance(min(2.0, ends_at - self.lab.now))


@settings(max_examples=150)
@given(st.lists(step, max_size=40))
def test_l3_s18_s20_whatever_happens_ids_agree_and_waits_end(
    steps: list[tuple[str, int, int]],
) -> None:
    play = Play()
    for what, number, more in steps:
        play.take(what, number, more)
    ids = some(play.lab.run().generation).communicators
    play.pass_time(2)  # Processes that were cut off expire.
    if ids.waiters() or any(one.state is AttemptState.PUBLISHED for one in ids.active()):
        play.pass_time(WAIT_S - 1)
    assert ids.waiters() == []
    for process in play.processes:
        session = play.lab.wires[process.wire.conn]
        assert session.closed or process.wire.replies(process.last) or process.last == 0


def test_a_fingerprint_is_small_whatever_its_communicator_is_called(lab: Lab) -> None:
    _, (a, _) = processes(lab)
    group = 100 * "\U000e0001" + "\U0001f600"
    a.get(group=group)
    assert a.ask(NcclPut(fence=a.fence, group=group, attempt=0, rank=0, index=0, id=ID)) == Done()
    seen = lab.core.tables.ids_seen.by_number[1]
    assert len(seen.where.encode()) == len(seen.where) == 200
