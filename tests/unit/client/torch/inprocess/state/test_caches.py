"""A buffer that was converted is told from one that was computed again."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.

from rdzv.torch.inprocess.state.caches import Caches, _fill, _replaced
from rdzv.torch.inprocess.state.parts import Parts

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("change", "replaced"),
    [
        (lambda one: one, False),
        (lambda one: one.half().float(), False),
        (lambda one: one.bfloat16(), False),
        (lambda one: one * 1.001, True),
        (lambda one: one.repeat(2), True),
        (lambda one: None, True),
    ],
)
def test_only_other_values_count_as_a_replacement(
    change: Callable[[torch.Tensor], torch.Tensor | None], replaced: bool
) -> None:
    first = torch.linspace(0.1, 0.9, 7)
    assert _replaced({"table": change(first)}, {"table": first}) == ["table"] * replaced


def test_an_expanded_buffer_can_be_filled() -> None:
    base, scalar = torch.zeros(2), torch.tensor(0.0)
    theirs = {"table": torch.tensor([1.0, 2.0]).expand(3, 2), "scalar": torch.tensor(3.0)}
    _fill({"table": base.expand(3, 2), "scalar": scalar}, dict(theirs), [])
    assert (base.tolist(), scalar.item()) == ([1, 2], 3)


@pytest.mark.parametrize(("tables", "named"), [((1, 1, 1), []), ((1, 2, 3), ["Linear.table"])])
def test_a_constant_that_changes_in_a_rebuilt_model_is_named_once(
    tables: tuple[int, ...], named: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    caches, log = Caches(Mock(gather=lambda row: [row])), Mock()
    monkeypatch.setattr("rdzv.torch.inprocess.state.caches.dist", Mock())
    monkeypatch.setattr("rdzv.torch.logs.log", log)
    for value in tables:
        model = torch.nn.Linear(1, 1)
        model.register_buffer("table", torch.tensor(value), persistent=False)
        caches.share(Parts([model, torch.optim.SGD(model.parameters())]), rebuilt=True)
        caches.forget(stepped=True)
    assert [call.args[1] for call in log.warning.call_args_list] == named


def test_a_module_may_be_replaced_during_a_world(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rdzv.torch.inprocess.state.caches.dist", Mock())
    model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.ReLU())
    caches = Caches(Mock(gather=lambda row: [row]))
    parts = Parts([model, torch.optim.SGD(model.parameters())])
    caches.share(parts, rebuilt=True)
    model[1] = torch.nn.Tanh()
    parts.capture()
    caches.forget(stepped=True)
    assert parts.all_modules[-1] is model[1]
