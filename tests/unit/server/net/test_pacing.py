from functools import partial
from itertools import pairwise
from unittest.mock import Mock

import pytest

from rdzv_server.net.pacing import (
    ALONE_S,
    BURST,
    FLUSH_BYTES_PER_TURN,
    FLUSHES_PER_TURN,
    FRAME_SWEEPS,
    GAP_S,
    HEAVY_S,
    PATIENT_SWEEPS,
    PER_RUN_S_MIN,
    PER_TURN_S,
    RATE_PER_S,
    SERVING_S,
    SOCKETS_PER_TURN,
    SWEEP_S,
    UNREAD_SWEEPS,
    Outbox,
    Pace,
    Share,
    SlowPeers,
    TokenBucket,
)
from tests.unit.server.net.turns import Loop


@pytest.fixture
def pace(loop: Loop) -> Pace:
    return loop.pace


def test_one_run_alone_has_more_of_a_turn(pace: Pace) -> None:
    share = pace.share("a")
    assert pace.left_s(share) == ALONE_S > PER_TURN_S


def test_two_runs_have_a_share_each_that_is_full_again_in_the_next_turn(pace: Pace) -> None:
    a, b = pace.share("a"), pace.share("b")
    assert pace.left_s(a) == pace.left_s(b) == PER_TURN_S
    a.left_s -= 0.004
    assert pace.left_s(a) == PER_TURN_S - 0.004
    pace._end_turn()
    assert pace.left_s(a) == PER_TURN_S


def test_l10_runs_that_want_more_than_a_turn_share_the_next_one(pace: Pace) -> None:
    shares = [pace.share(str(n)) for n in range(4)]
    for share in shares * 2:
        pace.exhausted(share)
    pace._end_turn()
    assert [pace.left_s(share) for share in shares] == [PER_TURN_S / 4] * 4
    pace._end_turn()
    assert pace.left_s(shares[0]) == PER_TURN_S


def test_l10_every_run_makes_progress_however_many_are_busy(pace: Pace) -> None:
    shares = [pace.share(str(n)) for n in range(1000)]
    for share in shares:
        pace.exhausted(share)
    pace._end_turn()
    assert {pace.left_s(share) for share in shares} == {PER_RUN_S_MIN}


def test_l10_many_busy_runs_take_short_turns_and_each_gets_the_same(loop: Loop, pace: Pace) -> None:
    served: list[int] = []

    def work(number: int) -> None:
        served.append(number)
        pace.begin()
        shares[number].left_s -= 0.6 * SERVING_S
        pace.defer(shares[number], partial(work, number))

    shares = [pace.share(str(number)) for number in range(100)]
    for number, share in enumerate(shares):
        pace.defer(share, partial(work, number))
    loop.turn(100)
    assert served == [*range(100)] * 2


def test_a_share_ends_with_its_last_connection(pace: Pace) -> None:
    a, b = pace.share("a"), pace.share("b")
    assert pace.share("a") is a
    assert pace.left_s(a) == PER_TURN_S
    del b
    pace._end_turn()
    assert pace.left_s(a) == ALONE_S


def test_t14_a_session_waits_until_its_debt_is_paid() -> None:
    bucket = TokenBucket(100.0)
    bucket.left -= BURST + RATE_PER_S / 10
    assert bucket.refill(100.0) == pytest.approx(0.1)
    assert bucket.refill(100.1) == pytest.approx(0.0, abs=1e-6)


def test_t14_a_session_below_its_rate_is_never_held_back() -> None:
    bucket, now = TokenBucket(100.0), 100.0
    for _ in range(1000):
        now += 0.01
        bucket.left -= RATE_PER_S / 100
        assert bucket.left >= 0 or bucket.refill(now) == 0


def test_t14_an_idle_session_saves_up_at_most_one_burst() -> None:
    bucket = TokenBucket(100.0)
    bucket.left -= BURST + 1
    bucket.refill(10_000.0)
    assert bucket.left == BURST


# --- output and closed connections --------------------------------------------------------------


class FakePeer:
    patient = awaits_turn = False

    def __init__(self, size: int = 100) -> None:
        self.size = size
        self.flushed = self.sent_bytes = self.delivered_packets = self.read = 0
        self.why: list[str] = []

    def flush(self) -> int:
        self.flushed += 1
        return self.size

    def made_progress(self) -> None:
        self.read += 1

    def cut(self, event: str, text: str) -> None:
        self.why.append(event)


