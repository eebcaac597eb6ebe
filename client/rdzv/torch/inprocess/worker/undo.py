"""Undoes what an unfinished iteration or evaluation has done to a model."""

import contextlib
import traceback
from collections import deque
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import islice

import torch

from rdzv.exits import causes
from rdzv.torch.inprocess.state.layouts import (
    adopt_buffer_types,
    adopt_layout,
    buffer_types,
    floats,
    layouts,
)
from rdzv.torch.inprocess.state.parts import STATISTICS, Parts, set_modes
from rdzv.torch.inprocess.state.storage import first_values, is_readable, storages

SAMPLE_VALUES = 256
"""A swap changes nearly all weights, so a few of them show it."""

SWAP_RATIO = 16
"""Decay or clipping by hand changes the weights about equally after each step, and a swap more."""

USUAL_STEPS = 8
"""The usual change is the largest of this many. That of a single step may be near 0 by chance."""

WITNESSES_MAX = 8
"""Each costs two small copies in every step, and a script may have an optimizer for each layer."""

FORWARD_BUFFERS = {*STATISTICS, "_u", "_v", "weight_u", "weight_v"}
"""torch's batch and spectral norms update these in the forward pass, which is repeated."""

_Samples = deque[tuple[torch.Tensor, list[torch.Tensor]]]
_EMBEDDINGS = (torch.nn.Embedding, torch.nn.EmbeddingBag)
_REDUCTIONS = ("all_reduce", "all_reduce_coalesced", "reduce")


class Witness:
    """A few values of one weight, which show if a model has got other weights."""

    def __init__(
        self, modules: Sequence[torch.nn.Module], trained: Iterable[torch.Tensor] = ()
    ) -> None:
        optimized = set(trained)
        inner = [one for module in modules for one in module.modules()]
        # The first row of an embedding is often that for padding, which never changes.
        tables = {one._parameters.get("weight") for one in inner if isinstance(one, _EMBEDDINGS)}
        self.weight = max(
            (w for one in inner for w in one._parameters.values() if w is not None),
            key=lambda w: (
                is_readable(w),
                w.requires_grad,
                w in optimized,
                w not in tables,
                w.numel(),
            ),
            default=torch.empty(0),
        )
        self.is_table = self.weight in tables
        self.samples = [self.read()]
        """The values after the last step, and then those at the end of a trainer's `step`."""

    def read(self) -> torch.Tensor:
        if not is_readable(self.weight):
            return torch.empty(0)
        return first_values(self.weight, SAMPLE_VALUES).clone()

    def note(self) -> None:
        self.samples = [self.read()]

    def note_lasting(self) -> None:
        """The script has changed the weights since the step, and these are no swap either."""
        self.samples = [self.samples[0], self.read()]

    def changed(self) -> bool:
        return _differs(self.read(), self.samples[0])


def witnesses_of(parts: Parts) -> list[Witness]:
    """The first stands for all models. But a script may swap just one, such as a GAN's generator.

    So each model gets one too, and each part of it that has an optimizer of its own. An embedding
    gets none: a script or `max_norm` may rescale a row at any time that it is used.
    """
    models = parts.trained_modules()
    first = Witness(models, parts.trained_parameters())
    owned = [{w for g in one.param_groups for w in g["params"]} for one in parts.optimizers]
    shares = ((one, own) for one in models for own in owned if not own.isdisjoint(one.parameters()))
    others = (Witness([one], own) for one, own in islice(shares, WITNESSES_MAX))
    by_weight = {one.weight: one for one in others if not one.is_table}
    return [first, *(one for one in by_weight.values() if one.weight is not first.weight)]


