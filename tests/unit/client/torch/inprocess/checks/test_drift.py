"""The comparison of learning rates and weights, and the store that it depends on."""

import contextlib
import logging
import threading
from collections.abc import Callable
from unittest.mock import Mock

import msgspec
import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.

from rdzv.torch.inprocess.checks import drift
from rdzv.torch.inprocess.state.parts import Parts

pytestmark = pytest.mark.torch


def test_a_store_that_hangs_does_not_stop_the_training(monkeypatch: pytest.MonkeyPatch) -> None:
    thawed, answered = threading.Event(), threading.Event()

    def check(keys: list[str]) -> bool:
        thawed.wait(30)
        answered.set()
        return False

    monkeypatch.setattr(drift, "STORE_S", 0.01)
    monkeypatch.setattr(
        torch.distributed.distributed_c10d, "_get_default_store", lambda: Mock(check=check)
    )
    model = torch.nn.Linear(1, 1)
    own = drift.Rates(Parts((model, torch.optim.SGD(model.parameters()))), "peer")
    for number in range(drift.COMPARED_STEP + 3):
        own.note_step(number)
    assert not answered.is_set()
    thawed.set()
    assert answered.wait(30)


class Pair:
    """Two ranks that share a store."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, dtype: torch.dtype = torch.float32) -> None:
        self.store = Mock(wraps=torch.distributed.HashStore())
        self.group = Mock(_get_sequence_number_for_group=lambda: 0)
        monkeypatch.setattr(drift, "c10d", Mock(_get_default_store=lambda: self.store))
        names = {"DistError": torch.distributed.DistError, "group": Mock(WORLD=self.group)}
        monkeypatch.setattr(drift, "dist", Mock(get_world_size=lambda: 2, get_rank=int, **names))
        self.models = [torch.nn.Linear(4, 4, dtype=dtype).requires_grad_(False) for _ in "ab"]
        for model in self.models:
            model.weight.fill_(1)
            model.bias.fill_(1)
        self.ranks = [
            drift.Weights(Parts((one, torch.optim.SGD(one.parameters())))) for one in self.models
        ]

    def train(self, steps: int, change: Callable[[int, int], float]) -> None:
        for step in range(1, steps + 1):
            for rank, model in enumerate(self.models):
                self.ranks[rank].note_step(step)
                model.weight.add_(change(rank, step))


@pytest.mark.parametrize(("parting", "noticed"), [(1, 2), (2, 8), (100, 128)])
def test_replicas_that_part_get_one_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, parting: int, noticed: int
) -> None:
    Pair(monkeypatch).train(600, lambda rank, step: 0.02 if rank and step >= parting else 0.01)
    ((_, level, text),) = caplog.record_tuples
    assert level == logging.WARNING
    assert f"other weights than its replicas, at step {noticed} of this world" in text


@pytest.mark.parametrize(
    ("dtype", "changes"),
    [
        (torch.float32, (0.01, 0.01005)),
        (torch.float32, (0, 1.2e-7)),
        (torch.bfloat16, (0, 0.008)),
        (torch.float32, (float("nan"), float("nan"))),
        (torch.float32, (float("inf"), float("inf"))),
    ],
)
def test_rounding_and_a_shared_overflow_are_no_drift(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    dtype: torch.dtype,
    changes: tuple[float, float],
) -> None:
    Pair(monkeypatch, dtype).train(2, lambda rank, step: changes[rank])
    assert not caplog.records


def test_ranks_that_reach_a_step_at_different_times_are_not_compared(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pair = Pair(monkeypatch)
    pair.group._get_sequence_number_for_group = iter(range(2)).__next__
    pair.train(2, lambda rank, step: rank)
    assert not caplog.records


@pytest.mark.parametrize("reply", [torch.distributed.DistNetworkError("reset"), b"\x93"])
def test_a_store_that_has_failed_is_not_asked_again(
    monkeypatch: pytest.MonkeyPatch, reply: object
) -> None:
    pair = Pair(monkeypatch)
    pair.store.compare_set.side_effect = [reply] * 100
    pair.train(40, lambda rank, step: 0)
    assert pair.store.compare_set.call_count == len(pair.ranks)


def test_a_group_that_does_not_count_its_collectives_is_compared_too(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pair = Pair(monkeypatch)
    pair.group._get_sequence_number_for_group = Mock(side_effect=RuntimeError("not supported"))
    pair.train(2, lambda rank, step: rank)
    assert len(caplog.records) == 1


class Seeded:
    """Ranks that each have a node of their own, and the given seeds before the loop."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._patch, self._torch = monkeypatch.setattr, Mock()
        monkeypatch.setenv("LOCAL_RANK", "0")
        monkeypatch.setattr(drift, "torch", self._torch)
        monkeypatch.setattr(drift, "dist", Mock(get_rank=int, get_world_size=lambda: 2))
        self._ranks: list[tuple[int, drift.Seeds]] = []

    def world(self, seeds: list[int], *, reseeds: bool) -> None:
        """The first seeds of the last world stay if they are the same."""
        kept = [one for one, seed in zip(self._ranks, seeds, strict=False) if one[0] == seed]
        for seed in seeds[len(kept) :]:
            self._torch.initial_seed.return_value = seed
            kept.append((seed, drift.Seeds()))
        self._ranks, store = kept, torch.distributed.HashStore()
        self._patch(drift, "c10d", Mock(_get_default_store=lambda: store))
        for step in range(1, 6):
            for seed, rank in kept:
                self._torch.initial_seed.return_value = 100 + step if reseeds else seed
                rank.note_step(step)


