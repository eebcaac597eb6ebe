"""A training script whose state after each step is the same, bit for bit, at every world size.

Its gradients are integers, so the order of a sum does not matter. Only the workers of the first
world start from the right weights. Any other can get them only from a peer or a checkpoint.
"""

import contextlib
import datetime
import hashlib
import itertools
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook

from rdzv import Client
from rdzv.torch import World, elastic, reconfigure_needed, reconfigure_store, rendezvous_reconfigure
from rdzv.torch.inprocess.patience import PROGRESS_STEPS
from tests.kit import roles
from tests.kit.processes import alive
from tests.kit.roles import EVENTS, report
from tests.kit.wait import TIMEOUT_S, until

SAMPLES, MICRO_BATCHES, LAYERS = 12, 2, 4
PACE_S = 0.02
"""A pause after each step leaves some CPU time for the processes that are starting."""


class Model(torch.nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.layers = torch.nn.ParameterList(20 * torch.randn(width) for _ in range(LAYERS))
        self.register_buffer("passes", torch.zeros(1))

    def forward(self, targets: torch.Tensor) -> torch.Tensor:
        self.passes += 1
        rounded = (w.detach().round() + (w - w.detach()) for w in self.layers)
        return sum((w - targets - k).square().sum() for k, w in enumerate(rounded))


class Training:
    def __init__(self, seed: int, device: str, width: int, fused: bool, mesh: Any = None) -> None:
        torch.manual_seed(seed)
        self.model = Model(width).to(device)
        if mesh is not None:
            from torch.distributed.fsdp import fully_shard

            fully_shard(self.model, mesh=mesh)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.05, fused=fused)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9999)
        self.scaler = torch.amp.GradScaler(device, init_scale=4.0, growth_interval=10**9)
        self.progress = {"step": 0}
        self.rest = (self.optimizer, self.scheduler, self.scaler, self.progress)
        self._index = torch.arange(width, device=device)

    def _targets(self) -> torch.Tensor:
        samples = torch.arange(SAMPLES, device=self._index.device)[:, None]
        return (self._index % 31 + (self._index * samples + self.progress["step"]) % 7).float()

    def step(self, model: Any, rank: int, size: int) -> None:
        for number, targets in enumerate(self._targets().chunk(MICRO_BATCHES), 1):
            local = number < MICRO_BATCHES and hasattr(model, "no_sync")
            with model.no_sync() if local else contextlib.nullcontext():
                self.scaler.scale(size * model(targets[rank::size])).backward()
        for weight in self.model.parameters():  # Dividing by the world size is not exact.
            weight.grad.round_().add_(0.0)  # The addition turns -0 into 0.
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
        self.scheduler.step()
        self.progress["step"] += 1

    def facts(self) -> dict[str, Any]:
        tensors = [*self.model.parameters(), *self.model.buffers()]
        for weight in self.model.parameters():
            tensors += self.optimizer.state.get(weight, {}).values()
        tensors = [t.full_tensor() if hasattr(t, "full_tensor") else t for t in tensors]
        digest = hashlib.sha256(f"{self.scheduler.get_last_lr()}{self.scaler.get_scale()}".encode())
        for tensor in tensors:
            digest.update(tensor.detach().cpu().numpy().tobytes())
        loss = (tensors[0].detach().round() - self._targets()).double().square().mean().item()
        return {"step": self.progress["step"], "loss": loss, "digest": digest.hexdigest()[:16]}


def reference(steps: int, device: str, width: int, fused: bool) -> None:
    """Train alone and undisturbed, without any code of rdzv."""
    training = Training(0, device, width, fused)
    for _ in range(steps + 1):
        report("step", **training.facts())
        training.step(training.model, 0, 1)


def usage(device: str) -> dict[str, int]:
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return {
        "memory_kib": pages * os.sysconf("SC_PAGE_SIZE") // 1024,
        "descriptors": len(os.listdir("/proc/self/fd")),
        "threads": len(os.listdir("/proc/self/task")),
        "gpu_kib": torch.cuda.memory_allocated() // 1024 if device == "cuda" else 0,
    }


