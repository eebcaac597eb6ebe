"""The agent's connections to its elastic workers, and what each has said in the current world."""

import contextlib
import logging
import math
import os
import secrets
import selectors
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from rdzv.engine import forks
from rdzv.engine.background import WriteLine, log
from rdzv.torch.inprocess.channel import (
    SHOW_STACKS,
    VARIABLE,
    Attachment,
    Channel,
    Did,
    Do,
    Order,
    Update,
    new_socket,
    own_peer,
)
from rdzv.torch.inprocess.patience import SECOND_SIGNAL_S
from rdzv.torch.launch import SHUTDOWN_S
from rdzv.torch.workers import signal_group, started_with

LASTING = {
    Did.LEAVE, Did.SIGTERM, Did.SET_HANDLER, Did.FAIL, Did.EXIT, Did.DETACH, Did.GIVE_UP,
    Did.PROGRESS, Did.OWN_STEP,
}  # fmt: skip
"""These updates are about the process, so they count in any world."""

OUTLAST_POLL_S = 0.005
"""Each restart may wait once, because the thread that polls has yet to see the workers' exit."""

STACKS_S = 0.2
"""A worker needs only to be scheduled once to print its stacks."""

POLL_S_MAX = 86_400.0
"""`poll` cannot wait for more than 24 days. Its callers ask again."""

BACKLOG = 128
"""Python's default. The kernel holds one more."""

STUCK_CHILDREN_MAX = 32
"""A stranger can keep each child of `_hang_up` from exiting, until the user has no process left.
Otherwise a child is gone within milliseconds, and this many never pile up.
"""

REFUSED_TRIES_MAX = 3
"""A shell may start a second elastic program by mistake, and go on. One in a loop never ends."""

_REAPER = "rdzv-hang-up"


def _hang_up(strangers: list[socket.socket]) -> None:
    """A stranger can send a lingering socket along. Whoever closes that last waits for as long as
    the stranger likes, unless it is exiting. So a child holds the connections, and is killed.
    """
    command, held = [sys.executable, "-ISc", "input()"], [one.fileno() for one in strangers]
    child = None
    with contextlib.suppress(OSError):
        child = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=held)
    for sock in strangers:
        sock.close()
    if child is not None:
        child.kill()
        # Thousands of other sockets can hold up even its exit, and that must not stop the agent.
        with contextlib.suppress(RuntimeError):
            threading.Thread(target=child.communicate, name=_REAPER, daemon=True).start()


@dataclass
class LocalWorker:
    """One attached worker process."""

    channel: Channel[Update]
    pid: int
    place: Attachment
    local_rank: int = 0
    said: dict[Did, Update] = field(default_factory=dict)
    shard: str = ""
    """The text of its last RESTORE."""
    is_proven: bool = False
    """It has got past its first steps, so its arguments and its data work."""
    has_verdict: bool = False
    """It has been told whether its cleanup may follow its EXIT."""
    gone: bool = False

    def __str__(self) -> str:
        return f"local worker {self.local_rank} (pid {self.pid})"

    def signal(self, number: int) -> None:
        """An open socket shows that the process id is still this worker's."""
        if not self.gone:
            with contextlib.suppress(OSError):
                os.kill(self.pid, number)


