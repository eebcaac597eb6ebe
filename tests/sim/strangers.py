"""Clients other than agents and workers: an operator's tool and two kinds of intruder."""

import random
from typing import TYPE_CHECKING

from rdzv.session.events import Event, SessionState, StateChanged
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import PREAMBLE
from tests.kit.peer import PeerProtocol
from tests.sim.agent import Agent
from tests.sim.client import Client
from tests.sim.net import Pipe

if TYPE_CHECKING:
    from tests.sim.world import World

THIEF_REFUSALS = frozenset((
    ErrorCode.UNAUTHENTICATED, ErrorCode.SESSION_LOST, ErrorCode.UNKNOWN_EPOCH, ErrorCode.FENCED,
))  # fmt: skip
"""The allowed replies to a resume with a wrong secret. They reveal nothing about the right one."""


def run_tool(world: World, run: str, *, close: bool) -> None:
    """Act as the `rdzv` command, which reads the status or closes a run."""
    asks: list[msg.AnyRequest] = [msg.CloseRun(run=run)]
    if not close:
        asks = [msg.Status(), msg.ListRuns(), msg.Members(run=run), msg.ShowGeneration(run=run)]
    ask_as_tool(world, *asks)


def ask_as_tool(world: World, *asks: msg.AnyRequest) -> None:
    client = Client(
        msg.HelloAdmin(client="sim"),
        world.clock,
        world.rng,
        world.server,
        lambda _: None,
        token=world.master,
        reconnect_timeout_s=10.0,
    )
    replies = []

    def on_reply(reply: msg.AnyReply) -> None:
        replies.append(reply)
        if len(replies) == len(asks):
            client.end()

    for ask in asks:
        client.ask(ask, on_reply)
    client.start()


def use_foreign_token(world: World, run: str) -> None:
    """Try to enter a run with a valid token for another run (T3)."""

    def on_event(event: Event) -> None:
        admitted = isinstance(event, StateChanged) and event.state is SessionState.CONNECTED
        assert not admitted, f"T3: a token of another run lets a node into {run}"

    token, incarnation = world.token_of("another run"), world.rng.randbytes(16)
    hello = msg.HelloNode(run=run, node_id="foreigner", name="foreigner", incarnation=incarnation)
    Client(hello, world.clock, world.rng, world.server, on_event, token=token).start()


class Thief:
    """Knows everything about a node's session but its secret (T5)."""

    def __init__(self, world: World, victim: Agent, rng: random.Random) -> None:
        welcome = victim.client.session.welcome
        if welcome is None or not world.server.up:
            return
        resume = msg.Resume(welcome.epoch, welcome.session, rng.randbytes(16))
        hello = msg.HelloNode(
            run=victim.run, node_id=victim.node_id, name=victim.name,
            incarnation=victim.incarnation, attempt=1_000_000, resume=resume,
        )  # fmt: skip
        self._victim = victim.label
        self._peer = PeerProtocol()
        down = Pipe(world.clock, rng, self._received, lambda reason: None)
        self._link = world.server.accept(down, rng, b"")
        self._link.up.send(PREAMBLE + self._peer.encode(hello)[1])

    def _received(self, data: bytes) -> None:
        self._peer.frames.feed(data)
        if frame := self._peer.decode():
            _, answer = frame
            if not isinstance(answer, msg.Error) or answer.code not in THIEF_REFUSALS:
                raise AssertionError(f"T5: a thief of {self._victim}'s session got {answer.op}")
            self._link.down.dead = True
            self._link.up.close("connection closed")
