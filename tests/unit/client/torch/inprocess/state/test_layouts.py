"""After a handover, DDP must fill its buckets in the same way on both ranks."""

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.
from torch import nn
from torch.nn.utils import parametrizations, parametrize, prune

from rdzv.torch.inprocess.checks.builds import build_of, match_build
from rdzv.torch.inprocess.state.packing import is_equal
from rdzv.torch.inprocess.state.parts import Parts
from tests.unit.client.torch.inprocess.alone import init_alone
from tests.unit.client.torch.inprocess.state.test_packing import over_the_wire

pytestmark = pytest.mark.torch


class Marked(nn.Parameter):
    pass


def with_a_child_put_back(model: nn.Sequential) -> None:
    child = model[1].first
    del model[1].first
    model[1].first = child


def pruned(model: nn.Sequential) -> None:
    prune.remove(prune.l1_unstructured(model[0], "weight", 0.5), "weight")


def normalized(model: nn.Sequential) -> None:
    parametrize.remove_parametrizations(parametrizations.spectral_norm(model[0]), "weight")


def with_a_new_mean(model: nn.Sequential) -> None:
    del model[1].running_mean
    model[1].register_buffer("running_mean", torch.full([4], 7.0))


def with_a_float_count(model: nn.Sequential) -> None:
    model[1].register_buffer("num_batches_tracked", torch.tensor(0.5))


def transposed(model: nn.Sequential) -> None:
    weight = next(model.parameters())
    weight.data = weight.data.mT.contiguous().mT


def channels_last(model: nn.Sequential) -> None:
    weight = next(model.parameters())
    weight.data = weight.data.contiguous(memory_format=torch.channels_last)


def build() -> tuple[nn.Sequential, Parts]:
    model = nn.Sequential(nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4))
    model[0].weight = Marked(torch.rand(4, 2, 3, 3))
    model[1].first, model[1].second = nn.BatchNorm1d(1), nn.BatchNorm1d(2)
    return model, Parts([model, torch.optim.AdamW(model.parameters())])


def bucket(model: nn.Module) -> list[float]:
    tensors = (*model.parameters(), *model.buffers())
    return [value for one in tensors for value in one.as_strided([one.numel()], [1]).tolist()]


@pytest.mark.parametrize("passed_again", [False, True])
@pytest.mark.parametrize(
    "change",
    [
        with_a_child_put_back,
        pruned,
        normalized,
        with_a_new_mean,
        with_a_float_count,
        transposed,
        channels_last,
    ],
)
def test_s39_a_newcomer_has_its_tensors_in_the_same_order_and_layout(
    change: Callable[[nn.Sequential], None], passed_again: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    (model, running), (new_model, new) = build(), build()
    change(model)
    model(torch.rand(2, 2, 4, 4)).exp().sum().backward()
    running.optimizers[0].step()
    sent = [over_the_wire(one, monkeypatch) for one in running.capture().weights]
    if passed_again:  # As to `world.restore`.
        running = Parts(running.given)
        running.load_weights(sent, rebuilt=True)
    match_build(new, build_of(new), build_of(running), rebuilt=passed_again)
    new.load_weights(sent)
    assert bucket(new_model) == bucket(model)
    assert all(
        map(is_equal, new.capture().weights[:-1], running.capture().weights[:-1], strict=False)
    )


@pytest.mark.parametrize("has_gradients", [False, True])
def test_a_newcomer_takes_over_the_type_of_the_weights(has_gradients: bool) -> None:
    (model, running), (new_model, new) = build(), build()
    data = torch.rand(2, 2, 4, 4)
    if has_gradients:
        new_model(data).sum().backward()
    model.double()(data.double()).exp().sum().backward()
    running.optimizers[0].step()
    new.load_weights(copy.deepcopy(running.capture().weights))
    for one, parts in (model, running), (new_model, new):
        one.zero_grad(set_to_none=False)
        one(data.double()).exp().sum().backward()
        parts.optimizers[0].step()
    assert bucket(new_model) == bucket(model)


@pytest.mark.parametrize("rebuilt", [False, True])
def test_s39_the_strides_stay_under_a_ddp_that_gets_no_new_reducer(rebuilt: bool) -> None:
    (model, running), (new_model, new) = build(), build()
    channels_last(model)
    init_alone()
    try:
        wrapper = nn.parallel.DistributedDataParallel(new_model)
        new.load_weights(running.capture().weights, rebuilt=rebuilt)
        assert next(wrapper.parameters()).is_contiguous() == rebuilt
        del wrapper
    finally:
        torch.distributed.destroy_process_group()


@pytest.mark.parametrize(
    ("convert", "dtype"),
    [
        (lambda model: model.bfloat16(), torch.bfloat16),
        (lambda model: model[0].bfloat16(), torch.float32),
        (lambda model: setattr(model, "table", model.table.half()), torch.float32),
    ],
    ids=["the model", "a layer", "only the cache"],
)
def test_s39_an_unsaved_buffer_follows_if_it_was_converted_with_the_weights(
    convert: Callable[[nn.Module], object], dtype: torch.dtype
) -> None:
    (model, running), (new_model, new) = build(), build()
    for one in (model, new_model):
        one.register_buffer("table", torch.ones(2), persistent=False)
    convert(model)
    new.load_weights(running.capture().weights)
    assert new_model.table.dtype is dtype


def test_a_rank_with_its_own_cache_needs_no_weights() -> None:
    model, parts = build()
    before = parts.capture().compared()
    model.register_buffer("table", torch.ones(2), persistent=False)
    assert all(map(is_equal, parts.capture().compared(), before, strict=False))


@pytest.mark.parametrize("with_gradients", [False, True])
def test_s39_a_kept_gradient_has_the_strides_of_the_senders(with_gradients: bool) -> None:
    """A fused optimizer pairs it with its weight by memory. A script's flat buffer must stay."""
    (model, running), (new_model, new) = build(), build()
    for one in (model, new_model):
        one(torch.rand(2, 2, 4, 4)).sum().backward()
    weights: list[Any] = [next(one.parameters()) for one in (model, new_model)]
    memory = weights[1].grad.data_ptr()
    channels_last(model)
    if with_gradients:
        weights[0].grad = weights[0].grad.contiguous(memory_format=torch.channels_last)
    new.load_weights(running.capture().weights)
    assert weights[1].grad.stride() == weights[0].grad.stride()
    assert (weights[1].grad.data_ptr() != memory) == with_gradients
