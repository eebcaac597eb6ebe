"""The gate's logic, on CPU tensors. `python -m tests.elastic --device cuda` tests it with NCCL."""

import copy
import sys
from collections.abc import Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.

from rdzv.torch.inprocess.channel import Did
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker import gate
from rdzv.torch.inprocess.worker.gate import Iterations, StepGate
from rdzv.torch.inprocess.worker.link import Link, Stay, WorldEnded
from rdzv.torch.inprocess.worker.undo import has_torn

pytestmark = pytest.mark.torch


class Flag:
    works, value = True, False

    def set(self, value: bool) -> None:
        self.value = value

    def read(self) -> torch.Tensor:
        return torch.tensor(float(self.value))

    def seen(self) -> bool:
        return self.value


class Guarded:
    """A model whose two optimizers share one backward pass."""

    def __init__(self, fused: bool) -> None:
        self.model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
        self.optimizers = [torch.optim.AdamW(one.parameters(), fused=fused) for one in self.model]
        self.scaler = torch.amp.GradScaler("cpu")
        self.link = cast("Any", SimpleNamespace(begin_step=lambda: "", counts_steps=False))
        self.told: list[Did] = []
        self.link._report_at_step, self.link.tell = lambda: None, self.told.append
        self.link.note_own_step = partial(Link.note_own_step, self.link)
        self.gate = StepGate(self.link, torch.device("cpu"))
        self.gate._flag = Flag()  # type: ignore[assignment]
        self.begin()

    def begin(self) -> None:
        self.link.stay = Stay(1, "")
        self.gate.guard(Parts((self.model, *self.optimizers, self.scaler)))

    def shut(self, *_: object) -> None:
        self.link.stay.over = "a node was lost"
        self.link.on_shut()

    def step(self, factor: float = 1.0) -> None:
        self.scaler.scale(factor * self.model(torch.eye(2)).exp().sum()).backward()
        for optimizer in self.optimizers:
            self.scaler.step(optimizer)
        self.scaler.update()
        self.model.zero_grad()

    def state(self) -> object:
        weights = Parts((self.model, *self.optimizers)).capture().weights
        return [t.tolist() for one in weights for t in one.tensors], self.scaler.state_dict()


@pytest.fixture(params=[False, True], ids=["plain", "fused"])
def one(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Guarded]:
    stream = SimpleNamespace(synchronize=lambda: None, query=lambda: True)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda _: stream)
    made = Guarded(request.param)
    made.step()
    yield made
    made.gate.remove()


@pytest.mark.parametrize("garbage", [7.0, float("nan")])
def test_s38_an_iteration_behind_a_shut_gate_leaves_no_trace(one: Guarded, garbage: float) -> None:
    before = one.state()
    one.shut()
    with pytest.raises(WorldEnded):
        one.step(garbage)
    assert one.gate.roll_back() == 2
    assert one.state() == before
    assert all(weight.grad is None for weight in one.model.parameters())
    one.begin()
    one.step()
    assert one.state() != before


@pytest.mark.parametrize("reduced", ["the weight", "a part of it", "a copy"])
def test_s38_a_broken_reduction_in_a_weight_costs_the_state(one: Guarded, reduced: str) -> None:
    weight = next(one.model.parameters()).data
    tensor = {"the weight": weight, "a part of it": weight[1], "a copy": weight.clone()}[reduced]
    with pytest.raises(ValueError, match="process group") as broken:
        torch.distributed.all_reduce(tensor)
    later = OSError("a `finally` block has failed too")
    later.__context__ = broken.value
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


@pytest.mark.parametrize("kept", [False, True])
def test_a_second_optimizer_that_was_not_passed_is_named_in_the_next_world(
    one: Guarded, kept: bool, caplog: pytest.LogCaptureFixture
) -> None:
    critic = torch.nn.Linear(1, 1)
    critic(torch.ones(1)).backward()
    optimizer = torch.optim.AdamW(critic.parameters())
    optimizer.step()
    one.link.stay = Stay(2, "")
    (optimizer if kept else torch.optim.AdamW(critic.parameters())).step()
    assert ("was not passed" in caplog.text) is kept


