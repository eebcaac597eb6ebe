"""The client without IO: what to send, what arrived, when to reconnect. Time comes as `now`.

A shell owns the socket and a clock. Its contract: call `connecting` when it starts a connection
attempt (due at `reconnect.attempt_at`), then `connected` or `disconnected`; pass received bytes to `received`;
after every call send `data_to_send()`, act on `events()`, close the socket if `wants_disconnect`,
and call `tick` at `next_deadline()`.

A session outlives its connections. Requests that are not answered yet are sent again under the same
request id after a reconnect, and the server does each of them once. When the server lost the session
(or its memory), waiting joins go on in a new session and everything else ends with an error.
"""

import math
import random

from msgspec.structs import replace

from rdzv.session.auth import Prover, unauthenticated
from rdzv.session.events import (
    Answered,
    Event,
    ServerUnreachable,
    SessionState,
    StateChanged,
    ViewCache,
)
from rdzv.session.inflight import Heartbeats, InFlight
from rdzv.session.reconnect import Reconnect, hello_s
from rdzv.session.wire import Hello, Wire
from rdzv_proto import messages as msg
from rdzv_proto.codec import MalformedError, SupportedVersions
from rdzv_proto.errors import ErrorCode, Retry, info
from rdzv_proto.framing import LENGTH_BYTES, FrameTooLargeError

UNPROVABLE = (ErrorCode.UNAUTHENTICATED, ErrorCode.UNSUPPORTED)
"""The real server cannot prove these refusals either: it shares no token, or no version, with the client."""

QUOTED_CHARS_MAX = 400
"""Of a text from an unproved server. Real refusals are shorter."""


