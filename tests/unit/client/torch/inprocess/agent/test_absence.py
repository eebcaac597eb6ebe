"""When a node's state counts as outdated."""

import copy
from types import SimpleNamespace
from typing import Any

import pytest

from rdzv.torch.inprocess.agent import absence as module
from rdzv.torch.inprocess.agent.absence import Absence
from rdzv_proto.errors import ErrorCode
from rdzv_proto.limits import REJOIN_S
from rdzv_proto.messages import Alive, Error, Fence, MemberPage

pytestmark = pytest.mark.torch

LAST: Any = SimpleNamespace(number=5, fence=Fence(1, 5), world_size=2)
ENGINE: Any = SimpleNamespace(
    lease_s=10.0, away_s=0.0, connected=False, welcome=SimpleNamespace(epoch=1)
)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    found = SimpleNamespace(now=0.0)
    found.monotonic = lambda: found.now
    monkeypatch.setattr(module, "time", found)
    return found


@pytest.mark.parametrize("idle_ms", [None, 0])
@pytest.mark.parametrize(("ahead", "outdated"), [(-1, False), (1, False), (2, True)])
def test_s39_only_a_missed_generation_makes_the_state_outdated(
    idle_ms: int | None, ahead: int, outdated: bool
) -> None:
    joined: Any = SimpleNamespace(fence=Fence(1, 5 + ahead), idle_ms=idle_ms, previous=None)
    assert Absence(ENGINE).has_missed_a_world(LAST, joined) is outdated


@pytest.mark.parametrize(
    ("nap_s", "number", "outdated"), [(60, 2, True), (60, 1, False), (1, 2, False), (1, 9, False)]
)
def test_s39_a_suspended_node_is_outdated_in_a_job_that_began_again_without_it(
    clock: SimpleNamespace, nap_s: float, number: int, outdated: bool
) -> None:
    engine = copy.copy(ENGINE)
    absence, engine.welcome = Absence(engine), SimpleNamespace(epoch=2)
    with absence.napping():
        clock.now += nap_s
    joined: Any = SimpleNamespace(fence=Fence(2, number), previous=None)
    assert absence.has_missed_a_world(LAST, joined) is outdated


@pytest.mark.parametrize(
    ("first_epoch", "fence", "outdated"),
    [(1, (2, 6), False), (1, (2, 7), True), (2, (2, 6), True), (0, (0, 6), True)],
)
def test_a_suspended_job_keeps_its_state_if_a_restarted_server_has_only_forgotten_it(
    clock: SimpleNamespace, first_epoch: int, fence: tuple[int, int], outdated: bool
) -> None:
    engine: Any = SimpleNamespace(
        lease_s=10.0, away_s=0.0, connected=False, welcome=SimpleNamespace(epoch=1)
    )
    absence, engine.welcome = Absence(engine), SimpleNamespace(epoch=first_epoch)
    with absence.napping():
        clock.now += 60
    joined: Any = SimpleNamespace(fence=Fence(*fence), previous=None)
    assert absence.has_missed_a_world(LAST, joined) is outdated


@pytest.mark.parametrize(("number", "outdated"), [(6, False), (7, True)])
def test_s39_a_missed_generation_counts_also_after_a_restart_of_the_server(
    number: int, outdated: bool
) -> None:
    engine: Any = SimpleNamespace(connected=False, welcome=SimpleNamespace(epoch=1))
    joined: Any = SimpleNamespace(fence=Fence(2, number), previous=None)
    assert Absence(engine).has_missed_a_world(LAST, joined) is outdated


@pytest.mark.parametrize(("epoch", "outdated"), [(1, False), (2, True)])
def test_s39_new_workers_distrust_their_checkpoint_if_the_server_lost_its_state_since_their_start(
    epoch: int, outdated: bool
) -> None:
    engine = copy.copy(ENGINE)
    absence, engine.welcome = Absence(engine), SimpleNamespace(epoch=epoch)
    joined: Any = SimpleNamespace(fence=Fence(2, 1), idle_ms=None)
    assert absence.has_missed_a_world(None, joined) is outdated


