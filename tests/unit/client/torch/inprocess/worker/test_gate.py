"""The gate's logic, on CPU tensors. `python -m tests.elastic --device cuda` tests it with NCCL."""

import sys
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.

from rdzv.torch.inprocess.channel import Did
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker import gate
from rdzv.torch.inprocess.worker.gate import Iterations, StepGate
from rdzv.torch.inprocess.worker.stay import Stay, WorldEnded
from tests.unit.client.torch.inprocess.worker.guarded import Guarded, train

pytestmark = pytest.mark.torch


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


@pytest.mark.parametrize("how", ["whole", "evaluating", "swapped", "torn"])
def test_lost_state_is_recognized_before_a_new_world_has_formed(one: Guarded, how: str) -> None:
    if how == "torn":
        one.optimizers[0].register_step_pre_hook(lambda *_: sys.exit())
        with pytest.raises(SystemExit):
            one.step()
    one.model.train(how in ("whole", "torn"))
    one.model[0].weight.data.add_(float(how == "swapped"))
    assert one.gate.has_lost_state() is (how in ("swapped", "torn"))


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


@pytest.mark.parametrize("goes_on_with", [0, 1], ids=["the next batch", "the next optimizer"])
def test_a_script_that_catches_a_failed_check_makes_no_further_step(
    one: Guarded, monkeypatch: pytest.MonkeyPatch, goes_on_with: int
) -> None:
    monkeypatch.setattr(gate, "exit_without_cleanup", sys.exit)
    one.link.tell = Mock()
    one.gate.on_iteration = Mock(side_effect=[ValueError("another rate"), None])
    with pytest.raises(ValueError, match="another rate"):
        train(one, "0")
    with pytest.raises(SystemExit, match=r"caught this and gone on: .*another rate"):
        train(one, str(goes_on_with))
    assert one.link.tell.call_args.args[0] is Did.FAIL
    with pytest.raises(SystemExit, match="another rate"):  # The end of the block calls this.
        one.gate.exit_if_swallowed()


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


@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.parametrize("shares_state", [False, True])
def test_an_inner_optimizer_whose_state_nobody_sends_is_named(
    one: Guarded, caplog: pytest.LogCaptureFixture, momentum: float, shares_state: bool
) -> None:
    class Sam(torch.optim.Optimizer):
        def __init__(self) -> None:
            super().__init__(one.model.parameters(), {})
            self.base = torch.optim.SGD(self.param_groups, momentum=momentum)
            if shares_state:
                self.state = self.base.state

        def step(self, closure: Any = None) -> Any:
            self.base.step()

    one.gate.guard(Parts((one.model, sam := Sam())))
    for _ in range(2):
        torch.stack([weight.sum() for weight in one.model.parameters()]).sum().backward()
        sam.step()
    is_named = "this SGD updates the model, but was not passed" in caplog.text
    assert is_named is (bool(momentum) and not shares_state)


def test_a_wrapper_that_shares_the_hooks_of_its_optimizer_does_not_double_them(
    one: Guarded,
) -> None:
    inner = one.optimizers[0]

    class Forwarding(torch.optim.Optimizer):
        def __init__(self) -> None:
            self.param_groups = inner.param_groups

        def __getattr__(self, name: str) -> Any:
            return getattr(inner, name)

    one.gate.guard(Parts((one.model, Forwarding(), *one.optimizers)))
    one.step()
    one.shut()
    with pytest.raises(WorldEnded):
        one.step()
    assert one.gate.roll_back() == 2
