"""Creates each world's process group, and frees a worker that is stuck in an old one."""

import atexit
import contextlib
import ctypes
import inspect
import os
import re
import socket
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from rdzv.errors import BarrierBroken, GenerationEnded, IdFailed, MinterLost
from rdzv.exits import causes
from rdzv.torch.inprocess.channel import Did
from rdzv.torch.inprocess.patches.checkpoints import kill_helper, pin_checkpoints
from rdzv.torch.inprocess.patches.threads import ABANDON_S, abandon
from rdzv.torch.inprocess.patches.wrapping import watch_messages, watch_waits
from rdzv.torch.inprocess.worker.gap import COLLECTIVES, Gap, refusal, refuse_saves
from rdzv.torch.inprocess.worker.link import Link
from rdzv.torch.inprocess.worker.sleep import Sleep
from rdzv.torch.inprocess.worker.stay import Stay, WorldEnded
from rdzv.torch.inprocess.worker.subgroups import Subgroups
from rdzv.torch.inprocess.worker.tally import break_if_ahead, report_if_doubted
from rdzv.torch.port import LOOPBACK
from rdzv.torch.store_sockets import CONNECT_S, OPEN_TIMEOUT, await_listener, shut_down

NCCL_SETTINGS = {
    # Otherwise torch aborts on its own, before the other gates are shut, and ends the process.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    # After an error, the watchdog would sleep for a minute to let a debug dump finish.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_PROPAGATE_ERROR": "0",
}

GLOO_LAZY = "TORCH_GLOO_LAZY_INIT"
"""With it, an init would not show that all ranks are there. A later collective would then wait for
a connection, where nothing can interrupt it.
"""

WATCH_S = 0.05
"""How often to look for NCCL errors. torch's watchdog notes them every 0.1 s but raises nothing."""

REAPER = "rdzv-reaper"

REAP_S = 3.0
"""An exit waits this long until old groups are freed. That takes 10 ms, unless one of them waits
for a collective's timeout.
"""

ELASTIC_RANKS = "rdzv/elastic_ranks"

RESTORES = "rdzv/restores"
"""The job hands over an optimizer. Otherwise a newcomer would learn that only in `world.restore`,
and count as a rank that needs no state while it builds its model.
"""

TRAINS = "rdzv/trains"
"""The job hands nothing over, but has an optimizer. A newcomer without data would never see it."""

_GLOO_SOURCE = re.compile(r"/gloo/[\w/.-]+\.(?:cc|cpp|cu|h):\d+\] ?")
"""gloo names a line of its source. A path of the script may have a folder of that name too."""

_GLOO = re.compile(f"{_GLOO_SOURCE.pattern}|pair closure|failed to pass monitoredBarrier")
_PEER_IS_GONE = GenerationEnded | BarrierBroken | MinterLost | IdFailed


def is_collective_error(error: BaseException | None, *, wrapped: bool = True) -> bool:
    """Return True if an exception, or its cause, comes from the communication between ranks."""
    seen: dict[int, bool] = {}

    def is_one(one: BaseException) -> bool:
        # gloo raises plain RuntimeErrors. Most name its source file.
        from_gloo = isinstance(one, RuntimeError) and _GLOO.search(str(one))
        if from_gloo or isinstance(one, dist.DistError | WorldEnded | _PEER_IS_GONE):
            return True
        if isinstance(one, BaseExceptionGroup) and id(one) not in seen:
            seen[id(one)] = False  # A part that was raised from its group leads back here.
            seen[id(one)] = all(map(has_one, one.exceptions))
        return seen.get(id(one), False)

    def has_one(one: BaseException) -> bool:
        return any(map(is_one, causes(one, only_related=True) if wrapped else [one]))

    return error is not None and has_one(error)


def describe(error: BaseException) -> str:
    """Return the gist. gloo puts a source path before it, and general advice behind it."""
    if isinstance(error, BaseExceptionGroup):  # Its own text only counts the others.
        return describe(error.exceptions[0])
    text = str(error).partition("\n")[0].partition(". This is typically")[0]
    if _GLOO_SOURCE.search(text):
        return _GLOO_SOURCE.split(text)[-1]
    return f"{type(error).__name__}: {text}".removesuffix(": ")


def cut_connections(store_port: int = 0) -> None:
    """Shut down gloo's connections, and those to a store. Neither has an abort.

    gloo sets timeouts on sockets that never block. That has no effect, and tells them apart from
    the script's own connections.
    """
    shut_down(
        socket.SHUT_RD,  # gloo handles a failed read better.
        lambda sock: sock.getpeername()[1] == store_port or _is_gloos(sock),
    )


