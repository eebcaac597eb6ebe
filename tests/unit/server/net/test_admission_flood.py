"""Floods and large jobs in front of the places for openings, in virtual time."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from rdzv_server.net.admission import OPENINGS_MAX, Admission, Stage
from rdzv_server.net.listen import BACKLOG

STEP_S = 0.01

HOSTS: dict[str, Callable[[int], str]] = {
    "same": lambda number: "home",
    "one": lambda number: "stranger",
    "many": str,
    "mixed": lambda number: str(number) if number % 5 else "stranger",
}


@dataclass(eq=False)
class Caller:
    came_at: float
    host: str
    stage: Stage
    needs_s: float | None = None
    """From being accepted to its welcome; None: it never gets there."""
    in_at: float = float("inf")
    cut: bool = False

    def abort(self) -> None:
        self.cut = True


def play(callers: list[Caller], seconds: float) -> Admission:
    """Does what an acceptor does."""
    books = Admission(20_000)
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
                books.greeted(caller)
        while backlog and (not books.crowded or (books.pressed(now) and books.evict(now))):
            caller = backlog.popleft()
            books.opened(caller, caller.host, now)
            books.advanced(caller, caller.stage)
            if caller.needs_s is not None:
                due.setdefault(step + round(caller.needs_s / STEP_S), []).append(caller)
        assert len(backlog) <= BACKLOG
        assert books.openings <= OPENINGS_MAX
    return books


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
    ("stage", "needs_s"), [(Stage.SILENT, 0.9), (Stage.SPOKE, 0.9), (Stage.CREDIBLE, 1.9)]
)
def test_thousands_of_slow_clients_from_one_address_are_no_flood(
    stage: Stage, needs_s: float
) -> None:
    herd = [Caller(0, "home", stage, needs_s) for _ in range(4_000)]
    dead = [Caller(0, "home", Stage.SILENT) for _ in range(20)]
    play(dead + herd, 40)
    assert all(caller.in_at < 40 for caller in herd)


def test_a_large_job_that_starts_during_a_flood_loses_nobody() -> None:
    herd = [Caller(2 + n / 3_000, "home", Stage.CREDIBLE, 0.05) for n in range(3_000)]
    play(flood("same", Stage.SPOKE) + herd, 6)
    assert max(caller.in_at - caller.came_at for caller in herd) < 2


def test_a_flood_is_forgotten() -> None:
    books = play(flood("one", Stage.SILENT), 3)
    assert books.flooded(3)
    assert not books.flooded(10)
