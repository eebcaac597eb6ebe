"""Steps that a wrapper or a trainer makes around the step of an optimizer."""

import copy
import gc
import itertools
import weakref
from collections.abc import Callable
from functools import partial
from unittest.mock import Mock

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.

from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker import gate, outer
from rdzv.torch.inprocess.worker.stay import WorldEnded
from tests.unit.client.torch.inprocess.worker.guarded import Guarded, train

pytestmark = pytest.mark.torch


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


@pytest.mark.parametrize("steps", [0, 1, 3], ids=["unseen", "undone", "gated"])
def test_a_wrapper_that_was_not_passed_gets_its_settings_back(one: Guarded, steps: int) -> None:
    (group,) = one.optimizers[0].param_groups
    wrapper = Wrapper(one.optimizers[0], lambda: group.update(weight_decay=0))
    wrapper.after = lambda: group.update(weight_decay=0.5)
    wrapper.after()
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
    found = [known.find() for known in one.gate._wrappers]
    assert wrapper in found, "it is found through the wrapper between them"
    assert gated == [2, 4, 6, 8]


@pytest.mark.parametrize("swaps_back", [False, True])
@pytest.mark.parametrize("with_graph", [False, True])
@pytest.mark.parametrize("given", ["nothing", "a batch", "a model", "a loss function"])
@pytest.mark.parametrize("decay", [0.999, 0.9])
def test_s38_a_trainer_whose_step_also_validates_neither_hides_nor_feigns_a_swap(
    one: Guarded, decay: float, given: str, with_graph: bool, swaps_back: bool
) -> None:
    class Trainer:
        def __init__(self) -> None:
            self.optimizer = one.optimizers[0]

        def step(self, *_: object) -> None:
            if one.model.training:
                train(one, "01")
                one.model[0].weight.data.mul_(decay)
            else:
                with torch.set_grad_enabled(with_graph):
                    one.model(torch.eye(2))

    one.begin()  # A world looks for trainers at its first step.
    trainer = Trainer()
    arguments: dict[str, list[object]] = {"a batch": [1], "a model": [one.model]}
    arguments["a loss function"] = [1, torch.nn.functional.mse_loss]
    for _ in range(3):
        trainer.step(*arguments.get(given, []))
    one.model[0].weight.data.mul_(0.5)
    one.model.eval()
    trainer.step(*arguments.get(given, []))
    one.model[0].weight.data.mul_(2 if swaps_back else 1)
    assert (one.gate.roll_back() is not None) is swaps_back


def test_a_wrapper_may_change_the_weights_in_a_step_that_it_does_not_pass_on(one: Guarded) -> None:
    wrapper = wrap(one, lambda: None)
    step_through(one, wrapper)
    wrapper.inner = Mock(step=partial(one.model[0].weight.data.mul_, 0.5))
    step_through(one, wrapper)
    one.model.eval()
    assert one.gate.roll_back() is not None


@pytest.mark.usefixtures("watched_models")
@pytest.mark.parametrize("validates", ["inside", "afterwards"])
@pytest.mark.parametrize("change", ["none", "decay", "back to the best", "swap"])
def test_the_name_of_a_trainers_method_does_not_change_what_is_undone(
    one: Guarded, change: str, validates: str
) -> None:
    class Trainer:
        def __init__(self) -> None:
            self.optimizer = one.optimizers[0]

        def run(self, is_last: bool) -> None:
            train(one, "01")
            if change == "decay":
                one.model[0].weight.data.mul_(0.99)
            if is_last and change == "back to the best":
                one.model.load_state_dict(best)
            if is_last and validates == "inside":
                validate()

        def step(self, is_last: bool) -> None:
            self.run(is_last)

    def validate() -> None:
        if change == "swap":
            one.model[0].weight.data.mul_(0.5)
        one.model.train(change == "back to the best")
        raise ConnectionResetError

    def iterate(method: Callable[[bool], None]) -> None:
        for at in range(4):
            method(at == 3)
        validate()

    best, outcomes = copy.deepcopy(one.model.state_dict()), []
    for method in (Trainer().run, Trainer().step):
        one.model.train()
        one.begin()
        with pytest.raises(ConnectionResetError):
            iterate(method)
        is_lost = one.gate.roll_back() is None
        outcomes.append((is_lost, torch.equal(one.model[1].running_mean, best["1.running_mean"])))
    assert outcomes == [(change == "swap", change == "back to the best")] * 2


