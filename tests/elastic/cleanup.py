"""Scripts that save on their way out: in a signal handler, or in a `finally` block."""

import contextlib
import ctypes
import io
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_post_hook

from rdzv.torch import elastic
from rdzv.torch.inprocess.worker.link import UNWIND_S, Link
from rdzv.torch.inprocess.worker.stay import Stay
from tests.elastic import trainer
from tests.elastic.trainer import PACE_S, start_children
from tests.kit import roles
from tests.kit.processes import alive
from tests.kit.roles import EVENTS, report
from tests.kit.wait import TIMEOUT_S, until


def saves_on_signal(**_: object) -> None:
    """Prepare forever, with handlers that would write a checkpoint."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: report("saved"))
    report("start")
    threading.Event().wait()


def prepares(**_: object) -> None:
    """Have a handler before the loop and in it. SIGUSR1 arrives at both times."""

    def save(*_: object) -> None:
        report("saved", placed=bool(os.environ["RDZV_FENCE"]))

    signal.signal(signal.SIGUSR1, save)
    signal.raise_signal(signal.SIGUSR1)
    for world in elastic():
        with world:
            assert signal.getsignal(signal.SIGUSR1) is save
            signal.raise_signal(signal.SIGUSR1)


def catches_interrupt(**_: object) -> None:
    for world in elastic():
        with world, contextlib.suppress(KeyboardInterrupt):
            dist.barrier()
            report("world")
            threading.Event().wait()
    report("end")


def busy(**_: object) -> None:
    """Stay for good at the place that BUSY names."""
    place = os.environ["BUSY"]

    def stay(here: str) -> None:
        if here in place:
            report("busy")
            threading.Event().wait()

    class Slow(torch.optim.SGD):
        def step(self) -> None:
            stay("step")

    model = torch.nn.Linear(1, 1)
    optimizer = Slow(model.parameters())
    if "handler" in place:
        signal.signal(signal.SIGTERM, lambda *_: None)
    if "leave()" in place:
        signal.signal(signal.SIGTERM, lambda *_: world.leave())
    try:
        for world in elastic(model, optimizer, load=lambda: stay("load")):
            with world:
                optimizer.step()
                if "handler" in place:
                    world.leave()
                stay("evaluation")
    finally:
        report("saved")


def count_looks() -> threading.Semaphore:
    """The semaphore goes up each time that the link looks at a worker that got SIGTERM."""
    looks, shut = threading.Semaphore(0), Link._shut

    def counted(self: Link, stay: Stay, reason: str) -> None:
        shut(self, stay, reason)
        if "worker got SIGTERM" in reason:
            looks.release()

    Link._shut = counted  # type: ignore[method-assign]
    return looks


def saves_slowly(**_: object) -> None:
    """Be in a periodic save from before SIGTERM until the link has looked at it several times."""
    looks = count_looks()

    def save_checkpoint() -> None:
        report("busy")
        for _look in range(3):
            looks.acquire()

    model = torch.nn.Linear(1, 1)
    if "LEAVES" in os.environ:  # torchrun's signal kills a loader from before the loop.
        loader = iter(torch.utils.data.DataLoader(cast("Any", [0]), num_workers=1))
        next(loader)
    try:
        for world in elastic(model, torch.optim.SGD(model.parameters())):
            with world:
                if "LEAVES" in os.environ:
                    world.leave()
                save_checkpoint()
                report("renamed")
                threading.Event().wait()
    finally:
        report("end")


def saves_at_the_end(**_: object) -> None:
    """Train beside two data loaders. The save lasts until the test lets it end."""

    def save(*_: object) -> None:
        report("saving", pid=os.getpid())
        while not Path(f"{os.environ[EVENTS]}.released").exists():
            time.sleep(PACE_S)
        while any(alive(one.pid) for loader in loaders for one in loader._workers):
            time.sleep(PACE_S)
        report("saved")
        sys.exit(1)

    model, samples = torch.nn.Linear(1, 1), cast("Any", range(9))
    optimizer, loaders = torch.optim.SGD(model.parameters()), []
    if os.environ.get("SAVES") == "in a handler":
        signal.signal(signal.SIGTERM, save)
    else:
        loaders = [iter(torch.utils.data.DataLoader(samples, num_workers=1)) for _one in range(2)]
    report("start", first=[int(next(one)) for one in loaders])
    try:
        for world in elastic(model, optimizer, load=lambda: None):
            with world:
                report("world", parent=os.getppid())
                if "LEAVES" in os.environ:
                    world.leave()
                while True:
                    optimizer.step()
                    time.sleep(PACE_S)
    finally:
        if loaders:
            save()


def saves_too_early(**_: object) -> None:
    """Stop at the place in STOPS, before the checkpoint is loaded. SAVES may name a handler."""

    helpers: list[object] = []

    def stop(place: str) -> None:
        if place == os.environ["STOPS"]:
            report("stopped", pid=os.getpid())
            threading.Event().wait()

    def load() -> None:
        stop("in load")
        optimizer.step()  # So does torch's `get_state_dict`.
        stop("after a step in load")
        if "CHILD" in os.environ:
            helpers.extend([multiprocessing.Manager(), executor := ProcessPoolExecutor(1)])
            executor.submit(abs, 1).result()
            until(lambda: not vars(executor)["_pending_work_items"], TIMEOUT_S, "it is idle")
            multiprocessing.Process(target=time.sleep, args=(600,), daemon=True).start()
            pids = [one.pid for one in multiprocessing.active_children()]
            vars(multiprocessing.active_children()[0])["kill"] = None  # It fails for joblib's.
            (writer := multiprocessing.Process(target=time.sleep, args=(600,))).start()
            report("children", helpers=pids, writer=writer.pid)
        raise OSError("a stale file handle")

    def save(*_: object) -> None:
        report("saved")
        sys.exit(1)

    def rendezvous(*given: Any, **options: Any) -> Any:
        report("connecting")
        return meet(*given, **options)

    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    if "SAVES" in os.environ:
        signal.signal(signal.Signals[os.environ["SAVES"]], save)
    if "GROUP" in os.environ:
        dist.init_process_group("gloo")
    stop("before the loop")
    if os.environ.get("GROUP") == "its peer fails" and dist.get_rank() == 1:
        raise FileNotFoundError("no data")
    meet, dist.rendezvous = dist.rendezvous, rendezvous
    if os.environ["STOPS"] == "after its own step":
        optimizer.step()
        stop("after its own step")
    try:
        state = (model, optimizer, *[object()] * (os.environ.get("GROUP") == "bad state"))
        for world in elastic(*state, load=load):
            with world:
                pass
    finally:
        report("saved")


def fails_while_building(**_: object) -> None:
    """Fail in the second world, before or after its new model has got the state."""
    sys.stderr = io.TextIOWrapper(sys.stderr.buffer)  # It has a buffer, like a script's own log.
    try:
        for number, world in enumerate(elastic()):
            with world:
                model = torch.nn.Linear(1, 1)
                optimizer = torch.optim.SGD(model.parameters())
                if number and os.environ["STOPS"] == "before":
                    raise FileNotFoundError("no data")
                if os.environ["STYLE"] == "restores":
                    world.restore(model, optimizer, load=lambda: None)
                optimizer.step()
                raise FileNotFoundError("no data") if number else dist.DistNetworkError("a cut")
    finally:
        report("saved")


def signalled_while_building(**_: object) -> None:
    """Get a signal in the second world, before its new model has got the state."""
    saves: list[float] = []
    alarms: list[int] = []
    signal.signal(signal.SIGUSR1, lambda *_: saves.append(model.bias.item()))
    signal.signal(signal.SIGALRM, lambda number, _: alarms.append(number))
    for number, world in enumerate(elastic()):
        with world:
            model = torch.nn.Linear(1, 1)
            optimizer = torch.optim.SGD(model.parameters())
            torch.nn.init.constant_(model.bias, 0 if number else 7)
            if number:
                signal.raise_signal(signal.SIGUSR1)
                signal.raise_signal(signal.SIGALRM)
                assert alarms, "a timeout must not wait"
            if os.environ["STYLE"] == "restores":
                world.restore(model, optimizer, load=lambda: None)
            else:
                torch.nn.init.constant_(model.bias, 7)
            optimizer.step()
            assert len(saves) == number
            if not number:
                raise dist.DistNetworkError("a cut")
    signal.raise_signal(signal.SIGUSR1)
    report("saved", biases=saves)


def pauses_while_building(**_: object) -> None:
    """Stay before `restore` in the second world, until that world ends too."""
    signal.signal(signal.SIGINT, lambda *_: report("saved"))

    for number, world in enumerate(elastic()):
        with world:
            model = torch.nn.Linear(1, 1)
            optimizer = torch.optim.SGD(model.parameters())
            if number:
                report("building")
                while True:
                    world.check()
                    time.sleep(PACE_S)
            world.restore(model, optimizer, load=lambda: None)
            optimizer.step()
            dist.barrier()
            raise dist.DistNetworkError("a cut")


def signals_its_loader(**_: object) -> None:
    """Signal a loader's process that was forked before the loop, as Ctrl-C does."""
    signal.signal(signal.SIGINT, lambda *_: report("saved"))
    loader = torch.utils.data.DataLoader(
        _Signalling(), num_workers=1, persistent_workers=True, multiprocessing_context="fork"
    )
    next(iter(loader))


