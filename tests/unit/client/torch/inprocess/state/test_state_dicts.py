"""Loading a state dict into an object that is in use."""

import pytest

from rdzv.torch.inprocess.state import state_dicts

pytestmark = pytest.mark.torch


class Schedule:
    """With `adds`, it adds a loaded state to an attribute of another name."""

    def __init__(self, adds: bool) -> None:
        self.optimizer, self._adds, self._steps = None, adds, 3

    def state_dict(self) -> dict[str, int]:
        return {"steps": self._steps}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._steps = state["steps"] + (self._steps if self._adds else 0)


@pytest.mark.parametrize("adds", [False, True])
def test_a_scheduler_that_its_own_state_changes_gets_a_warning(
    monkeypatch: pytest.MonkeyPatch, adds: bool
) -> None:
    warned: list[str] = []
    monkeypatch.setattr(state_dicts.log, "warning", lambda _, name: warned.append(name))
    schedule = Schedule(adds)
    state_dicts.load_object(schedule, state_dicts.read_state(schedule), ())
    assert warned == ["Schedule"] * adds


class Megatron:
    """Its attribute has the name of the entry that it adds to."""

    def __init__(self, steps: int) -> None:
        self.optimizer, self.num_steps, self.warmup = None, steps, 10

    def state_dict(self) -> dict[str, int]:
        return {"num_steps": self.num_steps, "warmup": self.warmup}

    def load_state_dict(self, state: dict[str, int]) -> None:
        assert state["warmup"] == self.warmup
        self.num_steps += state["num_steps"]


@pytest.mark.parametrize("own", [0, 100, 201, 202])
def test_a_scheduler_that_adds_the_loaded_step_ends_at_that_step(own: int) -> None:
    schedule = Megatron(own)
    state_dicts.load_object(schedule, state_dicts.read_state(Megatron(202)), ())
    assert schedule.state_dict() == Megatron(202).state_dict()
