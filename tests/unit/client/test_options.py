"""A node's name and options, and the messages built from them."""

import os
import re
import socket
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv.options import CLIENT, NodeOptions, checked, host_name, unique_node_id
from rdzv_proto import codec, limits
from rdzv_proto.messages import Address, Fence, HelloNode, Join, Policy
from rdzv_proto.names import speaks_for
from tests.unit.proto.strategies import often


@pytest.fixture(autouse=True)
def _no_node_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RDZV_NODE_ID", raising=False)


def test_defaults_make_a_world_of_one_fixed_size() -> None:
    options = NodeOptions("llama", min_nodes=3)
    assert options.most_nodes == options.max_nodes == 3
    assert options.name == host_name()
    assert options.node_id.startswith(options.name)


def test_every_process_is_another_incarnation_with_another_node_id() -> None:
    one, two = NodeOptions("llama"), NodeOptions("llama")
    assert len(one.incarnation) == 16
    assert one.incarnation != two.incarnation
    assert one.node_id != two.node_id


def test_the_node_id_in_the_environment_is_only_a_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RDZV_NODE_ID", "from-env")
    assert NodeOptions("llama").node_id != NodeOptions("llama").node_id
    assert speaks_for(("from-env",), NodeOptions("llama").node_id), "the pod's certificate fits"
    assert NodeOptions("llama", node_id="given").node_id == "given"


def test_a_bad_node_id_in_the_environment_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RDZV_NODE_ID", "a\nb")
    with pytest.raises(ValueError, match="node id"):
        NodeOptions("llama")


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ({"run": ""}, "run id"),
        ({"run": "a\nb"}, "run id"),
        ({"run": "r" * 129}, "run id"),
        ({"name": "a\0"}, "node name"),
        ({"node_id": "x" * 129}, "node id"),
        ({"min_nodes": 0}, "min_nodes"),
        ({"min_nodes": -1, "max_nodes": 2}, "min_nodes"),
        ({"min_nodes": 3, "max_nodes": 2}, "3 <= 2"),
        ({"max_nodes": limits.MEMBERS_PER_RUN_MAX + 1}, "max_nodes"),
        ({"max_nodes": 0}, "max_nodes"),
        ({"node_unit": 0}, "node_unit"),
        ({"max_nodes": 4, "node_unit": 5}, "node_unit"),
        ({"rank": -1}, "rank"),
        ({"below_min": "retry"}, "below_min"),
        ({"expected_nodes": ("a", "")}, "expected_nodes"),
        ({"expected_nodes": ("a\n",)}, "expected_nodes"),
        ({"expected_nodes": ("n",) * (limits.EXPECTED_NODES_MAX + 1)}, "expected_nodes"),
        ({"join_timeout_s": -1}, "join_timeout_s"),
        ({"last_call_timeout_s": -0.1}, "last_call_timeout_s"),
        ({"connect_timeout_s": float("nan")}, "connect_timeout_s"),
        ({"reconnect_timeout_s": float("inf")}, "reconnect_timeout_s"),
        ({"join_timeout_s": 1e10}, "join_timeout_s"),
        ({"worker_store": "w" * 129}, "worker_store"),
        ({"worker_store": "rank\x000"}, "worker_store"),
        ({"rank": 1 << 63}, "rank"),
        ({"lease_s": float("inf")}, "lease_s"),
        ({"lease_s": 1e12}, "lease_s"),
        ({"lease_s": 0}, "lease_s"),
        ({"lease_s": -5}, "lease_s"),
    ],
)
def test_a_wrong_value_is_refused_by_name(wrong: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError) as caught:
        NodeOptions(**{"run": "llama", **wrong})
    assert words in str(caught.value)


@pytest.mark.parametrize(
    "good",
    [
        {"min_nodes": limits.MEMBERS_PER_RUN_MAX},
        {"min_nodes": 2, "max_nodes": 4, "node_unit": 4},
        {"rank": 0},
        {"join_timeout_s": 0, "last_call_timeout_s": 0, "reconnect_timeout_s": 0},
        {"expected_nodes": ("n",) * limits.EXPECTED_NODES_MAX},
        {"lease_s": 0.05},
    ],
)
def test_values_at_their_bounds_are_accepted(good: dict[str, Any]) -> None:
    NodeOptions("llama", **good)


def test_a_hello_introduces_this_process() -> None:
    options = NodeOptions("llama", node_id="b-1", name="b", lease_s=2.5)
    assert options.hello() == HelloNode(
        run="llama",
        node_id="b-1",
        name="b",
        incarnation=options.incarnation,
        lease_ms=2500,
        client=CLIENT,
    )


