"""`elastic()`: the loop over the worlds that a worker takes part in."""

import contextlib
import functools
import gc
import logging
import math
import os
import sys
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d
from torch.nn.parallel import DistributedDataParallel

from rdzv import arguments, worker
from rdzv.exits import is_success, raised_by_signal
from rdzv.torch import logs
from rdzv.torch.inprocess import channel
from rdzv.torch.inprocess.channel import Did
from rdzv.torch.inprocess.checks.collectives import refuse_collectives
from rdzv.torch.inprocess.checks.drift import Rates, Seeds, Weights
from rdzv.torch.inprocess.checks.failures import check_failures
from rdzv.torch.inprocess.checks.forgotten import check_forgotten, check_leftovers
from rdzv.torch.inprocess.checks.origin import check_worker_count
from rdzv.torch.inprocess.checks.resuming import (
    FIRST_STEP,
    Schedule,
    Splits,
    StepGenerators,
    check_together,
)
from rdzv.torch.inprocess.patches.checkpoints import (
    failed_ranks,
    forget_terminated_helper,
    is_from_helper,
)
from rdzv.torch.inprocess.patches.compiled import forget_world
from rdzv.torch.inprocess.patches.loaders import overlook_loaders, protect_loaders
from rdzv.torch.inprocess.patience import EXITED_IDLE
from rdzv.torch.inprocess.signals import sigterm
from rdzv.torch.inprocess.signals.warm_up import (
    is_rebuilding,
    lift_guard,
    run_deferred_handlers,
)
from rdzv.torch.inprocess.state.caches import Caches
from rdzv.torch.inprocess.state.packing import Courier
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker import startup
from rdzv.torch.inprocess.worker.abrupt_exit import exit_without_cleanup
from rdzv.torch.inprocess.worker.connect import connect
from rdzv.torch.inprocess.worker.early_end import EarlyEnds
from rdzv.torch.inprocess.worker.exchange import (
    BUILT,
    OUTDATED,
    TORN,
    StateLostError,
    TrainingState,
)
from rdzv.torch.inprocess.worker.gate import StepGate, steps_under_way
from rdzv.torch.inprocess.worker.groups import (
    Groups,
    default_timeout,
    describe,
    destroy_group_at_exit,
    is_collective_error,
)
from rdzv.torch.inprocess.worker.link import Link, main_frame
from rdzv.torch.inprocess.worker.ordinary import Load, Ordinary
from rdzv.torch.inprocess.worker.release import release_old_world
from rdzv.torch.inprocess.worker.stateless import exit_stateless, without_cleanup
from rdzv.torch.inprocess.worker.stay import Interrupted, Stay, WorldEnded, is_only_world_ended
from rdzv.torch.inprocess.worker.tally import remember_groups, report_tally
from rdzv.torch.inprocess.worker.transfers import Transfers
from rdzv.torch.inprocess.worker.world import World

log = logging.getLogger("rdzv")

StepCheck = Rates | Schedule | Seeds | Splits | StepGenerators | Weights

TIMEOUT_MIN = timedelta(milliseconds=1)
"""torch counts in milliseconds. With 0, some of its waits fail at once and others never end."""

LEFT_LATE = (
    "the job may have gone on without it. It left the loop by `break`, or by an exception outside "
    "`with world:`, which cannot be shown"
)

startup.prepare()


def elastic(
    *state: Any,
    load: Load | None = None,
    backend: str | None = None,
    timeout: timedelta | None = None,
) -> Iterator[World]:
    """Yield a world each time nodes come or go, until the body has completed on all ranks.

    Each world has a new default process group, and all ranks begin it with the same state. Without
    `torchrun --rdzv-backend=rdzv` there is exactly one world.

    Args:
        state: Modules, optimizers, dicts, and anything with `state_dict` and `load_state_dict`.
        load: Loads the newest checkpoint, if there is one. It is called on all ranks at the start,
            and if no rank with the state survives. Without it, the workers then restart.
        backend: That of the existing group, or else `nccl` for a model on a GPU and `gloo` if not.
        timeout: The timeout of collectives, in all groups that have none of their own.
    """
    if worker.RUN in os.environ:  # Most scripts configure no logging, and would see no warning.
        logs.set_up()
        logs.keep_warnings()
    with without_cleanup(is_elastic=bool(os.environ.get(channel.VARIABLE))):
        return _checked_worlds(state, load, backend, timeout)


