"""A scheduler or a scaler that is not part of the state."""

import itertools
import signal
from types import SimpleNamespace

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.
from torch.optim import lr_scheduler

from rdzv.torch import elastic
from rdzv.torch.inprocess.checks import forgotten
from rdzv.torch.inprocess.state.parts import Parts

pytestmark = pytest.mark.torch


@pytest.fixture
def warnings(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the classes that were warned of."""
    found: list[str] = []
    monkeypatch.setattr(forgotten.log, "warning", lambda *given: found.extend(given[1:2]))
    return found


def test_s39_a_scheduler_that_was_not_passed_gets_a_warning(warnings: list[str]) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    scheduler = lr_scheduler.OneCycleLR(optimizer, 0.1, 10)
    ticks = itertools.count()
    clock = SimpleNamespace(state_dict=lambda: {"now": next(ticks)}, load_state_dict=print)
    elastic(model, optimizer, {"step": 0}, clock)
    assert "OneCycleLR" in warnings
    assert scheduler.last_epoch == 0


def test_the_search_for_a_scheduler_passes_on_the_error_of_a_signal_handler() -> None:
    def preempt(*_: object) -> None:
        raise RuntimeError("preempted")

    def state_dict() -> dict[str, int]:
        if scheduler.last_epoch:  # Only the search changes that.
            signal.raise_signal(signal.SIGUSR1)
        return {}

    optimizer = torch.optim.SGD([torch.ones(1)])
    scheduler = lr_scheduler.LinearLR(optimizer)
    parts = Parts((optimizer, SimpleNamespace(state_dict=state_dict, load_state_dict=print)))
    before = signal.signal(signal.SIGUSR1, preempt)
    try:
        with pytest.raises(RuntimeError, match="preempted"):
            forgotten.check_forgotten(parts)
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize(
    "how", ["itself", "sequence", "chain", "wrapper", "with a clock", "dropped", "foreign"]
)
def test_a_scheduler_may_reach_the_state_in_any_way(how: str, warnings: list[str]) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer, other = (torch.optim.SGD(model.parameters()) for _ in range(2))
    scheduler = lr_scheduler.LinearLR(other if how == "foreign" else optimizer)
    passed: object = scheduler if how == "itself" else {}
    if how == "sequence":
        passed = lr_scheduler.SequentialLR(optimizer, [scheduler], [])
    elif how == "chain":
        passed = lr_scheduler.ChainedScheduler([scheduler])
    elif how == "wrapper":
        passed = SimpleNamespace(state_dict=scheduler.state_dict, load_state_dict=print)
    elif how == "with a clock":
        read, ticks = scheduler.state_dict, itertools.count()
        passed = SimpleNamespace(state_dict=lambda: [read(), next(ticks)], load_state_dict=print)
    elif how == "dropped":
        vars(scheduler)["cycle"] = scheduler
        del scheduler
    elastic(model, optimizer, passed)
    assert "LinearLR" not in warnings


def test_a_holder_may_compute_its_state_from_the_scheduler(warnings: list[str]) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    scheduler = lr_scheduler.OneCycleLR(optimizer, 0.1, 10)
    vars(scheduler)["_get_lr_called_within_step"] = True  # torch would warn otherwise.
    elastic(model, optimizer, SimpleNamespace(state_dict=scheduler.get_lr, load_state_dict=print))
    assert "OneCycleLR" not in warnings


@pytest.mark.parametrize("case", ["forgotten", "passed", "disabled"])
def test_a_scaler_that_was_not_passed_gets_a_warning(case: str, warnings: list[str]) -> None:
    model = torch.nn.Linear(1, 1)
    kind = type("Scaler", (torch.amp.GradScaler,), {})  # Other tests may have left a scaler.
    scaler = kind("cpu", enabled=case != "disabled")
    elastic(model, torch.optim.SGD(model.parameters()), scaler if case == "passed" else {})
    assert ("Scaler" in warnings) is (case == "forgotten")


def test_s39_a_mesh_of_one_dimension_from_before_the_loop_gets_a_warning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    said: list[str] = []
    monkeypatch.setattr(forgotten.log, "warning", said.append)
    mesh = torch.distributed.DeviceMesh.__new__(torch.distributed.DeviceMesh)
    elastic({})
    del mesh
    assert "a mesh from before the loop" in "".join(said)


def test_a_sampler_from_before_the_loop_gets_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []
    monkeypatch.setattr(forgotten.log, "warning", said.append)
    sampler = torch.utils.data.DistributedSampler[int](
        torch.utils.data.TensorDataset(torch.eye(2)), 2, 0
    )
    elastic({})
    del sampler
    assert "a DistributedSampler from before the loop" in "".join(said)


@pytest.mark.parametrize("how", ["rebinds", "fills", "finds nothing"])
def test_a_load_that_replaces_its_objects_gets_a_warning(warnings: list[str], how: str) -> None:
    progress, model = {"step": 0}, torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())

    def load() -> None:
        nonlocal progress, optimizer
        if how == "rebinds":
            progress, optimizer = {"step": 500}, torch.optim.SGD(model.parameters())
        elif how == "fills":
            progress.update(step=500)
            optimizer.load_state_dict(optimizer.state_dict())

    forgotten.load_in_place(load, Parts((model, optimizer, progress)))
    assert warnings == (["dict", "SGD"] if how == "rebinds" else [])


@pytest.mark.parametrize("which", ["teacher", "both", "passed", "wrapper", "average", "copy"])
@pytest.mark.usefixtures("watched_models")
def test_a_load_that_fills_a_module_outside_the_state_gets_a_warning(
    warnings: list[str], which: str
) -> None:
    model, other = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
    kept = {"both": torch.nn.Sequential(model, other), "wrapper": torch.nn.Sequential(model)}
    holder = SimpleNamespace(state_dict=other.state_dict, load_state_dict=other.load_state_dict)
    more = {"passed": [other], "average": [holder]}.get(which, [])

    def load() -> None:
        module = torch.nn.Linear(1, 1) if which == "copy" else kept.get(which, other)
        vars(module)["cycle"] = module
        module.load_state_dict(module.state_dict())

    forgotten.load_in_place(load, Parts((model, torch.optim.SGD(model.parameters()), *more)))
    assert warnings == {"teacher": ["Linear"], "both": ["Sequential"]}.get(which, [])


@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.usefixtures("watched_models")
def test_a_load_that_fills_only_buffers_outside_the_state_gets_a_warning(
    warnings: list[str], persistent: bool
) -> None:
    model, normalizer = torch.nn.Linear(1, 1), torch.nn.Identity()
    normalizer.register_buffer("mean", torch.zeros(1), persistent=persistent)
    parts = Parts((model, torch.optim.SGD(model.parameters())))
    forgotten.load_in_place(lambda: normalizer.load_state_dict(normalizer.state_dict()), parts)
    assert warnings == ["Identity"] * persistent
