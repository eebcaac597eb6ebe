"""The choice of the state that a new world begins with."""

import contextlib
import signal
from unittest.mock import Mock

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.
from hypothesis import given
from hypothesis import strategies as st

from rdzv.torch.inprocess.checks.builds import build_of
from rdzv.torch.inprocess.checks.origin import own_origin
from rdzv.torch.inprocess.state.packing import pack
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker import exchange
from rdzv.torch.inprocess.worker.exchange import (
    BUILT,
    OUTDATED,
    TORN,
    UNSENDABLE,
    Handover,
    Offer,
    choose,
    without_doubted,
)

pytestmark = pytest.mark.torch

SHARDS = st.integers(0, 2)

OFFERS = st.builds(Offer, st.integers(TORN, 3), SHARDS, SHARDS, doubted=st.integers(0, 2))


@given(st.lists(OFFERS, min_size=1, max_size=8))
def test_a_doubted_state_is_the_last_choice_and_costs_no_version(offers: list[Offer]) -> None:
    best, handover = choose(offers), choose(without_doubted(offers))
    assert (best and best.version) == (handover and handover.version)
    for rank in handover.sources.values() if handover else ():
        holders = [one for one in offers if one[:2] == offers[rank][:2]]
        assert offers[rank].doubted == min(one.doubted for one in holders)


@given(st.lists(st.builds(Offer, st.integers(TORN, 3), SHARDS, SHARDS), min_size=1, max_size=8))
def test_s39_the_newest_complete_version_wins(offers: list[Offer]) -> None:
    held = {(one.version, one.has) for one in offers}
    complete = [v for v in range(BUILT, 4) if all((v, one.needs) in held for one in offers)]
    handover = choose(offers)
    assert (None if handover is None else handover.version) == max(complete, default=None)
    for rank, offer in enumerate(offers):
        if handover is not None:
            origin = handover.sources[offer.needs] if handover.receives(rank, offer) else rank
            assert offers[origin][:2] == (handover.version, offer.needs)


def test_only_ranks_that_are_behind_receive() -> None:
    offers = [Offer(version, 0, 0) for version in (OUTDATED, 6, 7, 7)]
    handover = choose(offers)
    assert handover == Handover(7, {0: 2})
    assert [handover.receives(*one) for one in enumerate(offers)] == [True, True, False, False]


def test_ranks_that_have_only_built_their_state_all_take_that_of_one() -> None:
    handover = Handover(BUILT, {0: 0})
    assert [handover.receives(rank, Offer(BUILT, 0, 0)) for rank in (0, 1)] == [False, True]


def test_statistics_are_sent_alone_only_to_a_replica_that_has_the_rest() -> None:
    offers = [
        Offer(version, shard, shard, statistics=statistics)
        for version, shard, statistics in ((7, 0, 1), (7, 1, 2), (7, 0, 1), (7, 1, 3), (6, 0, 4))
    ]
    assert Handover(7, {0: 0, 1: 1}).sources_of_statistics(offers) == [1]


@pytest.mark.parametrize(("own_steps", "warns"), [(0, False), (2, False), (3, True)])
def test_a_rank_warns_if_it_gives_up_a_later_checkpoint(
    monkeypatch: pytest.MonkeyPatch, own_steps: int, warns: bool
) -> None:
    def loaded(steps: int) -> Parts:
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.Adam(model.parameters())
        for _ in range(steps):
            model(torch.ones(1)).backward()
            optimizer.step()
        return Parts((model, optimizer))

    monkeypatch.setattr(exchange, "dist", Mock(get_rank=lambda: 1, get_world_size=lambda: 2))
    monkeypatch.setattr(exchange, "log", log := Mock())
    sent = loaded(2).capture()
    origin = pack(own_origin(), "origin")
    courier = Mock(gather=lambda row: [list(row)] * 2)
    build = pack(build_of(loaded(0)), "build")
    courier.receive.side_effect = [sent.weights, [*sent.rest, origin, build]]
    exchange.TrainingState(courier).restore(loaded(own_steps), None, rebuilt=False)
    assert log.warning.called is warns


