"""The client's state machine. It does no IO, and the time is passed in as `now`.

A driver owns the socket and the clock. When `reconnect.attempt_at` is due, it calls `connecting`
and then `connected` or `disconnected`. It passes incoming bytes to `received` and calls `tick` at
`next_deadline()`. After every call it sends `data_to_send()`, handles `events()`, and closes the
socket if `wants_disconnect` is set. With `keep_open`, it puts that off until the next welcome.

A session outlives its connections. After a reconnect, unanswered requests are sent again with the
same id, and the server applies each of them once. If the server has lost the session, pending joins
continue in a new one, leaves succeed, and other requests fail.
"""

import math
import random

from msgspec.structs import replace

from rdzv.session.auth import Prover, unauthenticated
from rdzv.session.events import Answered, Event, ServerUnreachable, SessionState, StateChanged
from rdzv.session.heartbeat import DOUBT_S, Heartbeats
from rdzv.session.inflight import InFlight
from rdzv.session.put_off import PutOffJoin
from rdzv.session.reconnect import Reconnect, hello_s
from rdzv.session.view import ViewCache
from rdzv.session.wire import Hello, Wire
from rdzv_proto import messages as msg
from rdzv_proto.auth import PASS_TLS_THROUGH, TLS_ENDS_EARLY
from rdzv_proto.codec import MalformedError, SupportedVersions
from rdzv_proto.errors import ErrorCode, Retry, info
from rdzv_proto.framing import LENGTH_BYTES, FrameTooLargeError
from rdzv_proto.limits import HEARTBEATS_PER_LEASE, LEASE_S_MAX

UNPROVABLE = (ErrorCode.UNAUTHENTICATED, ErrorCode.UNSUPPORTED)
"""Even the real server cannot prove these refusals, since it shares no token or version with us."""

QUOTED_CHARS_MAX = 400
"""The limit for quoting an unauthenticated server. Real refusals are shorter."""


