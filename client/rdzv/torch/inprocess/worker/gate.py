"""Keeps the results of a broken collective away from the model.

gloo raises before the optimizer runs. An aborted NCCL collective just ends, and the kernels behind
it use whatever it left. Nobody aborts before all gates are shut, so a gate that is still open after
a collective proves that the collective was whole.

For fused Adam the GPU itself reads the gate, and skips the step as it would after an overflow. The
host learns the result once the step is queued, so the GPU is never idle. For other optimizers the
host waits for the gradients first.
"""

import contextlib
import functools
import logging
import sys
import traceback
import weakref
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist
from torch.amp import GradScaler
from torch.optim.optimizer import register_optimizer_step_pre_hook

from rdzv.torch.inprocess.channel import Did
from rdzv.torch.inprocess.checks.forgotten import StrayOptimizers
from rdzv.torch.inprocess.patches.wrapping import AROUND_DDP, AROUND_LOAD, ON_ERROR, watching
from rdzv.torch.inprocess.signals.warm_up import run_deferred_handlers
from rdzv.torch.inprocess.state.heap import instances
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker.abrupt_exit import exit_without_cleanup
from rdzv.torch.inprocess.worker.groups import CollectiveMark, describe, is_collective_error
from rdzv.torch.inprocess.worker.link import Link
from rdzv.torch.inprocess.worker.outer import (
    Classes,
    OuterSteps,
    Wrapper,
    autograd_nodes,
    callers_of_step,
    wraps,
)
from rdzv.torch.inprocess.worker.stay import WorldEnded
from rdzv.torch.inprocess.worker.undo import Buffers, Modes, Types, has_torn, witnesses_of
from rdzv.torch.logs import NameWarning

log = logging.getLogger("rdzv")

UNFINISHED = "Expected to have finished reduction"
"""DDP says this when its last backward pass has not produced all gradients."""

REFUSED_STEPS_MAX = 16
"""After the end of a world, `finally` blocks may still try a step with each optimizer."""

OPTIMIZERS_MAX = 1 << 20
"""Even an optimizer for each parameter stays below this. An int64 still holds 10¹² iterations."""

SELF_TEST_CYCLES = 50_000_000
"""This keeps a GPU busy for about 25 ms, while the host queues a read and then changes the flag."""


class DeviceFlag:
    """A flag that the host sets, and that the GPU reads when its stream gets there."""

    def __init__(self, device: torch.device) -> None:
        kind: dict[str, Any] = {"dtype": torch.float32, "device": "cpu", "pin_memory": True}
        self._host, self._seen = torch.zeros((), **kind), torch.zeros((), **kind)
        self._copy = self._host.to(device)
        self._event = torch.cuda.Event()
        torch.cuda._sleep(SELF_TEST_CYCLES)
        self.read()
        self.set(True)
        self.works = self.seen()
        """A driver might copy so small a value when it is queued. The host must then wait."""

    def set(self, value: bool) -> None:
        self._host.fill_(value)

    def read(self) -> torch.Tensor:
        self._copy.copy_(self._host, non_blocking=True)
        self._seen.copy_(self._copy, non_blocking=True)
        self._event.record()
        return self._copy

    def seen(self) -> bool:
        """Wait for the last read, and return its result."""
        self._event.synchronize()
        return bool(self._seen)


class Iterations:
    """Finds the step with which an iteration begins: that of an optimizer that steps again."""

    def __init__(self) -> None:
        self._stepped: set[int] = set()
        self._sharing: set[int] = set()
        """The optimizers that have stepped since the last forward pass, if one was seen."""
        self._nodes = autograd_nodes()
        self._count = self._steps_in_last = self._steps_before = 0
        self._is_new = False

    def begins(self, optimizer: torch.optim.Optimizer) -> bool:
        one, before, self._nodes = id(optimizer), self._nodes, autograd_nodes()
        if self._nodes != before:
            self._sharing = {one}
        elif self._sharing and one not in self._sharing:
            # Its partner may have skipped the last iteration, as after an overflow.
            self._sharing.add(one)
            self._stepped |= self._sharing
            return False
        else:
            self._sharing = set()
        begins = not self._stepped or one in self._stepped
        self._stepped = {one} if begins else self._stepped | {one}
        self._is_new |= begins
        return begins

    def note_step(self) -> None:
        """Count a step that has taken effect."""
        if self._is_new:
            self._steps_before, self._steps_in_last = self._steps_in_last, 0
            self._count, self._is_new = self._count + 1, False
        self._steps_in_last += 1

    def progress(self, optimizers: int) -> int:
        """Return a number that grows with each step. After a whole iteration, it is the same
        for any number of steps in it. The first one is whole when these `optimizers` have stepped.
        """
        missing = max(0, (self._steps_before or optimizers) - self._steps_in_last)
        return self._count and self._count * OPTIMIZERS_MAX - missing