class ClientSession:
    """One client's standing with the server.

    Args:
        hello: how to introduce itself; `attempt` and `resume` are filled in here.
        rng: source of jitter.
        now: monotonic seconds.
        connect_timeout_s: how long to try before the first contact.
        reconnect_timeout_s: how long to try after a contact was lost.
        where: the endpoint, for texts.
        spoken: versions of the protocol that it may speak; None: all that there are.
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
        spoken: SupportedVersions | None = None,
    ) -> None:
        self._hello, self._rng, self.where = hello, rng, where
        self.reconnect = Reconnect(now, rng, connect_timeout_s, reconnect_timeout_s)
        self.cache = ViewCache()
        self.state = SessionState.SUSPENDED
        self.welcome: msg.Welcome | None = None
        self.last_error = "no attempt yet"
        self.failure: msg.Error | None = None
        """Why the session is over."""
        self.wants_disconnect = False
        self._in_flight = InFlight()
        self._out: list[bytes] = []
        self._events: list[Event] = []
        self.wire = Wire(spoken)
        self._attempts = 0
        self._hello_id = 0
        self._prover = Prover()
        self._hello_s = self._hello_at = 0.0
        self._familiar = True
        self._hello_failed = False
        """The last attempt got a connection, but no welcome."""
        self._hello_until: float | None = None
        self._resume: msg.Resume | None = None
        self._beats = Heartbeats()
        self._pause_s = 0.0
        self._stall: tuple[float, str] | None = None
        """When this process last missed its heartbeats, and the sentence that says so."""

    # --- what the user of the session does ----------------------------------------------------

    @property
    def connected_now(self) -> bool:
        """There is a connection, and the server has welcomed it."""
        return self.state is SessionState.CONNECTED

    @property
    def over(self) -> bool:
        """Nothing comes any more."""
        return self.state is SessionState.OVER

    def request(self, message: msg.AnyRequest) -> int:
        """Send a request, now or as soon as there is a connection; returns its id.

        Raises:
            ValueError: the request is outside the protocol's limits (see `Wire.encode`).
        """
        return self.enqueue(self.check(message))

    def check(self, message: msg.AnyRequest) -> msg.AnyRequest:
        """The message as it will be sent. Raises what `request` raises. Any thread may call this."""
        return self.wire.fit(message)

    def enqueue(self, message: msg.AnyRequest) -> int:
        """Like `request`, for a message that `check` has returned."""
        request_id = self._in_flight.next_id()
        frame = self.wire.frame(request_id, message)
        if self.state is SessionState.OVER:
            failure = self.failure or msg.Error(code=ErrorCode.CONNECTION_LOST, message="closed")
            self._events.append(Answered(request_id, failure))
            return request_id
        if (
            self._in_flight.add(request_id, message, len(frame))
            and self.state is SessionState.CONNECTED
        ):
            self._send(request_id, message, frame)
        return request_id

    def forget(self, request_id: int) -> None:
        """The caller does not want the answer any more."""
        self._in_flight.abandon(request_id)
        if self.state is SessionState.CONNECTED:
            if self._in_flight.acknowledgement_due:
                self._acknowledge()
            self._send_queued()

    def queues(self, request_id: int) -> bool:
        """Whether a request waits behind others that are at the server. Any thread may ask."""
        return self._in_flight.queues(request_id)

    def close(self, reason: str = "closed by this process", action: str = "") -> None:
        """End the session from this side; no events follow but the answers that fail."""
        if self.state is not SessionState.OVER:
            self._over(msg.Error(code=ErrorCode.CONNECTION_LOST, message=reason, action=action))

    def data_to_send(self) -> bytes:
        """Bytes for the socket; each is returned once."""
        out, self._out = self._out, []
        return b"".join(out)

    def events(self) -> list[Event]:
        """What happened since the last call."""
        events, self._events = self._events, []
        return events

    def next_deadline(self) -> float | None:
        """When `tick` is due, in monotonic seconds."""
        if self.state is not SessionState.SUSPENDED:
            return self._beats.next_at
        again = self.reconnect
        times = (self._hello_until, again.attempt_at, again.complain_at, again.give_up_at)
        return min(t for t in times if t is not None)

    # --- what the shell reports ---------------------------------------------------------------

    def connecting(self) -> None:
        """A connection attempt starts."""
        self.reconnect.attempt_at = None
        self.wants_disconnect = False

    def connected(
        self,
        now: float,
        prover: Prover | None = None,
        *,
        doubtful: bool = False,
        familiar: bool = True,
    ) -> None:
        """The connection stands: introduce ourselves, with proof if that is asked for.

        Args:
            doubtful: see `hello_s`.
            familiar: see `Targets.familiar`.
        """
        self._familiar = familiar
        self._prover = prover or Prover()
        self._hello_s = hello_s(self.lease_s, doubtful=doubtful)
        self._out = [self.wire.opened()]
        if not self._hello_failed:  # otherwise the last reason says more
            self.last_error = (
                f"{self.where} accepted the connection but does not answer: is it rdzv?"
            )
        self._say_hello(now)

    def disconnected(self, now: float, reason: str) -> None:
        """The connection is gone, or the attempt failed."""
        self.last_error = reason
        unanswered, self._hello_until = self._hello_until is not None, None
        self._hello_failed = unanswered
        self._beats.stop()
        self.wants_disconnect = False
        self._out.clear()
        if self.state is SessionState.OVER:
            return
        if self.state is SessionState.CONNECTED:
            self.state = SessionState.SUSPENDED
            self.reconnect.broke(now)
            self._events.append(StateChanged(SessionState.SUSPENDED, reason))
        else:
            self.reconnect.failed(now, unanswered=unanswered)
        pause_s, self._pause_s = self._pause_s, 0.0
        self.reconnect.hold_off(now, pause_s)

    def distrusted(self, now: float, reason: str, action: str) -> None:
        """A certificate was refused. Nothing mends that before the first contact; after it, one side
        may have its new certificate a little later than the other."""
        if self.welcome is None and self.state is not SessionState.OVER:
            self._over(unauthenticated(reason, action))
        self.disconnected(now, reason)

    def received(self, now: float, data: bytes) -> None:
        """Bytes came."""
        self.wire.feed(data)
        try:
            while not self.wants_disconnect and (came := self.wire.pop()) is not None:
                self._in_flight.received(came[0])
                self._message(now, *came[1:])
        except (FrameTooLargeError, MalformedError) as error:
            self.last_error = self.wire.strange(self.where, error)
            self.wants_disconnect = True

    def ran_late(self, now: float, late_s: float, silent_s: float) -> None:
        """The shell woke up `late_s` after its deadline, and `silent_s` after it last ran."""
        if late_s < self.lease_s / 3 or self._resume is None or self.over:
            return
        text = (
            f"this process could not send heartbeats for {silent_s:.1f} s, and its lease is "
            f"{self.lease_s:g} s: a call held the GIL, or the process was stopped or got no CPU. If "
            f"such pauses are normal, set lease_s={math.ceil(2 * silent_s)} (with torchrun or rdzv://: "
            f"keep_alive_interval={math.ceil(2 * silent_s / 3)})"
        )
        self._stall = (now, text)
        self._events.append(msg.Notice(message=text))

    def tick(self, now: float) -> None:
        """Do what is due."""
        if self._hello_until is not None and now >= self._hello_until and not self.wants_disconnect:
            self.last_error = f"no answer to the hello within {self._hello_s:g} s"
            self.wants_disconnect = True
        if self.state is SessionState.CONNECTED:
            self._tick_connected(now)
        elif self.state is SessionState.SUSPENDED:
            again = self.reconnect
            if now >= again.give_up_at:
                self._over(again.given_up(now, self.where, self.last_error))
            elif now >= again.complain_at:
                again.complained(now)
                elapsed = now - again.away_since
                self._events.append(
                    ServerUnreachable(elapsed, again.timeout_s, again.explained(self.last_error))
                )

    # --- inside -------------------------------------------------------------------------------

    @property
    def lease_s(self) -> float:
        """In force for this session."""
        return self.welcome.lease_ms / 1000 if self.welcome is not None else 15.0

    def _tick_connected(self, now: float) -> None:
        beats = self._beats
        if beats.overdue_at is not None and now >= beats.overdue_at:
            self.last_error = f"no answer to a heartbeat for {beats.answer_s:.1f} s"
            self.reconnect.silent = self.wants_disconnect = True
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

    def _say_hello(self, now: float) -> None:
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
            case msg.Progress() | msg.Notice() | msg.NcclRevoked():
                self._events.append(message)
            case _ if request_id == self._hello_id:
                self._hello_answered(now, message)
            case _ if self._beats.answered(request_id):
                if self.reconnect.round_trip.measured(now - self._beats.asked_at):
                    self._beats.due_at = now
            case _ if self._in_flight.take(request_id) is not None:
                self._answered(now, request_id, message)
            case _:
                pass  # answer to a request that was forgotten, or to an extra heartbeat

    def _trusted(self, request_id: int, message: msg.AnyReply | msg.AnyPush) -> bool:
        """Whether a message that comes before the welcome may be acted on. Answers a challenge."""
        prover, to_hello = self._prover, request_id == self._hello_id
        if isinstance(message, msg.Welcome) and to_hello:
            if (answer := prover.answer(message)) is not None:
                self._hello_id = self._in_flight.next_id()
                self._out.append(self.wire.encode(self._hello_id, answer))
                return False
            if (doubt := prover.doubt(message, self.where)) is not None:
                self._unproved(doubt, doubt.message)
            return doubt is None
        if not prover.required:
            return True
        if isinstance(message, msg.Goodbye) or (isinstance(message, msg.Error) and to_hello):
            if prover.accepts(message.proof):
                return True
            text = message.message[:QUOTED_CHARS_MAX]
            refusal = msg.Error(code=message.code, message=text, action=info(message.code).action)
            self._unproved(refusal, f"{self.where} said, without proof of the token: {text}")
        return False

    def _unproved(self, refusal: msg.Error, reason: str) -> None:
        """Anybody could have sent this refusal, so it counts as a closed connection. Only a client that never
        had a session gives up: its token or version is probably wrong, and its user should not wait."""
        self.last_error = reason
        self.wants_disconnect = True
        first = self.welcome is None and refusal.code in UNPROVABLE
        if first or not self._prover.required:
            self._over(refusal)

    def _answered(self, now: float, request_id: int, reply: msg.AnyReply) -> None:
        if isinstance(reply, msg.Joined):
            self._note(self.cache.joined(reply.fence))
        self._events.append(Answered(request_id, reply))
        if self._in_flight.acknowledgement_due and self._resume is not None:
            self._beat(now)
        if self.state is SessionState.CONNECTED:
            self._send_queued()

    def _acknowledge(self) -> None:
        """Send an extra heartbeat, whose answer nobody waits for."""
        heartbeat = self._heartbeat()
        self._out.append(self.wire.encode(self._in_flight.next_id(), heartbeat))

    def _send_queued(self) -> None:
        while admitted := self._in_flight.admit():
            for request_id, message in admitted:
                self._send(request_id, message, self.wire.frame(request_id, message))

    def _other_state(self, reply: msg.AnyReply) -> bool:
        """Whether the answer to a hello comes from other state than the last welcome did."""
        if self.welcome is None:
            return False
        if isinstance(reply, msg.Welcome):
            return reply.epoch != self.welcome.epoch
        return isinstance(reply, msg.Error) and reply.code == ErrorCode.UNKNOWN_EPOCH

    def _hello_answered(self, now: float, reply: msg.AnyReply) -> None:
        if not self._familiar and self._other_state(reply):
            # Our server may still run the job. Joining here would start a second world beside it.
            self.last_error = self.reconnect.remark = (
                f"another server of {self.where} answers, but shares no state with the one that this "
                "client was at; list only servers with the same --state etcd://"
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
        if reply.code in (ErrorCode.SESSION_LOST, ErrorCode.UNKNOWN_EPOCH) and self._resume:
            self._session_gone(reply)
            self._say_hello(now)
        elif reply.code == ErrorCode.SUPERSEDED or info(reply.code).retry is Retry.LATER:
            self.wants_disconnect = True
        else:
            self._over(reply)

    def _welcomed(self, now: float, welcome: msg.Welcome) -> None:
        before, self.welcome, self._hello_until = self.welcome, welcome, None
        if before is not None and before.epoch != welcome.epoch:
            self.cache.new_epoch()
        if welcome.session:
            self._resume = msg.Resume(welcome.epoch, welcome.session, welcome.token)
            self._beats.start(now, self.lease_s, self._rng)
            round_trip = self.reconnect.round_trip
            if round_trip.measured(now - self._hello_at) or round_trip.slow_s:
                self._beats.due_at = now
        self.state = SessionState.CONNECTED
        away_s = 0.0 if before is None else now - self.reconnect.away_since
        self.reconnect.met()
        self._events.append(StateChanged(SessionState.CONNECTED, welcome.server, away_s))
        if welcome.view is not None:
            self._note(self.cache.catch_up(welcome.view))
        if welcome.resumed and self._in_flight.server_may_be_full:
            self._acknowledge()
        for request_id, message in self._in_flight:
            if not self._in_flight.queues(request_id):
                self._send(request_id, message, self.wire.frame(request_id, message))
        self._send_queued()

    def _send(self, request_id: int, message: msg.AnyRequest, frame: bytes) -> None:
        if (lacking := self.wire.lacking(message, self.where)) is None:
            self._in_flight.sent(request_id)
            self._out.append(frame)
        else:
            self._settle(request_id, self._in_flight.without_answer(request_id, lacking))

    def _session_gone(self, why: msg.Error) -> None:
        """The server knows this session no more: joins go on, everything else has ended. The generation of a worker
        does not end with its session; how it stands, the next welcome tells."""
        self._resume = None
        stall, self._stall = self._stall, None
        if stall is not None and why.code == ErrorCode.SESSION_LOST:
            why = replace(why, message=f"{why.message}; {stall[1]}")
        if why.code == ErrorCode.UNKNOWN_EPOCH:
            self._note(self.cache.end("server_restarted", why.message))
        elif not isinstance(self._hello, msg.HelloWorker):
            self._note(self.cache.end("session_lost", why.message))
        for request_id, message in self._in_flight:
            if isinstance(message, msg.Leave | msg.Finished):
                self._settle(request_id, msg.Done())
            elif not isinstance(message, msg.Join):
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
            self.reconnect.sent_on(now, goodbye, has_session=waits)
        row = info(goodbye.code)
        if row.retry is Retry.NO and row.code is not ErrorCode.SUPERSEDED:
            self._over(msg.Error(code=goodbye.code, message=goodbye.message, action=row.action))

    def _over(self, why: msg.Error) -> None:
        self.state, self.failure = SessionState.OVER, why
        self.wants_disconnect = True
        self.reconnect.attempt_at = self._hello_until = None
        self._beats.stop()
        self._out.clear()
        kind = "fenced" if why.code == ErrorCode.FENCED else "disconnected"
        self._note(self.cache.end(kind, why.message))
        for request_id, _ in self._in_flight:
            self._settle(request_id, self._in_flight.without_answer(request_id, why))
        self._events.append(StateChanged(SessionState.OVER, why.message))
