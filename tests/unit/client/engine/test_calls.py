"""A thread that waits for the reply to its request."""

import pytest

from rdzv.engine.calls import BlockedCall, Calls
from rdzv.engine.engine import Engine
from rdzv.errors import RequestTimeout
from rdzv_proto.messages import Done, KvGet, KvValue
from tests.kit.wait import until
from tests.unit.client.fake_server import FENCE, FakeServer

GET = KvGet(fence=FENCE, key="k")


def test_a_call_that_timed_out_is_forgotten(engine: Engine, server: FakeServer) -> None:
    server.on(KvGet, None)
    with pytest.raises(RequestTimeout, match="kv_get: no answer"):
        Calls(engine).ask(GET, KvValue, 0.0)
    until(lambda: not engine._callbacks, 30, "nothing is kept for it")


def test_an_early_reply_is_returned_at_once() -> None:
    waiter = BlockedCall()
    waiter.take(Done())
    assert waiter.wait(0.0)
    assert waiter.reply == Done()


def test_a_waiter_gives_up_at_its_deadline() -> None:
    waiter = BlockedCall()
    assert not waiter.wait(0.0)
    assert waiter.reply is None
