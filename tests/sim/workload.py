"""The barriers and key operations that simulated members use while their workers run.

Barrier replies are checked as they arrive. The history checker judges the key operations at the
end.
"""

import random
import re
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Literal, Protocol

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode, info

if TYPE_CHECKING:
    from tests.sim.client import Client
    from tests.sim.world import World

BARRIER_S = 4.0
TURN_S_MAX = 2.0
"""The longest pause between two calls of a barrier."""

KEY_TURN_S_MAX = 4.0
"""The longest pause between two key operations of one kind. It is longer because a member has nine
such loops and only two for barriers, and CPU time is better spent on faults.
"""

WORKER_FACTOR = 3.0
"""Workers pause longer by this factor, because their agents already do the same work. They still
usually meet before a barrier times out.
"""

CALM_FACTOR = 3.0
"""After the last fault, key operations pause longer by this factor. Lost writes show in the first
reads.
"""

TOKEN_BYTES = 8
Place = tuple[str, msg.Fence, str]
"""Run, fence and name of a barrier."""


class BarrierRules:
    """Checks the barrier replies of one history against the arrivals of all members."""

    def __init__(self) -> None:
        self.tokens = 0
        self.releases = self.failures = 0
        self._arrivals: dict[Place, dict[int, set[bytes]]] = {}
        self._rounds: dict[tuple[Place, bytes], int] = {}
        self._decisions: dict[tuple[Place, int], msg.AnyReply] = {}
        self._last: dict[tuple[Place, int], int] = {}
        self._missed: Counter[tuple[Place, int]] = Counter()
        """How many rounds a member may have missed because its session was lost while it waited."""

    def token(self) -> bytes:
        """Return a value that is unique in this history."""
        self.tokens += 1
        return b"%0*d" % (TOKEN_BYTES, self.tokens)

    def arrives(self, place: Place, rank: int, payload: bytes) -> None:
        self._arrivals.setdefault(place, {}).setdefault(rank, set()).add(payload)

    def decided(self, place: Place, rank: int, members: list[int], reply: msg.AnyReply) -> None:
        """Check the outcome of a round as one member received it (S13, S14, S15)."""
        if isinstance(reply, msg.Released):
            self.releases += 1
            number = reply.round
            self._released(place, members, reply)
        else:
            assert isinstance(reply, msg.Error), reply
            found = re.search(r", round (\d+)", reply.message)
            if not info(reply.code).definite:
                self._missed[place, rank] += 1
            if reply.code not in (ErrorCode.BARRIER_TIMEOUT, ErrorCode.BARRIER_BROKEN):
                return
            assert found is not None, f"S17: no round in {reply.message!r}"
            self.failures += 1
            number = int(found[1])
        first = self._decisions.setdefault((place, number), reply)
        assert first == reply, f"S14: round {number} of {place}: {first} and {reply}"
        last, missed = self._last.get((place, rank), 0), self._missed.pop((place, rank), 0)
        if not last < number <= last + 1 + missed and not self._may_skip(
            place, last, number, reply
        ):
            raise AssertionError(f"S15: rank {rank} got round {number} of {place} after {last}")
        self._last[place, rank] = number

    def _may_skip(self, place: Place, last: int, number: int, reply: msg.AnyReply) -> bool:
        """Allow a slow member to skip broken rounds, but no others.

        Once a node has finished, every arrival opens a round that breaks at once, and the server
        forgets the older ones.
        """
        if (
            number < last
            or not isinstance(reply, msg.Error)
            or reply.code != ErrorCode.BARRIER_BROKEN
        ):
            return False
        skipped = (self._decisions.get((place, n)) for n in range(last + 1, number))
        known = [one for one in skipped if one is not None]
        broken = (
            isinstance(one, msg.Error) and one.code == ErrorCode.BARRIER_BROKEN for one in known
        )
        return number - last > 1 and all(broken)

    def _released(self, place: Place, members: list[int], reply: msg.Released) -> None:
        assert len(reply.payloads) == len(members), (
            f"S13: {len(reply.payloads)} payloads of {members} at {place}"
        )
        for rank, payload in zip(members, reply.payloads, strict=True):
            if payload is None or payload not in self._arrivals.get(place, {}).get(rank, ()):
                raise AssertionError(f"S13: rank {rank} never came to {place} with {payload!r}")
            assert self._rounds.setdefault((place, payload), reply.round) == reply.round, (
                f"S13: one arrival of rank {rank} counted twice at {place}"
            )


class Member(Protocol):
    """An agent or a worker."""

    world: World
    run: str
    client: Client
    met: dict[msg.Fence, float]
    rng: random.Random

    def runs(self, mine: msg.Joined) -> bool: ...

    def ask(self, message: msg.AnyRequest, done: Callable[[msg.AnyReply], None]) -> None: ...


