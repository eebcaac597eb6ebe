"""What an interrupted iteration or evaluation leaves behind: weights, buffers, modes, dtypes."""

import copy
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.

from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker.stay import WorldEnded
from rdzv.torch.inprocess.worker.undo import has_torn
from tests.unit.client.torch.inprocess.worker.guarded import Guarded, train

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("link", ["__context__", "__cause__"])
@pytest.mark.parametrize("reduced", ["the weight", "a part of it", "a copy"])
def test_s38_a_broken_reduction_in_a_weight_costs_the_state(
    one: Guarded, reduced: str, link: str
) -> None:
    weight = next(one.model.parameters()).data
    tensor = {"the weight": weight, "a part of it": weight[1], "a copy": weight.clone()}[reduced]
    with pytest.raises(ValueError, match="process group") as broken:
        torch.distributed.all_reduce(tensor)
    later = OSError("a `finally` block has failed too")
    setattr(later, link, broken.value)
    assert one.gate.note_error(later) is (reduced != "a copy")
    assert one.gate.has_lost_state() is (reduced != "a copy")
    assert one.gate.roll_back() == (2 if reduced == "a copy" else None)
    one.begin()
    assert not one.gate.has_lost_state()


def test_s38_a_broken_reduction_in_the_shard_of_a_weight_tears_it() -> None:
    sharded = Mock(_local_tensor=torch.ones(2, dtype=torch.complex64))
    with pytest.raises(ValueError, match="process group") as broken:
        torch.distributed.all_reduce(sharded._local_tensor)
    assert has_torn(broken.value, [sharded])


def test_s38_a_broken_reduction_tears_a_weight_outside_the_modules_too(one: Guarded) -> None:
    loose = torch.ones(2, requires_grad=True)
    one.gate.guard(Parts(({"weight": loose}, torch.optim.SGD([loose]))))
    with pytest.raises(ValueError, match="process group") as broken:
        torch.distributed.all_reduce(loose.data)
    assert one.gate.note_error(broken.value)


def test_ctrl_c_in_a_reduction_costs_the_state_too(one: Guarded) -> None:
    """The weight may hold a sum that the script has yet to divide."""
    group = Mock(**{"allreduce.return_value.wait.side_effect": KeyboardInterrupt})
    with pytest.raises(KeyboardInterrupt) as stopped:
        torch.distributed.all_reduce(next(one.model.parameters()).data, group=group)
    assert one.gate.note_error(stopped.value)


def test_s38_a_broken_broadcast_of_the_weights_is_undone(one: Guarded) -> None:
    one.begin()
    before = one.state()
    one.model[0].weight.detach().fill_(9.0)
    one.gate.roll_back()
    assert one.state() == before


@pytest.mark.parametrize("swaps", [False, True])
def test_s39_an_interrupted_evaluation_does_not_leak_into_training(
    one: Guarded, swaps: bool
) -> None:
    one.model.eval()
    one.model[0].weight.data.add_(float(swaps))
    assert one.gate.roll_back() == (None if swaps else 2)
    assert all(module.training for module in one.model.modules())


@pytest.mark.usefixtures("watched_models")
@pytest.mark.parametrize("stays", [False, True])
def test_loaded_buffers_stay_only_with_the_loaded_weights(one: Guarded, stays: bool) -> None:
    best = copy.deepcopy(one.model.state_dict())
    one.begin()
    one.step()
    last = copy.deepcopy(one.model.state_dict())
    one.model.load_state_dict(best)
    for name, value in () if stays else one.model.state_dict().items():
        value.copy_(last[name])
    one.model(torch.eye(2))
    one.gate.roll_back()
    torch.testing.assert_close(one.model.state_dict(), best if stays else last, rtol=0, atol=0)


@pytest.mark.usefixtures("watched_models")
@pytest.mark.parametrize("stays", [False, True])
def test_so_do_those_of_a_part_of_the_model(one: Guarded, stays: bool) -> None:
    part = one.model[1]
    part.buffers = []  # An agent's own attribute hides torch's method.
    best = copy.deepcopy(part.state_dict())
    one.step()
    last = copy.deepcopy(part.state_dict())
    part.load_state_dict(best)
    if not stays:
        part.load_state_dict(last)
    one.model(torch.eye(2))
    one.gate.roll_back()
    torch.testing.assert_close(part.state_dict(), best if stays else last, rtol=0, atol=0)


def test_a_swap_is_noticed_although_the_largest_weight_begins_with_padding(one: Guarded) -> None:
    one.model[0].table = torch.nn.Embedding(100, 2, padding_idx=0)
    one.begin()
    one.step()
    for weight in one.model.parameters():
        weight.data.mul_(0.5)
    one.model.eval()
    assert one.gate.roll_back() is None


