"""Connection limits and the order of eviction."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv_server.net.admission import (
    ASIDE_MAX,
    EVICT_AFTER_S,
    OPENINGS_MAX,
    OPENINGS_PER_HOST,
    RESERVE,
    Admission,
    Stage,
    capacity,
)
from rdzv_server.net.listen import BACKLOG

LATE = EVICT_AFTER_S + 0.1


@dataclass(eq=False)
class Caller:
    came_at: float = 0
    host: str = ""
    stage: Stage = Stage.SILENT
    needs_s: float | None = None
    """The time from accept to welcome. None means that it never gets in."""
    in_at: float = float("inf")
    cut: bool = False

    def abort(self) -> None:
        self.cut = True


def filled(admission: Admission, count: int, host: str = "10.0.0.1", at: float = 0) -> list[Caller]:
    entries = [Caller() for _ in range(count)]
    for entry in entries:
        admission.opened(entry, host, at, entry.abort)
    return entries


def cut(entries: list[Caller]) -> list[int]:
    return [i for i, entry in enumerate(entries) if entry.cut]


@pytest.mark.parametrize(
    ("nofile", "connections"),
    [(20_000, 20_000 - RESERVE), (256, 192), (RESERVE, 1), (0, 1), (-1, (1 << 20) - RESERVE)],
)
def test_a_reserve_of_descriptors_is_kept_and_one_connection_is_always_possible(
    nofile: int, connections: int
) -> None:
    assert capacity(nofile) == connections


@pytest.mark.parametrize(("most", "openings"), [(20_000, OPENINGS_MAX), (192, 48), (3, 1), (1, 1)])
def test_unauthenticated_connections_get_at_most_a_quarter(most: int, openings: int) -> None:
    assert Admission(most).openings_max == openings


def test_a_good_hello_makes_room_for_the_next_opening() -> None:
    admission = Admission(8, 2)
    first, _ = filled(admission, 2)
    assert admission.crowded
    admission.greeted(first)
    assert (admission.connections, admission.openings, admission.crowded) == (2, 1, False)
    admission.greeted(first)
    assert admission.openings == 1


def test_openings_and_members_count_up_to_the_limit_together() -> None:
    admission = Admission(4, 4)
    members = filled(admission, 3)
    for member in members:
        admission.greeted(member)
    assert (admission.full, admission.openings) == (False, 0)
    (opening,) = filled(admission, 1)
    assert (admission.full, admission.openings) == (True, 1)
    for entry in (opening, opening, members[0], Caller()):
        admission.closed(entry)
    assert (admission.connections, admission.openings) == (2, 0)


def test_the_oldest_opening_is_evicted_first_and_none_early() -> None:
    admission = Admission(8)
    entries = filled(admission, 1) + filled(admission, 1, at=1)
    assert not admission.evict(EVICT_AFTER_S)
    assert admission.evict(LATE)
    assert not admission.evict(LATE)
    assert cut(entries) == [0]
    assert admission.evict(1 + LATE)
    assert cut(entries) == [0, 1]
    assert not admission.evict(99)
    assert admission.evicted == 2


def test_an_evicted_connection_holds_its_descriptor_until_it_is_closed() -> None:
    admission = Admission(1)
    (entry,) = filled(admission, 1)
    admission.evict(LATE)
    assert (admission.full, admission.crowded) == (True, False)
    admission.greeted(entry)  # its hello was on the way
    admission.closed(entry)
    assert (admission.connections, admission.openings) == (0, 0)


def test_a_member_is_never_evicted() -> None:
    admission = Admission(2)
    (member,) = filled(admission, 1)
    admission.greeted(member)
    assert not admission.evict(99)
    assert not member.cut


def test_t11_a_greedy_address_is_evicted_first() -> None:
    admission = Admission(1000)
    honest = filled(admission, OPENINGS_PER_HOST, "10.0.0.1", at=0)
    hostile = filled(admission, OPENINGS_PER_HOST + 2, "10.0.0.2", at=1)
    for _ in range(2):
        assert admission.evict(1 + LATE)
    assert (cut(honest), cut(hostile)) == ([], [0, 1])
    assert admission.evict(1 + LATE)
    assert (cut(honest), cut(hostile)) == ([0], [0, 1])


def test_young_openings_of_a_greedy_address_are_spared() -> None:
    admission = Admission(1000)
    honest = filled(admission, 1, "10.0.0.1", at=0)
    hostile = filled(admission, OPENINGS_PER_HOST + 1, "10.0.0.2", at=1)
    assert admission.evict(LATE)
    assert (cut(honest), cut(hostile)) == ([0], [])


def test_eviction_can_be_limited_to_some_openings() -> None:
    admission = Admission(1000)
    entries = filled(admission, 3)
    assert not admission.evict(LATE, among=())
    assert admission.evict(LATE, among=entries[1:])
    assert cut(entries) == [1]


def test_a_handed_over_connection_counts_once_and_not_as_an_opening() -> None:
    admission = Admission(8)
    (old,) = filled(admission, 1)
    new = Caller()
    admission.handed_over(old, new)
    admission.handed_over(old, Caller())
    assert (admission.connections, admission.openings) == (1, 0)
    admission.closed(old)
    assert admission.connections == 1
    admission.closed(new)
    assert admission.connections == 0


def test_a_port_of_a_store_takes_a_descriptor_but_no_opening() -> None:
    admission = Admission(1)
    port = Caller()
    admission.hold(port)
    assert (admission.full, admission.openings) == (True, 0)
    assert not admission.evict(99)
    admission.closed(port)
    assert not admission.full


def test_a_waiter_is_called_once_when_there_is_room() -> None:
    admission, seen = Admission(4, 2), []
    members = filled(admission, 2)
    for member in members:
        admission.greeted(member)
    openings = filled(admission, 2)

    def room() -> None:
        seen.append(admission.connections)

    admission.when_room(room)
    admission.when_room(room)
    admission.greeted(openings[0])
    assert seen == [], "an opening is allowed, but no descriptor is free"
    admission.closed(members[0])
    admission.closed(members[1])
    assert seen == [3]
    admission.when_room(room)
    admission.forget(room)
    admission.forget(room)
    admission.closed(openings[0])
    assert seen == [3]


# --- floods and large jobs, in virtual time -----------------------------------------------------


STEP_S = 0.01

HOSTS: dict[str, Callable[[int], str]] = {
    "same": lambda number: "home",
    "one": lambda number: "stranger",
    "many": str,
    "mixed": lambda number: str(number) if number % 5 else "stranger",
}


def play(callers: list[Caller], seconds: float) -> Admission:
    """Admit the callers as an acceptor would."""
    admission = Admission(20_000)
    coming = deque(sorted(callers, key=lambda caller: caller.came_at))
    backlog: deque[Caller] = deque()
    due: dict[int, list[Caller]] = {}
    for step in range(round(seconds / STEP_S)):
        now = step * STEP_S
        while coming and coming[0].came_at <= now:
            backlog.append(coming.popleft())
        for caller in due.pop(step, []):
            if not caller.cut:
                caller.in_at = now
                admission.greeted(caller)
        if backlog and admission.crowded:
            admission.set_aside(now)
        while backlog and (
            not admission.crowded or (admission.pressed(now) and admission.evict(now))
        ):
            caller = backlog.popleft()
            admission.opened(caller, caller.host, now, caller.abort)
            admission.advanced(caller, caller.stage)
            if caller.needs_s is not None:
                due.setdefault(step + round(caller.needs_s / STEP_S), []).append(caller)
        assert len(backlog) <= BACKLOG
        assert len(admission._openings) <= OPENINGS_MAX
        assert len(admission._aside) <= ASIDE_MAX
    return admission


def flood(hosts: str, *stages: Stage) -> list[Caller]:
    return [Caller(n / 2_000, HOSTS[hosts](n), stages[n % len(stages)]) for n in range(12_000)]


@pytest.mark.parametrize("hosts", HOSTS)
@pytest.mark.parametrize("stages", [[Stage.SILENT], [Stage.SPOKE], [Stage.SILENT, Stage.SPOKE]])
def test_a_distant_token_holder_gets_in_within_two_seconds(hosts: str, stages: list[Stage]) -> None:
    honest = [Caller(n / 10, "home", Stage.CREDIBLE, 0.5) for n in range(40)]
    play(flood(hosts, *stages) + honest, 6)
    assert max(caller.in_at - caller.came_at for caller in honest) < 2


@pytest.mark.parametrize(("hosts", "stage"), [("same", Stage.SILENT), ("one", Stage.SPOKE)])
def test_a_client_without_a_ticket_survives_a_flood_of_another_stage_or_address(
    hosts: str, stage: Stage
) -> None:
    honest = [Caller(n / 10, "home", Stage.SPOKE, 0.5) for n in range(40)]
    play(flood(hosts, stage) + honest, 6)
    assert max(caller.in_at - caller.came_at for caller in honest) < 2


@pytest.mark.parametrize(
    ("stage", "needs_s"),
    [(Stage.SILENT, 0.9), (Stage.SPOKE, 0.9), (Stage.CREDIBLE, 1.9), (Stage.HANDSHAKE, 1.9)],
)
def test_thousands_of_slow_clients_from_one_address_are_not_a_flood(
    stage: Stage, needs_s: float
) -> None:
    herd = [Caller(0, "home", stage, needs_s) for _ in range(4_000)]
    dead = [Caller(0, "home", Stage.SILENT) for _ in range(20)]
    play(dead + herd, 40)
    assert all(caller.in_at < 40 for caller in herd)


def test_a_flood_of_mixed_stages_and_addresses_keeps_nobody_out() -> None:
    mixed = [
        Caller(
            n / 2_000,
            f"other-{n % 8}" if n % 100 < 6 else "flood",
            Stage.SILENT if n % 10 == 9 else Stage.SPOKE,
        )
        for n in range(20_000)
    ]
    honest = [Caller(n / 4, "home", Stage.CREDIBLE, 0.05) for n in range(40)]
    play(mixed + honest, 14)
    assert max(caller.in_at - caller.came_at for caller in honest) < 2


def test_a_large_job_gets_in_during_a_flood() -> None:
    herd = [Caller(2 + n / 3_000, "home", Stage.CREDIBLE, 0.05) for n in range(3_000)]
    play(flood("same", Stage.SPOKE) + herd, 6)
    assert max(caller.in_at - caller.came_at for caller in herd) < 2


@pytest.mark.parametrize("gets_in", [False, True])
def test_a_flood_that_hangs_up_just_before_each_judgement_is_noticed(gets_in: bool) -> None:
    admission = Admission(20_000)
    for began in (0.0, 1.3):
        entries = [object() for _ in range(OPENINGS_MAX)]
        for entry in entries:
            admission.opened(entry, "host", began, lambda: None)
        for tenth in range(10):
            admission.pressed(began + tenth / 10)
        for entry in entries:
            (admission.greeted if gets_in else admission.closed)(entry)
    assert admission.flooded(2.3) is not gets_in


def test_a_flood_is_forgotten() -> None:
    admission = play(flood("one", Stage.SILENT), 3)
    assert admission.flooded(3)
    assert not admission.flooded(10)


@pytest.mark.parametrize("needs_s", [0.01, 1.9])
def test_abandoned_handshakes_keep_out_neither_near_nor_distant_clients(needs_s: float) -> None:
    abandoned = [Caller(n / 400, "home", Stage.HANDSHAKE) for n in range(4_000)]
    honest = [Caller(n / 10, "home", Stage.HANDSHAKE, needs_s) for n in range(70)]
    play(abandoned + honest, 10)
    waits = [caller.in_at - caller.came_at - needs_s for caller in honest]
    assert max(waits) < 2
    assert max(waits[50:]) < 0.5


def test_many_honest_clients_do_not_hide_abandoned_handshakes() -> None:
    abandoned = [Caller(n / 200, "home", Stage.HANDSHAKE) for n in range(4_000)]
    honest = [Caller(n / 300, "home", Stage.HANDSHAKE, 0.01) for n in range(6_000)]
    play(abandoned + honest, 22)
    assert max(caller.in_at - caller.came_at for caller in honest) < 2


@pytest.mark.parametrize("stage", Stage)
@pytest.mark.parametrize(("held_s", "is_hogged"), [(0.1, False), (1.7, True), (9.5, True)])
def test_an_opening_that_fails_late_is_a_hog_at_whatever_stage_it_ends(
    stage: Stage, held_s: float, is_hogged: bool
) -> None:
    admission = Admission(20_000)
    entries = filled(admission, 64)
    admission.pressed(held_s)
    for entry in entries:
        admission.advanced(entry, stage)
        admission.closed(entry)
    assert admission.hogged(held_s) is is_hogged
    assert not admission.hogged(60)


@pytest.mark.parametrize("needs_s", [0.05, 1.9])
def test_no_handshake_of_a_large_job_is_set_aside(needs_s: float) -> None:
    herd = [Caller(0, "home", Stage.HANDSHAKE, needs_s) for _ in range(4_000)]
    assert play(herd, 10 * needs_s).openings == OPENINGS_MAX


def test_handshakes_set_aside_stay_within_a_quarter_and_yield_their_descriptors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rdzv_server.net.admission.ABANDONED_MIN", 0)
    admission = Admission(12, 2)
    entries = filled(admission, 2)
    for entry in entries:
        admission.advanced(entry, Stage.HANDSHAKE)
    assert (admission.set_aside(0), admission.set_aside(LATE)) == ([], entries[:1])
    admission.greeted(entries[1])
    assert not admission.evict(LATE)
    for number in range(10):
        admission.hold(number)
    assert admission.evict(LATE)
    assert cut(entries) == [0]


def test_handshakes_that_finish_late_and_never_prove_a_token_are_set_aside_too() -> None:
    admission = Admission(20_000)
    for entry in filled(admission, 40):
        admission.advanced(entry, Stage.HANDSHAKE)
        admission.advanced(entry, Stage.SPOKE)
        admission.closed(entry)
    slow = filled(admission, 3)
    for entry in slow:
        admission.advanced(entry, Stage.HANDSHAKE)
    assert (admission.set_aside(0), admission.set_aside(LATE)) == ([], slow)


@pytest.mark.parametrize(("openings_max", "in_use", "kept"), [(8, 0, 4 + 1), (256, 992, 3)])
def test_t11_a_flood_with_one_ticket_leaves_half_of_the_places_to_others(
    openings_max: int, in_use: int, kept: int
) -> None:
    """The last idle one is too few to count as a flood. Only a full server evicts it too."""
    admission = Admission(1000, openings_max=openings_max)
    for _ in range(in_use):
        admission.hold(object())
    for number, ticket in enumerate("eeeeeeev"):
        admission.opened(number, "host", 0.0, lambda: None)
        admission.advanced(number, Stage.CREDIBLE, ticket)
    for tenth in range(1, 13):
        admission.pressed(tenth / 10)
    while admission.evict(1.2):
        pass
    assert admission.openings == kept + 1
    assert 7 in admission._openings
    for number in range(8):
        admission.closed(number)
    assert not admission._by_ticket


@given(
    st.lists(st.sampled_from([Stage.SILENT, Stage.SPOKE, Stage.CREDIBLE]), min_size=2, max_size=24),
    st.booleans(),
)
def test_t11_no_mix_of_one_tickets_openings_keeps_the_server_full(
    stages: list[Stage], early: bool
) -> None:
    admission = Admission(100)
    entries = filled(admission, len(stages))
    for advances in (early, not early):
        for entry, stage in zip(entries, stages, strict=True) if advances else ():
            admission.advanced(entry, stage, "ticket")
        for number in range(100 - len(stages)):
            admission.hold(number)
    assert admission.evict(0.1)


def test_t11_a_ticket_loses_its_share_when_the_server_fills_up_later() -> None:
    admission = Admission(100)
    entries = filled(admission, 8)
    for entry in entries:
        admission.advanced(entry, Stage.CREDIBLE, "ticket")
    for number in range(92):
        admission.hold(number)
    assert admission.evict(0.1)
    assert cut(entries) == [0]


@pytest.mark.parametrize("stage", list(Stage))
def test_a_full_server_closes_idle_openings_before_it_turns_a_client_away(stage: Stage) -> None:
    admission = Admission(100)
    entries = filled(admission, 8)
    for entry in entries:
        admission.advanced(entry, stage)
    for number in range(91):
        admission.hold(number)
    assert not admission.evict(0.1)
    admission.hold("the last")
    admission.evict(0.1)
    assert cut(entries) == ([0] if stage in (Stage.SILENT, Stage.SPOKE) else [])


def test_handshakes_that_wait_for_the_server_keep_their_places(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rdzv_server.net.admission.ABANDONED_MIN", 0)
    admission = Admission(20_000)
    queued, slow = entries = filled(admission, 2)
    for entry in entries:
        admission.advanced(entry, Stage.HANDSHAKE)
    assert (admission.set_aside(0), admission.set_aside(LATE, [queued])) == ([], [slow])
