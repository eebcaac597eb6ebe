"""Decides whether the job has gone on without this node.

Its workers then have an old state. They must not hand it to others, or save it over a newer one.
"""

import contextlib
import math
import time
from collections.abc import Iterator

from rdzv.blocking import Generation
from rdzv.engine.engine import Engine
from rdzv.engine.latch import Latch
from rdzv.torch.inprocess.patience import CHECK_S, LEAVING_S, STARTUP_S
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_proto.limits import DEFAULT_LEASE_MS, MEMBERS_PER_RUN_MAX, REJOIN_S

NO_CLEANUP = (
    "the job may have gone on without this node. So its workers skip the script's cleanup, "
    "because a late save could replace a newer one"
)

ASK_S = 1.0
"""A signal's handler waits this long for the server. A save needs the rest of its 30 s."""

CONFIRM_S = 3.0
"""After a suspension, the agent may have to connect first. A worker waits 5 s for its verdict."""

_OTHERS_HAVE_THE_RUN = ErrorCode.RUN_FINISHED, ErrorCode.FENCED, ErrorCode.POLICY_MISMATCH


def has_other_survivors(generation: Generation) -> bool:
    return generation.world_size - (generation.ended.kind in ("lost", "failed", "drained")) > 1


class Absence:
    """Watches one group of workers. A signal handler may ask it at any time."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._started_at = time.monotonic()
        self._napping_since = math.inf
        self._woke_at = -math.inf
        """When this process last ran again after a suspension that outlasted its lease."""
        self._woke_in_doubt_at = -math.inf
        """The same for one that its lease has covered, but its world perhaps not."""
        self._pulse: Latch[msg.AnyReply] = Latch()
        """The server's answer after the last suspension. It may wake later than this node."""
        self._session, self._welcome = self._current_session(), engine.welcome
        self._outage_seen_at = self._unanswered_at = -math.inf
        self._late_at = math.inf
        self._longest_away_s = 0.0

    def hold_join(self, *, held: bool) -> None:
        """A worker that does not answer keeps its node from joining, and from hearing of worlds."""
        self._late_at = time.monotonic() + REJOIN_S if held else math.inf

    def sees_new_outage(self) -> bool:
        """Return True once each time that the server is lost. Call this every `CHECK_S`."""
        if not 0 < self._engine.away_s <= time.monotonic() - self._outage_seen_at:
            return False
        self._outage_seen_at = time.monotonic()
        return True

    @contextlib.contextmanager
    def napping(self) -> Iterator[None]:
        """Wrap each wait of at most `CHECK_S`, to note outages and suspensions."""
        self._longest_away_s = max(self._longest_away_s, self._engine.away_s)
        self._napping_since = time.monotonic()
        yield
        if self._has_overslept():
            self._woke_at = time.monotonic()
        elif self._may_have_missed_the_end():
            self._woke_in_doubt_at = time.monotonic()
        elif self._is_confirmed and self.in_touch:
            self._woke_at = self._woke_in_doubt_at = -math.inf
        self._napping_since = math.inf

    def end(self) -> None:
        """The workers enter a world, which gives them the job's state."""
        self._woke_at = self._woke_in_doubt_at = -math.inf
        self._session = self._current_session()
        self._longest_away_s, self._welcome = 0.0, self._engine.welcome

    @property
    def in_touch(self) -> bool:
        """True if the server has counted this node ever since its last world began."""
        return self._session is not None and self._session == self._current_session()

    @property
    def _was_given_up(self) -> bool:
        """True if the same server has ended this node's session since its last world began.

        A short reset ends it too, but gives the others no time to get ahead.
        """
        then, now = self._session, self._engine.welcome
        was_long = self._longest_away_s > self._lead_s / 2 or self._woke_at > -math.inf
        return was_long and bool(then and now and then[0] == now.epoch and then[1] != now.session)

    @property
    def _lead_s(self) -> float:
        """A save may undo this much of the others' training. Outages this short lose no save.

        A long lease does not stretch it. If the connection closes, the others go on at once.
        """
        return min(self._engine.lease_s, DEFAULT_LEASE_MS / 1000)

    def _current_session(self) -> tuple[int, int] | None:
        welcome = self._engine.welcome
        return (welcome.epoch, welcome.session) if welcome and self._engine.connected else None

    def has_missed_a_world(self, own: Generation | None, joined: msg.Joined) -> bool:
        """True if another generation may have trained between `own` and the one just joined."""
        if own is not None:
            if joined.previous == own.fence:  # Any generation since then has never begun.
                return False
            if joined.fence.epoch == own.fence.epoch:
                return joined.fence.generation > own.number + 1
            if joined.previous is not None and self._has_older_state(own):
                return joined.previous > own.fence
            remembers = self._is_same_state and own.fence.epoch < joined.fence.epoch
            if remembers and joined.fence.generation > own.number + 1:
                return True
            # During a suspension, the job may have been started again.
            is_next = remembers and joined.fence.generation == own.number + 1
            return self._woke_at > -math.inf and joined.fence.generation > 1 and not is_next
        if joined.idle_ms is None:  # A server that has lost its state may have forgotten a save.
            then, now = self._welcome, self._engine.welcome
            return bool(then and now and then.epoch != now.epoch)
        return time.monotonic() - self._started_at > joined.idle_ms / 1000 + STARTUP_S

    def _has_older_state(self, own: Generation) -> bool:
        """False if the server has lost its state since. Its job may be a fresh start then."""
        return self._engine.welcome is not None and self._engine.welcome.epoch <= own.fence.epoch

    def is_left_behind(
        self,
        own: Generation | None,
        reply: msg.AnyReply | None,
        paused_s: float,
        *,
        is_idle: bool = False,
    ) -> bool:
        """True if the job may have a newer state than these workers.

        Args:
            own: The last generation of the workers.
            reply: The answer to the join for the next one, if there is any.
            paused_s: How long the workers have been between two worlds.
            is_idle: They have made no step since the server was lost.
        """
        if isinstance(reply, msg.Joined):
            return self.has_missed_a_world(own, reply)
        if isinstance(reply, msg.Error) and reply.code in _OTHERS_HAVE_THE_RUN:
            return True
        if own is None:
            return False
        if self._was_given_up and own.world_size > 1:
            return True  # Only a new world could show that the others have waited.
        if time.monotonic() > self._late_at and has_other_survivors(own):
            return True
        # The server cannot tell us, or has not yet. The others may have gone on alone.
        # It takes half of a lease to notice that the server is silent.
        lead_s, away_s = self._lead_s, self._engine.away_s
        suspended = self._has_overslept() or time.monotonic() < self._woke_at + 2 * LEAVING_S
        is_cut_off = paused_s > lead_s and away_s > lead_s / 2
        # Long local work hides a cut. A server that was stopped along with the job is no cut.
        is_cut_off |= is_idle and away_s > lead_s + LEAVING_S
        is_cut_off |= time.monotonic() < self._woke_in_doubt_at + 2 * LEAVING_S
        return suspended or (own.world_size > 1 and (is_cut_off or self._may_have_missed_the_end()))

    def is_overtaken(self, own: Generation | None) -> bool:
        """True only if the server shows a later generation. Silence may mean that it is down."""
        if time.monotonic() < self._unanswered_at + CONFIRM_S:  # A sibling has just waited in vain.
            return False
        ask = msg.Members(run=self._engine.run, offset=MEMBERS_PER_RUN_MAX)  # It needs no rows.
        deadline = time.monotonic() + CONFIRM_S
        reply = self._ask(ask, CONFIRM_S).value
        if isinstance(reply, msg.Error):  # It went out in a session that had expired.
            reply = self._ask(ask, deadline - time.monotonic()).value
        if reply is None:
            self._unanswered_at = time.monotonic()
        if own is None or not isinstance(reply, msg.MemberPage):
            return False
        if reply.fence is not None:
            return reply.fence > own.fence
        return self._is_same_state and reply.last_generation > own.number

    @property
    def _is_same_state(self) -> bool:
        """A server that has only restarted counts on. With other state, its numbers say nothing."""
        then, now = self._welcome, self._engine.welcome
        return bool(then and now and then.epoch == now.epoch)

    def _may_have_missed_the_end(self) -> bool:
        """True after a long nap, unless the server says that the world still lives.

        Once it has ended, the others wait only `REJOIN_S`, however long the lease is.
        """
        is_long = time.monotonic() - self._napping_since >= CHECK_S + REJOIN_S
        return is_long and not self._world_lives()

    def _world_lives(self) -> bool:
        self._pulse = self._ask(msg.Heartbeat(), ASK_S)  # Its answer follows all that was pushed.
        return self._is_confirmed

    @property
    def _is_confirmed(self) -> bool:
        return isinstance(self._pulse.value, msg.Alive) and self._engine.view.ended is None

    def _ask(self, request: msg.AnyRequest, timeout_s: float) -> Latch[msg.AnyReply]:
        answer: Latch[msg.AnyReply] = Latch()
        self._engine.submit(request, answer.set)
        answer.wait(max(0.0, timeout_s))
        return answer

    def _has_overslept(self) -> bool:
        """After a suspension, a signal handler may run before the napping thread has noticed it.

        The server may have been suspended too. Nobody has gone on if it still has this world.
        """
        if time.monotonic() - self._napping_since <= CHECK_S + self._engine.lease_s:
            return False
        return not (self._session is not None and self._world_lives() and self.in_touch)