def test_a_join_carries_the_policy_and_the_preferences() -> None:
    options = NodeOptions(
        "llama",
        min_nodes=2,
        max_nodes=4,
        node_unit=2,
        rank=1,
        expected_nodes=("a", "b"),
        join_timeout_s=1.5,
        last_call_timeout_s=0.25,
        below_min="wait",
    )
    address = Address(host="10.0.0.1", port=1234)
    assert options.join(Fence(1, 2), address) == Join(
        policy=Policy(
            min_nodes=2,
            max_nodes=4,
            node_unit=2,
            join_timeout_ms=1500,
            last_call_timeout_ms=250,
            below_min="wait",
        ),
        last=Fence(1, 2),
        rank_hint=1,
        address=address,
        expected_nodes=["a", "b"],
    )


def test_a_timeout_given_with_the_join_wins() -> None:
    options = NodeOptions("llama", join_timeout_s=600)
    assert options.join(None, Address(), 2.0).timeout_ms == 2000
    assert options.join(None, Address(), 0).timeout_ms == 0
    assert options.join(None, Address()).policy.join_timeout_ms == 600_000


@often
@given(
    run=st.text(max_size=130),
    name=st.text(max_size=130),
    min_nodes=st.integers(-1, 20_000),
    join_timeout_s=st.floats(-1, 1e10),
    expected=st.lists(st.text(max_size=4), max_size=3),
)
def test_the_server_can_decode_all_valid_options(
    run: str, name: str, min_nodes: int, join_timeout_s: float, expected: list[str]
) -> None:
    try:
        options = NodeOptions(
            run,
            name=name,
            node_id=name,
            min_nodes=min_nodes,
            join_timeout_s=join_timeout_s,
            expected_nodes=tuple(expected),
        )
    except ValueError:
        return
    for message in (options.hello(), options.join(None, Address())):
        assert codec.decode_request(codec.encode(1, message)[4:]) == (1, message)


def test_a_negative_join_timeout_can_be_sent() -> None:
    options = NodeOptions("llama")
    codec.decode_request(codec.encode(1, options.join(None, Address(), -1.0))[4:])


# --- names ------------------------------------------------------------------------------------


def test_the_host_name_is_that_of_the_machine() -> None:
    assert host_name() == socket.gethostname()[:128]


def test_a_host_name_too_long_is_cut_and_an_empty_one_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "h" * 300)
    assert host_name() == "h" * limits.NAME_CHARS_MAX
    monkeypatch.setattr(socket, "gethostname", lambda: "")
    assert host_name() == "localhost"


def test_generated_node_ids_start_with_the_name_and_are_unique() -> None:
    ids = {unique_node_id("node-1", bytes([n]) * 16) for n in range(100)}
    assert len(ids) == 100, "two agents in containers may have equal names and pids"
    assert all(re.fullmatch(rf"node-1-{os.getpid()}-[0-9a-f]{{6}}", one) for one in ids)


def test_a_generated_node_id_fits_the_limit() -> None:
    made = unique_node_id("n" * 128, b"i" * 16)
    assert len(made) == limits.NAME_CHARS_MAX
    assert checked(made, "node id") == made


@pytest.mark.parametrize("text", ["a", "x" * 128, "with space", "\u00e4\u6f22\U0001f600"])
def test_good_names_pass(text: str) -> None:
    assert checked(text, "run id") == text


@pytest.mark.parametrize("text", ["", "x" * 129])
def test_empty_and_overlong_names_are_refused_with_their_length(text: str) -> None:
    with pytest.raises(ValueError, match=rf"run id must have 1 to 128 .* has {len(text)}"):
        checked(text, "run id")


@pytest.mark.parametrize("text", ["a\n", "\x00", "a\tb", "\x1b[31m", "a\x7f", "a\x85", "a\u2028"])
def test_control_characters_are_refused_and_shown_harmlessly(text: str) -> None:
    with pytest.raises(ValueError, match="node id must not contain control characters") as caught:
        checked(text, "node id")
    assert str(caught.value).isprintable()


def test_a_name_that_is_not_utf8_is_refused() -> None:
    with pytest.raises(ValueError, match="run contains bytes that are not UTF-8"):
        checked("caf\udce9", "run")


@pytest.mark.parametrize(
    ("lease_s", "given_s", "tries_s"),
    [(15, None, 300), (900, None, 900), (86_400, None, 3600), (900, 20, 20), (900, 0, 0)],
)
def test_by_default_a_node_tries_to_reconnect_for_at_least_its_lease(
    lease_s: float, given_s: float | None, tries_s: float
) -> None:
    assert NodeOptions("job", lease_s=lease_s, reconnect_timeout_s=given_s).reconnect_s == tries_s
