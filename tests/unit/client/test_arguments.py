"""Wrong types are refused before anything is sent, by both clients."""

from collections.abc import Callable
from typing import Any

import pytest

from rdzv import Client
from rdzv_proto.messages import Heartbeat, HelloNode, Join
from tests.unit.client.fake_server import FakeServer

WRONG: list[tuple[str, Callable[[Any, Any], object]]] = [
    ("value", lambda c, g: g.kv.set("k", 5)),
    ("value", lambda c, g: g.kv.append("k", [1, 2])),
    ("value", lambda c, g: g.kv.cas("k", 0, b"")),
    ("revision", lambda c, g: g.kv.cas("k", None, b"", revision="1")),
    ("key", lambda c, g: g.kv.set(b"k", b"")),
    ("key", lambda c, g: g.kv.get(None)),
    ("key", lambda c, g: g.kv.delete(["k"])),
    ("keys", lambda c, g: g.kv.wait("key")),
    ("keys", lambda c, g: g.kv.check("key")),
    ("keys", lambda c, g: g.kv.multi_get("key")),
    ("values", lambda c, g: g.kv.multi_set(["a", "b"], "xy")),
    ("delta", lambda c, g: g.kv.add("k", 1.5)),
    ("prefix", lambda c, g: g.kv.count(b"k")),
    ("values", lambda c, g: g.kv.list(values="yes")),
    ("timeout", lambda c, g: g.kv.get("k", None)),
    ("name", lambda c, g: g.barrier(5)),
    ("payload", lambda c, g: g.barrier("b", payload=5)),
    ("vote", lambda c, g: g.barrier("b", vote="no")),
    ("members", lambda c, g: g.barrier("b", members=[0.0])),
    ("round", lambda c, g: g.barrier("b", round=1.0)),
    ("count", lambda c, g: c.barrier("b", 2.0)),
    ("timeout", lambda c, g: c.join("5")),
    ("address", lambda c, g: c.join(address=("host", 1))),
    ("kind", lambda c, g: c.leave(1)),
    ("exit_code", lambda c, g: c.leave(exit_code="1")),
    ("timeout", lambda c, g: c.leave(timeout="1")),
    ("detail", lambda c, g: c.close_run(["why"])),
    ("listener", lambda c, g: g.ended.when_set(None)),
    ("timeout", lambda c, g: g.ended.wait("1")),
    ("rank", lambda c, g: g.nccl_unique_id("dp", rank=0.0, nranks=1)),
    ("mint", lambda c, g: g.nccl_comm("dp", rank=0, nranks=1, mint=b"id")),
    ("server", lambda c, g: kind(c)(("host", 1), run="r")),
    ("run", lambda c, g: kind(c)("host", run=5)),
    ("min_nodes", lambda c, g: kind(c)("host", run="r", min_nodes=2.0)),
    ("lease_s", lambda c, g: kind(c)("host", run="r", lease_s="15")),
    ("expected_nodes", lambda c, g: kind(c)("host", run="r", expected_nodes="node-1")),
]


def kind(client: Any) -> Any:
    return type(getattr(client, "target", client))


def test_a_type_error_names_the_argument(server: FakeServer, client: Client) -> None:
    g = client.join()
    for name, call in WRONG:
        with pytest.raises(TypeError, match=f"{name}.* must be"):
            call(client, g)
    with pytest.raises(ValueError, match=r"timeout must be .* not nan"):
        client.join(float("nan"))
    client.join(float("inf"))
    assert {type(message) for _, message in server.got} <= {HelloNode, Join, Heartbeat}


def test_a_subclass_of_str_is_sent_as_its_text(server: FakeServer, client: Client) -> None:
    class Name(str):
        __slots__ = ()

    client.kv.set(Name("k"), b"v")
    assert server.values == {"k": b"v"}
    with pytest.raises(ValueError, match="key"):
        client.kv.set(Name("k" * 100_000), b"v")
