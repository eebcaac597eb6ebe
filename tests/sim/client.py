"""Drives the real client session on the virtual clock and network, in place of `rdzv.engine`."""

import random
from collections.abc import Callable

from rdzv.session.abandoned import Abandoned
from rdzv.session.auth import Prover
from rdzv.session.events import Answered, Event, SessionState, StateChanged
from rdzv.session.session import ClientSession
from rdzv.session.wire import Hello
from rdzv_proto.auth import NONCE_BYTES, Token
from rdzv_proto.codec import SupportedVersions
from rdzv_proto.messages import AnyReply, AnyRequest, HelloAdmin
from tests.sim.net import Clock, Link, Pipe
from tests.sim.server import SimServer

BOTH_WAYS, UP, DOWN = "both ways", "up", "down"
"""The directions in which a link can be cut. A new connection needs both."""


class _SilentLink:
    """A link that the client has given up. What still arrives stays in its socket."""

    def __init__(self, link: Link) -> None:
        self.link, self.unread = link, b""

    def receive(self) -> bytes:
        data, self.unread = self.unread, b""
        if not data and self.link.down.dead:
            raise ConnectionResetError
        return data

    def close(self) -> None:
        self.link.down.dead = True
        self.link.up.close("closed by the client")


class Client:
    """A process with a session. `event` receives all events of the session except replies."""

    def __init__(
        self,
        hello: Hello,
        clock: Clock,
        rng: random.Random,
        server: SimServer,
        event: Callable[[Event], None],
        *,
        token: Token | None = None,
        reconnect_timeout_s: float = 30.0,
        spoken: SupportedVersions | None = None,
    ) -> None:
        self._clock, self._rng, self._server, self._event = clock, rng, server, event
        self._token = token
        self.incarnation = b"" if isinstance(hello, HelloAdmin) else hello.incarnation
        self.link: Link | None = None
        self._abandoned = Abandoned()
        self._silent: _SilentLink | None = None
        self.running = True
        self.frozen = self._forever = False
        self.cut = ""
        """The directions that are cut permanently."""
        self.impaired_until = 0.0
        """All faults of this process and its network are over by this time."""
        self.late_s: tuple[float, float] | None = None
        """The arguments of `break_late` for the next connection."""
        self.refused_until = 0.0
        """New connections are refused until this time."""
        self._held: list[Callable[[], None]] = []
        self._asked: dict[int, Callable[[AnyReply], None]] = {}
        self._wakes_at = float("inf")
        self._pumping = False
        self.session = ClientSession(
            hello, rng, clock.now, reconnect_timeout_s=reconnect_timeout_s, supported=spoken
        )

    def start(self) -> None:
        self._pump()

    def ask(self, message: AnyRequest, done: Callable[[AnyReply], None]) -> None:
        """Send a request. `done` gets the reply unless the process ends first."""
        self._asked[self.session.request(message)] = done
        if not self._pumping:
            self._pumping = True
            self._clock.after(0, self._pump)

    # Faults

    def end(self, *, killed: bool = False) -> None:
        """End the process. The kernel closes its socket."""
        self.running = False
        self.session.close()
        self._abandoned.close()
        if self.link is not None:
            self.link.up.close("connection closed")
            if killed:
                self.link.down.dead = True

    def freeze(self, seconds: float) -> None:
        """SIGSTOP and, later, SIGCONT."""
        self.frozen = True
        self.impaired(seconds)
        self._clock.after(seconds, self.thaw)

    def freeze_forever(self) -> None:
        self.frozen = self._forever = True
        self.impaired_until = float("inf")

    def thaw(self) -> None:
        """SIGCONT."""
        if self._forever:
            return
        self.frozen = False
        held, self._held = self._held, []
        for action in held:
            self.when_running(action)
        self._pump()

    def impaired(self, seconds: float) -> None:
        """Note a fault during which the server may rightly declare this process lost."""
        self.impaired_until = max(self.impaired_until, self._clock.now + seconds)

    def cut_forever(self, directions: str) -> None:
        """Drop all traffic in these directions and let new connections time out."""
        self.cut = directions
        self.impaired_until = float("inf")
        for link in filter(None, (self.link, self._silent.link if self._silent else None)):
            if directions in (UP, BOTH_WAYS):
                link.up.cut()
            if directions in (DOWN, BOTH_WAYS):
                link.down.cut()

    def heal(self) -> None:
        """End all faults except the permanent ones."""
        self.refused_until = 0.0
        if self.link is not None and not self.cut:
            for pipe in self.link.pipes:
                pipe.slow_s = 0.0
                pipe.heal()
        if self.frozen:
            self._clock.after(0, self.thaw)

    # The event loop

    def when_running(self, action: Callable[[], None]) -> None:
        """Run the action now, or after the thaw if frozen. Drop it if the process has ended."""
        if self.frozen:
            self._held.append(action)
        elif self.running:
            action()

    def _pump(self) -> None:
        """Send, act, reconnect, and come back at the next deadline."""
        self._pumping = False
        session = self.session
        if not self.running or self.frozen:
            return
        now = self._clock.now
        session.tick(now)
        if session.wants_disconnect and self.link is not None:
            link, self.link = self.link, None
            if session.keep_open:
                self._silent = _SilentLink(link)
                self._abandoned.keep(self._silent)
            else:
                link.down.dead = True
                link.up.close("closed by the client")
            session.disconnected(now, session.last_error)
        attempt_at = session.reconnect.attempt_at
        if self.link is None and attempt_at is not None and now >= attempt_at:
            self._connect()
        data = session.data_to_send()
        if data and self.link is not None:
            self.link.up.send(data)
        for event in session.events():
            if isinstance(event, Answered):
                self._asked.pop(event.request_id)(event.reply)
            else:
                self._event(event)
                if isinstance(event, StateChanged) and event.state is not SessionState.SUSPENDED:
                    self._abandoned.close()
                    self.running &= event.state is not SessionState.OVER
        due = session.next_deadline()
        if due is not None and self.running:
            at = max(due, now + 0.001)
            if at < self._wakes_at:
                self._wakes_at = at
                self._clock.at(at, self._wake)

    def _wake(self) -> None:
        if self._clock.now < self._wakes_at:
            return  # an earlier wake-up took its place
        self._wakes_at = float("inf")
        self._pump()

    def _connect(self) -> None:
        session, clock = self.session, self._clock
        attempt_s = session.reconnect.attempt_s
        self._abandoned.before_attempt()
        session.connecting()
        if self.cut:
            clock.after(attempt_s, lambda: self.when_running(self._not_reached))
            return
        if not self._server.up or clock.now < self.refused_until:
            session.disconnected(clock.now, "connection refused")
            return
        down: Pipe = Pipe(
            clock, self._rng,
            lambda data: self.when_running(lambda: self._received(link, data)),
            lambda reason: self.when_running(lambda: self._dropped(link, reason)),
        )  # fmt: skip
        link = self.link = self._server.accept(down, self._rng, self.incarnation)
        if self.late_s is not None:
            (breaks_s, arrives_s), self.late_s = self.late_s, None
            self.break_late(link, breaks_s, arrives_s)
        prover = None
        if self._token is not None:
            prover = Prover(self._token, lambda: self._rng.randbytes(NONCE_BYTES))
        session.connected(clock.now, prover)

    def break_late(self, link: Link, breaks_s: float, arrives_s: float) -> None:
        """Break a connection for the client, and deliver its bytes to the server only later."""
        link.up.hole = True
        self.impaired(arrives_s)

        def broken() -> None:
            link.up.close("connection reset")
            link.down.dead = True
            self.when_running(lambda: self._dropped(link, "connection reset"))

        self._clock.after(breaks_s, broken)
        self._clock.after(arrives_s, link.up.heal)

    def _not_reached(self) -> None:
        self.session.disconnected(self._clock.now, "no answer to the connection attempt")
        self._pump()

    def _received(self, link: Link, data: bytes) -> None:
        if self.link is link:  # nothing is read from a socket that is closed
            self.session.received(self._clock.now, data)
            self._pump()
        elif self._silent is not None and self._silent.link is link:
            self._silent.unread += data

    def _dropped(self, link: Link, reason: str) -> None:
        if self.link is link:
            self.link = None
            self.session.disconnected(self._clock.now, reason)
            self._pump()