def test_a_job_keeps_its_state_if_the_server_goes_back_to_an_earlier_state_of_its_own() -> None:
    engine: Any = SimpleNamespace(connected=False, welcome=SimpleNamespace(epoch=0))
    absence, engine.welcome = Absence(engine), SimpleNamespace(epoch=1)
    absence.end()
    engine.welcome = SimpleNamespace(epoch=0)
    joined: Any = SimpleNamespace(fence=Fence(2, 40), previous=None)
    assert not absence.has_missed_a_world(LAST, joined)


@pytest.mark.parametrize(
    ("first_epoch", "previous", "outdated"),
    [(0, (0, 39), False), (0, (1, 5), False), (0, (2, 39), True), (2, (2, 39), False)],
)
def test_s39_the_servers_last_generation_decides_unless_it_has_lost_its_state(
    first_epoch: int, previous: tuple[int, int], outdated: bool
) -> None:
    engine: Any = SimpleNamespace(connected=False, welcome=SimpleNamespace(epoch=0))
    absence, engine.welcome = Absence(engine), SimpleNamespace(epoch=first_epoch)
    joined: Any = SimpleNamespace(fence=Fence(2, 40), previous=Fence(*previous))
    assert absence.has_missed_a_world(LAST, joined) is outdated


def test_s39_the_only_node_of_a_world_is_left_behind_by_a_suspension_but_not_by_an_outage(
    clock: SimpleNamespace,
) -> None:
    alone: Any = SimpleNamespace(number=5, fence=Fence(1, 5), world_size=1)
    cut_off: Any = SimpleNamespace(lease_s=10.0, away_s=60.0, welcome=None)
    absence = Absence(cut_off)
    assert absence.is_left_behind(LAST, None, 60.0)
    assert not absence.is_left_behind(alone, None, 60.0)
    with absence.napping():
        clock.now += 60
    assert absence.is_left_behind(alone, None, 0.0)


def test_s39_a_suspension_counts_before_the_nap_ends_and_until_the_next_world(
    clock: SimpleNamespace,
) -> None:
    absence = Absence(ENGINE)
    with absence.napping():
        assert not absence.is_left_behind(LAST, None, 0.0)
        clock.now += 60
        assert absence.is_left_behind(LAST, None, 0.0)
    assert absence.is_left_behind(LAST, None, 0.0)
    absence.end()
    assert not absence.is_left_behind(LAST, None, 0.0)


def test_s39_only_an_unbroken_session_rules_out_that_the_job_went_on() -> None:
    engine: Any = SimpleNamespace(connected=True, welcome=SimpleNamespace(epoch=1, session=7))
    absence = Absence(engine)
    seen = [absence.in_touch]
    engine.connected = False
    seen.append(absence.in_touch)
    engine.connected, engine.welcome.session = True, 8
    seen.append(absence.in_touch)
    absence.end()
    assert [*seen, absence.in_touch] == [True, False, False, True]


@pytest.mark.parametrize(
    ("away_s", "nodes", "is_behind"), [(31, 2, True), (29, 2, False), (31, 1, False)]
)
def test_s39_long_local_work_is_outdated_if_the_server_was_lost_a_lease_before_the_stop(
    away_s: float, nodes: int, is_behind: bool
) -> None:
    engine: Any = SimpleNamespace(lease_s=10.0, away_s=away_s, welcome=None)
    own: Any = SimpleNamespace(world_size=nodes)
    assert Absence(engine).is_left_behind(own, None, 0.0, is_idle=True) is is_behind
    assert not Absence(engine).is_left_behind(own, None, 0.0, is_idle=False)