def outbox(loop: Loop, peers: list[FakePeer]) -> Outbox:
    made = Outbox(loop.soon)
    made.notified["large"].extend(peer.flush for peer in peers)
    return made


def test_a_small_outbox_is_written_at_once() -> None:
    loop, peers = Loop(), [FakePeer() for _ in range(FLUSHES_PER_TURN)]
    box = outbox(loop, peers)
    box.flush()
    assert not box.notified
    assert not loop.ready
    assert {peer.flushed for peer in peers} == {1}


def test_l10_a_large_outbox_is_written_in_order_over_several_turns() -> None:
    loop, peers = Loop(), [FakePeer() for _ in range(3 * FLUSHES_PER_TURN)]
    box = outbox(loop, peers)
    box.flush()
    box.flush()  # in the same turn: the rest follows by itself
    assert sum(peer.flushed for peer in peers) == FLUSHES_PER_TURN
    assert all(peer.flushed for peer in peers[:FLUSHES_PER_TURN])
    loop.turn()
    loop.turn()
    assert not box.notified
    assert {peer.flushed for peer in peers} == {1}


def test_l10_a_stored_reply_does_not_wait_for_the_broadcast_of_another_run() -> None:
    box = outbox(Loop(), [FakePeer() for _ in range(3 * FLUSHES_PER_TURN)])
    box.notified["small"].append((other := FakePeer()).flush)
    box.flush()
    assert other.flushed


def test_l10_answers_do_not_wait_for_a_broadcast() -> None:
    loop, peers = Loop(), [FakePeer() for _ in range(3 * FLUSHES_PER_TURN)]
    box = outbox(loop, peers)
    box.flush()
    asked = [FakePeer() for _ in range(2 * FLUSHES_PER_TURN)]
    box.answered.extend(peer.flush for peer in asked)
    box.flush()
    assert {peer.flushed for peer in asked} == {1}
    assert not box.answered
    assert sum(peer.flushed for peer in peers) == FLUSHES_PER_TURN


def test_l10_large_answers_are_written_in_turns() -> None:
    loop, peers = Loop(), [FakePeer(FLUSH_BYTES_PER_TURN) for _ in range(3)]
    outbox(loop, peers).flush()
    assert [peer.flushed for peer in peers] == [1, 0, 0]
    loop.turn()
    assert [peer.flushed for peer in peers] == [1, 1, 0]


def test_l10_the_sockets_of_a_killed_job_are_closed_over_several_turns(
    loop: Loop, pace: Pace
) -> None:
    closed: list[int] = []
    for number in range(2 * SOCKETS_PER_TURN + 1):
        pace.hang_ups.add(partial(closed.append, number))
    assert len(closed) == SOCKETS_PER_TURN
    loop.turn()
    assert len(closed) == 2 * SOCKETS_PER_TURN
    loop.turn(2)
    assert closed == [*range(2 * SOCKETS_PER_TURN + 1)]
    assert not loop.ready


def test_l10_closed_connections_are_reported_in_order_over_several_turns() -> None:
    loop = Loop()
    seen: list[str] = []

    def lose(reason: str) -> None:
        loop.time += PER_TURN_S / 10
        seen.append(reason)

    shares = loop.pace.presence("r"), loop.pace.share("r")
    for number in range(25):
        loop.pace.spend_later(shares[0], partial(lose, str(number)))
    assert not seen
    loop.turn()
    assert len(seen) in (10, 11)
    while loop.ready:
        loop.turn()
    assert seen == [str(number) for number in range(25)]


# --- slow peers ---------------------------------------------------------------------------------


@pytest.fixture
def slow(pace: Pace) -> SlowPeers:
    return pace.slow_peers


@pytest.fixture
def peer() -> FakePeer:
    return FakePeer()


def test_t11_a_frame_that_is_never_complete_ends_the_connection(
    loop: Loop, slow: SlowPeers, peer: FakePeer
) -> None:
    slow.half_frame(peer, fresh=True)
    loop.turn(FRAME_SWEEPS, SWEEP_S)
    assert not peer.why
    loop.turn(1, SWEEP_S)
    assert peer.why == ["half_frame"]


def test_t11_trickling_bytes_does_not_extend_the_deadline(
    loop: Loop, slow: SlowPeers, peer: FakePeer
) -> None:
    slow.half_frame(peer, fresh=True)
    for _ in range(FRAME_SWEEPS + 1):
        slow.half_frame(peer, fresh=False)
        loop.turn(1, SWEEP_S)
    assert peer.why == ["half_frame"]


