"""A worker's connection to its agent.

A thread follows the agent's orders, because the main thread may be stuck in a collective. Waits for
the agent have no deadline here. The agent has one for each, and its death ends this process.
"""

import contextlib
import faulthandler
import math
import multiprocessing
import os
import select
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Literal, NoReturn

from rdzv import children, interfaces, worker
from rdzv.engine import forks
from rdzv.engine.latch import SIGNAL_LOOK_S
from rdzv.exits import is_within_handler
from rdzv.operations import printable
from rdzv.torch.inprocess.channel import (
    SHOW_STACKS,
    Attachment,
    Channel,
    Did,
    Do,
    Order,
    Tally,
    Update,
    new_socket,
    own_peer,
)
from rdzv.torch.inprocess.checks.laps import Laps
from rdzv.torch.inprocess.patches.checkpoints import is_checkpoint_under_way, writes_shard
from rdzv.torch.inprocess.patches.loaders import overlook_loaders
from rdzv.torch.inprocess.patience import PROGRESS_STEPS, SECOND_SIGNAL_S
from rdzv.torch.inprocess.signals import sigterm
from rdzv.torch.inprocess.signals.muting import Handlers, is_handled_in_c
from rdzv.torch.inprocess.signals.received import ReceivedSignals
from rdzv.torch.inprocess.signals.sigterm import TERMINATED
from rdzv.torch.inprocess.signals.warm_up import defer_handlers, stop_wrapping
from rdzv.torch.inprocess.worker.abrupt_exit import exit_without_cleanup, last_words
from rdzv.torch.inprocess.worker.stateless import hears_that_it_is_outdated
from rdzv.torch.inprocess.worker.stay import Interrupted, Stay, WorldEnded
from rdzv.torch.launch import SHUTDOWN_S

SIGNALLED_S = 10.0
"""A script that has handled SIGTERM waits this long for a world in which it can act on it. That
leaves it 20 s for its cleanup before torchrun kills it.
"""

UNWIND_S = 2.0
"""After SIGTERM, the main thread has this long to leave its world, and as long again to react to an
interruption. One that takes longer is stuck in a collective.
"""

LEAVER_SHARE = 2 / 3
"""A script that calls `leave` saves in `finally`. It is interrupted after this share of torchrun's
shutdown timeout, so that the rest is left for that save.
"""

ORPHAN_LOOK_S = 0.05
"""A worker without an agent exits this soon after its save."""

INTERRUPT = signal.SIGURG
"""Gets the main thread out of long work. SIGTERM may belong to the script, and this one is free."""


def main_frame() -> FrameType:
    return sys._current_frames()[threading.main_thread().ident or 0]


def _is_saving() -> bool:
    """Recognize a signal handler, or names like `torch.save` and `save_checkpoint`."""
    top = main_frame()
    names = (frame.f_code.co_name for frame, _ in traceback.walk_stack(top))
    is_named = any(name.lstrip("_").partition("_")[0] == "save" for name in names)
    return is_named or is_within_handler(top)


def _connect(address: str) -> tuple[socket.socket, int]:
    """Return the socket, and the agent's process id."""
    sock = new_socket()
    try:
        sock.connect(f"\0{address}")
    except OSError:
        sock.close()
        raise
    if (agent := own_peer(sock)) is None:
        sock.close()
        raise PermissionError("its socket belongs to another user")
    return sock, agent