class _Signalling(torch.utils.data.IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        signal.raise_signal(signal.SIGINT)
        yield 0


def handles_a_signal(**_: object) -> None:
    """Report whether the script's handler runs inside the loop."""
    signal.signal(signal.SIGUSR1, lambda *_: report("saved"))
    for world in elastic({"step": 0}, load=lambda: None):
        with world:
            signal.raise_signal(signal.SIGUSR1)
            assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
            dist.barrier()


def raises_and_saves(**_: object) -> None:
    """Get SIGTERM during the cleanup, as torchrun sends it once another worker has exited."""
    try:
        for world in elastic():
            with world:
                raise ValueError("a bad shard")
    finally:
        signal.raise_signal(signal.SIGTERM)
        start_children()
        report("saved")


def fails_while_unwinding(**_: object) -> None:
    for number, world in enumerate(elastic()):
        with world:
            if number == 0:
                try:
                    raise dist.DistNetworkError("a link went down")
                finally:
                    Path("/dev/full").write_text("a checkpoint")


def first_of_two_programs(**_: object) -> None:
    subprocess.run(roles.command(f"{__name__}:fails_while_unwinding"), check=True)


def behind_a_shell(**_: object) -> None:
    """Run the script as a child. SIGTERM ends this process at once, as it ends a shell."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    subprocess.run(roles.command(f"{__name__}:saves_at_the_end"), check=True)


def behind_a_shell_that_stays(**_: object) -> None:
    """In the first attempt, outlive a script that fails, as a shell with a retry loop does."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        subprocess.run(roles.command(f"{__name__}:raises_and_saves"), check=False)
        signal.pause()
    report("restarted")


def retries_forever(**_: object) -> None:
    """Run an elastic script that fails after its loop, again and again."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    script = "from rdzv.torch import elastic\nfor world in elastic():\n with world: pass\nexit(3)"
    while subprocess.run([sys.executable, "-c", script], check=False).returncode:
        report("failed")


def two_scripts(**_: object) -> None:
    """Run two elastic scripts in turn, as a shell script might."""
    script = "from rdzv.torch import elastic\nfor world in elastic():\n with world: pass"
    for _stage in range(2):
        subprocess.run([sys.executable, "-c", script], check=True)


def orphan(**_: object) -> None:
    """Reach the loop as a node that warms up, after its agent has died."""
    os.environ.update(RDZV_AGENT_SOCKET="gone", RDZV_FENCE="")
    try:
        next(elastic())
    finally:
        report("saved")


def early_orphan(**_: object) -> None:
    """Kill the agent before the loop, in a world that this worker could run alone."""
    agent = os.getppid()
    os.kill(agent, signal.SIGKILL)
    until(lambda: os.getppid() != agent, TIMEOUT_S, "the agent's death")
    report("orphaned", worker=os.getpid())
    for world in elastic():
        with world:
            report("saved")


def outlives_restart(**_: object) -> None:
    """Fail once, and leave a child behind that reaches the loop after the restart."""
    restarted = Path(os.environ[EVENTS]).with_name("restarted")
    if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
        restarted.touch()
        signal.pause()
    if os.fork():
        sys.exit(1)
    os.setsid()
    until(restarted.exists, TIMEOUT_S, "the restart")
    for world in elastic():
        with world:
            report("saved")


def uploads_at_the_end(**options: Any) -> None:
    """The upload lasts until a file appears, which it may do only after torchrun's signal."""
    if os.environ["BEFORE"] == "asyncio":  # It does this when a loop with a signal handler closes.
        register_optimizer_step_post_hook(lambda *_: signal.set_wakeup_fd(-1))
    try:
        trainer.main(**options)
    finally:
        folder = Path(os.environ[EVENTS]).parent
        script = "until test -e go; do sleep 0.05; done"
        with subprocess.Popen(["sh", "-c", script], cwd=folder) as upload:
            report("uploading")
        report("uploaded", code=upload.returncode)


def lingers_in_its_last_step(**_: object) -> None:
    """The test ends that step, and then the save."""
    model, folder = torch.nn.Linear(1, 1), Path(os.environ[EVENTS]).parent
    optimizer = torch.optim.SGD(model.parameters())

    def hold(event: str) -> None:
        report(event)
        while not (folder / event).exists():
            time.sleep(PACE_S)

    try:
        for world in elastic(model, optimizer):
            with world:
                stay = vars(world._trainer)["_link"].stay
                while True:
                    optimizer.step()
                    report("step", fence=os.environ["RDZV_FENCE"], size=world.size)
                    while stay.last is None:
                        time.sleep(PACE_S)
                    hold("last")
    finally:
        hold("saving")


def leaves_without_state(**_: object) -> None:
    """All ranks leave together, and their save never ends."""
    try:
        for world in elastic():
            with world:
                dist.barrier()
                world.leave()
                while True:
                    world.check()
                    time.sleep(PACE_S)
    finally:
        report("saving")
        threading.Event().wait()


class _PreemptedError(Exception):
    pass


def raises_in_a_handler(**_: object) -> None:
    """The handler gets its turn only after a collective has failed, as one that waits there."""

    def preempt(*_: object) -> None:
        raise _PreemptedError

    signal.signal(signal.SIGUSR1, preempt)
    try:
        for number, world in enumerate(elastic()):
            with world:
                try:
                    raise dist.DistNetworkError("a peer has left")
                finally:
                    if number == 0:
                        signal.raise_signal(signal.SIGUSR1)
    except _PreemptedError:
        report("saved")


def _write_checkpoints() -> None:
    signal.signal(signal.SIGTERM, lambda *_: report("saved"))
    signal.raise_signal(signal.SIGTERM)


def spawns_a_writer(**_: object) -> None:
    writer = multiprocessing.get_context("spawn").Process(target=_write_checkpoints)
    writer.start()
    writer.join()


def trains_in_a_child(**_: object) -> None:
    torch.multiprocessing.spawn(_prepare_to_train)


def _prepare_to_train(_: int) -> None:
    signal.signal(signal.SIGUSR1, lambda *_: report("saved"))
    signal.raise_signal(signal.SIGUSR1)
    report("prepared")


def uploads_after_a_step(**_: object) -> None:
    """SIGTERM sets a flag. Rank 1 then exits at once, so that torchrun stops rank 0."""
    # Only the timeout that the agent names may count, because the user can raise that.
    vars(sys.modules["rdzv.torch.inprocess.worker.link"])["SHUTDOWN_S"] = 0
    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    for world in elastic():
        with world:
            signal.raise_signal(signal.SIGTERM)
            link = vars(world._trainer)["_link"]
            until(partial(getattr, link, "signalled"), TIMEOUT_S, "the link notices")
            dist.barrier()
            if world.rank == 0:
                until(lambda: len(signals) > 1, TIMEOUT_S, "torchrun's signal")
                time.sleep(2 * UNWIND_S)
                report("saved")
            sys.exit(143)


def uploads_in_a_handler(**_: object) -> None:
    """The upload outlasts the link's patience. SIGTERM comes while the worker has no world."""

    def upload(*_: object) -> None:
        signal.signal(signal.SIGTERM, lambda *_: None)
        report("uploading")
        time.sleep(3 * UNWIND_S)
        report("uploaded")
        sys.exit(143)

    signal.signal(signal.SIGTERM, upload)
    for world in elastic():
        with world:
            report("world")
            while True:
                world.check()
                time.sleep(PACE_S)


def loses_its_agent_in_a_save(**_: object) -> None:
    def save_checkpoint() -> None:
        report("saving")
        until(lambda: stay.over, TIMEOUT_S, "the link notices")
        time.sleep(UNWIND_S)
        report("saved")

    for world in elastic():
        with world:
            stay = vars(world._trainer)["_link"].stay
            save_checkpoint()
            threading.Event().wait()


def handles_sigterm_in_the_loop(**_: object) -> None:
    """Train without passing state. The save needs one more step after the signal."""
    signals: list[int] = []
    for world in elastic():
        with world:
            signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
            optimizer = torch.optim.SGD([torch.ones(1)])
            while not signals:
                optimizer.step()
                report("step")
                time.sleep(PACE_S)
            optimizer.step()
            report("saved")
            sys.exit(143)


def saves_on_a_timer(**_: object) -> None:
    """Get the rarer signals while loading, and again afterwards."""
    numbers = (signal.SIGALRM, signal.SIGXCPU, signal.SIGQUIT)

    def send() -> None:
        for number in numbers:
            signal.raise_signal(number)

    for number in numbers:
        signal.signal(number, lambda *_: report("saved", place=place))
    place = "before"
    signal.raise_signal(signal.SIGALRM)
    place = "load"
    for world in elastic({"step": 0}, load=send):
        with world:
            place = "world"
            send()


def leaves_on_ctrl_c(**_: object) -> None:
    signal.signal(signal.SIGINT, lambda *_: world.leave() if "LEAVES" in os.environ else None)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    try:
        for world in elastic(model, optimizer):
            with world:
                while True:
                    optimizer.step()
                    report("step")
                    time.sleep(PACE_S)
    finally:
        report("saved")


def waits_for_a_busy_peer(**_: object) -> None:
    """Rank 0 waits at the place that BUSY names. The others keep their connections open."""
    steps, looks = 0, count_looks()

    def meet(here: str) -> None:
        if steps and here in os.environ["BUSY"]:
            report("busy", rank=dist.get_rank())
            if dist.get_rank():
                threading.Event().wait()
            try:
                dist.all_reduce(torch.ones(1))
            finally:
                if "slow save" in os.environ["BUSY"]:
                    save_slowly()

    def save_slowly() -> None:
        while looks.acquire(blocking=False):
            pass
        for _look in range(2):
            looks.acquire()

    class Sharded(torch.optim.SGD):
        def step(self) -> None:
            meet("step")

    model = torch.nn.Linear(1, 1)
    optimizer = Sharded(model.parameters())
    try:
        for world in elastic(model, optimizer):
            with world:
                while True:
                    optimizer.step()
                    steps += 1
                    meet("evaluation")
    finally:
        report("saved")


def saves_after_a_fault(**_: object) -> None:
    """After one step, rank 1 does what FAULT says. Rank 0 takes SAVE_S seconds to save."""
    model, progress = torch.nn.Linear(1, 1), dict[str, object]()
    optimizer, timeout = torch.optim.SGD(model.parameters()), timedelta(seconds=10)
    try:
        for world in elastic(model, optimizer, progress, timeout=timeout):
            with world:
                optimizer.step()
                dist.barrier()  # A rank that has yet to get the state would not save.
                if os.environ["FAULT"] == "keeps an object":
                    progress["odd"] = object()
                    raise dist.DistNetworkError("a link went down")
                if world.rank and os.environ["FAULT"] == "hangs":
                    threading.Event().wait()
                if world.rank and os.environ["FAULT"] == "holds the GIL":
                    ctypes.PyDLL(None).sleep(9999)
                if world.rank and os.environ["FAULT"] == "fails and lingers":
                    threading.Thread(target=threading.Event().wait).start()
                assert not world.rank, "it has run out of memory"
                dist.barrier()
    finally:
        if world.rank == 0:
            time.sleep(float(os.getenv("SAVE_S", "0")))  # Its length is what is tested.
            report("saved")