class Buffers:
    """The buffers as of the last step. A forward pass changes them, and DDP broadcasts them."""

    def __init__(self, modules: Sequence[torch.nn.Module], witness: Witness) -> None:
        self._witness = witness
        self._owners = [inner for module in modules for inner in module.modules() if inner._buffers]
        self._good: dict[torch.Tensor, torch.Tensor] = {}
        self._next: dict[torch.Tensor, torch.Tensor] = {}
        self._loaded: dict[torch.Tensor, tuple[torch.Tensor, Witness]] = {}
        """The buffers that were loaded since, each with a witness of its module before that."""
        self.copy()
        self.commit()

    @torch.no_grad()
    def copy(self) -> None:
        found = (one for owner in self._owners for one in owner._buffers.values())
        old, self._next = self._next, {}
        for one in found:
            if type(one) is torch.Tensor and not one.is_inference() and one.layout is torch.strided:
                fits = one in old and old[one].shape == one.shape
                self._next[one] = old[one] if fits else torch.empty_like(one)
        for dtype in {one.dtype for one in self._next}:  # Each type takes one kernel.
            same = [one for one in self._next if one.dtype is dtype]
            torch._foreach_copy_([self._next[one] for one in same], same)

    def commit(self) -> None:
        self._good, self._next, self._loaded = self._next, self._good, {}

    @contextlib.contextmanager
    def loading(self, module: torch.nn.Module) -> Iterator[None]:
        inner = list(module.modules())
        buffers = [b for one in inner for b in one._buffers.values() if b in self._good]
        witness = self._witness
        if buffers and not any(w is witness.weight for m in inner for w in m._parameters.values()):
            witness = Witness([module])  # A part, such as a target network, or a second model.
        yield
        for one in buffers:
            _, first = self._loaded.get(one, (one, witness))
            self._loaded[one] = one.detach().clone(), first

    @torch.no_grad()
    def roll_back(self) -> set[str]:
        """Return the names of the buffers that lost a change which the script may not repeat.

        A script may have gone back to its best model. Those weights need their own buffers.
        """
        witnesses = {one for _, one in self._loaded.values()}
        changed = {one for one in witnesses if one.changed() or self._witness.changed()}
        kept = {one: copy for one, (copy, witness) in self._loaded.items() if witness in changed}
        undone = set()
        for one, copy in (self._good | kept).items():
            if one.shape == copy.shape and not (torch.equal(one, copy) or _same(one, copy).all()):
                one.copy_(copy)
                undone.add(one)
        return {
            f"{type(owner).__name__}.{name}"
            for owner in self._owners
            for name, one in owner._buffers.items()
            if one in undone and name not in FORWARD_BUFFERS
        }


class Modes:
    """Undoes an interrupted evaluation, as far as that is possible."""

    def __init__(self, parts: Parts, witnesses: list[Witness]) -> None:
        self._modules = parts.all_modules
        self._modes = [one.training for one in self._modules]
        self._recent: deque[list[bool]] = deque(maxlen=max(1, len(parts.optimizers)))
        """The modes at the steps of the last iteration."""
        weights = {one.weight for one in witnesses}
        layers = (one for one in self._modules if not weights.isdisjoint(one._parameters.values()))
        self._trained = [*parts.trained_modules(), *layers]
        """The script may call `eval()` on an inner module, such as the one that a DDP wraps."""
        self._wraps_step = parts.wraps_step
        steps = max(USUAL_STEPS, len(parts.optimizers))
        self._between = {one: _Samples(maxlen=steps) for one in witnesses}
        """The samples before each of the last steps, and after the step before it."""

    def note_start(self) -> None:
        """Keep a mode that the script trains in, such as that of a frozen batch norm."""
        for witness, samples in self._between.items():
            samples.append((witness.read(), witness.samples))
        self._recent.append([one.training for one in self._modules])
        if self._recent[-1] != self._modes and len(self._recent) == self._recent.maxlen:
            for at, seen in enumerate(zip(*self._recent, strict=True)):
                if len(set(seen)) == 1:
                    self._modes[at] = seen[0]

    def note_step(self) -> None:
        for witness in self._between:
            witness.note()

    def roll_back(self) -> bool:
        """Return True if an evaluation was under way."""
        evaluating = [one for one in self._trained if not one.training]
        set_modes(self._modules, self._modes)
        return any(one.training for one in evaluating)

    def swapped(self, excused: Container[Witness]) -> bool:
        """Return True if other weights, such as an average, were put in after the last step.

        The script may change them a little in each iteration, as clipping does. So this compares
        the change since the latest sample with those since the same point of earlier iterations.
        """
        for witness, samples in () if self._wraps_step else self._between.items():
            if witness in excused:
                continue
            now, known = witness.read(), witness.samples
            last = len(known) - 1
            earlier = (_distance(then, old[last]) for then, old in samples if last < len(old))
            is_new = all(_differs(now, one) for one in known)
            if is_new and _distance(now, known[last]) >= SWAP_RATIO * max(earlier, default=0.0):
                return True
        return False


