"""Decides when to reconnect, when to warn and when to give up.

A broken connection is retried immediately and quickly, on fresh sockets. The server counts a node
as lost after a grace of 1 s, and one lost SYN must not restart the job. Later attempts, and those
before the first contact, use exponential backoff with full jitter. That keeps the clients of a
restarted server from arriving in one wave.
"""

import math
import random

from rdzv.session.heartbeat import RoundTrip
from rdzv_proto.errors import ErrorCode, info
from rdzv_proto.messages import Error, Goodbye

QUICK_S = (0.0, 0.1, 0.3, 0.6)
"""Seconds after the break at which the quick attempts start."""

QUICK_CONNECT_S = 0.3
"""The timeout of a quick attempt. It is shorter than the kernel's first SYN retry at 1 s."""

CONNECT_S = 3.0
"""The timeout of any other attempt. It allows for two SYN retries."""

HANDSHAKE_S = 15.0
"""The timeout of a TLS handshake, even in a quick attempt. The server may be signing for thousands
of clients, and one that retries goes to the back of the queue. With 3 s, 3,000 clients on a busy
machine never got in.
"""

BASE_S = 0.05
CAP_S = 2.0
"""The longest backoff. A world must be complete within 3 s of the server's start."""

GRACE_CAP_S = 0.6
"""The longest backoff after an unanswered hello, which may have started the server's grace."""


def delay_s(attempt: int, rng: random.Random, cap_s: float = CAP_S) -> float:
    """Return a random pause after `attempt` failures in a row."""
    return rng.uniform(0.0, min(cap_s, BASE_S * 2.0 ** min(attempt, 30)))


WARN_S = 5.0
"""The interval between warnings while the server is unreachable."""

STOPPED_S = 60.0
"""A client that is later than this was stopped, as by a scheduler. An attempt takes so long only
before the first contact, when it waits for the name server.
"""

REDIRECT_S = 1.0
"""At most one redirect per this interval is followed immediately. A standby that has no leader
holds its clients for longer.
"""

HELLO_S = 5.0
"""A server that does not finish the hello in this time is stalled, or is not rdzv."""

BUSY_HELLO_S = 20.0
"""The hello timeout of a new client that a server has put off. That server is alive, and its
welcome waits for up to two commits, which may be slow. Each new hello would queue behind them.
"""

SUSPECT_HELLO_S = 1.0
"""The hello timeout for a server that has just stopped answering, or a sixth of the lease if that
is longer. Noticing the silence took half of the lease. A client that waited five more seconds for a
frozen leader would lose its session at the successor. A long lease does not stretch it further
than the usual timeout.
"""

OTHER_STATE_S = 30.0
"""A client of several servers avoids other state this long, even at its own server's address. That
one may have restarted with a wrong `--state`, while another takes over the job. An election takes
6 s, or 21 s with the longest `--leader-lease` that the manual advises.
"""


def hello_s(lease_s: float, *, suspect: bool, put_off: bool = False) -> float:
    if put_off:
        return BUSY_HELLO_S
    return min(max(SUSPECT_HELLO_S, lease_s / 6), HELLO_S) if suspect else HELLO_S