def test_each_frame_gets_its_own_time(loop: Loop, slow: SlowPeers, peer: FakePeer) -> None:
    for _ in range(5 * FRAME_SWEEPS):
        slow.half_frame(peer, fresh=True)
        loop.turn(1, SWEEP_S)
    assert not peer.why


def test_a_complete_frame_is_no_longer_watched(loop: Loop, slow: SlowPeers, peer: FakePeer) -> None:
    slow.half_frame(peer, fresh=True)
    loop.turn(FRAME_SWEEPS, SWEEP_S)
    slow.frame_complete(peer)
    loop.turn(1, SWEEP_S)
    assert not peer.why
    assert not loop.timers, "sweeps stop when no peer is slow"


@pytest.mark.parametrize(("patient", "sweeps"), [(False, UNREAD_SWEEPS), (True, PATIENT_SWEEPS)])
def test_t13_a_peer_that_reads_nothing_is_cut(
    loop: Loop, slow: SlowPeers, peer: FakePeer, patient: bool, sweeps: int
) -> None:
    peer.sent_bytes, peer.delivered_packets, peer.patient = 500, 300, patient
    slow.unread(peer)
    loop.turn(sweeps - 1, SWEEP_S)
    assert not peer.why
    loop.turn(1, SWEEP_S)
    assert peer.why == ["slow_reader"]


def test_t13_a_slow_peer_that_keeps_reading_stays_connected(
    loop: Loop, slow: SlowPeers, peer: FakePeer
) -> None:
    slow.unread(peer)
    for _ in range(10 * UNREAD_SWEEPS):
        peer.sent_bytes += 1
        loop.turn(1, SWEEP_S)
    assert not peer.why
    assert peer.read == 10 * UNREAD_SWEEPS, "it is known to be alive"


def test_t13_a_link_that_is_too_slow_to_make_room_in_the_kernel_stays_connected(
    loop: Loop, slow: SlowPeers, peer: FakePeer
) -> None:
    slow.unread(peer)
    for _ in range(10 * UNREAD_SWEEPS):
        peer.delivered_packets += 1
        loop.turn(1, SWEEP_S)
    assert not peer.why


def test_a_peer_that_has_read_everything_or_is_gone_is_forgotten(
    loop: Loop, slow: SlowPeers, peer: FakePeer
) -> None:
    other = FakePeer()
    slow.unread(peer)
    slow.unread(other)
    slow.half_frame(other, fresh=True)
    slow.drained(peer)
    slow.gone(other)
    loop.turn(1, SWEEP_S)
    assert not loop.timers
    assert not peer.why + other.why


def test_s32_peers_are_not_blamed_for_a_stall(loop: Loop, slow: SlowPeers, peer: FakePeer) -> None:
    slow.half_frame(peer, fresh=True)
    loop.turn(3, 3600)
    assert not peer.why


def test_a_run_whose_actions_keep_raising_does_not_hold_up_the_others(loop: Loop) -> None:
    bad, served = Share(), Mock()
    for _ in range(9):
        loop.pace.defer(bad, Mock(side_effect=ValueError))
    loop.pace.defer(Share(), served)
    for _ in range(2):
        with pytest.raises(ValueError):
            loop.turn()
    served.assert_called_once()


def test_deferred_work_goes_on_after_an_action_has_raised(loop: Loop, pace: Pace) -> None:
    done: list[int] = []
    pace.defer(pace.share("a"), partial(done.remove, 1))
    pace.defer(pace.share("b"), partial(done.append, 2))
    with pytest.raises(ValueError, match="not in list"):
        loop.turn()
    loop.turn()
    assert done == [2]


@pytest.mark.parametrize(("cpu_s", "served"), [(0.1, range(55, 66)), (0.0, range(195, 202))])
def test_l10_a_run_with_endless_long_requests_rests_unless_the_process_was_paused(
    pace: Pace, cpu_s: float, served: range
) -> None:
    greedy, other = pace.share("a"), pace.share("b")
    now = cpu = count = 0.0
    pace.now, pace.cpu = lambda: now, lambda: cpu
    while now < 20:
        pace.begin()
        now += 0.1
        if pace.left_s(greedy) > 0:
            cpu, count = cpu + cpu_s, count + 1
            pace.charge(greedy, 0.1)
        assert pace.left_s(other) > 0
        pace._end_turn()
    assert count in served