@pytest.mark.parametrize("reseeds", [False, True])
@pytest.mark.parametrize(
    ("worlds", "warnings"),
    [
        ([[7, 7], [7, 7, 7], [7, 7]], 0),
        ([[7, 8], [7, 8, 9]], 0),
        ([[7, 8], [7, 8, 7], [7, 8, 7]], 2),
        ([[7, 8], [7, 7]], 2),
        ([[7, 8, 7, 8]], 4),
    ],
    ids=["one seed", "own seeds", "a newcomer", "a replacement", "a restart"],
)
def test_ranks_that_share_a_seed_by_mistake_are_warned_once(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    worlds: list[list[int]],
    warnings: int,
    reseeds: bool,
) -> None:
    job = Seeded(monkeypatch)
    for seeds in worlds:
        job.world(seeds, reseeds=reseeds)
    assert caplog.text.count("like another rank") == (0 if reseeds else warnings)


def with_rate(rate: float, source: str) -> tuple[drift.Rates, dict[str, float]]:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=rate)
    return drift.Rates(Parts((model, optimizer)), source), optimizer.param_groups[0]


@pytest.mark.parametrize("wrong_at", [1, 2])
def test_a_wrong_rate_is_found_before_it_is_applied(
    monkeypatch: pytest.MonkeyPatch, wrong_at: int
) -> None:
    pair = Pair(monkeypatch)
    (running, _), (new, group) = with_rate(0.01, "memory"), with_rate(0.01, "peer")
    for number in range(1, wrong_at):
        running.note_step(number)
        new.note_step(number)

    def is_late(keys: list[str]) -> bool:
        pair.store.check.side_effect = lambda keys: True
        pair.store.get.side_effect = lambda key: msgspec.msgpack.encode([0.01])
        return False

    group["lr"], pair.store.check.side_effect = 100.0, is_late
    with pytest.raises(ValueError, match=r"rate 100\.0 where the running ranks have 0\.01"):
        new.note_step(wrong_at)
    assert group["lr"] == 0.01


def test_a_wrong_rate_in_a_tensor_is_corrected_as_a_tensor(monkeypatch: pytest.MonkeyPatch) -> None:
    Pair(monkeypatch)
    running, new = with_rate(0.5, "memory")[0], with_rate(0.5, "peer")[0]
    group = new._parts.optimizers[0].param_groups[0]
    group["lr"] = torch.tensor(100.0)
    running.note_step(1)
    with pytest.raises(ValueError, match="100"):
        new.note_step(1)
    assert group["lr"].item() == 0.5


def test_a_rate_from_a_table_of_numpy_is_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    Pair(monkeypatch)
    running, new = with_rate(0.5, "memory")[0], with_rate(0.5, "peer")[0]
    for rates, rate in ((running, 0.5), (new, 100.0)):
        rates._parts.optimizers[0].param_groups[0]["lr"] = torch.tensor([rate]).numpy()[0]
    running.note_step(1)
    with pytest.raises(ValueError, match="100"):
        new.note_step(1)


def test_rates_that_come_too_late_are_compared_at_the_next_step(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    Pair(monkeypatch)
    monkeypatch.setattr(drift, "RATES_S", 0.0)
    (running, _), (new, _) = with_rate(0.01, "memory"), with_rate(100.0, "peer")
    new.note_step(1)
    running.note_step(1)
    with pytest.raises(ValueError, match=r"rate 100\.0"):
        new.note_step(2)


@pytest.mark.parametrize("rate", [0.01, 100.0])
def test_the_rate_of_a_second_optimizer_is_compared_at_its_own_step(
    monkeypatch: pytest.MonkeyPatch, rate: float
) -> None:
    def iterate(source: str, second_rate: float) -> None:
        model = torch.nn.Linear(1, 1)
        first, second = (torch.optim.SGD([one], lr=0.5) for one in model.parameters())
        rates = drift.Rates(Parts((model, first, second)), source)
        rates.note_step(1)
        second.param_groups[0]["lr"] = second_rate
        rates.note_later_step(1, second)

    Pair(monkeypatch)
    iterate("memory", 0.01)
    with contextlib.nullcontext() if rate == 0.01 else pytest.raises(ValueError, match="100"):
        iterate("peer", rate)