def open_files() -> set[str]:
    """Name the open files of this process. Unlike a descriptor, a socket's name is not reused."""
    names = set()
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            names.add(os.readlink(f"/proc/self/fd/{descriptor}"))
    return names


def cut_nccl_init(before: set[str]) -> None:
    """Make an init fail that polls for a dead peer. It has no abort, and would keep a core busy.

    Unlike Python and most libraries, NCCL lets child processes inherit its sockets.
    """
    shut_down(
        socket.SHUT_RDWR,
        lambda sock: (
            sock.get_inheritable() and os.readlink(f"/proc/self/fd/{sock.fileno()}") not in before
        ),
    )


def _is_gloos(sock: socket.socket) -> bool:
    receive = sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, 16)
    send = sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, 16)
    return any(receive) and receive == send and not os.get_blocking(sock.fileno())


@contextlib.contextmanager
def default_timeout(timeout: timedelta) -> Iterator[None]:
    """Set the timeout of new groups, such as a mesh's. They do not take the default group's."""
    names = "default_pg_timeout", "default_pg_nccl_timeout"
    before = {name: getattr(c10d, name) for name in names}
    vars(c10d).update(dict.fromkeys(names, timeout))
    try:
        yield
    finally:
        vars(c10d).update(before)


def open_store(stay: Stay, timeout: timedelta) -> dist.Store:
    """Open the store of a world whose ranks are all running."""
    env = stay.environment or os.environ
    host, port = env["MASTER_ADDR"], int(env["MASTER_PORT"])
    is_on_rank_0 = env.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
    if is_on_rank_0 and env.get("GROUP_RANK") == "0":
        host = LOOPBACK  # The node may have lost that address, or its name server.
    serves = is_on_rank_0 and env["RANK"] == "0"
    if not serves:
        await_listener(host, port, timeout, lambda: stay.over)
    if stay.over:  # After a restart of the server, a later world's store may have this port.
        raise dist.DistNetworkError(f"the world has ended: {stay.over}")
    store = dist.TCPStore(
        host, port, None, serves, OPEN_TIMEOUT, wait_for_workers=False, multi_tenant=True
    )
    store.set_timeout(timeout)
    return store


def destroy_group_at_exit() -> None:
    """An exit handler of the script may still save with all ranks, so this must come after it.

    The last handler to be registered runs first. The one of `weakref` is as old as `import torch`.
    """
    weakref.finalize(dist, _destroy_group)


def _destroy_group() -> None:
    if dist.is_initialized():
        if dist.get_world_size() > 1:
            refuse_saves()
        dist.destroy_process_group()


class CollectiveMark:
    """Shows whether any group has launched a collective since `set`, even after an abort."""

    def __init__(self) -> None:
        self._counts: dict[dist.ProcessGroup, int] = {}

    def set(self) -> None:
        groups = list(c10d._world.pg_map)
        self._counts = {group: group._get_sequence_number_for_group() for group in groups}

    def passed(self) -> bool:
        return any(one._get_sequence_number_for_group() != n for one, n in self._counts.items())


