"""A rank that gets the state cannot be told from one that has run the script itself."""

import copy
import random
from collections import deque
from collections.abc import Iterator
from typing import Any

import numpy
import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.

from rdzv.torch import elastic
from rdzv.torch.inprocess.state.packing import Packed, pack
from rdzv.torch.inprocess.state.parts import Parts

pytestmark = pytest.mark.torch


class Average:
    def __init__(self) -> None:
        self.state = {"weight": torch.ones(2, 2)}

    def state_dict(self) -> dict[str, torch.Tensor]:
        return self.state

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        self.state["weight"].copy_(state["weight"])


def inside(value: Any) -> Iterator[Any]:
    yield value
    if isinstance(value, dict | frozendict | list | tuple | deque):
        for item in value.values() if isinstance(value, dict | frozendict) else value:
            yield from inside(item)


def text(value: object) -> object:
    tree, tensors = pack(value, "value")
    return tree, [one.tolist() for one in tensors]


class Script:
    """Nests, shares, copies, moves and changes values at random. A seed fixes all it does."""

    def __init__(self, seed: int, steps: int) -> None:
        self.dice = random.Random(seed)
        self.model, self.average = torch.nn.BatchNorm1d(2), Average()
        self.trained = [*self.model.parameters(), torch.nn.Parameter(torch.ones(2, 2))]
        self.optimizer = torch.optim.SGD(self.trained, lr=1, momentum=0.5)
        self.dicts: list[dict[str, Any]] = [{}, {}]
        for _ in range(6):
            self.assign()
        self.variables = list(inside(self.dicts))
        self.parts = Parts([self.model, self.optimizer, self.average, *self.dicts])
        for _ in range(steps):
            self.assign()
            self.train()

    def others(self) -> list[Any]:
        momenta = [one["momentum_buffer"] for one in self.optimizer.state.values()]
        return [*self.trained, self.model.running_mean, self.average.state, *momenta]

    def value(self, depth: int) -> Any:
        pick = self.dice.choice
        kind = pick(["new", "shared", "shared", "copy", *["nested"] * depth])
        if kind == "nested":
            items = [self.value(depth - 1) for _ in range(pick([0, 1, 2]))]
            table = dict(enumerate(items))
            return pick([items, tuple(items), deque(items, 4), table, frozendict(table)])
        if kind == "new":
            return pick([1, {2}, torch.ones(2, 2), torch.ones(0), numpy.ones(2), numpy.ones(())])
        found = pick(list(inside(pick([self.dicts, self.others()])))[1:])
        if kind == "copy":
            return copy.deepcopy(found)
        if torch.is_tensor(found):
            whole = found.detach()
            part = any(found is one for one in self.trained)
            return pick([found, whole, *([whole[1:]] if part else [])])
        return found

    def assign(self) -> None:
        dicts = [one for one in inside(self.dicts) if isinstance(one, dict)]
        target, value = self.dice.choice(dicts), self.value(2)
        if all(target is not one for one in (self.average.state, *inside(value))):
            target.pop(self.dice.choice("abcdef"), None)
            target[self.dice.choice("abc")] = value

    def train(self) -> None:
        for one in self.trained:
            one.grad = torch.ones_like(one)
        self.optimizer.step()
        for number, one in enumerate(list(inside((*self.dicts, *self.others())))):
            if torch.is_tensor(one):
                one.detach().add_(number)
            elif isinstance(one, numpy.ndarray):
                one[...] += number
            elif isinstance(one, list | deque):
                one.append(number)
            elif isinstance(one, set):
                one.add(number % 8)  # Without collisions, equal sets have the same order.

    def state(self) -> object:
        """Return all values, and which variable refers to each."""
        changing = (dict, list, deque, set, numpy.ndarray, torch.Tensor)
        names = {id(one): n for n, one in enumerate(self.variables) if isinstance(one, changing)}
        return text([self.dicts, self.others()]), [names.get(id(one)) for one in inside(self.dicts)]


def sent(values: list[Packed]) -> list[Packed]:
    return [Packed(tree, [one.contiguous().clone() for one in tensors]) for tree, tensors in values]


@pytest.mark.parametrize("steps", [0, 3, 4], ids=["newcomer", "behind", "survivor"])
def test_s39_a_restored_rank_goes_on_like_an_undisturbed_one(steps: int) -> None:
    for seed in range(100):
        undisturbed, second, third = Script(seed, 4), Script(seed, steps), Script(seed, 0)
        for sender, receiver in ((undisturbed, second), (second, third)):
            _, weights, rest, _ = sender.parts.capture()
            receiver.parts.load_weights(sent(weights))
            receiver.parts.load_rest(sent(rest))
        second.parts.load_rest(second.parts.capture().rest)
        for one in (undisturbed, second, third):
            one.train()
        assert undisturbed.state() == second.state() == third.state(), f"seed {seed}"


def test_s39_a_value_that_the_sender_has_replaced_is_not_overwritten() -> None:
    stages = [{"length": 128}, {"length": 512}]
    theirs, mine = {"stage": {"length": 128}}, {"stage": stages[0]}
    running = Parts([theirs])
    theirs["stage"] = {"length": 512}
    Parts([mine]).load_rest(running.capture().rest)
    assert (mine, stages[0]) == (theirs, {"length": 128})


def test_what_another_rank_could_not_rebuild_is_refused() -> None:
    row = torch.ones(3)
    for state, error in (
        ({"a": row[:2], "b": row[1:]}, r"\['b'\], because its memory overlaps .*\['a'\]"),
        ({"a": row, "b": (row.numpy(),)}, r"\['b'\]\[0\], because its memory overlaps"),
        ({"average": {row: 1}}, "whose keys are tensors"),
    ):
        with pytest.raises((TypeError, ValueError), match=error):
            elastic(state)


def test_a_reference_to_something_that_this_rank_lacks_is_an_error() -> None:
    theirs = Average()
    theirs.state["extra"] = torch.ones(1)
    rest = Parts([theirs, {"x": theirs.state["extra"]}]).capture().rest
    with pytest.raises(ValueError, match=r"refers to objects\[0\]\['extra'\]"):
        Parts([Average(), {}]).load_rest(rest)
