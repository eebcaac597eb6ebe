"""T5, T6, T22: an admitted node tries to act for others. It is refused, and their runs go on."""

import random
from typing import Any

import pytest

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import PREAMBLE
from tests.kit.cluster import Cluster
from tests.kit.live_run import RUN, live_run
from tests.kit.peer import Peer, join, world

C = ErrorCode

WITNESS: dict[str, Any] = {"timed": False, "lease_s": 5, "at_least_s": 0.3}
"""These options check that the live run survives, but not how fast it is."""


def code(peer: Peer, message: msg.Request) -> ErrorCode:
    return ErrorCode(peer.refused(message).code)


def test_a_node_of_one_run_cannot_touch_another_run(cluster: Cluster) -> None:
    """T22, T3: Neither the name nor the fence of the other run gives access to it."""
    server = cluster.server()
    with live_run(cluster, server, **WITNESS), world(server, "mine", 2) as (nodes, joined):
        evil, fence = nodes[0], server.fence(RUN)
        assert fence.epoch == joined[0].fence.epoch
        # Both runs have the same fence, so only the session can decide which run is meant.
        assert fence == joined[0].fence
        evil.expect(msg.KvSet(fence=fence, key="k", value=b"1"), msg.Done)
        assert server.details(RUN).keys == 0
        assert server.details("mine").keys == 1
        assert code(evil, msg.CloseRun(run=RUN)) == C.UNKNOWN_RUN
        assert code(evil, msg.CloseRun(run="no such run")) == C.UNKNOWN_RUN
        assert code(evil, msg.Members(run=RUN)) == C.UNKNOWN_RUN
        for make in (msg.Members, msg.CloseRun):
            texts = {
                evil.refused(make(run=run)).message.replace(run, "R")
                for run in (RUN, "no such run")
            }
            assert len(texts) == 1, "the error does not reveal which runs exist"
        for tool in (
            msg.Status(),
            msg.ListRuns(),
            msg.ListRuns(only=RUN),
            msg.ShowGeneration(run=RUN),
        ):
            assert code(evil, tool) == C.UNSUPPORTED
        assert [row.key for row in evil.expect(msg.KvList(fence=fence), msg.KvPage).entries] == [
            "k"
        ]


@pytest.mark.slow
def test_t22_a_second_hello_does_not_change_the_identity(cluster: Cluster) -> None:
    server = cluster.server()
    with live_run(cluster, server, **WITNESS), Peer(server).node("mine", "n") as evil:
        hello = evil.hello_sent
        assert hello is not None
        other = type(hello)(
            run=RUN, node_id="heart0", name="heart0", incarnation=bytes(16), lease_ms=1000
        )
        assert code(evil, other) == C.MALFORMED
        with Peer(server).admin() as tool:
            assert code(tool, other) == C.MALFORMED
            assert code(tool, msg.KvSet(key="k", value=b"")) == C.UNSUPPORTED
            assert code(tool, join(1)) == C.UNSUPPORTED


def test_guessed_session_tokens_resume_nothing(cluster: Cluster) -> None:
    """T5: A guess is refused, and the real session is not disturbed."""
    server = cluster.server()
    rng = random.Random(5)
    with live_run(cluster, server, **WITNESS), Peer(server).node("mine", "n") as evil:
        welcome = evil.welcome
        assert welcome is not None
        flipped = welcome.token[:-1] + bytes((welcome.token[-1] ^ 1,))
        guesses = [bytes(16), b"\xff" * 16, rng.randbytes(64), flipped, welcome.token]
        for token in guesses:  # Each wrong guess is answered later than the last.
            resume = msg.Resume(epoch=welcome.epoch, session=1, token=token)
            with Peer(server) as peer:
                reply = peer.hello(RUN, "heart0", resume=resume)
                assert isinstance(reply, msg.Error)
                assert reply.code == C.UNAUTHENTICATED, reply
        with Peer(server) as peer:
            own = msg.Resume(epoch=welcome.epoch, session=welcome.session, token=welcome.token)
            reply = peer.hello(RUN, "heart0", resume=own)
            assert isinstance(reply, msg.Error), "a token resumes only its own session"
            assert reply.code == C.UNAUTHENTICATED
        assert server.run("mine") is None, "no run was created"


@pytest.mark.slow
def test_guessed_worker_tokens_are_refused(cluster: Cluster) -> None:
    """T5, T22: The tokens of other nodes and generations are refused too."""
    server = cluster.server()
    with live_run(cluster, server, **WITNESS), world(server, "mine", 2) as (_, joined):
        fence, own = joined[0].fence, joined[0].worker_token
        wrong, later = C.UNAUTHENTICATED, msg.Fence(fence.epoch, 2)
        tries = [
            (RUN, "heart0", fence, bytes(32), wrong),
            (RUN, "heart0", fence, own, wrong),
            ("mine", "n1", fence, own, wrong),
            ("mine", "n0", later, own, C.STALE_GENERATION),
            ("mine", "nobody", fence, own, C.STALE_GENERATION),
            ("mine", "n0", fence, own[:-1] + bytes((own[-1] ^ 1,)), wrong),
        ]
        for run, node, at, token, refusal in tries:
            with Peer(server) as peer:
                peer.send(PREAMBLE)
                hello = msg.HelloWorker(
                    run=run,
                    node_id=node,
                    fence=at,
                    rank=0,
                    worker_token=token,
                    incarnation=bytes(16),
                )
                assert code(peer, hello) == refusal, (run, node, at)