def steps_under_way(top: FrameType | None = None) -> int:
    """Each call of `step` has a frame of torch's wrapper, which calls the hooks."""
    codes = (frame.f_code for frame, _ in traceback.walk_stack(top or sys._getframe()))
    file = sys.modules[torch.optim.Optimizer.__module__].__file__
    return sum(code.co_filename == file and "wrapper" in code.co_name for code in codes)


def only_creates_state() -> bool:
    """torch's `get_state_dict` and `set_state_dict` take a step with zeros, also for `lr`.

    That step uses no collective's result, and an exception in it would leave `lr` at 0.
    """
    frames = traceback.walk_stack(sys._getframe())
    return any(frame.f_code.co_name == "_init_optim_state" for frame, _ in frames)


class StepGate:
    """Hooks into the optimizers. `device` is a GPU if the collectives use NCCL."""

    def __init__(self, link: Link, device: torch.device) -> None:
        self._link, self._device = link, device
        self._flag = DeviceFlag(device) if device.type == "cuda" else None
        self._hooks = contextlib.ExitStack()
        self._reported: set[str] = set()
        self._undone = NameWarning(
            "rdzv: these buffers return to their values at the last optimizer.step(): %s. That "
            "is right if the forward pass updates them. An update after the step is lost at "
            "each change of the world, so move it before the step, or keep the value in a dict"
        )
        self._strays = StrayOptimizers()
        self._wrappers: list[Wrapper] = []
        """The objects around the optimizers. The next world knows them from its first step."""
        self._classes = Classes()
        self._scalers: weakref.WeakSet[GradScaler] = weakref.WeakSet()
        self._find_scalers()  # They cannot be found once the loop has frozen the heap.
        self._reset(Parts(()))
        link.on_shut = lambda: self._set_flag(True)

    def _reset(self, parts: Parts) -> None:
        self.steps = 0
        """The calls of `step` that took effect in this world."""
        self._parts, self._shard_groups = parts, parts.shard_groups()
        witnesses = witnesses_of(parts)
        self._modes = Modes(parts, witnesses)
        self._buffers = Buffers(parts.trained_modules(), witnesses[0])
        self._types = Types(parts, witnesses)
        enter_early = functools.partial(self._enter, early=True)
        self._outer = OuterSteps(parts.optimizers, witnesses, self._classes, enter_early)
        self._not_called = list(parts.optimizers)
        """The first step of each of these shows its wrappers."""
        self._weights: dict[torch.Tensor, torch.Tensor] = {}
        self._iterations = Iterations()
        self._mark = CollectiveMark()
        self._depth = 0
        self._on_device = self._is_torn = False
        self._failed_check = ""
        """The error of a check before a step. A script that skips bad batches may catch it."""
        self.on_iteration: Callable[[int], None] = lambda number: None
        """Gets the number of each iteration of this world, before its first step."""
        self.on_later_step: Callable[[int, torch.optim.Optimizer], None] = lambda *_: None
        """Gets that number before each further step of the iteration."""

    def check(self) -> None:
        """Raise WorldEnded, unless all collectives so far were whole."""
        if not self._is_open():
            raise WorldEnded(self._link.stay.over)

    def guard(self, parts: Parts) -> None:
        """Guard these objects until `roll_back`."""
        self.remove()
        self._reset(parts)
        self._set_flag(False)
        if self._link.stay.over:
            self._set_flag(True)
        for optimizer in parts.optimizers:
            self._hook_into(optimizer)
        known, self._wrappers = self._wrappers, []
        self._watch_wrappers([*known, *map(Wrapper, parts.given)])
        self._hooks.enter_context(register_optimizer_step_pre_hook(self._before_any))
        self._hooks.enter_context(watching(AROUND_DDP, parts.freezing.wrapping))
        self._hooks.enter_context(watching(AROUND_LOAD, self._buffers.loading))
        self._hooks.enter_context(watching(ON_ERROR, self._leave_broken_world))
        if self._flag is not None:
            # DDP's constructor broadcasts the weights in place.
            self._weights = {one: one.detach().to("cpu", copy=True) for one in parts.bare_weights()}
            for scaler in self._find_scalers():
                if "update" not in vars(scaler):
                    vars(scaler)["update"] = self._checked(scaler.update)
                    self._hooks.callback(vars(scaler).pop, "update", None)

    def _hook_into(self, optimizer: torch.optim.Optimizer) -> None:
        if self._before in optimizer._optimizer_step_pre_hooks.values():
            return  # A wrapper may share the hooks of its inner optimizer.
        self._hooks.enter_context(optimizer.register_step_pre_hook(self._call_closure))
        self._hooks.enter_context(optimizer.register_step_pre_hook(self._before))
        hook = self._hooks.enter_context(optimizer.register_step_post_hook(self._after))
        optimizer._optimizer_step_post_hooks.move_to_end(hook.id, last=False)

    def note_error(self, error: BaseException | None) -> bool:
        """Look at the error that has ended the script's block. Return True if it tore a weight."""
        if error is not None and has_torn(error, self._parts.weights()):
            self._is_torn = True
            log.warning(
                "rdzv: this rank's state is lost. The world ended while the ranks were reducing "
                "the weights in place, which cannot be undone. Reduce a copy, call world.check(), "
                "and then write the result back"
            )
        return self._is_torn

    def roll_back(self) -> int | None:
        """Undo the unfinished iteration. Return the progress, or None if a step was torn."""
        self.remove()
        steps = None if self._outer.roll_back() or self._depth else self._progress()
        if steps is None:
            log.warning(
                "rdzv: this rank's state is lost. The world ended inside optimizer.step(), which "
                "cannot be undone. If possible, run all collectives before the step"
            )
        evaluated = self._modes.roll_back()  # This may change weights, so it comes first.
        with torch.no_grad():
            for weight, copy in self._weights.items():
                weight.copy_(copy)
        self._undone.give(self._buffers.roll_back())
        swapped = bool(evaluated or steps) and self._is_swapped()
        if swapped and evaluated:
            log.warning(
                "rdzv: this rank's state is lost. The world ended while the model had other "
                "weights than after its last step, and was in eval() mode. Swap them back in a "
                "`finally` block. If they are meant to stay, call train() there"
            )
            steps = None
        elif evaluated and self._types.changed:
            self._types.roll_back()
            log.warning(
                "rdzv: the world ended during an evaluation in another dtype. The model is "
                "converted back, but its weights may stay rounded, so evaluate a copy. If the "
                "dtype is meant to stay, call train() in a `finally` block"
            )
        elif swapped or (steps and self._types.changed):
            log.warning(
                "rdzv: the weights have changed since the last step, and training goes on with "
                "them. If they were only swapped in, swap them back in a `finally` block"
            )
        if self._is_torn:
            steps = None
        self._parts.forget_iteration()
        for scaler in self._find_scalers():  # It would take the next gradients for unscaled ones.
            vars(scaler).get("_per_optimizer_states", {}).clear()
        self._reset(Parts(()))
        return steps

    def _progress(self) -> int:
        if self._parts.split_by_hand:  # Each stage may have its own number of optimizers.
            return self._iterations.progress(sum(bool(one.state) for one in self._parts.optimizers))
        return self.steps

    def has_lost_state(self) -> bool:
        """Judge the state without a new world. Until then, a GPU may be stuck in a collective."""
        if self._depth or self._is_torn:
            return True
        if self._flag is not None and not torch.cuda.current_stream(self._device).query():
            return False
        return self._outer.roll_back() or (self._modes.roll_back() and self._is_swapped())

    def _is_swapped(self) -> bool:
        return self._modes.swapped(self._outer.changed_late)

    def remove(self) -> None:
        self._hooks.close()

    def release(self) -> None:
        """Forget the guarded objects for good."""
        self.remove()
        self._reset(Parts(()))
        self._wrappers.clear()

    def _watch_wrappers(self, candidates: Iterable[Wrapper]) -> list[Wrapper]:
        """Return those that are new."""
        before = len(self._wrappers)
        for wrapper in candidates:
            one = wrapper.find()
            is_known = any(one is other.find() for other in self._wrappers)
            if not is_known and wraps(one, self._parts.optimizers):
                self._wrappers.append(wrapper)
                self._hooks.callback(self._outer.watch(wrapper))
        return self._wrappers[before:]

    def _find_wrappers(self, optimizer: torch.optim.Optimizer) -> None:
        """Look at the callers of a first step, and of one whose weight decay has vanished."""
        if optimizer in self._not_called:
            self._not_called.remove(optimizer)
            found = self._watch_wrappers(map(Wrapper, callers_of_step()))
        elif self._outer.suspects_wrapper(optimizer):
            kinds = {one.kind for one in self._wrappers}  # Each watch adds a frame to their calls.
            new = (Wrapper(one) for one in callers_of_step() if type(one) not in kinds)
            found = self._watch_wrappers(new)
        else:
            return
        for wrapper in found:
            self._outer.note_found(wrapper, optimizer)

    def _find_scalers(self) -> list[GradScaler]:
        """Return all of them, because one may be inside another object, or not be state at all."""
        self._scalers.update(instances(GradScaler))
        return list(self._scalers)

    def _set_flag(self, value: bool) -> None:
        if self._flag is not None:
            self._flag.set(value)

    def _is_open(self) -> bool:
        if self._flag is not None and not self._link.stay.over:
            torch.cuda.current_stream(self._device).synchronize()
        return not self._link.stay.over

    def _checked(self, update: Callable[..., None]) -> Callable[..., None]:
        """Garbage looks like an overflow to a scaler, which then skips `step` and its hooks."""
        steps = 0

        def checked(*args: Any, **kwargs: Any) -> None:
            nonlocal steps
            if steps == self.steps:
                self.check()
            steps = self.steps
            update(*args, **kwargs)

        return checked

    @torch.compiler.disable
    def _before_any(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if only_creates_state():
            return
        parts, name = self._parts, type(optimizer).__name__
        if not parts.optimizers:  # The body may create its own, and write checkpoints.
            self.check()
            self._link.note_own_step(is_new=self._iterations.begins(optimizer))
            self._strays.note_step(optimizer, self._link.stay.number)
            if not self._link.counts_steps:  # Only a step shows that the body has loaded its state.
                run_deferred_handlers()
        elif optimizer in parts.optimizers:
            self._hook_into(optimizer)  # The script may have reset it with `__init__`.
        elif name not in self._reported and not (self._depth and parts.may_carry(optimizer)):
            trained = {one for group in optimizer.param_groups for one in group["params"]}
            inner = getattr(optimizer, "optimizer", None)
            if inner in parts.optimizers:
                return
            if trained.isdisjoint(parts.parameters):
                self._strays.note_step(optimizer, self._link.stay.number)
            else:
                self._reported.add(name)
                log.warning(
                    "rdzv: this %s updates the model, but was not passed to elastic(). Its state "
                    "does not reach other nodes, and the job cannot pause at its steps to let them "
                    "in. Pass it too, even if another optimizer wraps it",
                    name,
                )

    @torch.compiler.disable
    def _call_closure(
        self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Move a closure's collectives in front of the gate.

        torch's own optimizers call it first anyway. Others may change the weights before they do.
        """
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is None or not type(optimizer).step.__module__.startswith("torch.optim."):
            return None
        with torch.enable_grad():
            first = [closure()]
        return args[:1], kwargs | {"closure": lambda: first.pop() if first else closure()}

    @torch.compiler.disable
    def _before(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if only_creates_state():
            return
        if torch._C._current_graph_task_id() != -1:
            raise ValueError("elastic() cannot undo an optimizer that steps inside backward()")
        if self._depth and steps_under_way() <= 1:
            self._depth = 0  # The last step raised, and the script went on.
        if self._depth == 0:  # A subclass may call the `step` of its base, which has hooks too.
            self._find_wrappers(optimizer)
            if not self._outer.has_passed(optimizer):
                self._enter(optimizer)
            elif self._flag is not None and self._mark.passed():
                self.check()  # The wrapper has reduced the gradients since.
                self._mark.set()
        self._depth += 1

    def _enter(self, optimizer: torch.optim.Optimizer, *, early: bool = False) -> None:
        """An `early` gate stands before a wrapper, whose work the GPU could not skip."""
        self.exit_if_swallowed(REFUSED_STEPS_MAX)
        self._on_device = False
        self._modes.note_start()
        try:
            if self._iterations.begins(optimizer):
                self._begin_iteration(optimizer, can_skip=not early and _skips_on_device(optimizer))
            else:
                if self._flag is not None and self._mark.passed():
                    self.check()  # Optimizers that share one backward pass share one decision.
                with self._noting_failure():
                    self.on_later_step(self._link.stay.steps, optimizer)
        except WorldEnded:
            self._note_refusal(in_training=True)
            raise
        if self._flag is not None:
            self._mark.set()

    @torch.compiler.disable
    def _leave_broken_world(self, error: RuntimeError) -> None:
        """Many scripts skip a batch after a RuntimeError. They would skip all that are left."""
        stay = self._link.stay
        # After an error in `backward`, as for lack of memory, this DDP fails in each iteration.
        is_stuck = stay.step_failed and UNFINISHED in str(error)
        if is_stuck or is_collective_error(error, wrapped=False):
            self._link.break_world(describe(error), stay)
        elif not stay.refused_steps:  # After one, DDP only complains of its unfinished reduction.
            stay.step_failed = True
            return
        self._note_refusal(in_training=torch.is_grad_enabled())
        raise WorldEnded(stay.over or describe(error)) from error

    def _note_refusal(self, *, in_training: bool) -> None:
        self._link.stay.refused_steps += 1
        self._link.stay.owes_step |= in_training
        self.exit_if_swallowed(REFUSED_STEPS_MAX)

    def exit_if_swallowed(self, refusals_max: int = 0) -> None:
        """A script that swallows our exceptions would swallow any other too, and train nothing."""
        if self._failed_check:
            self._link.tell(Did.FAIL, self._failed_check)
            exit_without_cleanup(f"its script has caught this and gone on: {self._failed_check}")
        if self._link.stay.refused_steps > refusals_max:
            exit_without_cleanup(
                "its script swallows the exception that ends a world, so no optimizer.step() has "
                "any effect. Replace `except:` around the step with `except Exception:`, and call "
                "world.check() first in that block"
            )

    @contextlib.contextmanager
    def _noting_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._failed_check = describe(error)
            raise

    def _begin_iteration(self, optimizer: torch.optim.Optimizer, *, can_skip: bool) -> None:
        if reason := self._link.begin_step():
            self.check()  # Once these gradients are whole, every rank has done the last step.
            raise WorldEnded(reason)
        with self._noting_failure():
            self._parts.gradients.check(self._parts.is_reduced)
            self.on_iteration(self._link.stay.steps)
        self._buffers.copy()
        flag = self._flag
        if self._shard_groups:
            self._vote()
        elif flag is not None and flag.works and self.steps and can_skip:
            shut, overflow = flag.read(), getattr(optimizer, "found_inf", None)
            optimizer.found_inf = shut if overflow is None else torch.maximum(shut, overflow)
            self._on_device = True
            return
        else:
            self.check()
        self._weights = {}
        self._buffers.commit()

    def _vote(self) -> None:
        """Let all shards of a replica step, or none. Shards of different steps make no model."""
        is_open = self._is_open()
        against = torch.tensor([int(not is_open)], device=self._device)
        for group in self._shard_groups:
            dist.all_reduce(against, group=group)
        if not is_open or against.item():
            raise WorldEnded(self._link.stay.over or "another shard has stopped")

    @torch.compiler.disable
    def _after(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if only_creates_state():
            self.steps += bool(optimizer.state)  # Ranks that did not get this far must receive it.
            return
        if self._depth == 1 and self._flag is not None:
            if self._on_device:
                if not hasattr(optimizer, "grad_scale"):  # A scaler removes both itself.
                    del optimizer.found_inf
                if self._flag.seen():
                    self._depth = 0
                    raise WorldEnded(self._link.stay.over)
                self._buffers.commit()
            if self._mark.passed():
                self.check()  # The step itself communicated. If this raises, the step is torn.
        self._modes.note_step()
        self._types.note_step(optimizer)
        if self._depth == 1:
            self._parts.freezing.note_step(optimizer)
            self._outer.note_inner_step()
            self._iterations.note_step()
        self._depth -= 1
        self.steps += self._depth == 0


def _skips_on_device(optimizer: torch.optim.Optimizer) -> bool:
    proven = type(optimizer) in (torch.optim.Adam, torch.optim.AdamW)
    return proven and all(group["fused"] for group in optimizer.param_groups)