class Groups:
    """The process groups of one worker. `device` is a GPU if they use NCCL."""

    def __init__(self, link: Link, backend: str, device: torch.device, timeout: timedelta) -> None:
        self._link, self._backend, self._device, self._timeout = link, backend, device, timeout
        self._nccl = device.type == "cuda"
        self._aborting = threading.Lock()
        self._opening = self._replaces_groups = False
        self._trainer = threading.get_ident()
        self._retired: list[dist.ProcessGroup] = []
        atexit.register(_keep_forever, self._retired)
        self._earlier = 0
        """This many of the retired groups, at the front, belong to earlier worlds."""
        atexit.register(_await_reapers)
        self._refused: dict[str, object] = {}
        """The collectives of `ProcessGroup` that are replaced until the old world is closed."""
        self._first_store: dist.Store | None = None
        self.gap, self.subgroups = Gap(), Subgroups()
        self._watcher = threading.Thread(target=self._watch, name="rdzv-watch", daemon=True)
        self._watcher.start()

    def take_over(self, rehearse: Callable[[], None]) -> None:
        """Replace the script's own group, and pay the costs of a first use while nobody waits."""
        self._replaces_groups = True  # A reconfigurable group is never closed, so it is never shut.
        if self._nccl:
            os.environ.update(NCCL_SETTINGS)
        else:
            watch_waits()
            watch_messages()
        os.environ.pop(GLOO_LAZY, None)
        if dist.is_initialized():
            self._touch()
            self._first_store = dist.PrefixStore("rdzv", c10d._get_default_store())
            dist.destroy_process_group()
        self._init(dist.HashStore(), 0, 1)
        rehearse()
        dist.destroy_process_group()

    def open(self, stay: Stay) -> bool:
        """Create the default group. Return False if some of its ranks run an ordinary script.

        Neither gloo nor NCCL can be interrupted while it waits for a peer to connect. So the work
        is done in a thread, which is left behind if that peer has died.
        """
        link = self._link
        outcome: list[bool | Exception] = []

        def work() -> None:
            try:
                outcome.append(self._connect(stay))
            except Exception as error:  # noqa: BLE001 (the main thread raises it)
                outcome.append(error)
            with link.changed:
                link.changed.notify_all()

        thread = threading.Thread(target=work, name="rdzv-init", daemon=True)
        self._opening, before = True, open_files() if self._nccl else set()
        thread.start()
        with link.changed:
            link.changed.wait_for(lambda: outcome or stay.over)
        if not outcome:
            link.pause()
            cut_connections(int(os.environ["MASTER_PORT"]))
            thread.join(ABANDON_S)
            with link.changed:
                abandon(thread)
            if self._nccl and thread.is_alive():
                cut_nccl_init(before)
                thread.join(ABANDON_S)
            raise WorldEnded(stay.over)
        self._opening = False
        if isinstance(outcome[0], Exception):
            raise outcome[0]
        return outcome[0]

    def close(self) -> None:
        """Give up all groups without waiting for any peer. A newer world must have formed."""
        with self._aborting:
            self._allow_collectives()
            self._abort()
            if self._nccl:
                torch.cuda.synchronize(self._device)
            elif dist.is_initialized():
                self.gap.begin()
                dist.destroy_process_group()
        c10d._world.group_count = 0  # A failed init has counted, and all ranks need the same name.

    def prepare_cleanup(self) -> None:
        """Call this once no further world will come."""
        self.gap.end_for_good(lambda: self._init(dist.HashStore(), 0, 1))

    def reap(self) -> None:
        """Free the old groups that nothing else refers to. A destructor may block for long."""
        old = self._retired
        unused = [old.pop(i) for i in reversed(range(len(old))) if sys.getrefcount(old[i]) <= 2]
        threading.Thread(target=unused.clear, name=REAPER, daemon=True).start()
        self._earlier = len(old)

    def is_from_old_group(self, error: BaseException | None) -> bool:
        """Return True if torch raised this error, or its cause, on an earlier world's group."""
        old = set(map(id, self._retired[: self._earlier]))
        for one in causes(error):
            for frame, _ in traceback.walk_tb(one.__traceback__):
                file = frame.f_code.co_filename
                if "/concurrent/futures/" in file:  # That thread may have begun in an old world.
                    break
                if "/torch/distributed/" in file and not old.isdisjoint(
                    map(id, frame.f_locals.values())
                ):
                    return True
        return False

    def never_abort(self) -> None:
        """Keep the groups' destructors from running, because they abort NCCL."""
        _keep_forever(list(c10d._world.pg_map))

    def join(self) -> None:
        """Wait for the watcher, which ends with the link."""
        self._watcher.join(CONNECT_S)
        self._allow_collectives()  # A `finally` block may need them to save.

    def _connect(self, stay: Stay) -> bool:
        if self._nccl:
            torch.cuda.set_device(self._device)
        rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        store, self._first_store = self._first_store, None
        if stay.environment:
            store = open_store(stay, self._timeout)
            if self._link.counts_steps:
                store.set(RESTORES, "")
            elif self._link.has_own_steps:
                store.set(TRAINS, "")
            self._init(store, rank, size)
        else:
            # The other ranks may be in a plain init_process_group, so do exactly what that does.
            if store is None:
                store = next(dist.rendezvous("env://", timeout=self._timeout))[0]
                store = dist.PrefixStore("default_pg", store)
            store.add(ELASTIC_RANKS, 1)
            self._init(store, rank, size)
            if self._nccl:
                backend = dist.group.WORLD._get_backend(self._device)
                backend.eager_connect_single_device(self._device)
            if store.add(ELASTIC_RANKS, 0) < size:
                return False
        if self._nccl:
            self._touch()
        if stay.environment and not self._link.counts_steps:
            self._link.counts_steps = store.check([RESTORES])
            stay.joins_training = not self._link.has_own_steps and store.check([TRAINS])
        return True

    def _init(self, store: dist.Store, rank: int, size: int) -> None:
        _forget_rank_of_tracebacks()
        dist.init_process_group(
            self._backend, store=store, rank=rank, world_size=size, timeout=self._timeout
        )

    def _touch(self) -> None:
        """Meet all ranks. NCCL connects in its first collective."""
        dist.all_reduce(torch.zeros(1, device=self._device))

    def _abort(self, store_port: int = 0) -> None:
        self._retired += [one for one in list(c10d._world.pg_map) if one not in self._retired]
        if dist.is_initialized():
            pin_checkpoints(dist.group.WORLD)
            self.gap.note_abort()
        cut_connections(store_port)
        self.subgroups.abort()
        kill_helper()
        if self._nccl and dist.is_initialized():
            groups = list(c10d._world.pg_map)
            if len(groups) > 1:  # An abort waits for its kernels, which may wait for another group.
                with ThreadPoolExecutor(len(groups), "rdzv-abort") as threads:
                    list(threads.map(dist.ProcessGroup.abort, groups))
            self.gap.begin()
            c10d._abort_process_group()

    def _refuse_collectives(self, reason: str) -> None:
        """A world of one has no connection to cut. Without a step, nothing else would end it."""
        if os.environ["WORLD_SIZE"] == "1":
            for name in COLLECTIVES:
                self._refused.setdefault(name, vars(dist.ProcessGroup)[name])
                setattr(dist.ProcessGroup, name, refusal(reason))

    def _allow_collectives(self) -> None:
        while self._refused:
            setattr(dist.ProcessGroup, *self._refused.popitem())

    def _watch(self) -> None:
        link = self._link
        if self._nccl:
            torch.cuda.set_device(self._device)
        interrupted, sleep = None, Sleep(self._trainer)
        while not link.closed:
            with self._aborting:
                with link.changed:
                    stay, busy = link.stay, not (link.paused or self._opening)
                if busy and stay.number >= 0 and (stay is not link.newest or link.gives_up_world):
                    # Cutting the store makes torch print a long trace, so that is the second try.
                    self._abort(int(os.environ["MASTER_PORT"]) if stay is interrupted else 0)
                    interrupted = stay
                    if self._replaces_groups and not (link.counts_steps or stay.own_steps):
                        self._refuse_collectives(stay.over)
                    if not self._nccl and sleep.is_stuck(time.monotonic()):
                        link.tell(Did.GIVE_UP, "gloo does not return from a broken collective")
                elif busy and self._nccl and not stay.over and (error := self._nccl_error()):
                    link.break_world(error, stay)
                elif busy and stay.early_peers and self._trusts_tally(sleep):
                    break_if_ahead(link, stay, "nccl" if self._nccl else "")
                report_if_doubted(link, stay)
            with link.changed:
                link.changed.wait(WATCH_S)

    def _trusts_tally(self, sleep: Sleep) -> bool:
        """gloo also counts messages between two ranks, and the collectives of background saves."""
        if self._nccl:
            return True
        has_only_collectives = self._replaces_groups and not watch_messages().is_set()
        return has_only_collectives and sleep.is_waiting(time.monotonic())

    def _nccl_error(self) -> str:
        for group in list(c10d._world.pg_map):
            with contextlib.suppress(RuntimeError, AttributeError):  # It is a gloo group.
                error = group._get_backend(self._device).get_error()
                if error.name != "SUCCESS":
                    return f"NCCL reports {error.name} in group {group.group_desc}"
        return ""


def _forget_rank_of_tracebacks() -> None:
    """Each `init_process_group`, also the script's own, wraps the hook to print its rank."""
    while inspect.isfunction(sys.excepthook) and sys.excepthook.__globals__ is vars(c10d):
        wrapped = inspect.getclosurevars(sys.excepthook).nonlocals.get("old_hook")
        sys.excepthook = wrapped or sys.__excepthook__


def _await_reapers() -> None:
    """A thread that returns from torch's C++ code while Python shuts down aborts the process."""
    deadline = time.monotonic() + REAP_S
    for thread in threading.enumerate():
        if thread.name == REAPER and thread.is_alive():
            thread.join(deadline - time.monotonic())


def _keep_forever(groups: list[dist.ProcessGroup]) -> None:
    for group in groups:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))
