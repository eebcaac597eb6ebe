"""Watches an optimizer that wraps another, for changes to the weights around the inner step.

The gate usually stands at the inner step, because a wrapper may reduce the gradients first. But a
schedule-free wrapper has swapped the weights by then. Once one does that, its own step is gated.
"""

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator
from types import MethodType
from typing import Any

import torch

from rdzv.torch.inprocess.undo import Witness


class OuterSteps:
    """The wrappers of one world.

    Args:
        witness: The gate keeps it at the weights after the last inner step.
        enter_gate: Raises if the inner optimizer may not step.
    """

    def __init__(
        self, witness: Witness, enter_gate: Callable[[torch.optim.Optimizer], None]
    ) -> None:
        self._witness, self._enter_gate = copy.copy(witness), enter_gate
        self._after_step = witness
        self.acts_late = False
        """A wrapper has changed the weights after the inner step, as Lookahead does."""
        self._early: dict[int, torch.optim.Optimizer] = {}
        """The inner optimizer of each wrapper that changes the weights first."""
        self._stepping: int | None = None
        """This wrapper has begun its step, and the inner step has yet to end."""
        self._gated: torch.optim.Optimizer | None = None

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
            # A closure has collectives, which must come before the gate.
            self._begin(None if any(map(callable, (*args, *kwargs.values()))) else id(wrapper))
            result = call()
            self._end()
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

    def has_passed(self, inner: torch.optim.Optimizer) -> bool:
        """Call this before an inner step. Return True if its wrapper has been through the gate."""
        gated, self._gated = self._gated, None
        if gated is None and self._stepping is not None and self._witness.changed():
            self._early[self._stepping] = inner
        return gated is inner

    def note_inner_step(self) -> None:
        self._stepping = None

    @property
    def is_torn(self) -> bool:
        return self._stepping is not None and self._witness.changed()

    @torch.compiler.disable
    def _begin(self, wrapper: int | None) -> None:
        self._stepping = self._gated = None
        inner = None if wrapper is None else self._early.get(wrapper)
        if inner is not None:
            self._enter_gate(inner)
        self._witness.note()
        self._stepping, self._gated = wrapper, inner

    @torch.compiler.disable
    def _end(self) -> None:
        self._stepping = self._gated = None
        self.acts_late = self.acts_late or self._after_step.changed()
