"""Watches objects that wrap an optimizer, for what they change around its step.

The gate usually stands at the inner step, because a wrapper may reduce the gradients first. But a
schedule-free wrapper has swapped the weights by then, and LARC has zeroed the weight decay. Once a
wrapper does such a thing, its own step is gated.
"""

import copy
import functools
import sys
import traceback
import weakref
from collections.abc import Callable
from types import FunctionType, MethodType
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from rdzv.torch.inprocess.state.parts import PASSES_ON
from rdzv.torch.inprocess.worker.undo import Witness

NESTING_MAX = 3
"""Wrappers may wrap each other, as LARC does with an optimizer that Accelerate has prepared."""

STEADY_STEPS = 10
"""A wrapper that skips a step may accumulate, and a pause before its own step would split a batch.
If this many steps follow in a row, it has only met an overflow.
"""

Settings = list[tuple[dict[str, Any], dict[str, Any]]]
"""Each parameter group, and a copy of it."""


class Wrapper:
    """What the worlds have shown of one wrapper. It keeps no trainer of an old world alive."""

    def __init__(self, one: object) -> None:
        self.find, self.kind = _weakly(one), type(one)
        self.gated_for: Optimizer | None = None
        """Its inner optimizer, once it has changed something before that one's step."""
        self.doubts = 0
        """It has skipped an inner step, and must make this many before it is gated again."""


class Classes:
    """What the worlds have shown of classes. A script may make its wrappers anew in each world."""

    def __init__(self) -> None:
        self.trainers: weakref.WeakSet[type] = weakref.WeakSet()
        """Their last `step` made a forward pass before the inner one."""
        self.gated: weakref.WeakSet[type] = weakref.WeakSet()


def _weakly(one: object) -> Callable[[], Any]:
    try:
        return weakref.ref(one)
    except TypeError:  # A subclass of `tuple`, for example.
        return lambda: one


def autograd_nodes() -> int:
    """Count the nodes that this thread has ever added to a graph."""
    return int(torch._C._autograd._get_sequence_nr())


def wraps(one: object, optimizers: list[Optimizer]) -> bool:
    """Not every wrapper inherits from torch's class. But it has a `step`, and holds the other."""
    own = set(map(id, optimizers))
    if issubclass(type(one), LRScheduler) or type(one).__name__ == PASSES_ON:
        return False
    if id(one) in own:  # It may inherit only to please the schedulers, and skip the constructor.
        groups = getattr(one, "param_groups", ())
        shares_groups = sum(each.param_groups is groups for each in optimizers) > 1
        return shares_groups and not hasattr(getattr(type(one), "step", None), "hooked")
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


def _put_back(holder: Any, replacement: Any, *, is_inherited: bool) -> None:
    if holder is None or replacement is None or vars(holder).get("step") is not replacement:
        return
    if is_inherited:
        del holder.step
    else:
        holder.step = replacement.__wrapped__


def _settings(optimizers: list[Optimizer]) -> Settings:
    return [(group, dict(group)) for one in optimizers for group in one.param_groups]


def _without_decay(before: Settings) -> Settings:
    """LARC and LARS zero it around the inner step. Other changes may be the script's, and stay."""

    def is_zero(group: dict[str, Any]) -> bool:
        return isinstance(decay := group.get("weight_decay", 0), int | float) and decay == 0

    return [(group, old) for group, old in before if is_zero(group) and not is_zero(old)]


class _Counts(NamedTuple):
    """These show what a call has done: a forward pass, or a step of the inner optimizer."""

    nodes: int
    inner_steps: int


class _Call(NamedTuple):
    """A wrapper's step, from its beginning until the inner step has ended."""

    wrapper: Wrapper
    nodes: int
    settings: Settings

    def has_changed_settings(self) -> bool:
        return any(now.get(key) is not old[key] for now, old in self.settings for key in old)