@pytest.mark.parametrize("passed", ["whole", "wrapped", "in parts"])
@pytest.mark.parametrize("layer", [0, 1])
def test_s38_a_swap_is_noticed_in_any_part_that_has_an_optimizer(
    one: Guarded, passed: str, layer: int
) -> None:
    models = {"whole": [one.model], "wrapped": [torch.nn.Sequential(one.model)]}
    one.gate.guard(Parts((*models.get(passed, one.model), *one.optimizers)))
    train(one, "01")
    one.model[layer].weight.data.mul_(0.5)
    one.model[layer].eval()
    assert one.gate.roll_back() is None


@pytest.mark.parametrize("swaps", [False, True])
@pytest.mark.parametrize("clipped", [0, 1])
def test_clipping_one_model_is_no_swap_and_hides_none_in_the_other(
    one: Guarded, clipped: int, swaps: bool
) -> None:
    for layer in (0, 1) * 2:
        train(one, str(layer))
        if layer == clipped:
            one.model[layer].weight.data.mul_(0.9)
    one.model[1 - clipped].weight.data.mul_(0.5 if swaps else 1)
    one.model.eval()
    assert (one.gate.roll_back() is None) is swaps


@pytest.mark.parametrize("swaps", [False, True])
def test_s38_a_small_decay_after_each_step_hides_no_swap(one: Guarded, swaps: bool) -> None:
    for _ in range(2):
        train(one, "01")
        one.model[0].weight.data.mul_(0.999)
    one.model[0].weight.data.mul_(0.9 if swaps else 1)
    one.model.eval()
    assert (one.gate.roll_back() is None) is swaps


def test_a_correction_that_was_tiny_once_is_no_swap_the_next_time(one: Guarded) -> None:
    for factor in (0.99, 0.99999, 0.99):
        train(one, "01")
        one.model[0].weight.data.mul_(factor)
    one.model.eval()
    assert one.gate.roll_back() is not None


def test_an_embedding_that_an_evaluation_rescales_is_no_swap(one: Guarded) -> None:
    table = torch.nn.Embedding(2, 2, max_norm=0.001)
    one.gate.guard(Parts((one.model, table, *one.optimizers, torch.optim.SGD(table.parameters()))))
    train(one, "01")
    table.eval()(torch.arange(2))
    assert one.gate.roll_back() is not None


@pytest.mark.parametrize("layer", [0, 1])
def test_s39_any_model_with_an_optimizer_is_converted_back(one: Guarded, layer: int) -> None:
    train(one, "01")
    one.model[layer].eval().bfloat16()
    assert one.gate.roll_back() is not None
    assert one.model[layer].weight.dtype is torch.float32


@pytest.mark.usefixtures("watched_models")
def test_a_return_from_a_diverged_model_is_not_undone(one: Guarded) -> None:
    best = copy.deepcopy(one.model.state_dict())
    one.model[0].weight.data.fill_(float("nan"))
    for _ in range(2):
        one.model(torch.eye(2))
        train(one, "0")
    one.model.load_state_dict(best)
    one.shut()
    with pytest.raises(WorldEnded):
        train(one, "0")
    one.gate.roll_back()
    torch.testing.assert_close(one.model.state_dict(), best, rtol=0, atol=0)


def test_a_train_method_without_a_mode_is_left_alone(one: Guarded) -> None:
    vars(one.model)["train"], one.model.training = lambda: None, False
    assert one.gate.roll_back() == 2
    assert one.model.training


class Merging(torch.nn.Linear):
    """Like a layer of loralib, it has other weights during an evaluation."""

    merged = False

    def train(self, mode: bool = True) -> Any:
        self.weight.data += int(not mode) - int(self.merged)
        self.merged = not mode
        return super().train(mode)


def merging() -> tuple[Merging, Parts]:
    layer = Merging(1, 1)
    layer.weight.data.fill_(1)
    return layer, Parts((torch.nn.Sequential(layer), torch.optim.SGD(layer.parameters())))


def test_an_evaluation_is_undone_by_the_modules_own_method(one: Guarded) -> None:
    layer, parts = merging()
    one.gate.guard(parts)
    parts.modules[0].eval()
    assert one.gate.roll_back() is not None
    assert (layer.merged, layer.weight.item()) == (False, 1)


def test_a_newcomer_takes_a_mode_by_the_modules_own_method() -> None:
    (theirs, sent), (own, parts) = merging(), merging()
    theirs.eval()
    parts.load_weights(sent.capture().weights)
    assert (own.merged, own.weight.item()) == (True, 2)