@pytest.mark.parametrize("lease_s", [15.0, 600.0, 3600.0])
def test_s39_a_long_lease_lets_a_node_without_a_server_save_no_longer_than_the_default(
    lease_s: float,
) -> None:
    engine: Any = SimpleNamespace(
        lease_s=lease_s, away_s=0.0, connected=True, welcome=SimpleNamespace(epoch=1, session=7)
    )
    absence = Absence(engine)
    assert not absence.is_left_behind(LAST, None, 60.0), "the server would have told it"
    engine.connected, engine.away_s = False, 36.0
    assert not absence.is_left_behind(LAST, None, 14.0)
    assert absence.is_left_behind(LAST, None, 16.0)
    assert absence.is_left_behind(LAST, None, 0.0, is_idle=True)
    with absence.napping():
        engine.connected, engine.away_s, engine.welcome.session = True, 0.0, 8
    assert absence.is_left_behind(LAST, None, 0.0), "the server has given it up"


@pytest.mark.parametrize("server", ["has the world", "has ended it", "is silent"])
def test_s39_a_suspension_within_a_long_lease_keeps_the_save_only_if_the_world_still_lives(
    clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, server: str
) -> None:
    def submit(ask: object, callback: Any) -> None:
        engine.view.ended = "lost" if server == "has ended it" else None
        if server != "is silent":
            callback(Alive())

    monkeypatch.setattr(module, "ASK_S", 0.0)
    engine: Any = SimpleNamespace(
        lease_s=600.0, away_s=0.0, welcome=None, submit=submit, view=SimpleNamespace(ended=None)
    )
    alone: Any = SimpleNamespace(world_size=1)
    absence, is_behind = Absence(engine), server != "has the world"
    with absence.napping():
        clock.now += 60
        assert absence.is_left_behind(LAST, None, 0.0) is is_behind
    engine.view.ended = "the others were stopped too"
    assert absence.is_left_behind(LAST, None, 0.0) is is_behind
    assert not absence.is_left_behind(alone, None, 0.0)
    absence.end()
    assert not absence.is_left_behind(LAST, None, 0.0)


@pytest.mark.parametrize(
    ("session", "ended", "is_behind"), [(7, None, False), (8, None, True), (7, "lost", True)]
)
def test_s39_a_suspension_beyond_the_lease_keeps_the_save_if_the_server_has_kept_its_world(
    clock: SimpleNamespace, session: int, ended: str | None, is_behind: bool
) -> None:
    engine: Any = SimpleNamespace(
        lease_s=10.0, away_s=0.0, connected=True, welcome=SimpleNamespace(epoch=1, session=7),
        submit=lambda _, callback: callback(Alive()), view=SimpleNamespace(ended=ended),
    )  # fmt: skip
    absence = Absence(engine)
    with absence.napping():
        clock.now += 18
        engine.welcome.session = session
        assert absence.is_left_behind(LAST, None, 0.0) is is_behind
    assert absence.is_left_behind(LAST, None, 0.0) is is_behind


@pytest.mark.parametrize("lease_s", [10.0, 600.0])
@pytest.mark.parametrize("ended", [None, "lost"])
def test_s39_a_server_that_wakes_after_the_job_still_confirms_its_world(
    clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, lease_s: float, ended: str | None
) -> None:
    monkeypatch.setattr("rdzv.torch.inprocess.agent.absence.ASK_S", 0)
    asked: list[Any] = []
    engine: Any = SimpleNamespace(
        lease_s=lease_s, away_s=0.0, connected=True, welcome=SimpleNamespace(epoch=1, session=7),
        submit=lambda _, callback: asked.append(callback), view=SimpleNamespace(ended=ended),
    )  # fmt: skip
    absence = Absence(engine)
    with absence.napping():
        clock.now += 60
    assert absence.is_left_behind(LAST, None, 0.0)
    with absence.napping():
        for answer in asked:
            answer(Alive())
    assert absence.is_left_behind(LAST, None, 0.0) is (ended is not None)


