"""Watches objects that wrap an optimizer, for what they change around its step.

The gate usually stands at the inner step, because a wrapper may reduce the gradients first. But a
schedule-free wrapper has swapped the weights by then, and LARC has zeroed the weight decay. Once a
wrapper does such a thing, its own step is gated.
"""

import contextlib
import copy
import functools
import sys
import traceback
from collections.abc import Callable, Iterator, MutableSet
from types import FunctionType, MethodType
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from rdzv.torch.inprocess.state.parts import PASSES_ON
from rdzv.torch.inprocess.worker.undo import Witness

NESTING_MAX = 3
"""Wrappers may wrap each other, as LARC does with an optimizer that Accelerate has prepared."""

Habits = dict[int, Optimizer | None]
"""The inner optimizer of each wrapper that changes something first. A wrapper that does not always
step it has None, because a pause before its own step could split an accumulation.
"""


def autograd_nodes() -> int:
    """Count the nodes that this thread has ever added to a graph."""
    return int(torch._C._autograd._get_sequence_nr())


def wraps(one: object, optimizers: list[Optimizer]) -> bool:
    """Not every wrapper inherits from torch's class. But it has a `step`, and holds the other."""
    own = set(map(id, optimizers))
    if id(one) in own or issubclass(type(one), LRScheduler) or type(one).__name__ == PASSES_ON:
        return False
    held = [one]
    for _ in range(NESTING_MAX):
        held = [x for outer in held if _has_step(outer) for x in vars(outer).values()]
        if not own.isdisjoint(map(id, held)):
            return True
    return False


def _has_step(one: object) -> bool:
    return isinstance(getattr(type(one), "step", None), FunctionType) and hasattr(one, "__dict__")


def callers_of_step() -> list[object]:
    """Return the objects whose `step` is running. The script may not have passed its wrapper."""
    frames = (one for one, _ in traceback.walk_stack(sys._getframe()))
    codes = ((one, one.f_code) for one in frames if one.f_code.co_name == "step")
    return [one.f_locals.get(code.co_varnames[0]) for one, code in codes if code.co_argcount]


def _is_closure(given: list[object]) -> bool:
    """A trainer may be given a model or a loss function, but usually with a batch."""
    return len(given) == 1 and callable(given[0]) and not isinstance(given[0], torch.nn.Module)


class _Counts(NamedTuple):
    """These show what a call has done: a forward pass, or a step of the inner optimizer."""

    nodes: int
    inner_steps: int


class _Call(NamedTuple):
    """A wrapper's step, from its beginning until the inner step has ended."""

    wrapper: int
    kind: type
    nodes: int
    settings: list[tuple[dict[str, Any], dict[str, Any]]]
    """Each parameter group, and a copy of it."""

    def has_changed_settings(self) -> bool:
        return any(now.get(key) is not old[key] for now, old in self.settings for key in old)