@pytest.mark.parametrize(
    ("turns", "thawed"),
    [
        pytest.param("0-1+0-", True, id="critic before the generator's step"),
        pytest.param("0-1+0-1", True, id="critic after the generator's step"),
        pytest.param("-11111+0-11", True, id="generator during five steps of the critic"),
        pytest.param("01-", False, id="frozen once"),
        pytest.param("-01+01-", False, id="frozen for its own step"),
        pytest.param("0-1+0-10", False, id="critic frozen for good"),
        pytest.param("0-1+0-" + 17 * "1", False, id="critic no longer trained"),
        pytest.param("-" + 17 * "1" + "+0-1", False, id="phases"),
    ],
)
def test_only_a_freeze_within_the_iteration_is_undone(
    one: Guarded, turns: str, thawed: bool
) -> None:
    train(one, turns)
    one.gate.roll_back()
    assert one.model[0].weight.requires_grad is thawed


def test_a_newcomer_knows_the_brief_freezes_from_its_first_iteration(one: Guarded) -> None:
    train(one, "0-1+0")
    new = Guarded(fused=False)
    try:
        new.gate._parts.load_weights(one.gate._parts.capture().weights)
        train(new, "0-")
        new.gate.roll_back()
    finally:
        new.gate.remove()
    assert new.model[0].weight.requires_grad


def test_a_layer_that_the_script_trains_in_evaluation_mode_stays_so(one: Guarded) -> None:
    one.model[1].eval()
    one.step()
    one.model.eval()
    one.gate.roll_back()
    assert [module.training for module in one.model.modules()] == [True, True, False]


@pytest.mark.parametrize("change", ["clipped after each step", "pruned once"])
def test_weights_that_the_script_corrects_are_not_taken_for_a_swap(
    one: Guarded, change: str
) -> None:
    weight = one.model[0].weight.data
    if change == "pruned once":
        weight[0, 0] = 0
    else:
        one.begin()
        for _ in range(2):
            train(one, "0")
            weight.mul_(0.5)
    one.model.eval()
    assert one.gate.roll_back() is not None


@pytest.mark.parametrize("swaps", [False, True])
def test_other_weights_outside_an_evaluation_are_kept_with_a_warning(
    one: Guarded, swaps: bool, caplog: pytest.LogCaptureFixture
) -> None:
    train(one, "01")
    for weight in one.model.parameters() if swaps else ():
        weight.data.add_(1)
    assert one.gate.roll_back() is not None
    assert ("have changed since the last step" in caplog.text) == swaps


@pytest.mark.parametrize("stepped", [False, True])
def test_s39_a_model_that_is_converted_for_an_evaluation_gets_its_types_back(
    one: Guarded, stepped: bool, caplog: pytest.LogCaptureFixture
) -> None:
    one.model.register_buffer("average", torch.tensor(0))
    one.begin()
    # This buffer must not become an integer again.
    one.model.register_buffer("average", torch.tensor(0.5, dtype=torch.bfloat16))
    train(one, "01" * stepped)
    before = [value.dtype for value in one.model.state_dict().values()]
    one.model.eval().bfloat16()
    assert one.gate.roll_back() is not None
    assert [value.dtype for value in one.model.state_dict().values()] == before
    assert "converted back" in caplog.text


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_type_in_which_the_model_has_begun_or_stepped_stays(
    one: Guarded, dtype: torch.dtype
) -> None:
    one.begin()
    one.model.double().zero_grad()
    one.optimizers[0].step()
    one.model.eval().to(dtype)
    assert one.gate.roll_back() is not None
    assert one.model[0].weight.dtype is dtype


@pytest.mark.filterwarnings("ignore:Optimizer.load_state_dict currently casts")
def test_a_type_that_the_optimizer_has_got_too_stays(one: Guarded) -> None:
    one.begin()
    train(one, "01")
    one.model.eval().bfloat16()
    for optimizer in one.optimizers:
        optimizer.load_state_dict(optimizer.state_dict())
    assert one.gate.roll_back() is not None
    assert one.model[0].weight.dtype is torch.bfloat16


def test_s39_an_evaluation_in_the_type_that_the_moments_always_had_is_undone(one: Guarded) -> None:
    one.begin()
    for optimizer, layer in zip(one.optimizers, one.model, strict=True):
        optimizer.register_step_pre_hook(_adding_moment(layer.weight))
    train(one, "01")
    one.model.eval().bfloat16()
    assert one.gate.roll_back() is not None
    assert one.model[0].weight.dtype is torch.float32


def _adding_moment(weight: torch.Tensor) -> Callable[..., None]:
    def add(optimizer: torch.optim.Optimizer, *_: object) -> None:
        if state := optimizer.state.get(weight):
            state["narrow"] = weight.detach().bfloat16()

    return add