@pytest.mark.parametrize(
    ("later", "epoch", "is_overtaken"), [(0, 1, False), (1, 1, True), (1, 2, False)]
)
def test_s39_a_forgotten_run_shows_by_its_last_number_that_it_went_on(
    later: int, epoch: int, is_overtaken: bool
) -> None:
    page = MemberPage(last_generation=LAST.number + later)
    engine: Any = SimpleNamespace(
        run="job", welcome=SimpleNamespace(epoch=1), connected=False,
        submit=lambda _, callback: callback(page),
    )  # fmt: skip
    absence = Absence(engine)
    engine.welcome = SimpleNamespace(epoch=epoch)
    assert absence.is_overtaken(LAST) is is_overtaken


def test_the_workers_of_a_node_wait_only_once_for_a_silent_server(
    clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv.torch.inprocess.agent.absence.CONFIRM_S", 0.01)
    asked: list[object] = []
    engine: Any = SimpleNamespace(run="job", welcome=None, submit=lambda ask, _: asked.append(ask))
    absence = Absence(engine)
    for after_s, count in ((0, 1), (0, 1), (1, 2)):
        clock.now += after_s
        assert not absence.is_overtaken(LAST)
        assert len(asked) == count


def test_each_outage_is_seen_once_even_if_the_connection_between_two_was_missed(
    clock: SimpleNamespace,
) -> None:
    engine: Any = SimpleNamespace(connected=True, away_s=0.0, welcome=None)
    absence, seen = Absence(engine), []
    for engine.away_s in (0.0, 0.5, 1.5, 0.2, 1.2, 0.0):
        clock.now += 1
        engine.connected = not engine.away_s
        seen.append(absence.sees_new_outage())
    assert seen == [False, True, False, True, False, False]


@pytest.mark.parametrize(("ended", "is_behind"), [("rejoined", True), ("lost", False)])
def test_s39_a_node_that_cannot_join_in_time_is_left_behind_if_another_has_survived(
    clock: SimpleNamespace, ended: str, is_behind: bool
) -> None:
    own: Any = SimpleNamespace(world_size=2, ended=SimpleNamespace(kind=ended))
    absence = Absence(ENGINE)
    absence.hold_join(held=True)
    assert not absence.is_left_behind(own, None, 0.0)
    clock.now += REJOIN_S + 1
    assert absence.is_left_behind(own, None, 0.0) is is_behind
    absence.hold_join(held=False)
    assert not absence.is_left_behind(own, None, 0.0)


@pytest.mark.parametrize(
    ("code", "epoch", "session", "away_s", "is_behind"),
    [
        (ErrorCode.POLICY_MISMATCH, 2, 1, 30, True),
        (ErrorCode.RUN_CLOSED, 1, 2, 30, True),
        (ErrorCode.RUN_CLOSED, 1, 1, 30, False),
        (ErrorCode.JOIN_TIMEOUT, 1, 2, 30, True),
        (ErrorCode.JOIN_TIMEOUT, 2, 2, 30, False),
        (None, 1, 2, 30, True),
        (None, 1, 2, 2, False),
    ],
)
def test_s39_a_node_without_a_new_world_is_left_behind_if_the_job_could_go_on_without_it(
    code: ErrorCode | None, epoch: int, session: int, away_s: float, is_behind: bool
) -> None:
    engine: Any = SimpleNamespace(lease_s=10.0, away_s=0.0, connected=True)
    engine.welcome = SimpleNamespace(epoch=1, session=1)
    absence, engine.away_s = Absence(engine), away_s
    with absence.napping():
        engine.welcome, engine.away_s = SimpleNamespace(epoch=epoch, session=session), 0.0
    reply = None if code is None else Error(code=code, message="no")
    assert absence.is_left_behind(LAST, reply, 0.0) is is_behind


def test_s39_a_generation_that_has_never_begun_was_not_missed() -> None:
    joined: Any = SimpleNamespace(fence=Fence(1, 7), previous=LAST.fence)
    assert not Absence(ENGINE).has_missed_a_world(LAST, joined)