def _checked_worlds(
    state: tuple[Any, ...], load: Load | None, backend: str | None, timeout: timedelta | None
) -> Iterator[World]:
    parts = Parts(state)
    parts.check_portable()
    if dist.group.WORLD in startup.inherited_groups:
        raise RuntimeError(
            "this worker was forked from a process with a process group, which cannot work here. "
            "Call destroy_process_group() before the launch"
        )
    if any(one is not dist.group.WORLD for one in c10d._world.pg_map):
        raise ValueError(
            "a process group or a mesh belongs to one world, and would leave out newcomers: create "
            "it inside the loop. If it is needed only before, pass it to destroy_process_group()"
        )
    check_leftovers()
    check_forgotten(parts)
    parts.capture()  # State that cannot be sent must fail now, not at the first fault.
    if load is not None:
        arguments.function(load, "load")
    if backend is not None:  # torch ignores the case.
        backend = arguments.instance(backend, str, "backend").lower()
    if timeout is not None and arguments.instance(timeout, timedelta, "timeout") < TIMEOUT_MIN:
        raise ValueError(f"timeout must be at least 1 ms, not {timeout.total_seconds():g} s")
    gpus = [one.device for one in parts.parameters if one.is_cuda]
    if backend is None and dist.is_initialized() and dist.get_backend() != "undefined":
        backend = dist.get_backend()
    on_gpu = bool(gpus) if parts.parameters else torch.cuda.is_available()
    backend = backend or ("nccl" if on_gpu else "gloo")
    device = torch.device("cpu")
    if "nccl" in backend:
        device = gpus[0] if gpus else torch.device("cuda", torch.cuda.current_device())
        torch.cuda.set_device(device)
    given = parts if state or load else None
    worlds = _worlds(given, load, backend, device, timeout or _present_timeout(backend, device))
    return worlds if timeout is None else _with_timeout(worlds, timeout)


def _with_timeout(worlds: Iterator[World], timeout: timedelta) -> Iterator[World]:
    with default_timeout(timeout):
        yield from worlds


def _present_timeout(backend: str, device: torch.device) -> timedelta:
    if dist.is_initialized():
        with contextlib.suppress(RuntimeError, AttributeError):
            return dist.group.WORLD._get_backend(device).options._timeout
    return c10d._get_default_timeout(dist.Backend(backend))


def _worlds(
    parts: Parts | None, load: Load | None, backend: str, device: torch.device, timeout: timedelta
) -> Iterator[World]:
    is_elastic, trainer = bool(os.environ.get(channel.VARIABLE)), None
    with without_cleanup(is_elastic=is_elastic):
        if (link := connect(backend)) is not None:
            trainer = _Trainer(link, Groups(link, backend, device, timeout), device, parts, load)
            trainer.attach()
    if trainer is not None:
        yield from trainer.worlds()
        if not trainer.is_ordinary:
            return
        if trainer.has_loaded:
            load = None
    with without_cleanup(is_elastic=is_elastic):
        if trainer is None and not dist.is_initialized():
            alone = {"store": dist.HashStore(), "rank": 0, "world_size": 1}
            options = {} if "RANK" in os.environ else alone
            dist.init_process_group(backend, timeout=timeout, **options)
        world = World(ordinary := Ordinary(), "the job started")
        if parts is not None:
            world.restored_from = ordinary.restore(parts, load, rebuilt=False)
    lift_guard()
    if link is not None:
        link.restore_handlers()
    ordinary.watch_sigterm()
    yield world
    destroy_group_at_exit()


