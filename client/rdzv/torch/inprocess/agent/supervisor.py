"""Takes a node's elastic workers from one generation to the next, in a thread of the agent.

torchrun restarts healthy workers only if `num_nodes_waiting()` is positive. Once all workers have
attached, the supervisor keeps that number at 0 and does the agent's work itself. If anything goes
wrong, it hands the workers back to torchrun. Ordinary workers never attach.
"""

import logging
import math
import time
from collections.abc import Callable

from rdzv import operations
from rdzv.blocking import Generation
from rdzv.engine.background import LazyThread
from rdzv.engine.latch import Latch
from rdzv.torch.inprocess.agent.absence import NO_CLEANUP, Absence, has_other_survivors
from rdzv.torch.inprocess.agent.completion import Completion, doubt_about_exit
from rdzv.torch.inprocess.agent.departure import Departure
from rdzv.torch.inprocess.agent.endings import (
    ClosedError,
    DetachedError,
    FailedError,
    RestartError,
    check_workers,
)
from rdzv.torch.inprocess.agent.entry import EntryDeadline, Limit
from rdzv.torch.inprocess.agent.joins import BackgroundJoin
from rdzv.torch.inprocess.agent.last_step import LastStep
from rdzv.torch.inprocess.agent.network.monitor import NetworkMonitor
from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.agent.requests import Requests
from rdzv.torch.inprocess.agent.retries import Retries
from rdzv.torch.inprocess.agent.shapes import (
    PAUSE_KEY,
    NodeShape,
    newcomers,
    payloads,
    ranks_of,
    shape_of,
    state_key,
    workers_of,
)
from rdzv.torch.inprocess.agent.stopping import Stopping
from rdzv.torch.inprocess.agent.tallies import TallyRelay
from rdzv.torch.inprocess.channel import Did, Do, Order, Update
from rdzv.torch.inprocess.patience import (
    CHECK_S,
    COMPLETE_S,
    LEAVING_S,
    STARTUP_S,
    STOPPING_S,
    UNEVEN,
    UNREACHABLE,
)
from rdzv.torch.node import LEAVE_S, Node
from rdzv.torch.workers import Workers
from rdzv_proto import messages as msg