class Types:
    """The models' dtypes as of the last step. A script may convert one for an evaluation."""

    def __init__(self, parts: Parts, witnesses: list[Witness]) -> None:
        self._parts, self._weights = parts, [one.weight for one in witnesses]
        self._first = self._now()
        self._of_moments = {id(one): self._moments(one) for one in parts.optimizers}
        self._note()

    def _now(self) -> list[torch.dtype]:
        return [one.dtype for one in self._weights]

    def _note(self) -> None:
        self._last = self._now()
        self._layouts = layouts(self._parts.parameters)
        self._buffers = buffer_types(self._parts.all_modules, floats)

    def _moments(self, optimizer: torch.optim.Optimizer) -> set[torch.dtype]:
        states = (optimizer.state.get(one) for one in self._weights)
        values = (one for state in states if isinstance(state, dict) for one in state.values())
        return {one.dtype for one in values if isinstance(one, torch.Tensor) and one.dim()}

    @property
    def changed(self) -> bool:
        """The type that the world began with is fine too, since a script may step in a wider one.

        If the optimizer's state was converted along, the new type is meant to stay.
        """
        new = (self._moments(one) - self._of_moments[id(one)] for one in self._parts.optimizers)
        converted = set[torch.dtype]().union(*new)
        rows = zip(self._now(), self._last, self._first, strict=True)
        return any(now not in {*earlier, *converted} for now, *earlier in rows)

    def note_step(self, optimizer: torch.optim.Optimizer) -> None:
        self._of_moments[id(optimizer)] = self._moments(optimizer)
        if self._now() != self._last:
            self._note()

    def roll_back(self) -> None:
        for weight, layout in zip(self._parts.parameters, self._layouts, strict=True):
            if layout is not None and layout[0] != weight.dtype:
                adopt_layout(weight, layout)
                adopt_layout(weight.grad, layout)
        adopt_buffer_types(self._parts.all_modules, floats, self._buffers)


def _differs(now: torch.Tensor, before: torch.Tensor) -> bool:
    """Pruning is no swap."""
    return now.shape == before.shape and not (_same(now, before.to(now)) | (now == 0)).all()


def _distance(now: torch.Tensor, before: torch.Tensor) -> float:
    """Return the largest change of a value that was not pruned."""
    if now.shape != before.shape or not now.numel():
        return 0.0
    gaps = (now.float() - before.to(now).float()).abs().nan_to_num()
    return float(gaps.masked_fill(now == 0, 0).max())


def _same(one: torch.Tensor, other: torch.Tensor) -> torch.Tensor:
    """A model that has diverged has not changed for that."""
    if one.shape != other.shape or one.is_quantized:
        return torch.tensor(False)
    return (one == other) | (one.isnan() & other.isnan())


def has_torn(error: BaseException, weights: Iterable[torch.Tensor]) -> bool:
    """Return True if the error, or its cause, has cut short a reduction in one of these weights.

    A part of that weight may then hold a sum, and nobody has kept the old values.
    """
    reduced = storages(_reduced_in_place(error))
    return bool(reduced) and not reduced.isdisjoint(storages(weights))


def _reduced_in_place(error: BaseException) -> Iterator[object]:
    for one in causes(error):
        for frame, _ in traceback.walk_tb(one.__traceback__):
            code = frame.f_code
            if code.co_filename.endswith("/distributed_c10d.py") and code.co_name in _REDUCTIONS:
                yield from frame.f_locals.get("tensors", [frame.f_locals.get("tensor")])