@pytest.mark.parametrize("has_state", [True, False])
def test_only_an_outer_optimizer_with_state_may_change_the_weights(
    one: Guarded, has_state: bool
) -> None:
    class Slow(torch.optim.Optimizer):
        def __init__(self) -> None:
            self.optimizer = one.optimizers[0]

        def state_dict(self) -> dict[str, Any]:
            return {"slow": []} if has_state else self.optimizer.state_dict()

    one.gate.guard(Parts((one.model, Slow(), one.optimizers[1])))
    train(one, "0")
    one.model[0].weight.data.mul_(0.5)
    one.model.eval()
    assert one.gate.roll_back() == (1 if has_state else None)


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


def test_optimizers_that_share_a_backward_pass_step_together(one: Guarded) -> None:
    one.optimizers[0].register_step_post_hook(one.shut)
    one.step()
    assert one.gate.roll_back() == 4


def test_s39_an_error_inside_a_step_marks_the_state_as_torn(one: Guarded) -> None:
    one.optimizers[0].register_step_pre_hook(lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        one.step()
    assert one.gate.roll_back() is None


def test_a_step_inside_the_backward_pass_is_refused(one: Guarded) -> None:
    one.model[0].weight.register_post_accumulate_grad_hook(lambda _: one.optimizers[0].step())
    with pytest.raises(ValueError, match="inside backward"):
        one.step()


@pytest.fixture
def named(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    found: list[str] = []
    monkeypatch.setattr(
        "rdzv.torch.inprocess.worker.gate.log.warning", lambda _, text: found.append(text)
    )
    return found


def test_a_forgotten_optimizer_of_the_model_is_named_once(one: Guarded, named: list[str]) -> None:
    for _ in range(2):
        one.step()
        torch.optim.Adam([torch.ones(1)]).step()
        torch.optim.SGD(one.model.parameters()).step()
    assert named == ["SGD"]


@pytest.mark.parametrize("loads", [False, True])
def test_an_optimizer_that_no_world_carries_or_loads_is_named_once(
    one: Guarded, named: list[str], loads: bool
) -> None:
    for world in range(3):
        one.link.stay = Stay(world, "")
        one.gate.guard(Parts(({},)))
        for optimizer in one.optimizers if loads else ():
            optimizer.load_state_dict(optimizer.state_dict())
        one.step()
    assert named == ([] if loads else ["AdamW"])


def test_a_buffer_that_loses_an_update_is_named_once(one: Guarded, named: list[str]) -> None:
    one.model.register_buffer("tokens", torch.zeros(()))
    one.model.register_buffer("mask", torch.tensor([1, torch.nan]))
    for _ in range(2):
        one.begin()
        one.step()
        one.model.tokens += 1
        one.model(torch.eye(2))
        one.gate.roll_back()
    assert named == ["Sequential.tokens"]


def test_s38_a_world_that_ends_in_a_closure_costs_only_that_step(one: Guarded) -> None:
    def closure() -> None:
        one.model(torch.eye(2)).exp().sum().backward()
        one.shut()

    assert one.optimizers[0].step(closure=[7.0].pop) == 7.0
    before = one.state()
    with pytest.raises(WorldEnded):
        one.optimizers[0].step(closure)
    assert (one.gate.roll_back(), one.state()) == (3, before)


def train(one: Guarded, turns: str) -> None:
    """Step a layer's optimizer for each digit. `-` freezes layer 0, and `+` thaws it."""
    for turn in turns:
        if turn.isdigit():
            one.model(torch.eye(2)).exp().sum().backward()
            one.optimizers[int(turn)].step()
        else:
            one.model[0].requires_grad_(turn == "+")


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


def test_s38_an_optimizer_that_is_reset_with_its_constructor_stays_guarded(one: Guarded) -> None:
    for optimizer, layer in zip(one.optimizers, one.model, strict=True):
        torch.optim.AdamW.__init__(optimizer, layer.parameters(), fused=optimizer.defaults["fused"])
    one.step()
    before = one.state()
    one.shut()
    with pytest.raises(WorldEnded):
        one.step()
    assert one.gate.roll_back() == 4
    assert one.state() == before


def test_a_step_that_raised_does_not_hide_the_later_ones(one: Guarded) -> None:
    with (
        one.optimizers[0].register_step_pre_hook(lambda *_: 1 / 0),
        pytest.raises(ZeroDivisionError),
    ):
        train(one, "0")
    train(one, "01")
    assert one.gate.roll_back() == 4


@pytest.mark.parametrize(
    ("turns", "begins"),
    [
        pytest.param("F01 F1 F01 F01", "10 1 00 10", id="the first optimizer skips a step"),
        pytest.param("F1 F01 F01", "1 00 10", id="the first optimizer starts late"),
        pytest.param("F0 F0 F1 F0", "1 1 0 1", id="a GAN"),
        pytest.param("01 01", "10 10", id="no autograd"),
    ],
)
def test_no_iteration_begins_between_optimizers_that_share_a_pass(turns: str, begins: str) -> None:
    iterations, found = Iterations(), ""
    weight = torch.ones(1, requires_grad=True)
    optimizers = [torch.optim.SGD([weight]) for _ in range(2)]
    for turn in turns:
        if turn == "F":
            weight.exp()
        else:
            found += str(int(iterations.begins(optimizers[int(turn)]))) if turn.isdigit() else turn
    assert found == begins


@pytest.mark.parametrize(("kind", "steps"), [(torch.optim.SGD, 0), (torch.optim.AdamW, 1)])
def test_s39_the_step_with_which_torch_creates_a_state_dict_is_never_interrupted(
    kind: Any, steps: int
) -> None:
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

    model = torch.nn.Linear(2, 2)
    optimizer = kind(model.parameters(), lr=0.5)
    stay = Stay(1, "", over="a node was lost")
    link: Any = SimpleNamespace(begin_step=lambda: "a pause", stay=stay)
    gate = StepGate(link, torch.device("cpu"))
    gate.guard(Parts((model, optimizer)))
    try:
        get_optimizer_state_dict(model, optimizer)
        with pytest.raises(WorldEnded):
            optimizer.step()
    finally:
        counted = gate.roll_back()
    assert (optimizer.param_groups[0]["lr"], counted) == (0.5, steps)


class Wrapper:
    """Works before and after the step of another optimizer, and is no optimizer itself."""

    def __init__(self, inner: torch.optim.Optimizer, before: Callable[[], object]) -> None:
        self.inner, self.before, self.param_groups = inner, before, inner.param_groups
        self.state_dict, self.load_state_dict = inner.state_dict, inner.load_state_dict
        self.after: Callable[[], object] = lambda: None

    def step(self) -> None:
        self.before()
        self.inner.step()
        self.after()


def wrap(one: Guarded, before: Callable[[], object], *, scheduled: bool = False) -> Wrapper:
    wrapper = Wrapper(one.optimizers[0], before)
    if scheduled:  # A scheduler binds the class's function, and keeps it on the object.
        one.gate.remove()
        vars(wrapper)["step"] = wrapper.step
    one.gate.guard(Parts((one.model, wrapper.inner, wrapper)))
    return wrapper


def step_through(one: Guarded, wrapper: Wrapper) -> None:
    one.model(torch.eye(2)).exp().sum().backward()
    wrapper.step()
    one.model.zero_grad()


@pytest.mark.parametrize("scheduled", [False, True])
@pytest.mark.parametrize("how", ["pause", "loss"])
def test_a_wrapper_that_changes_the_weights_first_is_stopped_before_it_does(
    one: Guarded, how: str, scheduled: bool
) -> None:
    plain = Wrapper.step
    wrapper = wrap(one, lambda: one.model[0].weight.data.mul_(2), scheduled=scheduled)
    begun: list[str] = []
    one.gate.on_iteration = lambda _: begun.append("step")
    for _ in range(3):
        step_through(one, wrapper)
    before = one.state()
    if how == "pause":
        one.link.begin_step = lambda: "a node arrives"
    else:
        one.shut()
    with pytest.raises(WorldEnded):
        step_through(one, wrapper)
    assert len(begun) == (3 if how == "pause" else 4)
    assert one.gate.roll_back() == 3
    assert one.state() == before
    assert getattr(wrapper.step, "__func__", None) is Wrapper.step is plain


def test_a_wrapper_that_is_stopped_after_it_changed_the_weights_has_lost_the_state(
    one: Guarded,
) -> None:
    wrapper = wrap(one, lambda: one.model[0].weight.data.mul_(2))
    one.shut()
    with pytest.raises(WorldEnded):
        step_through(one, wrapper)
    assert one.gate.roll_back() is None


def test_a_wrapper_that_only_reduces_gradients_keeps_the_gate_behind_that(one: Guarded) -> None:
    wrapper = wrap(one, lambda: None)
    step_through(one, wrapper)
    step_through(one, wrapper)
    before, wrapper.before = one.state(), one.shut
    with pytest.raises(WorldEnded):
        step_through(one, wrapper)
    assert one.gate.roll_back() == 2
    assert one.state() == before


@pytest.mark.parametrize("acts_late", [False, True])
def test_what_a_wrapper_does_after_the_inner_step_is_no_swap(one: Guarded, acts_late: bool) -> None:
    def halve() -> None:
        one.model[0].weight.data.mul_(0.5)

    wrapper = wrap(one, lambda: None)
    step_through(one, wrapper)
    if acts_late:
        wrapper.after = halve
    step_through(one, wrapper)
    if not acts_late:
        halve()
    one.model.eval()
    assert one.gate.roll_back() == (2 if acts_late else None)


@pytest.mark.parametrize("swaps", [False, True])
def test_a_wrapper_that_changes_one_model_hides_no_swap_of_another(
    one: Guarded, swaps: bool
) -> None:
    wrapper = wrap(one, lambda: None)
    wrapper.after = partial(one.model[1].weight.data.mul_, 0.5)
    step_through(one, wrapper)
    one.model[0].weight.data.mul_(0.5 if swaps else 1)
    one.model.eval()
    assert (one.gate.roll_back() is None) is swaps


@pytest.mark.parametrize("swaps", [False, True])
def test_s38_a_trainer_that_changes_the_weights_hides_no_swap(one: Guarded, swaps: bool) -> None:
    class Trainer:
        def __init__(self) -> None:
            self.optimizer = one.optimizers[0]

        def step(self, factor: float) -> None:
            train(one, "01")
            one.model[0].weight.data.mul_(factor)

    one.begin()
    trainer = Trainer()
    for factor in (0.9999, 0.9999, 0.5):
        trainer.step(factor)
    one.model[0].weight.data.mul_(0.9 if swaps else 1)
    one.model.eval()
    assert (one.gate.roll_back() is None) is swaps


@pytest.mark.parametrize("made", ["before the loop", "in the block"])
def test_a_scaler_that_was_not_passed_forgets_the_interrupted_step_too(
    one: Guarded, made: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    one.gate.guard(Parts((one.model, *one.optimizers)))
    if made == "in the block":
        one.scaler = torch.amp.GradScaler("cpu")
    else:
        monkeypatch.setattr(gate, "instances", lambda _: [])  # The heap is frozen.
    one.scaler.scale(one.model(torch.eye(2)).sum()).backward()
    one.scaler.unscale_(one.optimizers[0])
    one.gate.roll_back()
    one.scaler.scale(one.model(torch.eye(2)).sum()).backward()
    one.scaler.unscale_(one.optimizers[0])


@pytest.mark.parametrize("steps", [1, 3], ids=["undone", "gated"])
def test_a_wrapper_that_was_not_passed_gets_its_settings_back(one: Guarded, steps: int) -> None:
    (group,) = one.optimizers[0].param_groups
    wrapper = Wrapper(one.optimizers[0], lambda: group.update(weight_decay=0))
    wrapper.after = lambda: group.update(weight_decay=0.5)
    one.gate.guard(Parts((one.model, wrapper.inner)))
    for _ in range(steps):
        step_through(one, wrapper)
    one.link.begin_step = lambda: "a node arrives"
    with pytest.raises(WorldEnded):
        step_through(one, wrapper)
    assert (one.gate.roll_back(), group["weight_decay"]) == (steps, 0.5)


def test_the_step_of_a_trainer_keeps_the_gate_behind_its_backward_pass(one: Guarded) -> None:
    def prepare() -> None:
        one.optimizers[0].param_groups[0]["lr"] *= 0.5
        one.model(torch.eye(2)).sum().backward()
        order.append("backward")

    order: list[str] = []
    trainer = wrap(one, prepare)
    one.gate.on_iteration = lambda _: order.append("gate")
    for _ in range(3):
        trainer.step()
    assert order == 3 * ["backward", "gate"]


@pytest.mark.parametrize("how", ["whole", "evaluating", "swapped", "torn"])
def test_lost_state_is_recognized_before_a_new_world_has_formed(one: Guarded, how: str) -> None:
    if how == "torn":
        one.optimizers[0].register_step_pre_hook(lambda *_: sys.exit())
        with pytest.raises(SystemExit):
            one.step()
    one.model.train(how in ("whole", "torn"))
    one.model[0].weight.data.add_(float(how == "swapped"))
    assert one.gate.has_lost_state() is (how in ("swapped", "torn"))


def test_the_next_world_gates_a_known_wrapper_from_its_first_step(one: Guarded) -> None:
    wrapper = wrap(one, lambda: one.model[0].weight.data.mul_(2))
    step_through(one, wrapper)
    one.gate.roll_back()
    one.gate.guard(Parts((one.model, wrapper.inner)))
    one.shut()
    with pytest.raises(WorldEnded):
        step_through(one, wrapper)
    assert one.gate.roll_back() == 0


def test_a_wrapper_that_accumulates_is_paused_only_at_its_inner_step(one: Guarded) -> None:
    class Accumulating:
        calls = 0

        def step(self) -> None:
            self.calls += 1
            one.optimizers[0].param_groups[0]["lr"] = 0.1 / self.calls
            if self.calls % 2 == 0:
                one.optimizers[0].step()

    wrapper, gated = Accumulating(), []
    vars(wrapper)["inner"] = Wrapper(one.optimizers[0], lambda: None)
    one.gate.guard(Parts((one.model, one.optimizers[0])))
    one.gate.on_iteration = lambda _: gated.append(wrapper.calls)
    for _ in range(8):
        wrapper.step()
    assert wrapper in one.gate._wrappers, "it is found through the wrapper between them"
    assert gated == [2, 4, 6, 8]


def test_a_script_that_swallows_a_pause_again_and_again_is_ended(
    one: Guarded, monkeypatch: pytest.MonkeyPatch
) -> None:
    last_words: list[str] = []
    monkeypatch.setattr(gate, "exit_without_cleanup", last_words.append)
    one.link.begin_step = lambda: "a node wants to join"
    for _ in range(gate.REFUSED_STEPS_MAX + 1):
        assert not last_words
        one.model(torch.eye(2)).sum().backward()
        with pytest.raises(WorldEnded):
            one.optimizers[0].step()
    assert "except Exception" in last_words[0]


def test_a_block_that_ends_normally_after_one_refused_step_has_swallowed_it(
    one: Guarded, monkeypatch: pytest.MonkeyPatch
) -> None:
    last_words: list[str] = []
    monkeypatch.setattr(gate, "exit_without_cleanup", last_words.append)
    one.gate.exit_if_swallowed()
    one.link.begin_step = lambda: "a node wants to join"
    with pytest.raises(WorldEnded):
        one.step()
    one.gate.exit_if_swallowed()
    assert len(last_words) == 1


def test_the_first_step_of_a_script_without_state_tells_the_agent(one: Guarded) -> None:
    one.gate.guard(Parts(()))
    one.step()
    one.step()
    assert one.told == [Did.OWN_STEP]


def progress_of_stage(one: Guarded, optimizers: int, steps: int) -> int | None:
    used = one.optimizers[:optimizers]
    one.gate.guard(Parts((one.model, *used), shard="stage"))
    for step in range(steps):
        if not step % optimizers:
            one.model(torch.eye(2)).exp().sum().backward()
        used[step % optimizers].step()
    return one.gate.roll_back()


def test_stages_with_different_numbers_of_optimizers_agree_on_their_progress(one: Guarded) -> None:
    single = [progress_of_stage(one, 1, steps) for steps in range(3)]
    double = [progress_of_stage(one, 2, steps) or 0 for steps in range(5)]
    assert double[::2] == single
    assert double == sorted(set(double))
    assert double[0] == 0


@pytest.mark.parametrize("steps", [1, 2])
def test_an_optimizer_that_has_yet_to_begin_does_not_hold_a_stage_back(
    one: Guarded, steps: int
) -> None:
    alone = progress_of_stage(one, 1, steps)
    one.optimizers[1].state.clear()
    one.gate.guard(Parts((one.model, *one.optimizers), shard="stage"))
    for _ in range(steps):
        one.model(torch.eye(2)).exp().sum().backward()
        one.optimizers[0].step()
    assert one.gate.roll_back() == alone