def test_a_node_cannot_arrive_at_the_barriers_of_others(cluster: Cluster) -> None:
    """T22, S13, S16: This holds within its own run too, and the members are not disturbed."""
    server = cluster.server()
    with live_run(cluster, server, **WITNESS), world(server, "mine", 3) as (nodes, joined):
        fence = joined[0].fence
        first, second, evil = nodes

        def ask(name: str, **more: Any) -> msg.Barrier:
            return msg.Barrier(fence=fence, name=name, timeout_ms=20_000, **more)

        waiting = first.post(ask("two", members=[0, 1]))
        server.wait_for_arrivals("mine", "two", 1)
        assert code(evil, ask("two", members=[0, 1])) == C.NOT_A_MEMBER
        assert code(evil, ask("two", members=[0, 1, 2])) == C.NOT_A_MEMBER
        assert code(evil, ask("two")) == C.NOT_A_MEMBER
        assert code(evil, ask("two", of="workers", count=3)) == C.NOT_A_MEMBER
        assert code(evil, ask("two", members=[7])) == C.MALFORMED
        second.expect(ask("two", members=[0, 1]), msg.Released)
        released = first.answer(waiting)
        assert isinstance(released, msg.Released)
        assert released.round == 1
        # It counts once at a barrier of all nodes, however often it asks.
        evil.post(ask("all"))
        evil.post(ask("all"))
        waiting = first.post(ask("all"))
        for node in (evil, first):  # The replies show that the arrivals have been handled.
            node.ask(msg.Heartbeat())
        assert server.arrived("mine", "all") == 2
        second.ask(ask("all"))
        assert isinstance(first.answer(waiting), msg.Released)
    assert server.generation("mine") in (0, 1)


def test_only_the_minter_can_publish_an_id(cluster: Cluster) -> None:
    """T22, S19: A node outside the communicator cannot fetch, confirm or fail the id either."""
    server = cluster.server()
    with world(server, "mine", 3) as (nodes, joined):
        fence = joined[0].fence
        minter, peer, evil = nodes

        def get(rank: int) -> msg.NcclGet:
            return msg.NcclGet(fence=fence, group="g", rank=rank, nranks=2, timeout_ms=20_000)

        def put(rank: int, fill: bytes) -> msg.NcclPut:
            return msg.NcclPut(fence=fence, group="g", attempt=0, rank=rank, index=0, id=fill * 128)

        assert minter.expect(get(0), msg.NcclIds).mint == [0]
        waiting = peer.post(get(1))
        peer.ask(msg.Heartbeat())  # Now the server knows that rank 1 is taken.
        for ask in (
            put(0, b"e"),
            put(1, b"e"),
            msg.NcclReady(fence=fence, group="g", attempt=0, rank=0),
            msg.NcclReady(fence=fence, group="g", attempt=0, rank=1),
            msg.NcclFail(fence=fence, group="g", attempt=0, rank=0),
            msg.NcclFail(fence=fence, group="g", attempt=0, rank=1),
        ):
            refused = evil.ask(ask)
            assert isinstance(refused, msg.Error), ask
        assert isinstance(peer.ask(put(1, b"p")), msg.Error), "the peer is not the minter"
        minter.expect(put(0, b"m"), msg.Done)
        ids = peer.answer(waiting)
        assert isinstance(ids, msg.NcclIds)
        assert ids.ids == [b"m" * 128]
        stolen = evil.ask(get(0))
        assert isinstance(stolen, msg.Error), "an id is a capability: only its ranks get it"
        assert stolen.code == C.DUPLICATE_RANK


@pytest.mark.alone
@pytest.mark.parametrize("kind", ["rejoin in a loop", "leave and return"])
def test_t22_a_restart_loop_harms_only_its_own_run(cluster: Cluster, kind: str) -> None:
    server = cluster.server()
    with live_run(cluster, server):
        for _ in range(200 if cluster.full else 60):
            with Peer(server).node("mine", "n") as evil:
                reply = evil.expect(join(1), msg.Joined)
                if kind == "rejoin in a loop":
                    for _ in range(5):
                        reply = evil.expect(join(1, last=reply.fence), msg.Joined)
                else:
                    evil.expect(
                        msg.WorkersStarted(fence=reply.fence, ranks=[0], pids=[1]), msg.Done
                    )
                    evil.expect(msg.Leave(kind="failed", detail="x" * 1000), msg.Done)
        with Peer(server).node("other", "n") as other:
            other.expect(msg.KvSet(key="k", value=b""), msg.Done)
    assert max(len(line) for line in server.log.splitlines()) < 4096
