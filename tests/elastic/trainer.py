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
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from rdzv import Client
from rdzv.torch import World, elastic, reconfigure_needed, reconfigure_store, rendezvous_reconfigure
from rdzv.torch.inprocess.patience import PROGRESS_STEPS
from tests.kit.roles import EVENTS, report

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


def start_children() -> None:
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
    from rdzv.torch.inprocess.state import packing
    from rdzv.torch.inprocess.worker import groups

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
        "start-children": start_children,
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


def three_worlds() -> None:
    """Report how many groups are kept after each world."""
    from rdzv.torch.inprocess.worker import groups as module

    link: Any = SimpleNamespace(closed=True)
    groups = module.Groups(link, "gloo", torch.device("cpu"), timedelta(minutes=1))
    for _ in range(3):
        groups._init(dist.HashStore(), 0, 1)
        groups.close()
        groups.reap()
        report("kept", count=len(groups._retired))


def _remove_the_guard() -> None:
    from rdzv.torch.inprocess.worker.gate import StepGate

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
    torch.manual_seed(0)  # Two first nodes beside a newcomer would rightly get a warning.
    model = training.model
    options = {"bucket_cap_mb": 4 * width / 2**20}
    if style == "kept-ddp":
        dist.init_process_group("nccl" if device == "cuda" else "gloo")
        model = DistributedDataParallel(model, **options)
    if style == "own-handler":
        signal.signal(signal.SIGTERM, lambda *_: world.leave("its own handler ran"))
    seconds = os.environ.get("COLLECTIVE_TIMEOUT")
    timeout = datetime.timedelta(seconds=float(seconds)) if seconds else None
    try:
        for world in elastic(model, *training.rest, timeout=timeout):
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
    from rdzv.torch.inprocess.worker import groups

    def open_store(*_: object) -> None:
        if role is main:
            threading.Event().wait()
        raise dist.DistNetworkError("connection refused")

    role = globals()[os.environ["CUT_OFF"]]
    groups.open_store = open_store  # type: ignore[assignment]
    role(**options)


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


def fails_once_without_state(**_: object) -> None:
    """Fail after the last checkpoint, so that the next start makes no step."""
    checkpoint = Path(os.environ[EVENTS]).with_name("checkpoint")
    for world in elastic():
        with world:
            if not checkpoint.exists():
                torch.optim.SGD([torch.ones(1)]).step()
                checkpoint.touch()
                raise OSError("the evaluation has failed")


def wraps_before_restoring(device: str, width: int, fused: bool, style: str) -> None:
    """Build the model once, but pass it to `world.restore` after DDP has broadcast its weights."""
    report("start")
    training = Training(_seed(), device, width, fused)
    for world in elastic():
        with world:
            ddp = DistributedDataParallel(training.model, bucket_cap_mb=4 * width / 2**20)
            world.restore(ddp, *training.rest, load=lambda: None)
            _train(world, training, ddp, device)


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
    vars(sys.modules["rdzv.torch.inprocess.worker.exchange"])["EXCHANGE_FORMAT"] += 1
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


def only_reports(**_: object) -> None:
    for world in elastic():
        with world:
            report("world")


def saves_in_a_process_at_the_end(**_: object) -> None:
    try:
        saves_in_a_process()
    finally:
        folder = Path(os.environ[EVENTS]).with_name("saved-last")
        _save_in_a_process({"a": torch.ones(1)}, checkpoint_id=folder)