@pytest.mark.parametrize("kind", ["plain", "sets the rate", "has its own step"])
def test_the_trainers_of_earlier_worlds_are_freed(one: Guarded, kind: str) -> None:
    class Trainer:
        def __init__(self) -> None:
            self.optimizer = one.optimizers[0]
            if kind == "has its own step":  # As after `self.step = torch.compile(self.step)`.
                vars(self)["step"] = self.step

        def step(self) -> None:
            if kind == "sets the rate":
                self.optimizer.param_groups[0]["lr"] *= 0.9
                self.optimizer.step()
            else:
                train(one, "01")

    alive: weakref.WeakSet[Trainer] = weakref.WeakSet()
    for _ in range(5):
        one.begin()
        alive.add(trainer := Trainer())
        trainer.step()
        trainer.step()
        gc.collect()
        assert list(alive) == [trainer]
        one.gate.roll_back()


@pytest.mark.parametrize("change", ["clipping", "a swap that is taken back"])
@pytest.mark.parametrize("through_a_wrapper", [False, True])
def test_a_trainer_without_arguments_is_no_wrapper_that_was_torn(
    one: Guarded, change: str, through_a_wrapper: bool
) -> None:
    wrapper = Wrapper(one.optimizers[0], lambda: None)

    class Trainer:
        fails = False

        def __init__(self) -> None:
            self.optimizer = one.optimizers[0]

        def step(self) -> None:
            if change == "clipping":
                weight.mul_(0.99)
            if self.fails:
                raise ConnectionResetError
            if through_a_wrapper:
                step_through(one, wrapper)
            else:
                train(one, "01")

    one.begin()
    trainer, weight = Trainer(), one.model[0].weight.data
    for _ in range(3):
        trainer.step()
    trainer.fails, factor = True, 1 if change == "clipping" else 2
    weight.mul_(factor)
    with pytest.raises(ConnectionResetError):
        trainer.step()
    weight.div_(factor)
    assert one.gate.roll_back() is not None


@pytest.mark.parametrize("logs_at", range(3))
def test_a_wrapper_that_once_logs_a_norm_is_still_no_trainer(one: Guarded, logs_at: int) -> None:
    weight, calls = one.model[0].weight, itertools.count()

    def before() -> None:
        if next(calls) == logs_at:
            weight.norm()
        weight.data.mul_(2)

    wrapper = wrap(one, before)
    for _ in range(3):
        step_through(one, wrapper)
    expected = one.state()
    one.shut()
    with pytest.raises(WorldEnded):
        step_through(one, wrapper)
    assert (one.gate.roll_back(), one.state()) == (3, expected)


def test_a_known_wrapper_stays_gated_after_a_world_that_used_only_its_twin(one: Guarded) -> None:
    wrapper = wrap(one, lambda: one.model[0].weight.data.mul_(2))
    step_through(one, wrapper)
    one.begin()
    step_through(one, Wrapper(one.optimizers[1], lambda: None))
    one.begin()
    one.shut()
    with pytest.raises(WorldEnded):
        step_through(one, wrapper)
    assert one.gate.roll_back() == 0


def test_a_wrapper_that_is_made_in_each_world_is_gated_like_the_last_one(one: Guarded) -> None:
    for steps in (2, 1):
        one.begin()
        wrapper = Wrapper(one.optimizers[0], lambda: one.model[0].weight.data.mul_(2))
        for _ in range(steps):
            step_through(one, wrapper)
    before = one.state()
    one.link.begin_step = lambda: "a node arrives"
    with pytest.raises(WorldEnded):
        step_through(one, wrapper)
    assert (one.gate.roll_back(), one.state()) == (1, before)


def test_a_first_step_that_is_refused_keeps_the_rate_that_the_script_has_set(one: Guarded) -> None:
    one.begin()
    (group,) = one.optimizers[0].param_groups
    group["lr"] = 0.123
    one.shut()
    with pytest.raises(WorldEnded):
        step_through(one, Wrapper(one.optimizers[0], lambda: None))
    assert (one.gate.roll_back(), group["lr"]) == (0, 0.123)


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("looks_like_a_trainer", ["takes a norm", "takes an argument"])
def test_a_pause_never_leaves_the_decay_at_zero(
    one: Guarded, looks_like_a_trainer: str, is_nested: bool
) -> None:
    class Larc:
        def __init__(self) -> None:
            inner = one.optimizers[0]
            self.inner = Wrapper(inner, lambda: None) if is_nested else inner

        def step(self, *_: object) -> None:
            if looks_like_a_trainer == "takes a norm":
                one.model[0].weight.norm()
            decay, group["weight_decay"] = group["weight_decay"], 0
            self.inner.step()
            group["weight_decay"] = decay

    one.begin()
    (group,), larc = one.optimizers[0].param_groups, Larc()
    arguments = [1] if looks_like_a_trainer == "takes an argument" else []
    larc.step(*arguments)
    group["weight_decay"] = 0.5
    one.link.begin_step = lambda: "a node arrives"
    with pytest.raises(WorldEnded):
        larc.step(*arguments)
    assert (one.gate.roll_back(), group["weight_decay"]) == (1, 0.5)


