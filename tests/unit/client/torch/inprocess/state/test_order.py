"""A newcomer takes over the sender's order, or is refused."""

import copy
from collections.abc import Sequence
from typing import Any

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.utils import prune

from rdzv.torch.inprocess.checks.builds import build_of, match_build
from rdzv.torch.inprocess.state.packing import is_equal
from rdzv.torch.inprocess.state.parts import Parts
from tests.unit.client.torch.inprocess.alone import init_alone

pytestmark = pytest.mark.torch


def heads(names: Sequence[str], kind: type[nn.Module] = nn.Module) -> Any:
    """The layers `a` and `c` share a weight."""
    model: Any = kind()
    for name in names:
        model.add_module(name, nn.BatchNorm1d(2))
    model.c.weight = model.a.weight
    return model


def match(new: Parts, running: Parts, *, rebuilt: bool = False) -> None:
    match_build(new, build_of(new), build_of(running), rebuilt=rebuilt)


def parts_of(model: nn.Module) -> Parts:
    return Parts([model, torch.optim.AdamW(model.parameters())])


def step(parts: Parts) -> None:
    """Each name has a gradient of its own."""
    for name, weight in parts.modules[0].named_parameters():
        weight.grad = torch.full_like(weight, sum(name.encode()))
    parts.optimizers[0].step()


def assert_follows(new: Parts, running: Parts) -> None:
    match(new, running)
    new.load_weights(copy.deepcopy(running.capture().weights))
    for parts in (new, running):
        step(parts)
    assert list(new.modules[0].state_dict()) == list(running.modules[0].state_dict())
    assert all(map(is_equal, new.capture().weights, running.capture().weights, strict=False))


@settings(max_examples=36)
@given(st.permutations("abc"), st.permutations("abc"))
def test_s39_a_newcomer_follows_in_whatever_order_a_loop_has_left_its_model(
    theirs: list[str], own: list[str]
) -> None:
    model, new_model = heads("abc", nn.ModuleDict), heads("abc", nn.ModuleDict)
    running, new = parts_of(model), parts_of(new_model)
    for one, names in (model, theirs), (new_model, own):
        one.update({name: one.pop(name) for name in names})
    model.b.eval().bias.requires_grad_(False)
    step(running)
    assert_follows(new, running)
    assert [name for name, one in new.modules[0].named_children() if not one.training] == ["b"]


@pytest.mark.parametrize("removed", [False, True])
def test_s39_a_newcomer_may_have_pruned_its_model_before_the_loop(removed: bool) -> None:
    def pruned(model: nn.Module) -> nn.Module:
        prune.l1_unstructured(model, "weight", 0.5)
        if removed:
            prune.remove(model, "weight")
        return model

    running = parts_of(nn.Linear(2, 2))
    step(running)
    pruned(running.modules[0])
    assert_follows(parts_of(pruned(nn.Linear(2, 2))), running)


@pytest.mark.parametrize("trained", [False, True])
def test_s39_a_newcomer_follows_a_layer_that_was_loaded_with_assign(trained: bool) -> None:
    def build() -> tuple[nn.Module, Parts]:
        model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
        return model[0], Parts(
            [model, torch.optim.SGD((model if trained else model[1]).parameters())]
        )

    (layer, running), (new_layer, new) = build(), build()
    layer.load_state_dict(nn.Linear(1, 1).bfloat16().state_dict(), assign=True)
    if trained:
        running.param_groups()[0]["params"][:2] = layer.parameters()
    layer.requires_grad_(trained)
    new.load_weights(running.capture().weights)
    forms = {(one.dtype, one.requires_grad) for one in new_layer.parameters()}
    assert forms == {(torch.bfloat16, trained)}


def trace(model: Any) -> Any:
    """torch 2.16 has made this private."""
    return torch.jit._trace.trace(model, torch.ones(1))


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_s39_a_traced_model_cannot_follow_and_is_refused() -> None:
    def traced(names: str) -> Parts:
        model = nn.Sequential()
        for name in names:
            model.add_module(name, nn.Linear(1, 1))
        return parts_of(trace(model))

    match(traced("ab"), traced("ab"))
    traced("ab").load_weights(traced("ab").capture().weights)
    with pytest.raises(ValueError, match=r"in the order \['b', 'a'\]"):
        match(traced("ba"), traced("ab"))


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_s39_a_traced_layer_with_its_weights_in_another_order_is_refused() -> None:
    """An ordinary layer would be sorted, but TorchScript's tables cannot be."""
    plain, pruned = nn.Linear(1, 1), nn.Linear(1, 1)
    prune.remove(prune.identity(pruned, "weight"), "weight")
    new, running = (parts_of(trace(one)) for one in (plain, pruned))
    with pytest.raises(ValueError, match=r"in the order \['weight', 'bias'\]"):
        match(new, running)


def test_s39_another_order_is_refused_under_a_ddp_that_keeps_its_reducer() -> None:
    model = heads("abc")
    running, new = parts_of(model), parts_of(heads("abc"))
    prune.remove(prune.identity(model.b, "weight"), "weight")
    init_alone()
    try:
        wrapper = nn.parallel.DistributedDataParallel(new.modules[0])
        match(new, new, rebuilt=True)
        with pytest.raises(ValueError, match="in the same order"):
            match(new, running, rebuilt=True)
        match(new, running)
        del wrapper
    finally:
        torch.distributed.destroy_process_group()


@pytest.mark.parametrize("kind", [nn.Module, nn.ModuleDict, nn.Sequential])
def test_s39_a_trained_model_that_was_built_in_another_order_is_refused(
    kind: type[nn.Module],
) -> None:
    """The script may pair its children with a list that would not be sorted along."""
    with pytest.raises(ValueError, match=f"{kind.__name__} has its members in the order"):
        match(parts_of(heads("bac", kind)), parts_of(heads("abc", kind)))


def test_s39_a_model_outside_the_training_keeps_its_order_and_gets_its_state_by_name() -> None:
    def build(names: str) -> Parts:
        student = nn.Linear(1, 1)
        return Parts([heads(names), student, torch.optim.SGD(student.parameters())])

    running, new = build("abc"), build("cba")
    running.modules[0].get_submodule("a").eval().get_parameter("bias").requires_grad_(False)
    match(new, running)
    new.load_weights(running.capture().weights)
    found = [
        (one.training, one.get_parameter("bias").requires_grad) for one in new.modules[0].children()
    ]
    assert found == [(True, True), (True, True), (False, False)]


def test_s39_a_weight_is_sorted_inside_a_module_that_the_loop_has_wrapped() -> None:
    model, new_model = heads("abc"), heads("abc")
    running, new = parts_of(model), parts_of(new_model)
    model.b = checkpoint_wrapper(prune.remove(prune.identity(model.b, "weight"), "weight"))
    match(new, running)
    assert list(new_model.b.state_dict())[:2] == ["bias", "weight"]


def test_shards_may_have_members_of_their_own() -> None:
    match(*(parts_of(nn.ModuleDict({name: nn.Linear(1, 1)})) for name in "ab"), rebuilt=True)


@pytest.mark.parametrize("own", ["abc", "cba"])
def test_s39_a_newcomer_follows_a_module_that_was_replaced_or_wrapped(own: str) -> None:
    model, new_model = heads("abc"), heads(own)
    running, new = parts_of(model), parts_of(new_model)
    model.a = copy.deepcopy(model.a).eval()
    model.a.weight = model.c.weight
    model.a.bias = running.parameters[1]
    model.b = checkpoint_wrapper(model.b)
    new.load_weights(running.capture().weights)
    assert [name for name, one in new_model.named_children() if not one.training] == ["a"]