class Supervisor:
    """Serves one group of workers.

    Args:
        generation: The generation in which the workers start, or None if they warm up first.
        publish: Makes a generation the agent's own, and returns its environment variables.
        timeout_s: How long a worker may take to follow an order.
    """

    def __init__(
        self,
        node: Node,
        pool: Pool,
        join: BackgroundJoin,
        generation: Generation | None,
        publish: Callable[[Generation, Workers], dict[str, str]],
        timeout_s: float,
    ) -> None:
        self._node, self._pool, self._join, self._publish = node, pool, join, publish
        self._generation, self._timeout_s = generation, timeout_s
        self._save_s = max(pool.shutdown_s, timeout_s) + STOPPING_S
        self.left = ""
        """The reason why the node has left the job. The agent must then exit."""
        self._server = Requests(node.engine, pool.wake, timeout_s)
        self._fell_back = False
        """The workers called `elastic`, but had to go on as ordinary ones."""
        self._in_charge: Latch[bool] = Latch()
        """The last worker to attach races with an agent that sees a change. The first one wins."""
        self._departure = Departure(pool)
        self._stopping = Stopping(pool, lambda text: self._log(logging.WARNING, text))
        self._leaving = self._departure.of_workers
        self.network = NetworkMonitor(node, pool, self._server, self._wait, self._leaving)
        self._failure = self._rejoins_for = ""
        self._spared_until = -math.inf
        """Once all ranks have completed the loop, a node that leaves restarts nobody until then.
        Workers that take longer may be waiting for it in a collective.
        """
        self._retries = Retries()
        self._entry = EntryDeadline()
        self._last_step = LastStep(node.engine, pool, self._server, self._entry, self._leaving)
        self._new, self._newcomers = True, ""
        self.crash = ""
        """The unexpected error that has ended the thread's work."""
        self._absence = Absence(node.engine)
        self._missed_at, self._paused_at = math.inf, time.monotonic()
        self._outdated = self._restart = self._detached = self._completed = self._went_ahead = False
        self._over = self._closed = self._between_worlds = self._signalled = False
        self._up: Generation | None = None
        self._completion: Completion | None = None
        if generation is None:
            self._in_charge.set(True)
        join.on_reply = self._pool.wake
        self._thread = LazyThread("rdzv-supervisor", self._main)
        # The workers start first. The agent then calls `waiting`, but perhaps only much later.
        node.engine.start_later(self._thread, STARTUP_S)

    # --- for the agent's main thread ----------------------------------------------------------

    def waiting(self, view: msg.View) -> int:
        """Return the answer to `num_nodes_waiting()`."""
        self._thread.start()
        if self._restart:
            return 1
        if self._completed and view.ended is None:
            return 0  # A newcomer is no reason to interrupt the saving of the result.
        if self._went_ahead and view.ended is not None and view.ended.kind == "rejoined":
            # The others have missed these workers, and would again after each free restart.
            self._missed_at = min(self._missed_at, time.monotonic())
            if time.monotonic() >= self._missed_at + COMPLETE_S:  # They may wait for the others.
                self._pool.kill()
            return 0
        left = view.ended is not None and view.ended.kind == "drained"
        if left and time.monotonic() < self._spared_until:
            return 0
        if view.waiting and not self._in_charge.is_set():
            self._in_charge.set(False)
            self._pool.wake()
        return 0 if self.in_charge else view.waiting

    @property
    def in_charge(self) -> bool:
        return bool(self._in_charge.value) and not self._detached

    @property
    def outlives_store(self) -> bool:
        """True if the workers get a new store from us, or need none, so torchrun can leave them."""
        return self.in_charge or self._completed

    @property
    def had_workers(self) -> bool:
        """True if a worker has reached an elastic loop."""
        return bool(self._pool.workers)

    @property
    def takes_sigterm(self) -> bool:
        """True if `leave` should handle the next SIGTERM."""
        own = self._pool.first(Did.SET_HANDLER)
        return self._pool.complete and not (own or self._over or self._departure.asked)

    def leave(self, reason: str) -> None:
        """Leave the job after the current step. A signal handler may call this."""
        self._departure.asked = reason
        self._pool.wake()

    def note_signal(self) -> None:
        """Call this before passing a signal on. Workers that were left behind must not get it."""
        self._signalled = True
        if self.in_charge and self._left_behind:
            self._pool.kill()
            self._log(logging.WARNING, NO_CLEANUP)
        self._pool.order(Do.STOP)

    def open_failure(self, earlier: str) -> str:
        """Return this node's last failure, unless the job is known to have got past it."""
        if self._pool.first(Did.PROGRESS):
            return self._failure
        return "" if self._outdated else earlier

    def is_ordinary(self, earlier: bool) -> bool:
        """Return True if this node's workers have fallen back, and none were elastic since."""
        return self._fell_back or (earlier and self._up is None)

    def crashing_since(self, earlier: float) -> float:
        """Return since when supervisors have crashed without a step in between, or infinity."""
        if not self.crash:
            return math.inf
        return min(time.monotonic(), math.inf if self._pool.has_stepped else earlier)

    def stopped_alone(self) -> str:
        """Wait for the others if an exit with 0 is doubtful. Return why it was no finish."""
        wait, doubt = self._completion, doubt_about_exit(self._pool)
        return doubt if wait and doubt and wait.breaks() else ""

    def close(self, *, outlast: bool = False) -> None:
        if outlast:
            self._pool.outlast()
        if self.had_workers:
            self._node.is_proven = self._node.is_proven or self._pool.is_proven
        self._closed = True
        self._pool.wake()
        self._thread.start()  # It closes the pool.
        self._thread.join(2 * LEAVE_S)

    # --- the thread ---------------------------------------------------------------------------

    def _main(self) -> None:
        try:
            self._supervise()
            self._over = True
            if (self.left or self._restart or self._failure) and not self._signalled:
                self._pool.await_second_signal()
            self._pool.release(in_touch=self._absence.in_touch)
            if self._completed and self._departure.asked:
                self._let_workers_finish()
            while not self._closed:
                self.left = self.left or self._departure.asked
                if self.left or self._signalled:  # torchrun has its own deadline for those.
                    self._stopping.cancel()
                self._poll(self._stopping.act(time.monotonic()))
            self._join.end_save()
            if self._rejoins_for and not self._signalled:
                self._join.send("starting", self._rejoins_for)
        finally:
            self.network.close()
            self._pool.close()

    def _let_workers_finish(self) -> None:
        """Put off leaving, so that workers which have just completed the loop can end with 0."""
        deadline = min(self._departure.deadline, time.monotonic() + LEAVING_S)
        while not self._closed and time.monotonic() < deadline:
            self._poll(deadline)

    def _supervise(self) -> None:
        """Serve the workers while they are elastic."""
        try:
            self._await_workers()
            generation = self._generation or self._rejoin("", "this node joined")
            while True:
                reason = self._train(generation)
                why = reason or generation.ended.reason
                self._shut(generation, why)
                generation = self._rejoin(reason, why)
        except DetachedError as detached:
            self._detached, self._fell_back = True, bool(str(detached))
            if self._fell_back:
                self._restart = self._pool.world > 0  # The server takes this world for elastic.
                self._log(logging.WARNING, f"every change will restart the workers: {detached}")
        except FailedError as failure:
            self._failure = str(failure)
            self._step_aside(self._failure)
            # A `finally` block may be saving the only state.
            only_state = self._last_step.none_stays or self._entry.is_needed
            self._stopping.after_failure(
                time.monotonic(),
                self._timeout_s,
                self._patience_s if only_state else self._timeout_s,
                lambda: bool(self._rejoins_for) and self._absence.in_touch,
            )
        except RestartError as restart:
            self._step_aside(str(restart))
            self._restart = True
        except ClosedError:
            pass
        except Exception as error:  # noqa: BLE001 (a restart is usually a way out)
            self.crash = f"{type(error).__name__} in the supervisor: {error}"
            self._step_aside(self.crash)
            self._restart = True

    def _step_aside(self, reason: str) -> None:
        """Let the other nodes go on now. It can take torchrun 30 s to stop the workers."""
        if self._left_behind:
            self._pool.order(Do.STAND_BY)
            is_news = not (self._signalled or all(one.has_verdict for one in self._pool.workers))
            if is_news and self._generation is not None:  # A spare has nothing to save.
                self._log(logging.WARNING, NO_CLEANUP)
        elif not self._new:
            leaves = bool(self._departure.of_node()) or self._signalled
            self._join.announce_save(self._save_s, leaves=leaves)
        if departure := self._departure.of_node():
            self._log(logging.WARNING, f"this node leaves the job: {departure}")
            # Otherwise it leaves when its workers have exited, since that may end the run.
            if not self._last_step.none_stays or self._join.stage is not None:
                self._node.leave("drained", departure)
            self.left = departure
        elif not isinstance(self._join.reply, msg.Error):
            self._log(logging.WARNING, f"the workers of this node cannot go on: {reason}")
            if self._last_step.none_stays and self._join.stage is None:
                self._rejoins_for = reason  # The save keeps its generation, and all of its time.
            else:
                self._join.send("starting", reason)

    @property
    def _left_behind(self) -> bool:
        if self._outdated and self._generation is not None:
            return True
        paused_s = time.monotonic() - self._paused_at if self._between_worlds else 0.0
        reply, is_idle = self._join.reply, self._pool.awaits_step
        return self._absence.is_left_behind(self._generation, reply, paused_s, is_idle=is_idle)

    def _may_save_at_exit(self) -> bool:
        """An exit with 0 is usually the end of the job. A doubt must not cost it its result."""
        is_later = self._left_behind and self._absence.is_overtaken(self._generation)
        if is_later and self._left_behind:  # Its own join may just have formed that generation.
            self._log(logging.WARNING, NO_CLEANUP)
            return False
        return True

    def _await_workers(self) -> None:
        pool, in_charge = self._pool, self._in_charge
        if self._generation is None:
            limit_s = self._node.client.options.join_timeout_s
            if not self._wait(lambda: pool.complete or self._leaving(), limit_s):
                self._join.time_out(limit_s)
                raise RestartError
            return
        while not (pool.complete or in_charge.is_set() or self._closed or self._leaving()):
            self._poll(math.inf)
        in_charge.set(pool.complete)
        if not in_charge.value:
            raise DetachedError

    def _train(self, generation: Generation) -> str:
        """Wait until the world must end. Return the reason, unless the server knows it."""
        pool, self._last_step.none_stays = self._pool, generation.world_size == 1
        generation.lifetime.ended.then(pool.wake)
        generation.lifetime.over.then(pool.wake)
        asked = self._server.await_key(generation, PAUSE_KEY)
        state = self._server.await_key(generation, state_key(pool))
        tallies = TallyRelay(self._server, generation, pool, self._node.client.options.node_id)
        entry: list[Latch[msg.AnyReply]] = []
        self._completion = None

        def until(condition: Callable[[], object], timeout_s: float = math.inf) -> bool:
            """Wait while the world works. Return False if it breaks or the time is up."""

            def over() -> bool:
                self._entry.is_needed &= not isinstance(state.value, msg.KvValue)
                self._note_entry(generation, entry)
                self._report_up(generation)
                tallies.serve()
                self._complete(generation)
                return bool(generation.over or pool.first(Did.BREAK))

            return self._wait(lambda: over() or condition(), timeout_s) and not over()

        def planned() -> object:
            # A loss sets `ended` too, a moment before `over`.
            grows = generation.ended.kind == "scale_up"
            return grows or isinstance(asked.value, msg.KvValue) or self._leaving()

        reason = ""
        if until(planned):
            if isinstance(asked.value, msg.KvValue):
                reason = operations.printable(asked.value.value.decode(errors="replace"))
            elif leaving := self._leaving():
                reason = f"{self._node.client.options.node_id} is leaving: {leaving}"
                self._server.ask(operations.kv_set(generation.fence, PAUSE_KEY, reason))
            why = reason or generation.ended.reason
            is_new = self._new and bool(self._newcomers)
            self._last_step.reach(generation, until, why, self._timeout_s, is_new=is_new)
        if not generation.over and (found := pool.first(Did.BREAK)):
            reason = f"a collective of {found[0]} failed: {found[1].text}"
            if self._newcomers and self._up is not generation:
                reason = f"the world could not start with the new {self._newcomers}: {reason}"
        return reason

    def _note_entry(self, generation: Generation, meeting: list[Latch[msg.AnyReply]]) -> None:
        """Break a world whose ranks do not connect. Behind a firewall they would only wait.

        The time counts from when the last node has entered. In their first world, workers may still
        be starting.
        """
        pool = self._pool
        if pool.silent(Did.ENTER):
            return
        self._entry.is_cut_short = False
        if (worker := pool.silent(Did.CONNECT, Did.RESTORE)) and self._node.store_ended:
            text = "the server restarted, so the workers need a new store"
            worker.said.setdefault(Did.BREAK, Update(Did.BREAK, pool.world, text))
        if not pool.world:
            return
        if not meeting:
            meeting.append(self._server.meet(generation, "entered", None, self._patience_s))
            if not self._new:
                self._server.ask(operations.kv_set(generation.fence, state_key(pool), b""))
        if worker is None or not meeting[0].is_set() or generation.over:
            return
        if self._node.server_store and self._server.is_silent(time.monotonic()):
            self._retries.restart_clock()  # The workers meet in its store.
        if limit := self._retries.exceeded(time.monotonic(), self._timeout_s):
            text = f"it did not connect to all ranks within {limit}"
            worker.said.setdefault(Did.BREAK, Update(Did.BREAK, pool.world, text))

    def _report_up(self, generation: Generation) -> None:
        if self._up is not generation and not self._pool.silent(Did.RESTORE):
            self._server.ask(msg.WorkersUp(fence=generation.fence, elastic=True))
            text = "the workers are elastic: they keep running when nodes come and go"
            if self._up is not None:
                paused_s = time.monotonic() - self._paused_at
                text = f"the workers go on without a restart, after a pause of {paused_s:.2f} s"
            self._log(logging.INFO, text)
            self._up, self._new = generation, False
            self.network.note_success()

    def _complete(self, generation: Generation) -> None:
        """End the loop on all nodes or on none. A node that finished cannot help the others."""
        if worker := self._pool.silent(Did.COMPLETE, Did.EXIT):
            if time.monotonic() > self._pool.completed_at + COMPLETE_S:  # It may only be saving.
                self._pool.completed_at = math.inf
                self._log(logging.WARNING, f"{worker} {UNEVEN}")
            return
        if (wait := self._completion) is None:
            meeting = self._server.meet(generation, "complete", None, COMPLETE_S)
            wait = self._completion = Completion(meeting, COMPLETE_S, self._timeout_s)
        futile = wait.is_futile(connected=self._node.engine.connected)
        late, released = wait.timed_out or (futile and not generation.over), wait.released
        if released or late or not self._pool.silent(Did.EXIT):
            self._completed, self._went_ahead = True, not released
            if late:
                text = "the workers leave the loop, though not all nodes have completed it in time"
                self._log(logging.WARNING, text)
            if released:
                self._spared_until = time.monotonic() + COMPLETE_S
            elif not self._new:
                self._join.announce_save(self._save_s)
            self._pool.order(Do.FINISH)
            raise DetachedError

    def _shut(self, generation: Generation, reason: str) -> None:
        if self._up is self._generation:
            self._paused_at = time.monotonic()
        self._pool.order(Do.SHUT, reason)
        self._between_worlds = True
        self._entry.is_cut_short &= generation.ended.kind == "scale_up"  # A timeout shows a hang.
        # The other holders of the state may be gone.
        self._entry.is_needed |= not (self._new or self._retries.count)
        began, limit_s = time.monotonic(), self._timeout_s
        self._absence.hold_join(held=True)
        self._wait(lambda: not self._pool.silent(Did.SHUT), limit_s)
        hangs = generation.world_size == 1 and self._pool.first(Did.BREAK)  # No peer is to blame.
        if self._entry.is_needed and not (hangs or has_other_survivors(generation)):
            limit_s = self._patience_s  # A long call may hold the GIL of the only state.
        self._wait(lambda: not self._pool.silent(Did.SHUT), began + limit_s - time.monotonic())
        if worker := self._pool.silent(Did.SHUT):
            self._stopping.after_silence(time.monotonic())
            raise RestartError(f"{worker} did not answer for {limit_s:g} s")
        self._absence.hold_join(held=False)

    def _rejoin(self, reason: str, why: str) -> Generation:
        """Join until a generation lasts long enough to hand out ranks."""
        while not self._leaving():
            self._join.send("ready", reason)
            self._wait(lambda: self._join.reply or self._leaving() or self._node.engine.stands_by)
            if self._node.engine.stands_by:
                self._pool.order(Do.STAND_BY)
                self._outdated = True  # A server that loses its state could not tell us later.
                self._wait(lambda: self._join.reply or self._leaving())
            joined = self._join.reply
            if not isinstance(joined, msg.Joined):
                continue
            last = self._generation
            self._outdated |= self._absence.has_missed_a_world(last, joined)
            generation = self._generation = self._join.take()
            self._new |= self._outdated
            survivor = last is not None and not self._outdated
            name = self._node.client.options.node_id if self._new else ""
            shape = shape_of(self._pool, name, survivor=survivor, late=self._retries.is_late)
            meeting = self._server.meet(generation, "ranks", shape)
            self._wait(meeting.is_set)
            reason = "the nodes did not exchange their ranks"
            if isinstance(meeting.value, msg.Released):
                shapes = payloads(meeting.value, NodeShape)
                self._retries.note_generation(shapes, last.world_size if last else 0)
                self._newcomers = newcomers(shapes)
                if not (reason := self._pace(generation, shapes)):
                    self._enter(generation, shapes, "this node joined" if self._outdated else why)
                    return generation
        raise self._ending()

    def _pace(self, generation: Generation, shapes: list[NodeShape]) -> str:
        """Give up or wait, if the last worlds have failed. Return a reason to skip this one."""
        is_due, count = self._retries.suspects_network(shapes), self._retries.count
        if is_due and (reason := self.network.check(generation, count, has_state=not self._new)):
            return reason
        if self._new and self._newcomers and count and any(node.late for node in shapes):
            self._pool.kill()  # Each further try would hold up the others for as long.
            raise FailedError(UNREACHABLE)
        delay_s = self._retries.delay_s(shapes)
        if delay_s and self._pool.silent(Did.CONNECT, Did.RESTORE):
            self._log(logging.WARNING, f"the ranks could not connect; next try in {delay_s:g} s")
            self._wait(lambda: generation.ended or self._leaving(), delay_s)
        return ""

    def _enter(self, generation: Generation, shapes: list[NodeShape], why: str) -> None:
        pool, retries = self._pool, self._retries.count
        ranks = {w.pid: ranks_of(shapes, generation.rank, w.local_rank) for w in pool.workers}
        shared = self._publish(generation, workers_of(ranks, shapes))
        pool.next_world()
        # A restart of a busy worker, such as one that evaluates, must not cost the job its state.
        self._entry.is_needed = (len(shapes) == 1 or not self._new) and not retries
        self._entry.start(time.monotonic())
        for worker in pool.workers:
            environment = shared | {name: str(value) for name, value in ranks[worker.pid].items()}
            worker.channel.send(
                Order(Do.ENTER, pool.world, why, 0, environment, self._outdated, retries)
            )
        self._outdated = self._between_worlds = False
        self._retries.begin_world()
        self._absence.end()

    # --- waiting ------------------------------------------------------------------------------

    def _wait(self, condition: Callable[[], object], timeout_s: float = math.inf) -> bool:
        """Return False on timeout, and raise as soon as the workers cannot go on."""
        deadline = time.monotonic() + timeout_s
        while True:
            self._pool.answer_exits(self._may_save_at_exit)
            self._check()
            self.network.serve()
            if condition() and not self._join.needs_restart:
                return True
            now = time.monotonic()
            if now >= deadline:
                return False
            if self._absence.sees_new_outage():
                self._pool.ask_for_step()
            with self._absence.napping():
                self._poll(min(deadline, self._entry.at, self._departure.deadline, now + CHECK_S))
            # If the job was suspended, its workers had no time either.
            deadline += max(0.0, time.monotonic() - now - CHECK_S)

    def _check(self) -> None:
        if self._closed:
            raise ClosedError
        is_joining = self._join.stage is not None
        check_workers(self._pool, is_joining=is_joining, between_worlds=self._between_worlds)
        if self._join.needs_restart:
            raise RestartError(
                "a node of the new generation is not known to be elastic. If its script uses "
                "elastic() under another command, start it with --rdzv-conf=elastic=yes"
            )
        self._check_deadlines(time.monotonic())

    def _check_deadlines(self, now: float) -> None:
        bounds = Limit(self._timeout_s, "pause_timeout"), Limit(self._patience_s, "join_timeout")
        if (stuck := self._pool.silent(Did.ENTER)) is None:
            self._entry.stop()
        elif limit := self._entry.exceeded(now, *bounds):
            if self._retries.count:  # It may hang again, so this must count.
                self._pool.kill_hanging()  # The others may save their state.
                raise FailedError(f"{stuck} hangs, and has made a collective fail")
            raise RestartError(f"{stuck} did not leave the old world within {limit}")
        if self._departure.is_overdue(now):
            raise self._ending()

    @property
    def _patience_s(self) -> float:
        """How long a world waits for busy workers that it cannot do without."""
        return max(self._node.client.options.join_timeout_s, self._timeout_s)

    def _ending(self) -> Exception:
        """A SIGTERM for the workers alone is a failure. It may come again after each restart."""
        is_meant = self._departure.of_node() or self._signalled
        return (RestartError if is_meant else FailedError)(self._leaving())

    def _poll(self, deadline: float) -> None:
        self._pool.poll(None if deadline == math.inf else max(0.0, deadline - time.monotonic()))

    def _log(self, level: int, text: str) -> None:
        self._node.engine.log.log(level, "rdzv[%s] %s", self._node.engine.run, text)
