"""Simulated ranks request, mint and use NCCL unique ids, and sometimes offer wrong ones.

Each reply is checked as it arrives, because real NCCL would hang on a wrong one.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode

if TYPE_CHECKING:
    from tests.sim.workload import Member

ID_S = 4.0
"""How long a rank waits for an id."""

INIT_S = 3.0
"""How long the ranks may take to initialize a communicator."""

Slot = tuple[str, msg.Fence, str, int]
"""Run, fence, communicator and attempt."""


@dataclass
class IdRules:
    """The ids that were minted and handed out in one history."""

    slots: dict[tuple[int, bytes], Slot] = field(default_factory=dict)
    """Where each id was handed out. The key has the epoch because a server may lose its state."""
    ids: dict[Slot, bytes] = field(default_factory=dict)
    offered: list[tuple[int, bytes]] = field(default_factory=list)
    """The ids that the server accepted, with their epochs."""
    delivered = 0

    def on_reply(self, slot: Slot, raw: bytes) -> None:
        """A rank was given an id (S18, S20)."""
        self.delivered += 1
        first = self.ids.setdefault(slot, raw)
        assert first == raw, f"S20: two ids for {slot}"
        place = self.slots.setdefault((slot[1].epoch, raw), slot)
        assert place == slot, f"S18: the id of {place} was handed out for {slot}"


class Communicators:
    """One rank that creates the communicator of its generation over and over."""

    GROUP = "world"

    def __init__(self, agent: Member, mine: msg.Joined) -> None:
        world = agent.world
        self._agent, self._mine, self._rules = agent, mine, world.id_rules
        self._rng, self._clock, self._server = agent.rng, world.clock, world.server
        self.waiting_since: float | None = None
        self._holds: int | None = None
        """The attempt that this rank is initializing."""
        self._soon(self._get)

    def _soon(self, act: Callable[[], None]) -> None:
        self._clock.after(
            self._rng.uniform(0.2, 2.5),
            lambda: self._agent.client.when_running(lambda: self._turn(act)),
        )

    def _turn(self, act: Callable[[], None]) -> None:
        if self._agent.runs(self._mine):
            act()

    def _slot(self, attempt: int) -> Slot:
        return self._agent.run, self._mine.fence, self.GROUP, attempt

    def revoked(self, push: msg.NcclRevoked) -> None:
        """Abort the initialization and ask for the next attempt."""
        if push.fence == self._mine.fence and push.attempt == self._holds:
            self._holds = None
            self._soon(self._get)

    def _get(self) -> None:
        mine = self._mine
        self.waiting_since = self._clock.now
        ask = msg.NcclGet(
            fence=mine.fence, group=self.GROUP, rank=mine.group_rank, nranks=mine.world_size,
            timeout_ms=round(ID_S * 1000), init_timeout_ms=round(INIT_S * 1000),
        )  # fmt: skip
        self._agent.ask(ask, self._got)

    def _got(self, reply: msg.AnyReply) -> None:
        self.waiting_since = None
        if isinstance(reply, msg.Error) and reply.code == ErrorCode.ALREADY_USED:
            raise AssertionError(
                f"L3: the next attempt of {self.GROUP!r} is an old one: {reply.message}"
            )
        if not isinstance(reply, msg.NcclIds):
            self._soon(self._get)
        elif reply.mint:
            assert self._mine.group_rank == 0, f"S19: rank {self._mine.group_rank} is to mint"
            self._mint(reply.attempt)
        else:
            assert len(reply.ids) == 1, f"S20: {len(reply.ids)} ids for {self._slot(reply.attempt)}"
            self._rules.on_reply(self._slot(reply.attempt), reply.ids[0])
            self._holds = reply.attempt
            self._soon(lambda: self._made(reply.attempt))
            if self._mine.group_rank != 0 and self._rng.random() < 0.1:
                self._offer_as_stranger(reply.attempt)

    def _made(self, attempt: int) -> None:
        if self._holds != attempt:
            return
        self._holds = None
        fence, rank = self._mine.fence, self._mine.group_rank
        ask: msg.NcclFail | msg.NcclReady = msg.NcclReady(
            fence=fence, group=self.GROUP, attempt=attempt, rank=rank
        )
        if self._rng.random() < 0.15:
            reason = self._agent.world.padded("no route")
            ask = msg.NcclFail(
                fence=fence, group=self.GROUP, attempt=attempt, rank=rank, reason=reason
            )
        self._agent.ask(ask, lambda _: self._soon(self._get))

    # Minting

    def _mint(self, attempt: int) -> None:
        if self._rng.random() < 0.15 and self._rules.offered:
            self._offer_again(attempt)
            return
        raw, epoch = new_id(self._rng), self._server.epoch

        def on_reply(reply: msg.AnyReply) -> None:
            if isinstance(reply, msg.Done):
                self._rules.offered.append((epoch, raw))
                if self._rng.random() < 0.3:
                    self._offer_another(attempt)
            self._turn(self._get)

        self._agent.ask(self._put(attempt, raw), on_reply)

    def _put(self, attempt: int, raw: bytes) -> msg.NcclPut:
        return msg.NcclPut(
            fence=self._mine.fence,
            group=self.GROUP,
            attempt=attempt,
            rank=self._mine.group_rank,
            index=0,
            id=raw,
        )

    def _offer_again(self, attempt: int) -> None:
        """Offer a used id, as a process does that forks after minting."""
        epoch, raw = self._rng.choice(self._rules.offered)

        def on_reply(reply: msg.AnyReply) -> None:
            if isinstance(reply, msg.Done) and epoch == self._server.epoch:
                raise AssertionError(
                    f"S18: an id was taken twice, the second time for {self._slot(attempt)}"
                )
            self._turn(self._get)

        self._agent.ask(self._put(attempt, raw), on_reply)

    def _offer_another(self, attempt: int) -> None:
        """The first write wins (S19)."""

        def on_reply(reply: msg.AnyReply) -> None:
            assert not isinstance(reply, msg.Done), (
                f"S19: a second id was taken for {self._slot(attempt)}"
            )

        self._agent.ask(self._put(attempt, new_id(self._rng)), on_reply)

    def _offer_as_stranger(self, attempt: int) -> None:
        """Only the chosen rank may mint (S19)."""

        def on_reply(reply: msg.AnyReply) -> None:
            assert not isinstance(reply, msg.Done), (
                f"S19: an id of a stranger was taken for {self._slot(attempt)}"
            )

        self._agent.ask(self._put(attempt, new_id(self._rng)), on_reply)


def new_id(rng: random.Random) -> bytes:
    """Make an id as NCCL does, from a random number and the root's address."""
    address = (
        (2).to_bytes(2, "little")
        + rng.randint(1024, 65535).to_bytes(2, "big")
        + bytes((10, 0, 0, 9))
    )
    return rng.randbytes(8) + address + bytes(limits.NCCL_ID_BYTES - 16)