@pytest.mark.parametrize("is_larc", [False, True])
@pytest.mark.parametrize("wrapped_steps", [0, 1, 1100])
@pytest.mark.parametrize("is_renewed", [False, True])
def test_a_wrapper_that_comes_late_leaves_the_decay_as_the_script_has_set_it(
    one: Guarded, is_larc: bool, wrapped_steps: int, is_renewed: bool
) -> None:
    class Late:
        def __init__(self) -> None:
            self.inner = one.optimizers[0]

        def step(self) -> None:
            decay, group["weight_decay"] = group["weight_decay"], 0
            self.inner.step()
            group["weight_decay"] = decay

    one.begin()
    (group,), late = one.optimizers[0].param_groups, Late()
    group["weight_decay"] = expected = 0.5
    one.optimizers[0].step()
    for number in range(wrapped_steps):
        late.step()
        late = Late() if is_renewed else late
        group["weight_decay"] = expected = 0.25 / (number + 1) if is_larc else 0
    one.link.begin_step = lambda: "a node arrives"
    with pytest.raises(WorldEnded):
        late.step()
    assert (one.gate.roll_back(), group["weight_decay"]) == (1 + wrapped_steps, expected)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_decay_that_the_script_itself_has_ended_stays_zero(
    one: Guarded, is_wrapped: bool
) -> None:
    one.begin()
    (group,) = one.optimizers[0].param_groups
    for group["weight_decay"] in (0.5, 0):
        one.optimizers[0].step()
    one.link.begin_step = lambda: "a node arrives"
    with pytest.raises(WorldEnded):
        (Wrapper(one.optimizers[0], lambda: None) if is_wrapped else one.optimizers[0]).step()
    assert (one.gate.roll_back(), group["weight_decay"]) == (2, 0)


@pytest.mark.parametrize("with_inner", [False, True])
def test_a_wrapper_that_only_inherits_from_torchs_class_is_no_optimizer_of_its_own(
    one: Guarded, with_inner: bool
) -> None:
    class Lars(torch.optim.Optimizer):
        def __init__(self) -> None:
            self.base = one.optimizers[0]

        def __getattr__(self, name: str) -> object:
            return getattr(self.base, name)

        def step(self) -> None:
            decay, group["weight_decay"] = group["weight_decay"], 0
            self.base.step()
            group["weight_decay"] = decay

    (group,), lars = one.optimizers[0].param_groups, Lars()
    group["weight_decay"] = 0.5
    one.gate.guard(Parts((one.model, lars, *[lars.base] * with_inner)))
    lars.step()
    one.link.begin_step = lambda: "a node arrives"
    with pytest.raises(WorldEnded):
        lars.step()
    assert (one.gate.roll_back(), group["weight_decay"]) == (1, 0.5)


def test_a_step_that_bypasses_the_watch_brings_no_old_decay_back(one: Guarded) -> None:
    one.begin()
    (group,), step = one.optimizers[0].param_groups, Wrapper(one.optimizers[0], lambda: None).step
    for group["weight_decay"] in (0.5, 0.5, 0):
        step()
    one.link.begin_step = lambda: "a node arrives"
    with pytest.raises(WorldEnded):
        step()
    assert (one.gate.roll_back(), group["weight_decay"]) == (3, 0)


def test_a_wrapper_that_has_once_skipped_a_step_is_gated_again(one: Guarded) -> None:
    wrapper = wrap(one, lambda: one.model[0].weight.data.mul_(0.9))
    wrapper.inner = Mock()
    step_through(one, wrapper)
    wrapper.inner = one.optimizers[0]
    for _ in range(steps := outer.STEADY_STEPS + 1):
        step_through(one, wrapper)
    before = one.state()
    one.link.begin_step = lambda: "a node arrives"
    with pytest.raises(WorldEnded):
        step_through(one, wrapper)
    assert (one.gate.roll_back(), one.state()) == (steps, before)