class Pool:
    """Listens for one group of workers. Other threads may call `wake`, `kill` and `outlast`."""

    def __init__(self, shutdown_s: float = SHUTDOWN_S, write: WriteLine = log.log) -> None:
        self.shutdown_s, self._write = shutdown_s, write
        self.address = f"rdzv-{secrets.token_hex(16)}"
        self.workers: list[LocalWorker] = []
        self.world = 0
        self.completed_at = math.inf
        """When the first worker completed the loop in this world."""
        self._release: Order | None = None
        self._refused = 0
        self._closed = self._asked_for_step = False
        self._listener = new_socket()
        self._listener.bind(f"\0{self.address}")
        self._listener.listen(BACKLOG)
        self._listener.setblocking(False)
        self._wake_out, self._wake_in = socket.socketpair()
        self._wake_in.setblocking(False)
        self._selector = selectors.PollSelector()
        for sock in (self._listener, self._wake_out):
            forks.close_in_child(sock)
            self._selector.register(sock, selectors.EVENT_READ)

    @property
    def complete(self) -> bool:
        return bool(self.workers) and len(self.workers) == self.workers[0].place.local_size

    @property
    def is_retried(self) -> bool:
        """True if a shell keeps starting its elastic script again."""
        return 0 < REFUSED_TRIES_MAX * len(self.workers) <= self._refused

    @property
    def has_stepped(self) -> bool:
        return bool(self.first(Did.PROGRESS, Did.OWN_STEP))

    @property
    def is_proven(self) -> bool:
        """True if a failure is no longer likely to come from the way this node was started."""
        has_completed = self.has_stepped and self.first(Did.COMPLETE) is not None
        return has_completed or any(worker.is_proven for worker in self.workers)

    def first(self, *kinds: Did) -> tuple[LocalWorker, Update] | None:
        """Return a worker that has sent one of these updates."""
        found = ((w, w.said[kind]) for kind in kinds for w in self.workers if kind in w.said)
        return next(found, None)

    def silent(self, *kinds: Did) -> LocalWorker | None:
        """Return a worker that has sent none of these updates."""
        return next((w for w in self.workers if w.said.keys().isdisjoint(kinds)), None)

    def order(self, what: Do, text: str = "", steps: int = 0, *, leaves: bool = False) -> None:
        self.tell_all(Order(what, self.world, text, steps, leaves=leaves))

    def tell_all(self, order: Order) -> None:
        for worker in self.workers:
            worker.channel.send(order)

    def answer_exits(self, may_save: Callable[[], bool]) -> None:
        """A worker that has left the loop on purpose waits for this before its cleanup."""
        due = [one for one in self.workers if Did.EXIT in one.said and not one.has_verdict]
        if due:
            verdict = Order(Do.CLEAN_UP if may_save() else Do.STAND_BY, self.world)
            for worker in due:
                worker.has_verdict = True
                worker.channel.send(verdict)

    def ask_for_step(self) -> None:
        """Make `awaits_step` true until a worker begins one. Some scripts never do."""
        self._asked_for_step = self.has_stepped
        for worker in self.workers if self._asked_for_step else ():
            worker.said.pop(Did.STEP, None)
            worker.channel.send(Order(Do.REPORT_STEP, self.world))

    @property
    def awaits_step(self) -> bool:
        return self._asked_for_step and not self.first(Did.STEP)

    def release(self, *, in_touch: bool) -> None:
        """Tell the workers that no further world will come, also those that attach later."""
        self._release = Order(
            Do.RELEASE,
            self.world,
            shutdown_s=self.shutdown_s,
            in_touch=in_touch,
            has_lost_worker=any(worker.gone for worker in self.workers),
        )
        self.tell_all(self._release)

    def next_world(self) -> None:
        self.world += 1
        self.completed_at, self._asked_for_step = math.inf, False
        for worker in self.workers:
            worker.said = {kind: one for kind, one in worker.said.items() if kind in LASTING}

    def kill(self, *, unless: Did | None = None) -> None:
        """Kill the remaining workers, except those that have sent this update."""
        for worker in self.workers:
            if unless not in worker.said:
                worker.signal(signal.SIGKILL)

    def kill_hanging(self) -> None:
        """Kill the workers that are still in the old world, after they have shown where."""
        for worker in self.workers:
            if Did.ENTER not in worker.said:
                worker.signal(SHOW_STACKS)
        time.sleep(STACKS_S)
        self.kill(unless=Did.ENTER)

    def kill_failed(self) -> bool:
        """Kill the workers that have failed and linger. Return False if there are none."""
        failed = [one for one in self.workers if not one.gone and Did.FAIL in one.said]
        for worker in failed:
            worker.signal(signal.SIGKILL)
        return bool(failed)

    def signal_shells(self, number: int) -> bool:
        """Signal what torchrun has started and still waits for. Return False if there is none."""
        shells = started_with(VARIABLE, self.address)
        for pid in shells:
            signal_group(pid, number)
        return bool(shells)

    def stop_the_rest(self) -> None:
        """If a worker has died, signal those still in the loop. A shell may hide that death from
        torchrun, which would otherwise have done this.
        """
        for worker in self.workers if any(one.gone for one in self.workers) else ():
            if worker.said.keys().isdisjoint((Did.FAIL, Did.EXIT, Did.SIGTERM)):
                worker.signal(signal.SIGTERM)

    def await_second_signal(self) -> None:
        """Hold workers that have had a scheduler's SIGTERM until they have had torchrun's.

        That one goes to their process groups, and would kill what their cleanup has started.
        """
        due = [worker for worker in self.workers if worker.said.pop(Did.SIGTERM, None)]
        deadline = time.monotonic() + SECOND_SIGNAL_S
        while not all(one.gone or Did.SIGTERM in one.said for one in due):
            if (left_s := deadline - time.monotonic()) <= 0:
                return
            self.poll(left_s)

    def outlast(self) -> None:
        """Wait for the workers that torchrun has stopped, and kill those that take too long.

        torchrun waits only for its own children. A shell dies at once, while its script saves.
        """
        for worker in self.workers:
            with contextlib.suppress(OSError):  # torchrun's signal misses a group of `timeout`.
                is_there = not (self._closed or worker.gone)
                if is_there and os.getpgid(worker.pid) != os.getsid(worker.pid):
                    os.kill(worker.pid, signal.SIGTERM)
        deadline = time.monotonic() + self.shutdown_s
        while not (self._closed or all(worker.gone for worker in self.workers)):
            if time.monotonic() >= deadline:
                self.kill()
                return
            time.sleep(OUTLAST_POLL_S)

    def wake(self) -> None:
        with contextlib.suppress(OSError):
            self._wake_in.send(b"\0")

    def poll(self, timeout_s: float | None) -> None:
        """Wait for a message or a call of `wake`."""
        for key, _ in self._selector.select(timeout_s and min(timeout_s, POLL_S_MAX)):
            if key.fileobj is self._wake_out:
                self._wake_out.recv(4096)
            elif key.fileobj is self._listener:
                if self._accept():
                    self._refuse_if_attacked()
            elif isinstance(key.data, LocalWorker):
                self._read(key.data)
            else:
                self._attach(*key.data)

    def close(self) -> None:
        self._closed = True
        self._refuse_connections()
        for key in list(self._selector.get_map().values()):
            assert isinstance(key.fileobj, socket.socket), "only sockets are registered"
            self._drop(key.fileobj)
        self._listener.close()
        self._wake_in.close()

    def _refuse_connections(self) -> None:
        with contextlib.suppress(OSError):  # Strangers may be waiting.
            self._listener.shutdown(socket.SHUT_RD)
            self._accept()

    def _refuse_if_attacked(self) -> None:
        """Workers that have connected lose nothing. Later ones say that they cannot reach us."""
        if sum(one.name == _REAPER for one in threading.enumerate()) >= STUCK_CHILDREN_MAX:
            self._refuse_connections()
            self._selector.unregister(self._listener)  # It stays open, to keep its name.
            text = "rdzv: another user attacks this agent's socket, so it takes no further workers"
            self._write(logging.WARNING, text)

    def _accept(self) -> bool:
        """Return True if a stranger has connected."""
        strangers = []
        try:
            for _ in range(BACKLOG + 1):
                sock, _ = self._listener.accept()
                if pid := own_peer(sock):  # A process of another container has the pid 0.
                    peer = Channel(sock, Update), pid
                    self._selector.register(sock, selectors.EVENT_READ, peer)
                else:
                    strangers.append(sock)
        except BlockingIOError:
            pass
        finally:
            if strangers:
                _hang_up(strangers)
        return bool(strangers)

    def _attach(self, channel: Channel[Update], pid: int) -> None:
        update = channel.receive()
        if update is None:
            self._drop(channel.sock)
            return
        place, taken = update.attachment, {worker.place.first_rank for worker in self.workers}
        if place is None or place.first_rank in taken or self.complete:
            self._refused += place is not None  # A refused worker also reports its failure.
            channel.send(Order(Do.REFUSE, self.world))  # A closed socket would mean a dead agent.
            return
        self.workers.append(LocalWorker(channel, pid, place))
        self._selector.modify(channel.sock, selectors.EVENT_READ, self.workers[-1])
        self._number_workers()
        if self._release is not None:
            channel.send(self._release)

    def _number_workers(self) -> None:
        for local_rank, worker in enumerate(sorted(self.workers, key=lambda w: w.place.first_rank)):
            worker.local_rank = local_rank
            if self.complete and local_rank:
                worker.channel.send(Order(Do.NUMBER, self.world, local_rank=local_rank))

    def _read(self, worker: LocalWorker) -> None:
        update = worker.channel.receive()
        if update is None:
            worker.gone = True
            self._drop(worker.channel.sock)
            return
        if update.what is Did.RESTORE:
            worker.shard = update.text
        elif update.what in (Did.PROGRESS, Did.OWN_STEP) and update.steps:
            worker.is_proven = True
        if update.world == self.world or update.what in LASTING:
            worker.said.setdefault(update.what, update)
            if update.what is Did.COMPLETE:
                self.completed_at = min(self.completed_at, time.monotonic())

    def _drop(self, sock: socket.socket) -> None:
        self._selector.unregister(sock)
        sock.close()