def _die(*_: object, **__: object) -> None:
    os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


def _die_while_connecting(_: object, store: dist.Store, rank: int, size: int) -> None:
    """Publish gloo's address and die, so that the peers wait for a connection that never comes."""

    class Fatal(dist.Store):
        def set(self, key: str, value: bytes) -> None:
            store.set(key, value)
            _die()

    dist.init_process_group("gloo", store=Fatal(), rank=rank, world_size=size)


def _wait_at_a_barrier() -> None:
    with Client.from_env() as client:
        assert client.generation is not None
        client.generation.barrier("alone")


def _start_children() -> None:
    assert not os.environ["RDZV_AGENT_SOCKET"], "a nested job would take itself for this worker"
    for _ in range(20):
        child = multiprocessing.get_context("fork").Process(target=signal.pause)
        child.start()
        child.terminate()
        child.join()


def _stray(world: World, training: Training) -> None:
    """Change the weights between two steps, as if the other ranks had not got that far."""
    training.model.layers[0].detach().mul_(0.9)
    raise dist.DistNetworkError(f"a link of rank {world.rank} went down")


def _obey(world: World, training: Training) -> None:
    """Carry out the test's command for this node."""
    from rdzv.torch.inprocess import groups, packing

    path = Path(f"{os.environ[EVENTS]}.do")
    if os.environ["LOCAL_RANK"] != "0" or not path.exists():
        return
    action = path.read_text()
    path.unlink()
    report("obeyed", action=action)
    with contextlib.suppress(BaseException):
        while action == "raise-late":
            world.check()
            time.sleep(PACE_S)
    if action in ("raise", "raise-late"):
        raise ValueError("a bug in the script")
    if action == "break":
        raise dist.DistNetworkError("a link went down")
    actions: dict[str, Callable[[], object]] = {
        "exit": sys.exit,
        "keep-an-object": lambda: training.progress.update(odd=cast("int", object())),
        "stray": lambda: _stray(world, training),
        "start-children": _start_children,
        "barrier": _wait_at_a_barrier,
        "handle-sigterm": lambda: signal.signal(signal.SIGTERM, lambda *_: report("handled")),
        "hang": threading.Event().wait,
        "leave": lambda: world.leave("a preemption notice"),
        "die-at-store": lambda: setattr(groups, "open_store", _die),
        "die-at-init": lambda: setattr(dist, "init_process_group", _die),
        "die-at-connect": lambda: setattr(groups.Groups, "_init", _die_while_connecting),
        "die-at-transfer": lambda: setattr(packing, "_chunks", _die),
    }
    actions[action]()


def _train(world: World, training: Training, model: Any, device: str) -> None:
    folder = Path(os.environ[EVENTS]).parent
    place = {"rank": world.rank, "size": world.size, "fence": os.environ.get("RDZV_FENCE")}
    assert (os.environ["RANK"], os.environ["WORLD_SIZE"]) == (str(world.rank), str(world.size))
    facts = training.facts()
    world.check()
    report("world", **place, **facts, **usage(device), source=world.restored_from, why=world.reason)
    while training.progress["step"] < int((folder / "steps").read_text()):
        training.step(model, world.rank, world.size)
        facts = training.facts()
        if model is training.model:  # Its shards were gathered.
            world.check()
        report("step", **place, **facts)
        _obey(world, training)
        time.sleep(PACE_S)


def _seed() -> int:
    return os.getpid() if Path(os.environ[EVENTS]).with_name("begun").exists() else 0


def three_worlds(old_torch: bool) -> None:
    """Report how many groups are kept after each world."""
    from rdzv.torch.inprocess import groups as module

    module.FREEING_CAN_DEADLOCK = old_torch
    link: Any = SimpleNamespace(closed=True)
    groups = module.Groups(link, "gloo", torch.device("cpu"), timedelta(minutes=1))
    for _ in range(3):
        groups._init(dist.HashStore(), 0, 1)
        groups.close()
        groups.reap()
        report("kept", count=len(groups._retired))