class OuterSteps:
    """The wrappers of one world.

    Args:
        witnesses: The gate keeps them at the weights after the last inner step.
        classes: This world adds to what they know.
        enter_gate: Raises if the inner optimizer may not step.
    """

    def __init__(
        self,
        optimizers: list[Optimizer],
        witnesses: list[Witness],
        classes: Classes,
        enter_gate: Callable[[Optimizer], None],
    ) -> None:
        self._optimizers, self._enter_gate = optimizers, enter_gate
        self._before_call, self._after_step = copy.copy(witnesses[0]), witnesses
        self.changed_late: set[Witness] = set()
        """A wrapper has changed these after the inner step, as Lookahead does."""
        self._trainers, self._gated_classes = classes.trainers, classes.gated
        self._unwrapped = {id(one): _settings([one]) for one in optimizers}
        """The last settings of each optimizer that no wrapper had touched."""
        self._before_any_call: Settings = []
        """The settings before a step that may be a trainer's, or began before it was found."""
        self._call: _Call | None = None
        self._gated: Optimizer | None = None
        self._inner_steps = 0

    def watch(self, wrapper: Wrapper) -> Callable[[], None]:
        """Return the function that ends this. It must not refer to the wrapped object either.

        A scheduler puts its own `step` on the object. Otherwise replace that of the class, because
        the object's attributes may be its state.
        """
        on_object = "step" in vars(target := wrapper.find())
        holder: Any = target if on_object else wrapper.kind
        is_inherited, step, is_active = "step" not in vars(holder), holder.step, True

        @functools.wraps(step)
        def watched(one: Any, *args: Any, **kwargs: Any) -> Any:
            call = functools.partial(step, *(() if on_object else (one,)), *args, **kwargs)
            if not is_active:
                return call()
            if one is not wrapper.find():  # A script may make a new one in each epoch.
                is_outermost = self._keep_settings()
                result = call()
                self._drop_settings(is_outermost)
                return result
            # A closure or a batch means collectives, which must come before the gate.
            given = [x for x in (*args, *kwargs.values()) if x is not None]
            began = self._begin(wrapper, is_plain=not given)
            result = call()
            self._end(began, has_closure=_is_closure(given))
            return result

        holder.step = replacement = MethodType(watched, target) if on_object else watched
        find_holder, find_replacement = _weakly(holder), _weakly(replacement)

        def stop() -> None:
            nonlocal is_active
            is_active = False  # A scheduler from this world may keep the replacement.
            _put_back(find_holder(), find_replacement(), is_inherited=is_inherited)

        return stop

    def note_found(self, wrapper: Wrapper, inner: Optimizer) -> None:
        """A new wrapper is in the middle of its step, and `inner` is about to make its first."""
        if wrapper.kind in self._gated_classes:
            wrapper.gated_for = inner
        self._before_any_call = self._before_any_call or self._unwrapped.get(id(inner), [])

    def suspects_wrapper(self, inner: Optimizer) -> bool:
        """Return True if an unknown wrapper, as after a warm-up, may have zeroed the decay."""
        return not self._before_any_call and bool(
            _without_decay(self._unwrapped.get(id(inner), []))
        )

    def has_passed(self, inner: Optimizer) -> bool:
        """Call this before an inner step. Return True if its wrapper has been through the gate."""
        gated, self._gated = self._gated, None
        if not self._before_any_call:
            self._unwrapped[id(inner)] = _settings([inner])
        if gated is None and (call := self._plain_call()) is not None:
            wrapper = call.wrapper
            is_open = wrapper.gated_for is None and not wrapper.doubts
            wrapper.doubts = max(0, wrapper.doubts - 1)
            if is_open and (call.has_changed_settings() or self._before_call.changed()):
                wrapper.gated_for = inner
                self._gated_classes.add(wrapper.kind)
            self._trainers.discard(wrapper.kind)
        elif gated is None and self._call is not None:
            self._trainers.add(self._call.wrapper.kind)
        return gated is inner

    def note_inner_step(self) -> None:
        self._call, self._before_any_call = None, []
        self._inner_steps += 1

    def roll_back(self) -> bool:
        """Undo the settings of a wrapper's unfinished step. Return True if it has torn weights."""
        call = self._plain_call()
        for group, old in call.settings if call is not None else ():
            group.update(old)
        for group, old in _without_decay(self._before_any_call):  # That may be further out.
            group["weight_decay"] = old["weight_decay"]
        is_wrappers = call is not None and call.wrapper.kind not in self._trainers
        return is_wrappers and self._before_call.changed()

    def _plain_call(self) -> _Call | None:
        """A `step` with a forward pass belongs to a trainer, which is part of the script."""
        call = self._call
        return call if call is not None and call.nodes == autograd_nodes() else None

    @torch.compiler.disable
    def _keep_settings(self) -> bool:
        """Return False if a step further out has kept them."""
        if self._before_any_call:
            return False
        self._unwrapped = {id(one): _settings([one]) for one in self._optimizers}
        self._before_any_call = [row for rows in self._unwrapped.values() for row in rows]
        return True

    @torch.compiler.disable
    def _drop_settings(self, is_outermost: bool) -> None:
        if is_outermost:
            self._before_any_call = []

    @torch.compiler.disable
    def _begin(self, wrapper: Wrapper, *, is_plain: bool) -> _Counts:
        self._keep_settings()
        if is_plain and self._plain_call() is None:  # The outermost wrapper counts.
            if self._call is not None and self._gated is None:  # A trainer steps through this one.
                self._trainers.add(self._call.wrapper.kind)
            if (inner := wrapper.gated_for) is not None:
                self._enter_gate(inner)
            self._before_call.note()
            self._call = _Call(wrapper, autograd_nodes(), _settings(self._optimizers))
            self._gated = inner
        return _Counts(autograd_nodes(), self._inner_steps)

    @torch.compiler.disable
    def _end(self, began: _Counts, *, has_closure: bool) -> None:
        if self._call is not None:
            self._call.wrapper.gated_for, self._call.wrapper.doubts = None, STEADY_STEPS
            self._gated_classes.discard(self._call.wrapper.kind)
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
        self._before_any_call = []