class ClientSession:
    """One client's session with the server.

    Args:
        hello: The first message. The session fills in `attempt` and `resume`.
        rng: The source of jitter.
        connect_timeout_s: How long to keep trying before the first contact.
        reconnect_timeout_s: How long to keep trying after contact is lost.
        where: The endpoint, for messages.
        supported: The protocol versions to offer, by default all.
    """

    def __init__(
        self,
        hello: Hello,
        rng: random.Random,
        now: float,
        *,
        connect_timeout_s: float = 300.0,
        reconnect_timeout_s: float = 300.0,
        where: str = "the server",
        supported: SupportedVersions | None = None,
    ) -> None:
        self._hello, self._rng, self.where = hello, rng, where
        self.reconnect = Reconnect(now, rng, connect_timeout_s, reconnect_timeout_s)
        self.cache = ViewCache()
        self.state = SessionState.SUSPENDED
        self.welcome: msg.Welcome | None = None
        self.last_error = "no attempt yet"
        self.failure: msg.Error | None = None
        """The error that ended the session."""
        self.wants_disconnect = False
        self.keep_open = False
        """The server is silent. It would take a close for our death, and wait only a second.
        After a pause of the server or the network, our next attempt may be further away than that.
        """
        self._local_host = ""
        self._former_hosts: set[str] = set()
        """This machine's addresses on earlier connections."""
        self._in_flight = InFlight()
        self._out: list[bytes] = []
        self._events: list[Event] = []
        self.wire = Wire(supported)
        self._attempts = 0
        self._hello_id = 0
        self._prover = Prover()
        self._hello_s = self._hello_at = 0.0
        self._same_cluster = True
        self._hello_failed = False
        """The last attempt got a connection, but no welcome."""
        self._server_was_busy = False
        """A hello without a lease was put off. That holds until one is welcomed or times out."""
        self._hello_until: float | None = None
        self._resume: msg.Resume | None = None
        self._beats = Heartbeats()
        self._pause_s = 0.0
        self._put_off = PutOffJoin(self._in_flight)
        self._stands_by: msg.Progress | None = None
        self._stood_by: msg.Progress | None = None
        """The news of the world that runs without this node, now and when the server forgot it."""
        self._last_world = 0
        """The size of the last world that ran without this node."""
        self._stall: tuple[float, str] | None = None
        """The time and description of the last stall that delayed heartbeats."""

    # --- calls from the client ----------------------------------------------------------------

    @property
    def connected_now(self) -> bool:
        """There is a connection, and the server has welcomed it."""
        return self.state is SessionState.CONNECTED

    @property
    def over(self) -> bool:
        return self.state is SessionState.OVER

    def request(self, message: msg.AnyRequest) -> int:
        """Send a request as soon as possible and return its id. For errors, see `Wire.prepare`."""
        return self.enqueue(*self.wire.prepare(message))

    def enqueue(self, message: msg.AnyRequest, payload: bytes) -> int:
        """Like `request`, for the result of `Wire.prepare`."""
        request_id = self._in_flight.next_id()
        if self.state is SessionState.OVER:
            failure = self.failure or msg.Error(code=ErrorCode.CONNECTION_LOST, message="closed")
            self._events.append(Answered(request_id, failure))
            return request_id
        if isinstance(message, msg.Join):
            self._events += self._put_off.supersede()
        if (
            self._in_flight.add(request_id, message, len(payload))
            and self.state is SessionState.CONNECTED
        ):
            self._send(request_id, message, payload)
        return request_id

    def forget(self, request_id: int) -> None:
        """Discard the reply to a request."""
        self._in_flight.abandon(request_id)
        if self.state is SessionState.CONNECTED:
            if self._in_flight.acknowledgement_due:
                self._acknowledge()
            self._send_queued()

    def queues(self, request_id: int) -> bool:
        """Return True if the request is queued behind others. Any thread may call this."""
        return self._in_flight.queues(request_id)

    def close(self, reason: str = "closed by this process", action: str = "") -> None:
        """End the session and fail all pending requests."""
        if self.state is not SessionState.OVER:
            self._over(msg.Error(code=ErrorCode.CONNECTION_LOST, message=reason, action=action))

    def data_to_send(self) -> bytes:
        out, self._out = self._out, []
        return b"".join(out)

    def events(self) -> list[Event]:
        events, self._events = self._events, []
        return events

    def next_deadline(self) -> float | None:
        if self.state is not SessionState.SUSPENDED:
            beat_at = self._beats.next_at
            if self._put_off.due_at is None or beat_at is None:
                return beat_at
            return min(beat_at, self._put_off.due_at)
        plan = self.reconnect
        times = (self._hello_until, plan.attempt_at, plan.warn_at, plan.give_up_at)
        return min(t for t in times if t is not None)

    # --- calls from the driver ----------------------------------------------------------------

    def connecting(self) -> None:
        self.reconnect.attempt_at = None
        self.wants_disconnect = False

    def bound_to(self, local_host: str) -> None:
        """Note this machine's address on the new connection."""
        self._former_hosts = (self._former_hosts | {self._local_host}) - {local_host, ""}
        self._local_host = local_host

    def connected(
        self,
        now: float,
        prover: Prover | None = None,
        *,
        suspect: bool = False,
        same_cluster: bool = True,
    ) -> None:
        """Send the hello on a new connection. `ServerList` explains the two flags."""
        self._same_cluster = same_cluster
        self._prover = prover or Prover()
        patience_s = hello_s(self.lease_s, suspect=suspect, put_off=self._server_was_busy)
        self._hello_s = min(patience_s, self.reconnect.share_s)
        self._out = [self.wire.opened()]
        if not (self._hello_failed or self._server_was_busy):  # Their errors are more useful.
            self.last_error = (
                f"{self.where} accepted the connection but does not answer: is it rdzv? "
                "A server is also silent during a failover, or when its disk has just failed"
            )
        self._send_hello(now)

    def disconnected(self, now: float, reason: str) -> None:
        """The connection is gone, or the attempt failed."""
        self.last_error = reason
        unanswered, self._hello_until = self._hello_until is not None, None
        self._hello_failed = unanswered
        self._beats.stop()
        self._put_off.due_at = None  # The next connection repeats all requests.
        self.wants_disconnect = self.keep_open = False
        self._out.clear()
        if self.state is SessionState.OVER:
            return
        if self.state is SessionState.CONNECTED:
            self.reconnect.broke(now)  # Other threads read its time once they see the state.
            self.state = SessionState.SUSPENDED
            self._events.append(StateChanged(SessionState.SUSPENDED, reason))
        else:
            self.reconnect.failed(now, unanswered=unanswered)
        pause_s, self._pause_s = self._pause_s, 0.0
        self.reconnect.hold_off(now, pause_s)

    def certificate_rejected(self, now: float, reason: str, action: str) -> None:
        """Handle a rejected certificate. Before the first contact this is final. Later it may be a
        rotation that has not reached both sides yet.
        """
        if self.welcome is None and self.state is not SessionState.OVER:
            self._over(unauthenticated(reason, action))
        self.disconnected(now, reason)

    def received(self, now: float, data: bytes) -> None:
        self.wire.feed(data)
        try:
            while not self.wants_disconnect and (frame := self.wire.pop()) is not None:
                self._in_flight.received(frame[0])
                self._message(now, *frame[1:])
        except (FrameTooLargeError, MalformedError) as error:
            self.last_error = self.wire.describe_peer(self.where, error)
            self.wants_disconnect = True
        if self.wire.is_mid_frame or not data:  # TLS holds back a part of a record.
            self._beats.held_up(now)

    def ran_late(self, now: float, late_s: float, silent_s: float) -> None:
        """The driver woke `late_s` after its deadline and `silent_s` after it last ran."""
        if late_s < self.lease_s / HEARTBEATS_PER_LEASE or self._resume is None or self.over:
            return
        text = (
            f"this process could not send heartbeats for {silent_s:.1f} s, and its lease is "
            f"{self.lease_s:g} s: a call held the GIL, or the process was stopped or got no CPU"
        )
        if silent_s < (better_s := min(2 * silent_s, LEASE_S_MAX)):
            text += (
                f". If such pauses are normal, set lease_s={math.ceil(better_s)} "
                f"(with torchrun or rdzv://: keep_alive_interval={math.ceil(better_s / 3)})"
            )
        self._stall = (now, text)
        self._events.append(msg.Notice(message=text))

    def away_s(self, now: float) -> float:
        """Return how long the server has been gone or silent, as the default lease would see it."""
        since = math.inf if self.connected_now else self.reconnect.away_since
        return max(0.0, now - min(since, self._beats.silent_since + DOUBT_S))

    def doubts_server(self, now: float) -> bool:
        """Return True if the driver should greet the servers now, and report what they answer."""
        return self._beats.take_doubt(now) and not self.wants_disconnect

    def searched(self, now: float, other: msg.Welcome | None) -> None:
        """Leave a silent server only for its successor. A bad link may carry no new connection."""
        self._beats.doubted_at = now  # A slow search must leave time to read the connection.
        own = self.welcome
        if own and other and other.epoch == own.epoch and other.instance != own.instance:
            self._leave_silent("it does not answer, and another server has taken over")

    def tick(self, now: float) -> None:
        if self._hello_until is not None and now >= self._hello_until and not self.wants_disconnect:
            self.last_error = f"no answer to the hello within {self._hello_s:g} s"
            self.wants_disconnect, self._server_was_busy = True, False
            if self._resume is not None and not self._prover.awaits_challenge:
                self._ask_for_time(self._hello_s)
        if self.state is SessionState.CONNECTED:
            self._tick_connected(now)
        elif self.state is SessionState.SUSPENDED:
            plan = self.reconnect
            plan.excuse_stop(now)
            if now >= plan.give_up_at:
                self._over(plan.timeout_error(now, self.where, self.last_error))
            elif now >= plan.warn_at:
                plan.warned(now)
                self._events.append(self._still_outside(now))

    # --- internals ----------------------------------------------------------------------------

    @property
    def lease_s(self) -> float:
        return self.welcome.lease_ms / 1000 if self.welcome is not None else 15.0

    def _leave_silent(self, reason: str) -> None:
        self.last_error = reason
        self.reconnect.silent = self.wants_disconnect = self.keep_open = True

    def _ask_for_time(self, waited_s: float) -> None:
        """The server may still read this connection, and must not take its close for a death."""
        slow = replace(self._heartbeat(), round_trip_ms=round(waited_s * 1000))
        self._out.append(self.wire.encode(self._in_flight.next_id(), slow))

    def _tick_connected(self, now: float) -> None:
        if due := self._put_off.take_due(now):
            self._send(*due)
        beats = self._beats
        if beats.overdue_at is not None and now >= beats.overdue_at:
            self._leave_silent(f"no answer to a heartbeat for {beats.answer_s:.1f} s")
            self._ask_for_time(beats.answer_s)  # A proxy may close the connection all the same.
        elif beats.due_at is not None and now >= beats.due_at:
            self._beat(now)

    def _heartbeat(self) -> msg.Heartbeat:
        return replace(self._in_flight.heartbeat(), round_trip_ms=self.reconnect.round_trip.slow_ms)

    def _beat(self, now: float) -> None:
        if self._stall is not None and now > self._stall[0] + self.lease_s:
            self._stall = None  # The session has survived it.
        heartbeat = self._heartbeat()
        request_id = self._in_flight.next_id()
        self._beats.sent(now, request_id)
        self._out.append(self.wire.encode(request_id, heartbeat))

    def _send_hello(self, now: float) -> None:
        self._attempts += 1
        self._hello_id = self._in_flight.next_id()
        self._hello_at, self._hello_until = now, now + self._hello_s
        hello = replace(self._hello, ticket=self._prover.ticket())
        if not isinstance(hello, msg.HelloAdmin):
            hello = replace(hello, attempt=self._attempts, resume=self._resume)
        frame = self.wire.hello(self._hello_id, hello)
        self._prover.hello(frame[LENGTH_BYTES:])
        self._out.append(frame)

    def _message(self, now: float, request_id: int, message: msg.AnyReply | msg.AnyPush) -> None:
        if self.state is not SessionState.CONNECTED and not self._trusted(request_id, message):
            return
        match message:
            case msg.Goodbye():
                self._goodbye(now, message)
            case msg.ViewChanged(view=view):
                self._note(self.cache.take(view))
            case msg.Progress():
                self._note_standing(message)
                self._events.append(message)
            case msg.Notice() | msg.NcclRevoked():
                self._events.append(message)
            case _ if request_id == self._hello_id:
                self._hello_answered(now, message)
            case _ if self._beats.answered(request_id):
                if self.reconnect.round_trip.measured(now - self._beats.asked_at):
                    self._beats.due_at = now
            case msg.Error(code=ErrorCode.POLICY_MISMATCH) if message.retry_after_ms:
                self._events += self._put_off.begin(now, request_id, message)
            case _ if self._in_flight.take(request_id) is not None:
                self._answered(now, request_id, message)
            case _:
                pass  # This answers a forgotten request or an extra heartbeat.

    def _trusted(self, request_id: int, message: msg.AnyReply | msg.AnyPush) -> bool:
        """Answer a challenge. Return True if a message before the welcome may be acted on."""
        prover, to_hello = self._prover, request_id == self._hello_id
        if isinstance(message, msg.Welcome) and to_hello:
            if (answer := prover.answer(message)) is not None:
                self._hello_id = self._in_flight.next_id()
                self._out.append(self.wire.encode(self._hello_id, answer))
                return False
            if (error := prover.verify(message, self.where)) is not None:
                self._unproved(error, error.message)
            return error is None
        if not prover.required:
            return True
        if isinstance(message, msg.Goodbye) or (isinstance(message, msg.Error) and to_hello):
            if prover.accepts(message.proof):
                self.reconnect.proved()
                return True
            text = message.message[:QUOTED_CHARS_MAX]
            action = PASS_TLS_THROUGH if TLS_ENDS_EARLY in text else info(message.code).action
            refusal = msg.Error(code=message.code, message=text, action=action)
            self._unproved(refusal, f"{self.where} sent an unauthenticated refusal: {text}")
        return False

    def _unproved(self, refusal: msg.Error, reason: str) -> None:
        """Treat an unauthenticated refusal as a closed connection, since it could be forged.

        A client that never had a session soon gives up, as its token or version is probably wrong.
        """
        self.last_error = reason
        self.wants_disconnect = True
        first = self.welcome is None and refusal.code in UNPROVABLE
        if not self._prover.required or (first and self.reconnect.all_refused(refusal)):
            self._over(refusal)

    def _answered(self, now: float, request_id: int, reply: msg.AnyReply) -> None:
        if isinstance(reply, msg.Joined):
            self._stands_by = self._stood_by = None
            self._note(self.cache.joined(reply.fence))
        self._events.append(Answered(request_id, reply))
        if self._in_flight.acknowledgement_due and self._resume is not None:
            self._beat(now)
        if self.state is SessionState.CONNECTED:
            self._send_queued()

    def _acknowledge(self) -> None:
        """Send an extra heartbeat and ignore its reply."""
        heartbeat = self._heartbeat()
        self._out.append(self.wire.encode(self._in_flight.next_id(), heartbeat))

    def _send_queued(self) -> None:
        while admitted := self._in_flight.admit():
            for request_id, message in admitted:
                self._send(request_id, message)

    def _other_state(self, reply: msg.AnyReply) -> bool:
        """Return True if the reply to a hello comes from other state than this client's."""
        if isinstance(reply, msg.Welcome):
            return self.welcome is not None and reply.epoch != self.welcome.epoch
        code = reply.code if isinstance(reply, msg.Error) else None
        # A server with older state cannot tell that a new worker's epoch is not one of its own.
        is_unknown_here = code == ErrorCode.UNKNOWN_RUN and self.welcome is None
        return code == ErrorCode.UNKNOWN_EPOCH or is_unknown_here

    def _hello_answered(self, now: float, reply: msg.AnyReply) -> None:
        plan = self.reconnect
        if self._other_state(reply) and plan.avoids_other_state(
            now, same_cluster=self._same_cluster
        ):
            # Our server may still be running the job. Joining here would start a second world.
            self.last_error = plan.remark = (
                f"another server of {self.where} answers, but shares no state with the one that "
                "this client belongs to; list only servers with the same --state etcd://"
            )
            self.wants_disconnect = True
            return
        if isinstance(reply, msg.Welcome):
            self._welcomed(now, reply)
            return
        self._hello_until = None
        if not isinstance(reply, msg.Error):
            self.last_error = f"{self.where} answered a hello with {reply.op}"
            self.wants_disconnect = True
            return
        self.last_error = reply.message
        self._pause_s = reply.retry_after_ms / 1000
        self._server_was_busy = reply.code == ErrorCode.SERVER_BUSY and self._resume is None
        if reply.code == ErrorCode.NODE_ID_BUSY:
            plan.note_busy_id(now, reply)
        if reply.code in (ErrorCode.SESSION_LOST, ErrorCode.UNKNOWN_EPOCH) and self._resume:
            self._session_gone(reply)
            self._send_hello(now)
        elif reply.code == ErrorCode.SUPERSEDED or info(reply.code).retry is Retry.LATER:
            self.wants_disconnect = True
        else:
            self._over(reply)

    def _welcomed(self, now: float, welcome: msg.Welcome) -> None:
        before, self.welcome, self._hello_until = self.welcome, welcome, None
        self._server_was_busy = False
        if before is not None and before.epoch != welcome.epoch:
            self.cache.new_epoch(None if welcome.view is None else welcome.view.fence)
        if welcome.session:
            self._resume = msg.Resume(welcome.epoch, welcome.session, welcome.token)
            self._beats.start(now, self.lease_s, self._rng)
            round_trip = self.reconnect.round_trip
            if round_trip.measured(now - self._hello_at) or round_trip.slow_s:
                self._beats.due_at = now
        if before is None and isinstance(self._hello, msg.HelloNode):
            self._check_lease(self._hello.lease_ms / 1000)
        self.state = SessionState.CONNECTED
        self.wire.welcomed()
        away_s = 0.0 if before is None else now - self.reconnect.away_since
        self.reconnect.welcomed(self.lease_s, failover=welcome.failover)
        self._events.append(StateChanged(SessionState.CONNECTED, welcome.server, away_s))
        if welcome.view is not None:
            self._note(self.cache.catch_up(welcome.view))
        if welcome.resumed and self._in_flight.server_may_be_full:
            self._acknowledge()
        for request_id, message in self._in_flight:
            if not self._in_flight.queues(request_id):
                self._send(request_id, self._with_standing(message))
        self._send_queued()

    def _still_outside(self, now: float) -> Event:
        plan = self.reconnect
        elapsed_s = now - plan.away_since
        if (refusal := plan.busy_id(now)) is None:
            return ServerUnreachable(elapsed_s, plan.timeout_s, plan.explain(self.last_error))
        waited = f"this node has waited {elapsed_s:.0f} s of at most {plan.timeout_s:.0f} s"
        return msg.Notice(message=f"{refusal.message}; {waited}")

    def _check_lease(self, asked_s: float) -> None:
        if asked_s > max(self.lease_s, LEASE_S_MAX):
            text = f"the server limits this node's lease to {self.lease_s:g} s, not {asked_s:g} s"
            self._events.append(msg.Notice(message=text))

    def _with_standing(self, message: msg.AnyRequest) -> msg.AnyRequest:
        """A server on an old backup may take this standby for a participant."""
        if isinstance(message, msg.Join) and self._stands_by and not self._stood_by:
            return replace(message, stands_by_for=self._stands_by.stands_by_for)
        return message

    def _note_standing(self, news: msg.Progress) -> None:
        if news.standby:  # The server knows the job again.
            self._stood_by, self._last_world = None, news.joined
        elif self._stands_by and not self._stood_by:  # Its job restarts, and may yet be closed.
            self._stood_by = replace(self._stands_by, joined=0)
        self._stands_by = news if news.standby else None

    def _current(self, join: msg.Join) -> msg.Join:
        """Bring a join up to date. It may have been made for a connection to another server."""
        if (job := self._stood_by) is not None:
            join = replace(join, stood_by=job.joined, stood_by_for=job.stands_by_for)
        old = join.address
        if old.host in self._former_hosts and not old.explicit:
            join = replace(join, address=msg.Address(host=self._local_host, port=old.port))
        return join

    def _send(self, request_id: int, message: msg.AnyRequest, payload: bytes = b"") -> None:
        if isinstance(message, msg.Join) and (current := self._current(message)) is not message:
            message, payload = current, b""
        if (unsupported := self.wire.unsupported(message, self.where)) is None:
            self._in_flight.sent(request_id)
            self._out.append(self.wire.frame(request_id, message, payload))
        else:
            self._settle(request_id, self._in_flight.without_answer(request_id, unsupported))

    def _session_gone(self, why: msg.Error) -> None:
        """Handle a session that the server has lost. Joins carry over to the next one.

        So do a key client's requests, if it has sent none of them: it had no place to lose.
        A worker's generation can outlive its session. The next welcome reports its state.
        """
        self._resume = None
        stall, self._stall = self._stall, None
        if stall is not None and why.code == ErrorCode.SESSION_LOST:
            why = replace(why, message=f"{why.message}; {stall[1]}")
        # A server on an old backup keeps its epoch, but it may not know the job either.
        self._stood_by = self._stands_by or self._stood_by
        if self._stood_by is not None:  # All nodes may have been stopped, and expired one by one.
            self._stood_by = replace(self._stood_by, joined=self._last_world)
        goes_on = why.code == ErrorCode.SESSION_LOST and self._in_flight.none_sent
        goes_on &= isinstance(self._hello, msg.HelloNode) and self.cache.view.fence is None
        if why.code == ErrorCode.UNKNOWN_EPOCH:
            self._note(self.cache.end("server_restarted", why.message))
        elif not isinstance(self._hello, msg.HelloWorker):
            self._note(self.cache.end("session_lost", why.message))
        for request_id, message in self._in_flight:
            if isinstance(message, msg.Leave | msg.Finished):
                self._settle(request_id, msg.Done())
            elif not (goes_on or isinstance(message, msg.Join)):
                self._settle(request_id, why)

    def _note(self, changed: bool) -> None:
        if changed:
            self._events.append(self.cache.view)

    def _settle(self, request_id: int, reply: msg.AnyReply) -> None:
        self._in_flight.take(request_id)
        self._events.append(Answered(request_id, reply))

    def _goodbye(self, now: float, goodbye: msg.Goodbye) -> None:
        self.last_error = goodbye.message
        self._pause_s = goodbye.retry_after_ms / 1000
        self._hello_until = None
        self.wants_disconnect = True
        if goodbye.code == ErrorCode.NOT_LEADER:
            waits = self._resume is not None and not self.connected_now
            self.reconnect.redirected(now, goodbye, has_session=waits)
        row = info(goodbye.code)
        if row.retry is Retry.NO and row.code is not ErrorCode.SUPERSEDED:
            self._over(msg.Error(code=goodbye.code, message=goodbye.message, action=row.action))

    def _over(self, why: msg.Error) -> None:
        self.state, self.failure = SessionState.OVER, why
        self.wants_disconnect, self.keep_open = True, False
        self.reconnect.attempt_at = self._hello_until = None
        self._beats.stop()
        self._out.clear()
        kind = "fenced" if why.code == ErrorCode.FENCED else "disconnected"
        self._note(self.cache.end(kind, why.message))
        for request_id, _ in self._in_flight:
            self._settle(request_id, self._in_flight.without_answer(request_id, why))
        self._events.append(StateChanged(SessionState.OVER, why.message))
