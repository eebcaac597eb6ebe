"""Tells the layers that a script freezes within each iteration from those that stay frozen.

A GAN freezes its critic for the generator's step. A world that ends meanwhile skips the code that
thaws it, and the next world could neither wrap the critic in DDP nor train it.

A layer may also be frozen for a phase of the training. The next world's DDP must still reduce it,
as the first did, or each rank would train it alone once it is thawed.
"""

import contextlib
from collections.abc import Iterator, Sequence

import torch

BRIEF_STEPS_MAX = 16
"""A GAN gives its critic up to ten steps for each of the generator's. A layer that is frozen for
longer belongs to a phase of the training, which a new world must continue.
"""


class Freezing:
    """Watches `requires_grad` at each step. Parameters are known by their position."""

    def __init__(
        self, parameters: Sequence[torch.Tensor], optimizers: Sequence[torch.optim.Optimizer]
    ) -> None:
        self._parameters = parameters
        takes_turns = len(optimizers) > 1
        self._watched = [
            at for at, one in enumerate(parameters) if takes_turns and one.requires_grad
        ]
        self._owned = {
            id(optimizer): {id(one) for group in optimizer.param_groups for one in group["params"]}
            for optimizer in optimizers
        }
        self._frozen_for: dict[int, int] = {}
        self.brief: set[int] = set()
        """These were frozen only for a few steps of other optimizers, and then thawed again."""
        self.reduced: set[int] = set()
        """These were trainable when the script wrapped them in DDP. All ranks must agree."""

    def note_step(self, optimizer: torch.optim.Optimizer) -> None:
        before, self._frozen_for = self._frozen_for, {}
        owned = self._owned[id(optimizer)]
        for at in self._watched:
            parameter = self._parameters[at]
            if not parameter.requires_grad:
                steps = before.get(at, 0) + 1
                if steps > BRIEF_STEPS_MAX or id(parameter) in owned:
                    steps = BRIEF_STEPS_MAX + 1
                    self.brief.discard(at)
                self._frozen_for[at] = steps
            elif at in before and before[at] <= BRIEF_STEPS_MAX:
                self.brief.add(at)

    def thaw(self) -> None:
        """Undo the freezes of an interrupted iteration."""
        for at in self.brief:
            self._parameters[at].requires_grad_(True)
            self._frozen_for.pop(at, None)

    @contextlib.contextmanager
    def wrapping(self, model: torch.nn.Module, finds_unused: bool) -> Iterator[None]:
        """Show DDP's constructor the parameters that an earlier one has seen as trainable."""
        inside = set(model.parameters())
        places = {at for at, one in enumerate(self._parameters) if one in inside}
        # Otherwise DDP would wait for their gradients. It refuses a model that is all frozen.
        may_thaw = finds_unused or not any(one.requires_grad for one in inside)
        known = places & self.reduced if may_thaw else set()
        self.reduced |= {at for at in places if self._parameters[at].requires_grad}
        with self.thawed(known):
            yield

    @contextlib.contextmanager
    def thawed(self, places: set[int]) -> Iterator[None]:
        frozen = [one for at in places if not (one := self._parameters[at]).requires_grad]
        for one in frozen:
            one.requires_grad_(True)
        try:
            yield
        finally:
            for one in frozen:
                one.requires_grad_(False)