class Reconnect:
    """Schedules connection attempts. Times are monotonic seconds."""

    def __init__(
        self, now: float, rng: random.Random, connect_timeout_s: float, reconnect_timeout_s: float
    ) -> None:
        self._rng = rng
        self._connect_timeout_s = connect_timeout_s
        self._reconnect_timeout_s = reconnect_timeout_s
        self._failures = 0
        self._had_contact = False
        self._lease_s = math.inf
        self._excused_s = 0.0
        """The part of this absence in which no server could lead, or this process was stopped."""
        self._redirected_at = -REDIRECT_S + now
        self._refusal: Error | None = None
        self._refused_at = 0
        """The first refusal of a new client's token or version, and the failures before it."""
        self._id_busy: tuple[float, Error] | None = None
        self._may_fail_over = True
        """A new worker knows its agent's epoch, but not yet if that server has failover."""
        self._avoids_until: float | None = None
        self.servers = 1
        """The number of endpoints that the attempts go through."""
        self.round_trip = RoundTrip()
        self.leader = ""
        """The leader's HOST:PORT, if the last server was a standby that named one."""
        self.remark = ""
        """Added to the last error until the next welcome, so that later errors do not hide it."""
        self.silent = False
        """The last connection ended because the server did not answer."""
        self._only_broke = False
        """The server has neither sent us away nor fallen silent since the connection broke."""
        self.looked_up_s = 0.0
        """A slow name server must not use up the time for the first hello."""
        self.away_since = now
        self.attempt_at: float | None = now
        """The time of the next attempt, or None if none is planned."""
        self.warn_at = now + WARN_S

    @property
    def timeout_s(self) -> float:
        if self._had_contact:
            return self._reconnect_timeout_s + self._excused_s
        return self._connect_timeout_s

    @property
    def give_up_at(self) -> float:
        if not (self._connect_timeout_s or self._had_contact or self._failures):
            return self.away_since + CONNECT_S + HELLO_S  # A timeout of 0 allows one attempt.
        return self.away_since + self.timeout_s + (0.0 if self._had_contact else self.looked_up_s)

    @property
    def share_s(self) -> float:
        """A silent server must leave time for those behind it that have not been tried yet."""
        if self._had_contact or self._failures >= self.servers - 1 or not self.timeout_s:
            return math.inf
        return self.timeout_s / 3  # Less would be too little for a healthy server far away.

    @property
    def handshake_share_s(self) -> float:
        """A TLS handshake blocks, so it would also outlast the connect timeout."""
        if self._had_contact or not self.timeout_s:
            return math.inf
        return min(self.share_s, self.timeout_s)

    @property
    def attempt_s(self) -> float:
        usual_s = QUICK_CONNECT_S if self._quick else CONNECT_S
        # Twice, since the IPv4 and the IPv6 address of a name share this time.
        return min(usual_s + min(2 * self.round_trip.slow_s, CONNECT_S), self.share_s)

    @property
    def stays(self) -> bool:
        """The quick attempts all go to the same server. A slow other one would use up the grace."""
        return self._quick and self._only_broke

    @property
    def _quick(self) -> bool:
        return self._had_contact and self._failures < len(QUICK_S)

    def handshake_s(self, now: float, lease_s: float) -> float:
        """Return the TLS handshake timeout for a suspect server.

        It starts short, so that clients of a frozen leader reach its successor. It grows with the
        outage, because an overloaded leader needs clients that wait (see `HANDSHAKE_S`).
        """
        grown_s = (now - self.away_since) / 4
        return min(HANDSHAKE_S, max(hello_s(lease_s, suspect=True), grown_s))

    def redirected(self, now: float, goodbye: Goodbye, *, has_session: bool) -> None:
        """Handle a standby's reply. Without a leader no lease expires, so the timeout restarts."""
        self.leader, self._only_broke = goodbye.leader, False
        if goodbye.leaderless or not goodbye.leader:  # That says more than a dead server's timeout.
            self.remark = goodbye.message
        if goodbye.leaderless and has_session:
            self._excused_s = math.ceil(now - self.away_since)

    def avoids_other_state(self, now: float, *, same_cluster: bool) -> bool:
        """Note a server with other state. Return True while ours may be at another address."""
        if self._had_contact and not same_cluster:
            return True
        if self._avoids_until is None:  # The state may really be lost, so leave time to return.
            self._avoids_until = now + min(OTHER_STATE_S, (self.give_up_at - now) / 2)
        return self.servers > 1 and self._may_fail_over and now < self._avoids_until

    def all_refused(self, refusal: Error) -> bool:
        """Note that a server has refused a new client. Return True once each has had its turn.

        One standby may have an old token file, or an old version.
        """
        if self._refusal is None:
            self._refusal, self._refused_at, self.remark = refusal, self._failures, refusal.message
        return self._failures + 1 - self._refused_at >= self.servers

    def proved(self) -> None:
        """A server knows our token. It has only put us off, so the count begins again."""
        self._refusal = None

    def note_busy_id(self, now: float, refusal: Error) -> None:
        self._id_busy = now, refusal

    def busy_id(self, now: float) -> Error | None:
        """Return the refusal if only our node id keeps us out. Each attempt renews it."""
        at, refusal = self._id_busy or (now, None)
        return refusal if now - at < WARN_S else None

    def excuse_stop(self, now: float) -> None:
        """The server may have been back for long while this process could not try."""
        if self._had_contact and (late_s := now - self.warn_at) > STOPPED_S:
            self._excused_s += math.ceil(late_s + WARN_S)
            self.warn_at = now

    def begin(self, now: float) -> None:
        """Start the clock. A client may be created long before it is used."""
        self.away_since = self.attempt_at = now
        self.warn_at = now + WARN_S

    def timeout_error(self, now: float, where: str, last_error: str) -> Error:
        if self._refusal is not None and not self._had_contact:
            return self._refusal
        if (refusal := self.busy_id(now)) is not None:
            return refusal
        contact = "lost contact with" if self._had_contact else "cannot reach"
        text = (
            f"{contact} rdzv-server at {where} for {now - self.away_since:.1f} s (limit "
            f"{self.timeout_s:g} s); last error: {self.explain(last_error)}"
        )
        code = ErrorCode.CONNECTION_LOST
        return Error(code=code, message=text, action=info(code).action)

    def explain(self, last_error: str) -> str:
        return last_error if self.remark in last_error else f"{last_error}; {self.remark}"

    def welcomed(self, lease_s: float = math.inf, *, failover: bool = False) -> None:
        self._had_contact, self.remark, self._lease_s = True, "", lease_s
        self._may_fail_over, self._avoids_until, self._id_busy = failover, None, None
        self._excused_s = 0.0
        self._failures = 0

    def broke(self, now: float) -> None:
        """Plan the first attempt after an established connection broke."""
        self.away_since, self._failures = now, 0
        self._only_broke = not self.silent
        self.warn_at = now + WARN_S
        self._plan(now)

    def failed(self, now: float, *, unanswered: bool = False) -> None:
        """Plan the next attempt after a failure or a redirect.

        Redirects are rate limited, because two standbys may point at each other. If a hello went
        `unanswered`, the server may still read it and start its grace period, so retry soon.
        """
        self._only_broke &= not self.silent and now < self.away_since + QUICK_S[-1]
        if self.leader and now - self._redirected_at >= REDIRECT_S:
            self._redirected_at = self.attempt_at = now
            self._failures = min(self._failures, 1)
            return
        self._failures += 1
        self._plan(now, GRACE_CAP_S if unanswered and self._had_contact else CAP_S)

    def refused(self) -> None:
        """Nothing listens there any more, but another proxy may still lead to the server."""
        self._only_broke = False

    def hold_off(self, now: float, pause_s: float) -> None:
        """Pause as the server requested, plus up to 50 % jitter."""
        self._only_broke &= not pause_s
        if self.attempt_at is not None:
            self.attempt_at = max(self.attempt_at, now + pause_s * self._rng.uniform(1.0, 1.5))

    def warned(self, now: float) -> None:
        self.warn_at = now + WARN_S

    def _plan(self, now: float, cap_s: float = CAP_S) -> None:
        if self._quick:
            self.attempt_at = max(now, self.away_since + QUICK_S[self._failures])
        else:  # A restarted server waits only one lease, and the hello needs a part of that.
            cap_s = min(cap_s, self._lease_s * 2 / 3)
            self.attempt_at = now + delay_s(max(1, self._failures), self._rng, cap_s)