class OuterSteps:
    """The wrappers of one world.

    Args:
        witnesses: The gate keeps them at the weights after the last inner step.
        habits: What earlier worlds have shown of the wrappers. This world adds to it.
        trainers: The classes whose last `step` made a forward pass before the inner one.
        enter_gate: Raises if the inner optimizer may not step.
    """

    def __init__(
        self,
        optimizers: list[Optimizer],
        witnesses: list[Witness],
        habits: Habits,
        trainers: MutableSet[type],
        enter_gate: Callable[[Optimizer], None],
    ) -> None:
        self._optimizers, self._enter_gate = optimizers, enter_gate
        self._before_call, self._after_step = copy.copy(witnesses[0]), witnesses
        self.changed_late: set[Witness] = set()
        """A wrapper has changed these after the inner step, as Lookahead does."""
        self._habits, self._trainers = habits, trainers
        self.called: set[int] = set()
        """The ids of the wrappers that this world has used."""
        self._call: _Call | None = None
        self._gated: Optimizer | None = None
        self._inner_steps = 0

    @contextlib.contextmanager
    def watching(self, wrapper: Any) -> Iterator[None]:
        """A scheduler puts its own `step` on the object. Otherwise replace that of the class,
        because the object's attributes may be its state.
        """
        on_object = "step" in vars(wrapper)
        holder = wrapper if on_object else type(wrapper)
        own, step, is_active = vars(holder).get("step"), holder.step, True

        @functools.wraps(step)
        def watched(one: Any, *args: Any, **kwargs: Any) -> Any:
            call = functools.partial(step, *(() if on_object else (one,)), *args, **kwargs)
            if not (is_active and one is wrapper):
                return call()
            # A closure or a batch means collectives, which must come before the gate.
            given = [x for x in (*args, *kwargs.values()) if x is not None]
            began = self._begin(one, is_plain=not given)
            result = call()
            self._end(began, has_closure=_is_closure(given))
            return result

        holder.step = replacement = MethodType(watched, wrapper) if on_object else watched
        try:
            yield
        finally:
            is_active = False  # A scheduler from this world may keep the replacement.
            if vars(holder).get("step") is replacement:
                if own is None:
                    del holder.step
                else:
                    holder.step = own

    def has_passed(self, inner: Optimizer) -> bool:
        """Call this before an inner step. Return True if its wrapper has been through the gate."""
        gated, self._gated = self._gated, None
        call = None if gated is not None else self._plain_call()
        if call is not None and (call.has_changed_settings() or self._before_call.changed()):
            self._habits.setdefault(call.wrapper, inner)
        if call is not None:
            self._trainers.discard(call.kind)
        elif gated is None and self._call is not None:
            self._trainers.add(self._call.kind)
        return gated is inner

    def still_in_use(self, wrappers: list[object]) -> list[object]:
        """Leave out those that were replaced. A script may make a new trainer in each world."""
        used = {type(one) for one in wrappers if id(one) in self.called}
        kept = self.called | {one for one, inner in self._habits.items() if inner is not None}
        return [one for one in wrappers if id(one) in kept or type(one) not in used]

    def note_inner_step(self) -> None:
        self._call = None
        self._inner_steps += 1

    def roll_back(self) -> bool:
        """Undo the settings of a wrapper's unfinished step. Return True if it has torn weights."""
        if (call := self._plain_call()) is None:
            return False
        for group, old in call.settings:
            group.update(old)
        return call.kind not in self._trainers and self._before_call.changed()

    def _plain_call(self) -> _Call | None:
        """A `step` with a forward pass belongs to a trainer, which is part of the script."""
        call = self._call
        return call if call is not None and call.nodes == autograd_nodes() else None

    @torch.compiler.disable
    def _begin(self, one: object, *, is_plain: bool) -> _Counts:
        self.called.add(wrapper := id(one))
        if is_plain and self._plain_call() is None:  # The outermost wrapper counts.
            if (inner := self._habits.get(wrapper)) is not None:
                self._enter_gate(inner)
            self._before_call.note()
            settings = [(g, dict(g)) for each in self._optimizers for g in each.param_groups]
            self._call = _Call(wrapper, type(one), autograd_nodes(), settings)
            self._gated = inner
        return _Counts(autograd_nodes(), self._inner_steps)

    @torch.compiler.disable
    def _end(self, began: _Counts, *, has_closure: bool) -> None:
        if self._call is not None:
            self._habits[self._call.wrapper] = None
        if began.inner_steps == self._inner_steps:
            # It may be a trainer's validation, for which the script has put in other weights.
            if self._plain_call() is not None and self._before_call.changed():
                self.changed_late.add(self._after_step[0])
        elif began.nodes != autograd_nodes() and not has_closure:
            for witness in self._after_step:  # What a trainer has changed is to stay.
                witness.note_lasting()
        else:
            unknown = [one for one in self._after_step if one not in self.changed_late]
            self.changed_late.update(one for one in unknown if one.changed())
        self._call = self._gated = None