class _Trainer(Ordinary):
    """Serves a worker whose agent provides one world after another."""

    def __init__(
        self,
        link: Link,
        groups: Groups,
        device: torch.device,
        parts: Parts | None,
        load: Load | None,
    ) -> None:
        self._link, self._groups, self._device = link, groups, device
        self._parts, self._load = parts, load
        self._gate = StepGate(link, device)
        self._transfers = Transfers(link, device)
        self._courier = courier = Courier(device, self._gate.check, self._transfers.run)
        self._state, self._caches = TrainingState(courier), Caches(courier)
        self._early = EarlyEnds(link, self._state)
        self._resumed = self._began = False
        self.is_ordinary = False
        """The worker cannot be elastic, and goes on in one ordinary world."""
        self._rebuilds = False
        """The script builds its model in each world, and restores or loads its state there."""
        self._connected_in = math.inf
        """The first world in which this worker has reached the others."""
        self._restored_in: Stay | None = None
        self._world: World | None = None
        self._generators, self._splits, self._seeds = StepGenerators(), Splits(), Seeds()
        link.counts_steps = parts is not None and bool(parts.optimizers)
        link.is_whole, link.on_last_pause = self._is_whole, groups.prepare_cleanup

    @property
    def has_loaded(self) -> bool:
        """True if the worker has become ordinary only after its call of `load`."""
        return bool(self._state.unsendable)

    def attach(self) -> None:
        """This waits for the slowest rank to reach the loop, if the script has its own group."""
        link = self._link
        self._groups.take_over(self._rehearse)
        release_old_world(self._parts or Parts(()))
        gc.freeze()  # Otherwise each recovery would spend 0.3 s on torch's own objects.
        link.attach()
        protect_loaders(
            is_leaving=lambda: link.terminated or bool(link.stay.last and link.stay.last.leaves),
            may_leave=lambda: link.must_stop,
        )
        if self._load is not None:
            link.handlers.mute_if_any()

    def worlds(self) -> Iterator[World]:
        link, with_gradients = self._link, torch.is_grad_enabled()
        try:
            while not link.closed:
                self._await_world()
                torch.set_grad_enabled(with_gradients)  # An evaluation may have been interrupted.
                self._leave_old_world()
                if (world := self._begin_world()) is not None:
                    lift_guard()
                    link.restore_handlers(defer=self._rebuilds)
                    self._groups.gap.end()  # Until now, a handler would have saved the old shards.
                    self._began, self._world = True, world
                    with self._transfers.serving_ddp(), self._groups.subgroups.serving():
                        yield world
                    self._check_entered()
        except GeneratorExit:
            self._end(Did.FAIL, "it left the loop before the training was complete")
            if link.is_left_behind:
                exit_without_cleanup(LEFT_LATE)
            raise
        except BaseException as error:
            self._end(Did.FAIL, describe(error))
            self._exit_if_stateless(error)
            raise
        self._release()

    def _await_world(self) -> None:
        if is_rebuilding():  # A deferred Ctrl-C would wait for a world that may never come.
            self._link.handlers.mute_if_any()
        if self._began:
            self._groups.gap.begin_if_destroyed()
        try:
            self._link.pause()
        except BaseException:  # None has come.
            self._judge_state()
            raise

    def _judge_state(self) -> None:
        """The script was stopped in the middle of its work. A `finally` block may save that."""
        if self._gate.has_lost_state():
            self._state.version = TORN

    def _release(self) -> None:
        """Let the script free its model after the loop. Exit handlers keep this object alive."""
        run_deferred_handlers()
        self._parts = self._load = None
        self._link.laps.end(0)
        self._gate.release()
        self._state.release()
        self._caches.release()

    def restore(self, parts: Parts, load: Load | None, *, rebuilt: bool) -> str:
        self._link.counts_steps = bool(parts.optimizers)
        remember_groups(self._link.stay)  # A sharded model has its mesh by now.
        has_trained = self._state.has_begun and self._state.version != BUILT
        if load is not None and self._state.version <= BUILT:
            self._link.handlers.mute_if_any()
        if not self._state.has_begun:
            refuse_collectives(parts)
        source = self._state.restore(parts, load, rebuilt=rebuilt)
        self._early.got_state |= source == "peer"
        jump, broke = self._link.laps.begin(parts.given_dicts), self._link.stay.retries > 0
        check_together(self._courier, jump if source == "memory" else None, broke=broke)
        if rebuilt:
            self._link.restore_handlers()
        if has_trained and source == "checkpoint" and self._link.local_rank == 0:
            log.warning("rdzv: no rank has the newest state, so the job returns to its checkpoint")
        if source == "checkpoint" and parts.optimizers:
            self._link.tell(Did.PROGRESS)
        if self._state.unsendable and not rebuilt:
            self._fall_back(self._state.unsendable)
            return source
        if self._state.unsendable:
            super().restore(parts, None, rebuilt=rebuilt)
        self._resumed = source != "checkpoint" and bool(parts.optimizers)
        self._caches.share(parts, rebuilt=rebuilt)
        self._gate.guard(parts)
        rates, weights = Rates(parts, source), Weights(parts)
        checks: list[StepCheck] = [self._generators, self._splits, self._seeds, rates, weights]
        if not self._early.has_stepped and dist.get_rank() == 0:
            checks.append(Schedule(parts))
        self._gate.on_iteration = functools.partial(self._check_step, parts, checks)
        self._gate.on_later_step = rates.note_later_step
        self._restored_in, self._rebuilds = self._link.stay, rebuilt
        self._link.tell(Did.RESTORE, self._state.replicated_shard)
        run_deferred_handlers()
        return source

    def check(self) -> None:
        if (error := sys.exc_info()[1]) is not None and is_collective_error(error):
            self._link.break_world(describe(error), self._link.stay)
        self._gate.check()

    def leave(self, reason: str) -> None:
        self._link.leave(reason)

    def end_world(self, error: BaseException | None) -> bool:
        """Return True if the error only ends this world, and not the program."""
        link = self._link
        self._generators.note_error(error, in_step=link.stay.owes_step)
        if self._gate.note_error(error) or isinstance(error, Interrupted):
            self._judge_state()
        link.read_signals()  # The script's handler may have been faster than the link's thread.
        self._exit_if_killed(error)
        self._early.note_end(error)
        self._fail_if_idle_newcomer(error)
        if is_success(error) or (error is None and link.must_stop):
            # The others may be in a collective, and would never complete.
            self._end(Did.EXIT, "it got a signal" if link.signals.any else "")
        elif error is None:
            self._gate.exit_if_swallowed()
            with contextlib.suppress(WorldEnded):
                self._complete()
        elif isinstance(error, KeyboardInterrupt | SystemExit):
            self._end(Did.FAIL, describe(error))
        elif leftover := self._leftover(error):
            self._end(Did.FAIL, leftover)
        elif is_only_world_ended(error):
            pass
        elif is_collective_error(error):
            if not is_collective_error(error, wrapped=False):  # A `finally` block may have failed.
                log.warning("rdzv: ignored, because the world has ended:", exc_info=error)
            link.break_world(describe(error), link.stay)
        elif ranks := failed_ranks(error, link.ranks_of_node, WorldEnded):
            link.break_world(f"the checkpoint failed on rank {ranks[0]}", link.stay)
        elif link.stay.over and self._may_be_from_abort(error):
            log.warning("rdzv: ignored, as an aborted collective may cause it: %s", describe(error))
        else:
            self._end(Did.FAIL, describe(error))
        if link.closed and (error is not None or link.is_left_behind):
            self._exit_if_stateless(SystemExit(0) if error is None else error)
        return not link.closed

    def _exit_if_killed(self, error: BaseException | None) -> None:
        """A script that meant to die must not go on as if it were done. After a scheduler's signal,
        the end of the block is a real one.
        """
        if self._link.killed_itself and (error is None or is_success(error)):
            terminated = SystemExit(sigterm.TERMINATED)
            self._end(Did.FAIL, "it sent itself SIGTERM")
            self._exit_if_stateless(terminated)
            raise terminated

    def _fail_if_idle_newcomer(self, error: BaseException | None) -> None:
        """It has probably found no data. If it counted as finished, the job could end."""
        if is_success(error) and self._early.is_idle_newcomer and not self._link.must_stop:
            failure = SystemExit(f"rdzv: {EXITED_IDLE}")
            self._end(Did.FAIL, EXITED_IDLE)
            self._exit_if_stateless(failure)
            raise failure from error

    def _may_be_from_abort(self, error: BaseException) -> bool:
        return is_from_helper(error) or (
            self._device.type == "cuda" and not raised_by_signal(error)
        )

    def _complete(self) -> None:
        self._early.note_completion()  # If it has destroyed its group, the world may be over.
        self._gate.check()
        source = "" if self._world is None else self._world.restored_from
        is_idle = self._link.counts_steps and not self._link.stay.all_steps
        if is_idle and (cut_short := self._generators.cut_short(source)):
            self._end(Did.FAIL, cut_short)
            raise RuntimeError(cut_short)
        try:
            have_all = self._groups.gap.await_completion(self._link.complete)
        except (KeyboardInterrupt, SystemExit) as error:
            self._exit_if_stateless(error)
            raise
        if have_all:
            self._warn_at_the_end()
            self._end(Did.DETACH)
            destroy_group_at_exit()
        elif self._link.signals.ask_to_stop:  # The link's thread may see it after this one.
            self._end(Did.EXIT)

    def _check_entered(self) -> None:
        if self._world is not None and not self._world._entered:
            raise RuntimeError("the body of the loop must be inside `with world:`")

    def _check_step(self, parts: Parts, checks: list[StepCheck], number: int) -> None:
        self._check_entered()
        if number == FIRST_STEP:  # A script that needs its rank for logging sets that up in here.
            logs.keep_warnings()
        if not self._early.has_stepped:  # This finds what the block has made. The rest is frozen.
            self._early.has_stepped = True
            with contextlib.suppress(TypeError, ValueError):  # The end of the world reports that.
                check_forgotten(parts)
        for check in checks:
            check.note_step(number)

    def _exit_if_stateless(self, error: BaseException) -> None:
        restores = self._parts is not None or self._link.counts_steps
        # A script that loads its own state may have found that no step is left.
        half_built = is_rebuilding() and (restores or not is_success(error))
        is_old = self._link.is_left_behind or (restores and self._state.version <= BUILT)
        if not self._began or half_built or is_old:
            exit_stateless(error)

    def _warn_at_the_end(self) -> None:
        stay = self._link.stay
        if self._resumed and not stay.steps and self._link.local_rank == 0:
            log.warning(
                "rdzv: the block ran again without a step (%s). If that has cut the last periodic "
                "save short, only a save after the loop over the steps was repeated",
                stay.reason,
            )
        if self._link.is_wrapped and stay.environment and self._link.local_rank == 0:
            log.warning(
                "rdzv: the shell around this script still has the RANK, WORLD_SIZE and MASTER_* of "
                "its start, which are wrong now. If it runs another distributed program, give that "
                "its own torchrun command"
            )

    def _is_whole(self) -> bool:
        """A script that loads its own state shows with a step that it has done so."""
        link = self._link
        has_state = self._restored_in is link.stay or link.stay.own_steps > 0
        return has_state and not link.paused and not steps_under_way(main_frame())

    def _leftover(self, error: BaseException) -> str:
        """Explain an error that comes from an earlier world. One more world would not mend it."""
        if self._groups.is_from_old_group(error):
            text = "it uses a process group of an earlier world. Create the group in each world"
            return f"{text}, and clear any cache that keeps it, as in a library"
        if not isinstance(error, WorldEnded) and is_collective_error(error) and self._is_old(error):
            text = "it raises the error of an earlier world again. Drop futures and other handles"
            return f"{text} at the top of the `with` block"
        return ""

    def _is_old(self, error: BaseException) -> bool:
        """A future raises the same object each time, and would end one world after another."""
        world = self._link.stay.number
        return bool(vars(error).setdefault("_rdzv_world", world) != world)

    def _rehearse(self) -> None:
        if dist.get_debug_level() == dist.DebugLevel.DETAIL:
            return  # In torch 2.13, DDP then crashes the process, and the script may not need it.
        module = torch.nn.ParameterList([torch.zeros(1, device=self._device)])
        DistributedDataParallel(module)

    def _leave_old_world(self) -> None:
        self._groups.close()
        self._rebuilds |= self._parts is None and self._link.stay.own_steps > 0
        self._link.laps.end(self._link.stay.all_steps)
        steps = self._gate.roll_back()
        try:
            self._state.put_aside(steps, self._groups.gap.lending_a_group)
        except (TypeError, ValueError) as error:  # The script has added something since its start.
            self._give_up(
                str(error), may_save=self._state.version > BUILT and not self._link.outdated
            )
        self._caches.forget(stepped=steps != 0)  # It refers to the old model.
        release_old_world(self._parts or Parts(()))
        self._groups.reap()

    def _begin_world(self) -> World | None:
        link, parts = self._link, self._parts
        with link.changed:
            stay = link.enter()
            if link.outdated:
                self._state.version, link.outdated = min(self._state.version, OUTDATED), False
        self._early.leave_if_proved(stay)
        forget_world(stay.environment)
        if stay.environment and not self._began:
            check_worker_count()
        # A world that ended without a fault is the only sign that a stateless script is not new.
        proven = self._connected_in < link.first_try
        established = self._state.version > BUILT or (self._state.version == BUILT and proven)
        check_failures(stay.retries, stay.reason, is_new=not established)
        try:
            self._gate.check()
            self.is_ordinary = not self._groups.open(stay)
            self._connected_in = min(self._connected_in, stay.number)
            remember_groups(stay)
            link.tell(Did.CONNECT)
            world = World(self, stay.reason)
            if self.is_ordinary:
                self._end(Did.DETACH, "some ranks run a script that does not use elastic()")
            elif parts is not None:
                self._groups.gap.end()  # This state fits any world.
                with self._groups.subgroups.serving():
                    world.restored_from = self.restore(parts, self._load, rebuilt=False)
            else:
                self._gate.guard(Parts(()))
                if not link.counts_steps:  # Otherwise the body will call `restore`.
                    link.tell(Did.RESTORE)
            if parts is not None:
                parts.rewrap()
        except StateLostError:
            self._give_up(
                "no rank has the newest state, so it must be loaded again", may_save=False
            )
        except BaseException as error:
            is_usual = isinstance(error, Exception | WorldEnded)
            is_from_others = failed_ranks(error, link.ranks_of_node, WorldEnded)
            if not ((is_usual or is_from_others) and self.end_world(error)):
                raise
        else:
            return None if self.is_ordinary else world
        return None

    def _give_up(self, reason: str, *, may_save: bool) -> None:
        """Ask for a restart, and wait for torchrun's signal."""
        self._link.tell(Did.GIVE_UP, reason)
        if not may_save:
            self._link.handlers.mute()
        self._link.pause(for_good=True)

    def _fall_back(self, reason: str) -> None:
        """Go on as an ordinary worker. In a world that the server takes for elastic, wait for the
        restart instead: a rank that trained meanwhile would fail when another one is stopped.
        """
        if self._link.stay.environment:
            self._link.handlers.mute()
            self._link.tell(Did.DETACH, reason)
            self._link.pause(for_good=True)
        self.is_ordinary = True
        self._end(Did.DETACH, reason)

    def _end(self, how: Did, text: str = "") -> None:
        if self._link.closed:
            return
        gc.unfreeze()  # Otherwise Python would never close and flush the script's files at exit.
        if how is not Did.DETACH:
            overlook_loaders()
            self._groups.never_abort()
        if how is Did.EXIT:
            report_tally(self._link, self._link.stay)
        self._link.tell(how, text)
        if how is Did.FAIL:
            self._link.await_second_signal()
        self._link.close(how)
        self._groups.join()
        self._groups.prepare_cleanup()
        self._gate.remove()
        if self._link.signalled:
            forget_terminated_helper()  # A `finally` block may save once more.