class Workload:
    """The loops of one member in one generation. Agents meet agents, and workers meet workers."""

    def __init__(
        self, agent: Member, mine: msg.Joined, of: Literal["nodes", "workers"] = "nodes"
    ) -> None:
        world = agent.world
        self._of = of
        self._agent, self._mine, self._rules = agent, mine, world.barrier_rules
        self._rng, self._clock = agent.rng, world.clock
        rng = self._rng
        self.waiting: dict[str, float] = {}
        """Barriers that this member waits at, and since when."""
        self._revisions: dict[msg.Fence | None, int] = {}
        everybody = list(range(mine.world_size))
        self._repeat(lambda: self._meet("all", everybody))
        pair = everybody[:2]
        if mine.group_rank in pair:
            self._repeat(lambda: self._meet("some", pair))
        elif rng.random() < 0.2:
            self._repeat(lambda: self._be_a_stranger(pair), once=True)
        for fence in (mine.fence, None) if of == "nodes" else (mine.fence,):
            for act in (self._append, self._add, self._swap, self._read):
                self._repeat(partial(act, fence), keys=True)
        self._repeat(self._delete, keys=True)

    def _repeat(self, act: Callable[[], None], *, keys: bool = False, once: bool = False) -> None:
        def turn() -> None:
            if not self._agent.runs(self._mine):
                return
            if not self._agent.client.frozen:
                act()
            if not once:
                self._repeat(act, keys=keys)

        self._clock.after(self._rng.uniform(0.1, self._turn_s_max(keys=keys)), turn)

    def _turn_s_max(self, *, keys: bool) -> float:
        turn_s_max = KEY_TURN_S_MAX if keys else TURN_S_MAX
        if keys and self._agent.world.calm:
            turn_s_max *= CALM_FACTOR
        return turn_s_max * WORKER_FACTOR if self._of == "workers" else turn_s_max

    # Barriers

    def _meet(self, name: str, members: list[int]) -> None:
        if name in self.waiting:
            return
        agent, mine, token = self._agent, self._mine, self._rules.token()
        place = (agent.run, mine.fence, self._called(name))
        self._rules.arrives(place, mine.group_rank, token)
        self.waiting[name] = self._clock.now

        def on_reply(reply: msg.AnyReply) -> None:
            del self.waiting[name]
            self._rules.decided(place, mine.group_rank, members, reply)
            if name == "all" and isinstance(reply, msg.Released):
                agent.met.setdefault(mine.fence, self._clock.now)

        subset = members if name == "some" else []
        agent.ask(self._barrier(name, subset, token), on_reply)

    def _be_a_stranger(self, members: list[int]) -> None:
        def on_reply(reply: msg.AnyReply) -> None:
            assert isinstance(reply, msg.Error), f"S16: a stranger got {reply}"

        self._agent.ask(self._barrier("some", members, b"stranger"), on_reply)

    def _barrier(self, name: str, members: list[int], payload: bytes) -> msg.Barrier:
        count = self._mine.world_size if self._of == "workers" and not members else 0
        return msg.Barrier(
            fence=self._mine.fence, name=self._called(name), of=self._of, members=members,
            count=count, payload=payload, timeout_ms=round(BARRIER_S * 1000),
        )  # fmt: skip

    def _called(self, name: str) -> str:
        return name if self._of == "nodes" else f"{name} workers"

    # Keys

    def _append(self, fence: msg.Fence | None) -> None:
        ask = msg.KvAppend(fence=fence, key="log", value=self._rules.token())
        self._agent.ask(ask, lambda _: None)

    def _read(self, fence: msg.Fence | None) -> None:
        self._agent.ask(msg.KvGet(fence=fence, key="log"), lambda _: None)

    def _add(self, fence: msg.Fence | None) -> None:
        self._agent.ask(msg.KvAdd(fence=fence, key="sum", delta=1), lambda _: None)

    def _swap(self, fence: msg.Fence | None) -> None:
        def on_reply(reply: msg.AnyReply) -> None:
            if isinstance(reply, msg.KvSwapped):
                self._revisions[fence] = reply.revision

        token, before = self._rules.token(), self._revisions.get(fence, 0)
        self._agent.ask(msg.KvCas(fence=fence, key="swap", value=token, revision=before), on_reply)

    def _delete(self) -> None:
        fence, key = self._mine.fence, self._rules.token().decode()

        def on_reply(reply: msg.AnyReply) -> None:
            if isinstance(reply, msg.Done):
                self._agent.ask(msg.KvDelete(fence=fence, keys=[key]), lambda _: None)

        self._agent.ask(msg.KvSet(fence=fence, key=key, value=b"1"), on_reply)