class Link:
    """Connects to the agent, or raises OSError."""

    def __init__(self, address: str, backend: str) -> None:
        sock, agent = _connect(address)
        self._backend = backend
        self._channel = Channel(sock, Order)
        parent = multiprocessing.parent_process()  # A fork server may stand in between.
        self.is_wrapped = agent not in (os.getppid(), parent and parent.pid)
        """The worker is another program, such as a shell, which has started this one."""
        self.local_rank = int(os.environ["LOCAL_RANK"])
        self.changed = threading.Condition()
        self.stay = Stay(-1, "", over="no world has begun")
        """The world of the main thread."""
        self.newest = Stay(0, "the job started") if os.environ[worker.FENCE] else self.stay
        self.first_try = -1
        """The newest world that was no retry. It may end before the main thread has seen it."""
        self.outdated = False
        """The job has gone on without this worker. The main thread resets it."""
        self.counts_steps, self.has_own_steps, self.laps = False, False, Laps()
        self.on_shut: Callable[[], None] = lambda: None
        self.on_last_pause: Callable[[], None] = lambda: None
        """A signal handler of the script may be about to save."""
        self.is_whole: Callable[[], bool] = lambda: False
        """True if the script could save its state now."""
        self.gives_up_world = False
        """The worker is stopping, so its collectives may be aborted without a newer world."""
        self.paused = self.closed = self._exiting = self._overdue = False
        self._finished = self._released = self._hears_signals = False
        self.signalled = False
        """SIGTERM has arrived, whoever handles it."""
        self.terminated = False
        """SIGTERM has arrived, and the script cannot choose to go on."""
        self.killed_itself = False
        """The script has sent itself SIGTERM, and believes that it is dead."""
        self.signals = ReceivedSignals()
        self._stands_by = self._handles = self._called_leave = self._in_touch = False
        self._lacks_a_rank = self._may_clean_up = False
        self._shutdown_s = SHUTDOWN_S
        """torchrun's timeout. The agent names the real one when it releases this worker."""
        self._handled_at = -math.inf
        """The script has handled a SIGTERM in its world, and may be acting on it."""
        self.handlers = Handlers()
        self._signals_out, self._signals_in = socket.socketpair()
        self._signals_out.setblocking(False)
        self._thread = threading.Thread(target=self._main, name="rdzv-link", daemon=True)
        forks.register(self)

    def attach(self) -> None:
        """Tell the agent that this worker is ready for a world."""
        stop_wrapping()
        faulthandler.register(SHOW_STACKS, 2)
        self._listen_for_signals()
        place = Attachment(
            int(os.environ["RANK"]),
            int(os.environ["LOCAL_WORLD_SIZE"]),
            os.environ["ROLE_NAME"],
            interfaces.settings_of(self._backend, os.environ),
        )
        self._channel.send(Update(Did.ATTACH, 0, attachment=place))
        self._report_handler()
        if self.newest is self.stay:
            self.handlers.mute()
        self._thread.start()

    @property
    def must_stop(self) -> bool:
        return self.signalled or self.signals.ask_to_stop

    @property
    def is_left_behind(self) -> bool:
        return self.outdated or self._stands_by

    @property
    def ranks_of_node(self) -> range:
        first = int(os.environ["RANK"]) - self.local_rank
        return range(first, first + int(os.environ["LOCAL_WORLD_SIZE"]))

    def tell(self, what: Did, text: str = "", stay: Stay | None = None) -> None:
        self._channel.send(Update(what, (stay or self.stay).number, printable(text)))

    def tell_tally(self, stay: Stay, tally: Tally) -> None:
        self._channel.send(Update(Did.TALLY, stay.number, tally=tally))

    def leave(self, reason: str) -> None:
        self._called_leave = True
        self.tell(Did.LEAVE, reason)

    def break_world(self, reason: str, stay: Stay) -> None:
        """Shut the gate, and ask for a new world."""
        with self.changed:
            if not stay.over:
                self._shut(stay, reason)
                steps = 0 if self.laps.repeats(stay.all_steps) else stay.all_steps
                self._channel.send(Update(Did.BREAK, stay.number, printable(reason), steps))

    def pause(self, *, for_good: bool = False) -> None:
        """Wait until there is a newer world. From then on, the old one may be aborted."""
        self.tell(Did.PAUSE)
        self._idle(lambda: self.newest is not self.stay and not (for_good or self._released))

    def enter(self) -> Stay:
        """Move the main thread into the newest world."""
        with self.changed:
            self.stay, self.paused = self.newest, False
        os.environ.update(self.stay.environment)
        names = list(self.stay.environment)
        children.pass_on(
            "world", lambda: {one: os.environ[one] for one in names if one in os.environ}
        )
        self.tell(Did.ENTER)
        return self.stay

    def begin_step(self) -> str:
        """Count a step. If all ranks have agreed to stop before it, return the reason instead."""
        stay = self.stay
        self._report_at_step(Did.PROGRESS)
        if not stay.steps:
            self.tell(Did.PROGRESS)
        with self.changed:
            self.changed.wait_for(lambda: not stay.held or stay.over)
            if stay.last is not None and stay.steps >= stay.last.steps:
                return stay.last.text
            stay.steps += 1
            return ""

    def note_own_step(self, *, is_new: bool) -> None:
        """Count the step of an optimizer that `elastic` was not given. Several may share one."""
        self._report_at_step(Did.OWN_STEP)
        if not self.stay.own_steps:
            self.tell(Did.OWN_STEP)
        self.stay.own_steps += is_new
        self.has_own_steps = True

    def _report_at_step(self, kind: Did) -> None:
        """Send what the agent has to know, and what only a step can show."""
        self._report_handler()
        if self.stay.all_steps + 1 == PROGRESS_STEPS:
            self._channel.send(Update(kind, self.stay.number, steps=PROGRESS_STEPS))
        if self.stay.reports_step:
            self.stay.reports_step = False
            self.tell(Did.STEP)

    def complete(self) -> bool:
        """Wait for all workers to complete the loop. Return False if the world ends first."""
        self.tell(Did.COMPLETE)
        self._idle(lambda: self._finished or self.stay.over or self.signals.ask_to_stop)
        return self._finished

    def close(self, how: Did = Did.DETACH) -> None:
        """End the thread. The socket stays open, so that the agent sees when the process exits."""
        if self.closed:
            return
        with self.changed:
            self.closed = True
            self.changed.notify_all()
        self._wake()
        self._thread.join(2 * UNWIND_S)
        # A scheduler and torchrun each send SIGTERM. The second must not cut the cleanup short.
        # Nor must the one that torchrun sends when the first of several failed workers has exited.
        self._stop_listening(keep_handler=self.terminated or how is Did.FAIL)
        try:
            has_verdict = self._may_clean_up or self._released or self.is_left_behind
            if not (how is Did.DETACH or has_verdict or self._thread.is_alive()):
                self.outdated = hears_that_it_is_outdated(self._channel)
        finally:
            self._channel.sock.detach()

    def await_second_signal(self) -> None:
        """Like the pool's, for a worker that a scheduler's SIGTERM has made fail by its loader."""
        with self.changed:
            if not self._released and sigterm.is_unhandled():
                self.changed.wait_for(lambda: self.signals.sigterms != 1, SECOND_SIGNAL_S)

    def forked(self) -> None:
        """A child, such as a data loader's, must not hide this process's death or act for it."""
        self.closed = True
        self._stop_listening(keep_handler=False)
        self._channel.sock.close()

    def _idle(self, condition: Callable[[], object]) -> None:
        if self._hears_signals:  # An asyncio loop with a signal handler ends our wakeups.
            self._take_wakeups()
        with self.changed:
            self.paused = True
            self.changed.notify_all()
            while not condition():
                if self._released:
                    self.on_last_pause()
                if self._stands_by:
                    self.handlers.mute()
                is_stopping = self.signalled or self._may_be_stopping()
                if self._released and is_stopping:
                    if self._stands_by:
                        os._exit(TERMINATED)
                    self._exiting = True
                    self.changed.notify_all()
                    raise SystemExit(TERMINATED)
                if not is_stopping:
                    self.changed.wait(SIGNAL_LOOK_S)
                elif not self.changed.wait(SIGNALLED_S):
                    self._on_sigterm()

    def _may_be_stopping(self) -> bool:
        """A muted worker must not run the script's cleanup, so it waits for its signal."""
        return self.signals.passed_on and not self.handlers.are_muted

    def _report_handler(self) -> None:
        """Tell the agent to leave SIGTERM to the script, once that has a handler for it."""
        if not self._handles and sigterm.has_handler():
            self._handles = True
            self.tell(Did.SET_HANDLER)

    def restore_handlers(self, *, defer: bool = False) -> None:
        """Give the script its signal handlers back, now that this worker is in the job."""
        self.handlers.unmute(keep_stand_in=not self.closed)
        if defer:
            defer_handlers()

    def _listen_for_signals(self) -> None:
        """Python runs handlers only in the main thread, but writes to this socket at once."""
        if threading.current_thread() is not threading.main_thread():
            return
        self._signals_in.setblocking(False)
        self._hears_signals = self._take_wakeups() != "other"
        if not self._hears_signals:
            return
        # Until a child has dropped the link, it would report its own SIGTERM as the worker's.
        children.block_during_forks({signal.SIGTERM})
        sigterm.begin(self)
        if signal.getsignal(INTERRUPT) is signal.SIG_DFL and not is_handled_in_c(INTERRUPT):
            signal.signal(INTERRUPT, self._on_interrupt)

    def _take_wakeups(self) -> Literal["nobody", "link", "other"]:
        """Return who had the process's only descriptor for signals. Other code keeps it."""
        own = self._signals_in.fileno()
        if (taken := signal.set_wakeup_fd(own, warn_on_full_buffer=False)) in (-1, own):
            return "link" if taken == own else "nobody"
        signal.set_wakeup_fd(taken)
        return "other"

    def _stop_listening(self, *, keep_handler: bool) -> None:
        if self._hears_signals:
            self._hears_signals = False
            signal.set_wakeup_fd(-1)
            if signal.getsignal(INTERRUPT) == self._on_interrupt:
                signal.signal(INTERRUPT, signal.SIG_DFL)
        sigterm.end(keep_handler=keep_handler)
        self._signals_in.close()
        self._signals_out.close()

    def _main(self) -> None:
        poller = select.poll()
        for sock in (self._channel.sock, self._signals_out):
            poller.register(sock, select.POLLIN)
        while not self.closed:
            ready = poller.poll()[0][0]
            with self.changed:
                if ready != self._signals_out.fileno():
                    self._follow(self._channel.receive() or self._exit_as_orphan())
                else:
                    self._take_signals()
                if all(one == self._signals_out.fileno() for one, _ in poller.poll(0)):
                    self.signals.note_no_orders()
                self.changed.notify_all()
                if self._released and (self.terminated or (self._called_leave and self.signalled)):
                    self._terminate()

    def _terminate(self) -> None:
        """Make the main thread run the script's cleanup. If it cannot, end the process."""
        self._shut(self.stay, "the worker got SIGTERM")
        was_saving = _is_saving()  # The script may have yet to give the file its name.
        if self._unwinds():
            return
        is_acting = self._may_be_acting(LEAVER_SHARE if self._called_leave else 1.0)
        if self.terminated or not is_acting:
            self._exit_if_outdated()
        if not (is_acting or was_saving or _is_saving()):
            if self._interrupt():
                return
            if not (self._may_be_acting(1.0) or self._abort_collectives()):
                last_words("SIGTERM found it in native code, in a step, or without its state")
                os._exit(TERMINATED)
        # torchrun's shutdown timeout ends this wait.
        self._wake()  # Look again, but first notice if the agent is gone.

    def _unwinds(self) -> bool:
        return self.changed.wait_for(lambda: self._exiting or self.closed, UNWIND_S)

    def _may_be_acting(self, share: float) -> bool:
        """Return True for this share of torchrun's timeout after the script has handled SIGTERM."""
        return time.monotonic() < self._handled_at + share * self._shutdown_s

    def _exit_if_outdated(self) -> None:
        """If the job goes on, a late save could undo a newer one."""
        if self.stay is not self.newest and (self.outdated or not self.newest.has_one_node):
            last_words("it is stuck here:")
            faulthandler.dump_traceback(2)
            os._exit(TERMINATED)
        if self._stands_by:
            last_words("the job may have gone on without it")
            os._exit(TERMINATED)

    def _interrupt(self) -> bool:
        """Return True if that has made the main thread begin its cleanup."""
        self._overdue = True
        return self._signal_main_thread() and self._unwinds()

    def _signal_main_thread(self) -> bool:
        if is_ours := signal.getsignal(INTERRUPT) == self._on_interrupt:
            signal.pthread_kill(threading.main_thread().ident or 0, INTERRUPT)
        return is_ours

    def _abort_collectives(self) -> bool:
        """Return True if the abort begins now. The peers may be silent or slow to exit.

        They may also have gone on behind a cut, and then a save would undo theirs.
        """
        if self.gives_up_world or not (self._in_touch and self.is_whole()):
            return False
        self._overdue, self.gives_up_world = False, True  # The error ends the world as usual.
        self.changed.notify_all()
        return True

    def note_sigterm(self, *, is_own: bool) -> None:
        self.killed_itself |= is_own
        # uvloop takes our wakeups, and an asyncio loop that removes its handlers ends them.
        if self._take_wakeups() != "link":
            self._wake(signal.SIGTERM)

    def read_signals(self) -> None:
        """Judge the signals that have come by the handler that is still installed."""
        if self.closed:
            return
        with self.changed:
            self._take_signals()
        self._wake()  # The thread may have to act on them.

    def _wake(self, number: int = 0) -> None:
        with contextlib.suppress(BlockingIOError):
            self._signals_in.send(bytes([number]))

    def _take_signals(self) -> None:
        with contextlib.suppress(BlockingIOError):  # The other thread may have been faster.
            self._on_signals(self._signals_out.recv(4096))

    def _on_interrupt(self, number: int, frame: object) -> None:
        if self._stands_by and not self.paused:
            self.handlers.mute()
        if self._lacks_a_rank and writes_shard(main_frame()):  # The next world may use its file.
            raise WorldEnded("the checkpoint cannot be completed")
        if self._overdue and not (self._exiting or self.closed) and self.is_whole():
            self._exiting = True
            if not isinstance(sys.exc_info()[1], WorldEnded):  # Otherwise its cleanup has begun.
                raise Interrupted(TERMINATED)

    def _on_signals(self, numbers: bytes) -> None:
        self.signals.note(numbers)
        if signal.SIGTERM in numbers:
            self._on_sigterm()

    def _on_sigterm(self) -> None:
        self.signalled = True
        if self.paused or self._released or sigterm.is_unhandled():
            self.terminated = True
            self.tell(Did.SIGTERM)
        else:
            self._handled_at = time.monotonic()

    def _follow(self, order: Order) -> None:
        stay = self.newest
        match order.what:
            case Do.ENTER:
                self.outdated |= order.outdated
                self.first_try = self.first_try if order.retries else order.world
                self.newest = Stay(
                    order.world, order.text, order.environment, retries=order.retries
                )
                self._stands_by = self._lacks_a_rank = False
            case Do.HOLD:
                stay.held = True
                steps = stay.steps if self.counts_steps else None
                self._channel.send(Update(Did.HOLD, stay.number, steps=steps))
            case Do.STOP_AFTER:
                stay.held, stay.last = False, order
            case Do.SHUT:
                self._shut(stay, order.text or "the world has ended")
                self.tell(Did.SHUT, stay=stay)
            case Do.REPORT_STEP:
                stay.reports_step = True
            case Do.COMPARE:
                stay.early_peers += (order,)
            case Do.STAND_BY:
                self._stand_by()
            case Do.REPORT_SAVE:
                self._report_save()
            case Do.FINISH:
                self._finished = True
                stay.held, stay.last = False, None
            case Do.NUMBER | Do.CLEAN_UP | Do.STOP | Do.REFUSE | Do.RELEASE:
                self._follow_for_good(order)
            case Do.UNKNOWN:
                pass

    def _follow_for_good(self, order: Order) -> None:
        """These orders are about the process, and hold in all its worlds."""
        if order.what is Do.NUMBER:
            self.local_rank = order.local_rank
        elif order.what is Do.CLEAN_UP:
            self._may_clean_up = True
        elif order.what is Do.STOP:
            self.signals.note_stop()
        elif order.what is Do.RELEASE:
            self._on_release(order)
        else:
            exit_without_cleanup(
                "another process of this worker has already had an elastic loop. Give each "
                "script its own torchrun command, or use --rdzv-conf=elastic=no"
            )

    def _report_save(self) -> None:
        if is_checkpoint_under_way(main_frame()):
            self.tell(Did.SAVE, stay=self.newest)

    def _stand_by(self) -> None:
        self._stands_by, self._lacks_a_rank = True, not self.stay.has_one_node
        if not self.paused:  # Only the main thread can take the script's handlers away.
            self._signal_main_thread()

    def _on_release(self, order: Order) -> None:
        self._released, self._shutdown_s, self._in_touch = True, order.shutdown_s, order.in_touch
        self._lacks_a_rank |= order.has_lost_worker
        if order.has_lost_worker and writes_shard(main_frame()):
            self._signal_main_thread()
        if not self._finished:  # The others will abort without asking this worker.
            self._shut(self.newest, "this node's workers are stopping")
            overlook_loaders()

    def _exit_as_orphan(self) -> NoReturn:
        """Let the only node save its state. If others go on, a late save could undo theirs."""
        self._shut(self.stay, "its torchrun agent is gone")
        is_alone = self.stay is self.newest and not self._stands_by and self.stay.has_one_node
        deadline = time.monotonic() + SHUTDOWN_S
        while is_alone and _is_saving() and time.monotonic() < deadline:
            time.sleep(ORPHAN_LOOK_S)  # The lock stays taken, so that no further step begins.
        exit_without_cleanup("its torchrun agent is gone")

    def _shut(self, stay: Stay, reason: str) -> None:
        stay.over = stay.over or reason
        self.on_shut()
        self.changed.notify_all()