def _remove_the_guard() -> None:
    from rdzv.torch.inprocess.gate import StepGate

    StepGate._is_open = lambda self: True  # type: ignore[method-assign]
    StepGate._set_flag = lambda self, value: None  # type: ignore[method-assign]


def main(device: str, width: int, fused: bool, style: str) -> None:
    """`style` is `ddp`, `kept-ddp`, `own-handler`, `unguarded`, `hsdp` or `fsdp`."""
    report("start")
    if style in ("hsdp", "fsdp"):
        _sharded(device, width, fused, style)
        return
    if style == "unguarded":
        _remove_the_guard()
    training = Training(_seed(), device, width, fused)
    model = training.model
    options = {"bucket_cap_mb": 4 * width / 2**20}
    if style == "kept-ddp":
        dist.init_process_group("nccl" if device == "cuda" else "gloo")
        model = DistributedDataParallel(model, **options)
    if style == "own-handler":
        signal.signal(signal.SIGTERM, lambda *_: world.leave("its own handler ran"))
    try:
        for world in elastic(model, *training.rest):
            with world:
                ddp = model if style == "kept-ddp" else DistributedDataParallel(model, **options)
                _train(world, training, ddp, device)
    finally:
        report("end", step=training.progress["step"])


def _sharded(device: str, width: int, fused: bool, style: str) -> None:
    from torch.distributed.device_mesh import init_device_mesh

    if device == "cuda":  # NCCL lets ranks share a GPU only if they seem to be on different hosts.
        os.environ["NCCL_HOSTID"] = str(os.getpid())
    local = int(os.environ["LOCAL_WORLD_SIZE"])

    def load() -> None:
        """The checkpoint is that of step 0."""
        training.model.load_state_dict(Training(0, device, width, fused, mesh).model.state_dict())

    for world in elastic(backend="nccl" if device == "cuda" else "gloo"):
        with world:
            shape = (world.size // local, local) if style == "hsdp" else (world.size,)
            mesh = init_device_mesh(device, shape, mesh_dim_names=("copy", "shard")[-len(shape) :])
            training = Training(os.getpid(), device, width, fused, mesh)
            world.restore(training.model, *training.rest, load=load)
            _train(world, training, training.model, device)


def reconfigured(**_: object) -> None:
    """Keep one process group for all worlds."""
    report("start")
    store = reconfigure_store()
    dist.init_process_group("gloo", store=store, rank=0, world_size=1, enable_reconfigure=True)
    group, step = dist.group.WORLD, torch.zeros((), dtype=torch.int64)
    while step < int(Path(os.environ[EVENTS]).with_name("steps").read_text()):
        try:
            if reconfigure_needed():
                raise dist.DistError("the world has ended")
            count, newest = torch.ones(()), step.clone()
            dist.all_reduce(count, group=group)
            dist.all_reduce(newest, dist.ReduceOp.MAX, group)
        except RuntimeError:
            dist._reconfigure(*rendezvous_reconfigure(dist._get_reconfigure_handle())).wait()
            continue
        step = newest + 1
        report("step", size=int(count), fence=os.environ["RDZV_FENCE"], step=int(step))
        time.sleep(PACE_S)


def ordinary(device: str, width: int, fused: bool, style: str) -> None:
    """The same training without `elastic`."""
    report("start")
    dist.init_process_group("gloo")
    training = Training(0, device, width, fused)
    ddp = DistributedDataParallel(training.model, bucket_cap_mb=4 * width / 2**20)
    while True:
        training.step(ddp, dist.get_rank(), dist.get_world_size())
        report("step", size=dist.get_world_size(), fence=os.environ["RDZV_FENCE"], step=0)


def stages(**_: object) -> None:
    """Each worker is a stage of a pipeline, with its own settings."""
    for world in elastic():
        with world:
            model = torch.nn.Linear(1, 1)
            optimizer, own = torch.optim.SGD(model.parameters(), world.rank), {"stage": world.rank}
            world.restore(model, optimizer, own, load=lambda: None, shard=world.rank)
            report("stage", rate=optimizer.param_groups[0]["lr"], **own)


def virtual_ranks(**options: Any) -> None:
    """Do what `--virtual-local-rank` does. Older versions of torchrun lack that flag."""
    os.environ["LOCAL_RANK"] = "0"
    stages(**options)


def batch_norm(**_: object) -> None:
    """Each rank sees other data, so its running statistics differ when the first world ends."""
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for number, world in enumerate(elastic(model, optimizer)):
        with world:
            state = [one.tolist() for one in model.state_dict().values()]
            report("world", number=number, source=world.restored_from, state=state)
            if number == 0:
                ddp = DistributedDataParallel(model)
                ddp(torch.randn(4, 2) + world.rank).square().sum().backward()
                optimizer.step()
                dist.barrier()
                raise dist.DistNetworkError("a link went down")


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


def stale_future(**_: object) -> None:
    failed: Future[None] = Future()
    failed.set_exception(dist.DistNetworkError("a checkpoint was cut off"))
    for world in elastic():
        with world:
            report("world")
            failed.result()


def impatient(**_: object) -> None:
    """Give up on a collective after a second. The worker of the second node never takes part."""
    for world in elastic(timeout=datetime.timedelta(seconds=1)):
        with world:
            if os.environ["RDZV_WORKER_NODE"] == "node-1":
                threading.Event().wait()
            dist.barrier()


def stateless(**_: object) -> None:
    """Train with objects that `elastic` does not know."""
    report("start")
    for world in elastic():
        with world:
            training = Training(0, "cpu", 8, False)
            _train(world, training, DistributedDataParallel(training.model), "cpu")


def cut_off(**options: Any) -> None:
    """Run the role in CUT_OFF on a node whose connections are dropped, or else refused."""
    from rdzv.torch.inprocess import groups

    def open_store(*_: object) -> None:
        if role is main:
            threading.Event().wait()
        raise dist.DistNetworkError("connection refused")

    role = globals()[os.environ["CUT_OFF"]]
    groups.open_store = open_store  # type: ignore[assignment]
    role(**options)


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
    try:
        for world in elastic(model, optimizer, load=lambda: stay("load")):
            with world:
                optimizer.step()
                if "handler" in place:
                    world.leave()
                stay("evaluation")
    finally:
        report("saved")


def saves_slowly(**_: object) -> None:
    """Be in a periodic save from before SIGTERM until the link has looked at it several times."""
    from rdzv.torch.inprocess import link

    looks, shut = threading.Semaphore(0), link.Link._shut

    def counted(self: link.Link, stay: link.Stay, reason: str) -> None:
        shut(self, stay, reason)
        if "worker got SIGTERM" in reason:
            looks.release()

    def save_checkpoint() -> None:
        report("busy")
        for _look in range(3):
            looks.acquire()

    link.Link._shut = counted  # type: ignore[method-assign]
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


def fails_to_save(**_: object) -> None:
    """Let rank 0 raise after the step in FAILS_AT. The last step is the third."""
    model, progress = torch.nn.Linear(1, 1), {"step": 0}
    optimizer = torch.optim.SGD(model.parameters())
    for world in elastic(model, optimizer, progress):
        with world:
            while progress["step"] < 3:
                dist.barrier()
                optimizer.step()
                progress["step"] += 1
                dist.barrier()
                if world.rank == 0 and progress["step"] == int(os.environ["FAILS_AT"]):
                    raise OSError("the disk is full")


def saves_too_early(**_: object) -> None:
    """Stop at the place in STOPS, before the checkpoint is loaded. SAVES may name a handler."""

    def stop(place: str) -> None:
        if place == os.environ["STOPS"]:
            report("stopped", pid=os.getpid())
            threading.Event().wait()

    def load() -> None:
        stop("in load")
        optimizer.step()  # So does torch's `get_state_dict`.
        stop("after a step in load")
        if "CHILD" in os.environ:
            child = multiprocessing.Process(target=time.sleep, args=(600,), daemon=True)
            child.start()
            report("child", pid=child.pid)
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
    signal.signal(signal.SIGUSR1, lambda *_: saves.append(model.bias.item()))
    for number, world in enumerate(elastic()):
        with world:
            model = torch.nn.Linear(1, 1)
            optimizer = torch.optim.SGD(model.parameters())
            torch.nn.init.constant_(model.bias, 0 if number else 7)
            if number:
                signal.raise_signal(signal.SIGUSR1)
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


def signals_its_loader(**_: object) -> None:
    """Signal a loader's process that was forked before the loop, as Ctrl-C does."""
    signal.signal(signal.SIGINT, lambda *_: report("saved"))
    loader = torch.utils.data.DataLoader(_Signalling(), num_workers=1, persistent_workers=True)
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
        _start_children()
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


def wraps_before_restoring(device: str, width: int, fused: bool, style: str) -> None:
    """Build the model once, but pass it to `world.restore` after DDP has broadcast its weights."""
    report("start")
    training = Training(_seed(), device, width, fused)
    for world in elastic():
        with world:
            ddp = DistributedDataParallel(training.model, bucket_cap_mb=4 * width / 2**20)
            world.restore(ddp, *training.rest, load=lambda: None)
            _train(world, training, ddp, device)


def behind_a_shell(**_: object) -> None:
    """Run the script as a child. SIGTERM ends this process at once, as it ends a shell."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    subprocess.run(roles.command(f"{__name__}:saves_at_the_end"), check=True)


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


def compiled(**_: object) -> None:
    """Report what compiled code takes for its place, from before the loop to the twelfth world."""
    graphs: Counter[str] = Counter()

    def compile_as(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def backend(graph: Any, _: object) -> Any:
            graphs[name] += 1
            return graph.forward

        return torch.compile(function, backend=backend, fullgraph=True)

    def add_up(one: torch.Tensor) -> torch.Tensor:
        dist.all_reduce(one)
        return one

    plain, total = compile_as("plain", lambda one: one + 1), compile_as("total", add_up)
    rank = compile_as("rank", lambda one: one * (dist.get_rank() if dist.is_initialized() else -1))
    size = compile_as("size", lambda one: one * dist.get_world_size())
    rank(torch.ones(()))
    for number, world in enumerate(elastic()):
        with world:
            seen = [int(one(torch.ones(()))) for one in (rank, size, total, plain)]
            world.check()
            report("world", seen=seen, graphs=graphs["plain"])
            while world.size > 1:
                world.check()
                time.sleep(PACE_S)
            if number < 11:
                optimizer = torch.optim.SGD([torch.ones(1)])
                for _step in range(PROGRESS_STEPS):
                    optimizer.step()
                raise dist.DistNetworkError("a link went down")


def own_rate(**_: object) -> None:
    """Set the rate in each step, from the variable RATE."""
    report("start")
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    for world in elastic(model, optimizer):
        with world:
            ddp = DistributedDataParallel(model)
            while True:
                optimizer.param_groups[0]["lr"] = float(os.environ["RATE"])
                ddp(torch.zeros(1)).sum().backward()
                optimizer.step()
                report("step", size=world.size, fence=os.environ["RDZV_FENCE"])
                time.sleep(PACE_S)


def other_format(**options: Any) -> None:
    """Act as a later version of rdzv."""
    vars(sys.modules["rdzv.torch.inprocess.state"])["EXCHANGE_FORMAT"] += 1
    main(**options)


def drifts(**_: object) -> None:
    """Make the mistake that the variable MISTAKE names, if any."""
    mistake = os.environ["MISTAKE"]
    torch.manual_seed(int(os.environ["RANK"]) if mistake == "early-seed" else 0)
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for world in elastic(model, optimizer):
        with world:
            trained = model if mistake == "no-ddp" else DistributedDataParallel(model)
            for step in itertools.count(1):
                optimizer.zero_grad()
                trained(torch.full((2,), world.rank + 1.0)).sum().backward()
                if mistake == "shared-noise":
                    model.bias.grad += torch.randn(2)
                optimizer.step()
                report("step", step=step, size=world.size, fence=os.environ["RDZV_FENCE"])
                time.sleep(PACE_S)


def new_scheduler(**_: object) -> None:
    """Create a scheduler in each of two worlds."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    for number, world in enumerate(elastic(model, optimizer)):
        with world:
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
            optimizer.step()
            scheduler.step()
            if number == 0:
                raise dist.DistNetworkError("a link went down")


def _report_size() -> None:
    report("child", size=os.environ["WORLD_SIZE"])


def forks_from_a_server(**_: object) -> None:
    """Start a child in each world, as a data loader does. End in a world of one."""
    for world in elastic():
        with world:
            child = multiprocessing.get_context("forkserver").Process(target=_report_size)
            child.start()
            child.join()
            while world.size > 1:
                world.check()
                time.sleep(PACE_S)


def without_with(**_: object) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    for _world in elastic(model, optimizer):
        optimizer.step()
        report("step")


def evaluates_without_gradients(**_: object) -> None:
    for number, world in enumerate(elastic()):
        with world:
            report("world", gradients=torch.is_grad_enabled())
            torch.set_grad_enabled(False)
            if number == 0:
                raise dist.DistNetworkError("a link went down")


def _saves_in_each_world(save: Callable[..., object]) -> None:
    """Report what each world's checkpoint holds. The test changes the world after that."""
    import torch.distributed.checkpoint as dcp

    for world in elastic():
        with world:
            folder = Path(os.environ[EVENTS]).with_name(f"saved-{os.environ['RDZV_FENCE']}")
            save({name: torch.ones(1) for name in "abcd"}, checkpoint_id=folder)
            read = {name: torch.zeros(1) for name in "abcd"}
            dcp.load(read, checkpoint_id=folder)
            report("saved", size=world.size, total=int(sum(read.values())))
            while True:
                world.check()
                time.sleep(PACE_S)


def caches_plans(**_: object) -> None:
    from torch.distributed.checkpoint import DefaultSavePlanner, save

    _saves_in_each_world(partial(save, planner=DefaultSavePlanner(enable_plan_caching=True)))


def _save_in_a_process(*arguments: Any, **options: Any) -> None:
    from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType, async_save

    future: Any = async_save(
        *arguments, async_checkpointer_type=AsyncCheckpointerType.PROCESS, **options
    )
    report("saving")
    future.result()


def saves_in_a_process(**_: object) -> None:
    _saves_in_each_world(_save_in_a_process)


def keeps_a_group(**_: object) -> None:
    """Use one group in each world, far enough apart to reset the count of failures."""
    group = None
    for world in elastic():
        with world:
            group = group or dist.new_group()
            optimizer = torch.optim.SGD([torch.ones(1)])
            for _step in range(PROGRESS_STEPS):
                optimizer.step()
            report("world")
            while True:
                dist.barrier(group)
                time.sleep(PACE_S)


class _Tables(torch.nn.Linear):
    """The forward pass fills and grows tables. An attribute or a buffer notes their sizes."""

    def __init__(self) -> None:
        super().__init__(1, 1)
        self.length = 1
        self.register_buffer("filled", None, persistent=False)
        self.register_buffer("grown", torch.zeros(1), persistent=False)
        self.register_buffer("shared", torch.tensor(float(os.getpid())), persistent=False)
        self.register_buffer("fixed", torch.zeros(8), persistent=False)
        self.register_buffer("counted", torch.zeros(0), persistent=False)
        self.register_buffer("count", torch.tensor(0), persistent=False)

    def forward(self, one: torch.Tensor) -> torch.Tensor:
        if self.length < len(one):
            self.length = len(one)
            self.filled, self.grown = torch.ones(len(one)), torch.arange(float(len(one)))
            self.fixed[: len(one)] = 1
        if self.count < len(one):
            self.counted = torch.ones(len(one))
            self.count.fill_(len(one))
        assert self.fixed.sum() == self.counted.sum() == len(one), "a table is not this rank's"
        return super().forward(one) * self.filled * self.grown


def fills_tables(style: str, **_: object) -> None:
    model = _Tables()
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    before = None
    if style == "before":
        dist.init_process_group("gloo")
        before = DistributedDataParallel(model)
    for world in elastic(before or model, optimizer):
        with world:
            ddp = before or DistributedDataParallel(torch.nn.Sequential(model))
            while True:
                ddp(torch.ones(4, 1)).sum().backward()
                optimizer.step()
                seen = [int(one.sum()) for one in (model.filled, model.grown, model.shared)]
                report("step", fence=os.environ["RDZV_FENCE"], size=world.size, seen=seen)
                time.sleep(PACE_S)


def only_reports(**_: object) -> None:
    for world in elastic():
        with world:
            report("world")


def outgrows_tables(**_: object) -> None:
    """Three ranks have equal tables. Two have tables of different lengths."""
    model = torch.nn.Linear(1, 1)
    model.register_buffer("table", None, persistent=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    for world in elastic(model, optimizer):
        with world:
            ddp = DistributedDataParallel(model)
            length = 4 if world.size == 3 else 5 + world.rank
            while True:
                model.table = torch.full([length], length)
                ddp(torch.ones(1)).backward()
                assert model.table.tolist() == [length] * length
                optimizer.step()
                report("step", fence=os.environ["RDZV_FENCE"], size=world.size)
                time.sleep(PACE_S)


class _Stretches(torch.nn.Linear):
    """Like dynamic RoPE, it replaces a table with one of the same shape, and notes that."""

    def __init__(self) -> None:
        super().__init__(1, 1)
        self.length = 1
        self.register_buffer("table", torch.ones(1), persistent=False)
        random = torch.nn.Parameter(torch.tensor(float(os.getpid())), requires_grad=False)
        self.register_buffer("random", random, persistent=False)

    def forward(self, one: torch.Tensor) -> torch.Tensor:
        if self.length != len(one):
            self.length, self.table = len(one), torch.full([1], float(len(one)))
        return super().forward(one)


def stretches_a_table(style: str, **_: object) -> None:
    """The batch is long only while a rank is alone."""
    model = _Stretches()
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    wrap = partial(DistributedDataParallel, model, broadcast_buffers="local" not in style)
    before = None
    if "before" in style:
        dist.init_process_group("gloo")
        before = wrap()
    for world in elastic(before or model, optimizer):
        with world:
            model.to(kind := torch.float64 if "double" in style else torch.float32)
            ddp = before or wrap()
            while True:
                ddp(torch.ones(4 if world.size == 1 else 1, 1, dtype=kind)).sum().backward()
                optimizer.step()
                seen = {name: int(one) for name, one in model.named_buffers()}
                report("step", fence=os.environ["RDZV_FENCE"], size=world.size, **seen)
                time.sleep(PACE_S)


class _Sliced(torch.nn.Module):
    """A slice makes a new module, so the compiler looks at the hooks for new modules."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList([torch.nn.Linear(1, 1)])
        self.register_buffer("table", torch.ones(1), persistent=False)

    def forward(self, one: torch.Tensor) -> torch.Tensor:
        for layer in self.layers[:1]:
            one = layer(one)
        return one * self.table


def compiles_with_a_table(**_: object) -> None:
    model = _Sliced()
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    compiled = torch.compile(model, backend="eager")
    for world in elastic(model, optimizer):
        with world:
            ddp = DistributedDataParallel(compiled)
            while True:
                ddp(torch.ones(1)).sum().backward()
                optimizer.step()
                graphs = torch._dynamo.utils.counters["stats"]["unique_graphs"]
                report("step", fence=os.environ["RDZV_FENCE"], size=world.size, graphs=graphs)
                time.sleep(PACE_S)


def saves_in_a_process_at_the_end(**_: object) -> None:
    try:
        saves_in_a_process()
    finally:
        folder = Path(os.environ[EVENTS]).with_name("saved-last")
        _save_in_a_process({"a": torch.ones(1)}, checkpoint_id=folder)


def uploads_at_the_end(**options: Any) -> None:
    """The upload lasts until a file appears, which it may do only after torchrun's signal."""
    if os.environ["BEFORE"] == "asyncio":  # It does this when a loop with a signal handler closes.
        register_optimizer_step_post_hook(lambda *_: signal.set_wakeup_fd(-1))
    try:
        main(**options)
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