def request(loop: Loop, share: Share, cost_s: float, served: list[tuple[str, float]]) -> None:
    """Handle a request as a new connection does: at once, or else when its run has time."""

    def step() -> None:
        served.append((share.account, loop.time))
        loop.time += cost_s

    loop.pace.begin()
    if loop.pace.left_s(share) > 0:
        loop.pace.spend(share, step)
    else:
        loop.pace.spend_later(share, step)


@pytest.mark.parametrize("runs", [2, 10, 50])
def test_l10_the_long_requests_of_many_runs_come_in_a_line_with_gaps(runs: int) -> None:
    loop, served = Loop(), list[tuple[str, float]]()
    heavy, modest = [loop.pace.share(str(n)) for n in range(runs)], loop.pace.share("modest")
    for share in heavy:  # Nobody knows the cost of a first request.
        request(loop, share, 0.1, [])
    while len(served) < 4 * runs:
        loop.turn(after_s=0.001)
        for share in heavy:
            request(loop, share, 0.1, served)
        assert loop.pace.left_s(modest) > 0
    assert min(b - a for (_, a), (_, b) in pairwise(served)) >= 0.1 + GAP_S
    assert [account for account, _ in served] == [share.account for share in heavy] * 4


def test_l10_a_heavy_run_with_short_requests_gets_about_as_much_time_as_the_others() -> None:
    loop, served = Loop(), list[tuple[str, float]]()
    *hogs, large = [loop.pace.share(name) for name in (*"0123456789", "large")]
    for share in (*hogs, large):
        request(loop, share, 0.05, [])
    for _ in range(1_000):
        request(loop, large, 0.0001, served)
    while large.waiting:
        loop.turn(after_s=0.0001)
        for share in hogs:
            request(loop, share, 0.05, served)
    assert len(hogs) <= len(served) - 1_000 <= 4 * len(hogs)


@pytest.mark.parametrize(("ago_s", "waits"), [(1, True), (HEAVY_S + 1, False)])
def test_a_run_waits_between_its_long_requests_only_beside_another_heavy_one(
    loop: Loop, ago_s: float, waits: bool
) -> None:
    large, other = loop.pace.share("large"), loop.pace.share("other")
    request(loop, other, 0.1, [])
    loop.turn(after_s=ago_s)
    request(loop, large, 0.1, [])
    assert loop.pace.rests(large) is waits


def test_requests_that_stall_the_clock_are_noted_with_their_account() -> None:
    loop = Loop()
    for account, spent_s in (("long", 0.5), ("short", 0.06), ("", 0.5)):
        loop.pace.begin()
        loop.time += spent_s
        loop.pace.charge(loop.pace.share(account), spent_s)
        loop.turn()
    assert loop.pace.stalled_by == {"long": pytest.approx(0.5)}


def test_a_debt_outlives_the_connections_of_its_run_until_it_is_paid() -> None:
    loop = Loop()
    pace, _other = loop.pace, loop.pace.share("other")
    pace.begin()
    loop.time += 10
    pace.charge(pace.share("r"), 10)
    loop.turn()
    assert pace.left_s(pace.share("r")) == 0
    pace.begin()
    loop.turn(after_s=60)
    assert "r" not in pace._shares


@pytest.mark.parametrize(
    ("urgent_for_s", "rests"), [(-0.1, False), (0, True), (1.9, True), (2.1, False)]
)
def test_a_run_with_long_requests_rests_while_the_lease_is_renewed(
    urgent_for_s: float, rests: bool
) -> None:
    loop = Loop()
    pace = loop.pace
    slow, modest = pace.share("slow"), pace.share("modest")
    pace.begin()
    loop.time += 0.4
    pace.charge(slow, 0.4)
    loop.turn()
    loop.time += 0.1
    pace.urgent_since = loop.time - urgent_for_s
    pace.begin()
    assert (pace.left_s(slow) == 0) is rests
    assert pace.left_s(modest) > 0


def test_the_loop_sleeps_while_only_a_resting_run_has_work() -> None:
    loop, served = Loop(), list[str]()
    pace = loop.pace
    slow, modest = pace.share("slow"), pace.share("modest")
    pace.begin()
    loop.time += 2.0
    pace.charge(slow, 2.0)
    pace.defer(slow, partial(served.append, "slow"))
    for _ in range(4):
        loop.turn()
    assert not loop.ready
    pace.defer(modest, partial(served.append, "modest"))
    loop.turn()
    assert served == ["modest"]
    loop.turn(after_s=60)
    loop.turn()
    assert served == ["modest", "slow"]