def test_s39_new_objects_count_as_rebuilt_after_a_load_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their DDP gets no new reducer, so its weights must keep their order and strides."""
    model = torch.nn.Linear(1, 1)
    parts = Parts((model, torch.optim.SGD(model.parameters())))
    monkeypatch.setattr(exchange, "dist", Mock(get_rank=lambda: 1, get_world_size=lambda: 2))
    monkeypatch.setattr(exchange, "match_build", check := Mock())
    monkeypatch.setattr(parts, "load_weights", load := Mock())
    sent, about = parts.capture(), [pack(one, "") for one in (own_origin(), build_of(parts))]
    courier = Mock(gather=lambda row: [list(row)] * 2)
    courier.receive.side_effect = [sent.weights, [*sent.rest, *about]]
    exchange.TrainingState(courier).restore(parts, lambda: None, rebuilt=True)
    assert check.call_args.kwargs == load.call_args.kwargs == {"rebuilt": True}


@pytest.fixture
def courier(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """It serves a world of one rank."""
    monkeypatch.setattr(exchange, "dist", Mock(get_rank=lambda: 0, get_world_size=lambda: 1))
    return Mock(gather=lambda row: [list(row)])


def test_an_error_of_a_signal_handler_is_not_taken_for_one_of_a_state_dict(courier: Mock) -> None:
    def preempt(signum: int, frame: object) -> None:
        signal.signal(signum, signal.SIG_IGN)
        raise RuntimeError("preempted")

    own, model = exchange.TrainingState(courier), torch.nn.Linear(1, 1)
    own.restore(Parts((model, torch.optim.SGD(model.parameters()))), None, rebuilt=False)
    model.register_state_dict_pre_hook(lambda *_: signal.raise_signal(signal.SIGUSR1))
    before = signal.signal(signal.SIGUSR1, preempt)
    try:
        with pytest.raises(RuntimeError, match="preempted"):
            own.put_aside(1, contextlib.nullcontext)
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("rebuilt", [False, True])
@pytest.mark.parametrize("has_trained", [False, True])
def test_s39_outdated_objects_are_not_the_source_of_a_checkpoint(
    courier: Mock, has_trained: bool, rebuilt: bool
) -> None:
    own, load, parts = exchange.TrainingState(courier), Mock(), Parts(({"step": 0},))
    if has_trained:
        own.restore(parts, load, rebuilt=rebuilt)
        own.put_aside(5, Mock())
    own.version = OUTDATED
    if rebuilt or not has_trained:
        assert own.restore(parts, load, rebuilt=rebuilt) == "checkpoint"
    else:
        with pytest.raises(exchange.StateLostError):
            own.restore(parts, load, rebuilt=rebuilt)
        load.assert_called_once()


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize("rebuilt", [False, True])
@pytest.mark.parametrize("again", ["loads", "skips", "sets the rate"])
def test_a_repeated_load_advances_a_scheduler_exactly_once(
    courier: Mock, rebuilt: bool, again: str, caplog: pytest.LogCaptureFixture
) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.5)
    own, gather = exchange.TrainingState(courier), courier.gather

    def load_until_the_world_ends() -> None:
        scheduler.step()
        courier.gather = Mock(side_effect=ConnectionError)

    with pytest.raises(ConnectionError):
        own.restore(
            Parts((model, optimizer, scheduler)), load_until_the_world_ends, rebuilt=rebuilt
        )
    courier.gather = gather
    rate = 0.25 if again == "sets the rate" else 0.5

    def load() -> None:
        if again == "loads":
            scheduler.step()
        elif again == "sets the rate":
            optimizer.param_groups[0]["lr"] = rate

    own.restore(Parts((model, optimizer, scheduler)), load, rebuilt=rebuilt)
    assert (scheduler.last_epoch, optimizer.param_groups[0]["lr"]) == (1, rate)
    assert ("did not set the ExponentialLR" in caplog.text) == (again != "loads")


@pytest.mark.parametrize(
    ("own_value", "other"),
    [(object(), UNSENDABLE), (object(), BUILT), (1, UNSENDABLE), (object(), TORN)],
    ids=["both", "this", "other", "torn"],
)
def test_whole_ranks_keep_what_they_loaded_if_one_cannot_send_it(
    courier: Mock, own_value: object, other: int
) -> None:
    own, progress = exchange.TrainingState(courier), dict[str, object]()

    def load() -> None:
        progress["odd"] = own_value
        courier.gather = lambda row: [list(row), [other, *row[1:]]]

    with pytest.raises(exchange.StateLostError) if other == TORN else contextlib.nullcontext():
        assert own.restore(Parts((progress,)), load, rebuilt=False) == "checkpoint"
    assert bool(own.unsendable) == (other != TORN)
    courier.send.assert_not_called()


def test_a_world_that_ends_during_such_a_load_costs_only_a_free_restart(courier: Mock) -> None:
    progress, gather = dict[str, object](), courier.gather
    own, parts = exchange.TrainingState(courier), Parts((progress,))

    def load() -> None:
        progress["odd"] = object()
        courier.gather = Mock(side_effect=ConnectionError)

    with pytest.raises(ConnectionError):
        own.restore(parts, load, rebuilt=False)
    courier.gather = gather
    with pytest.raises(exchange.StateLostError):
        own.restore(parts, load, rebuilt=False)


@pytest.mark.parametrize("loads", [False, True])
def test_ranks_that_disagree_about_load_warn_while_they_have_the_state_and_fail_without_it(
    courier: Mock, loads: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def gather(row: tuple[int, ...]) -> list[list[int]]:
        return [[*row], [*(row._replace(loads=not loads) if isinstance(row, Offer) else row)]]

    courier.gather, load = gather, Mock() if loads else None
    own, parts = exchange.TrainingState(courier), Parts(({"step": 0},))
    text = f"rank {int(not loads)} has passed `load` to elastic"
    with pytest.raises(ValueError, match=text):
        own.restore(parts, load, rebuilt=False)
    own.version = 1
    assert [own.restore(parts, load, rebuilt=False) for _ in range(2)] == ["memory"] * 2
    assert caplog.text.count(text) == 1
