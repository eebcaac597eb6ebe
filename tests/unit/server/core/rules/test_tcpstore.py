"""The clients and ports of the workers' stores, and the shared store at the main port."""

import struct
from typing import Any

import pytest

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import CloseRun, Done, Join, Joined, Policy
from rdzv_server.core.events import ListenerOpened, OpenListener, Received
from rdzv_server.core.rules import tcpstore
from rdzv_server.core.rules.sessions import SOCKET_POLL_S
from rdzv_server.core.rules.tcpstore import HELD_FREE_BYTES
from rdzv_server.core.settings import Settings
from rdzv_server.core.state.quotas import Quota
from rdzv_server.core.state.tcpstore import StoreStage
from tests.lab import RUN, Lab, Node, StoreWire, policy, refused, some
from tests.unit.proto.tcpstore_bytes import (
    CANCEL,
    HELLO,
    NO,
    YES,
    add,
    append,
    blob,
    check,
    delete,
    get,
    multi_get,
    number,
    ping,
    set_,
    wait,
)


@pytest.fixture
def port(lab: Lab) -> int:
    (a,) = lab.world("a", rules=policy(1, worker_store="server"))
    return a.assignment.store_port


def quota_of(lab: Lab) -> Quota:
    return some(lab.run().store_quota)


# --- one connection -------------------------------------------------------------------------------


def test_a_session_byte_by_byte(lab: Lab, port: int) -> None:
    wire = lab.store(port, hello=False)
    script = HELLO + ping(23171) + add(b"init/", 1) + set_(b"/a", b"1") + wait(b"/a") + get(b"/a")
    got = b"".join(wire.send(bytes((byte,))) for byte in script)
    assert got == struct.pack("<I", 23171) + number(1) + YES + blob(b"1")


def test_all_answers_of_one_batch_go_out_together_and_in_order(lab: Lab, port: int) -> None:
    wire = lab.store(port)
    assert wire.send(ping(1) + wait(b"/k") + add(b"/n", 1) + set_(b"/k", b"") + CANCEL) == (
        struct.pack("<I", 1) + number(1) + YES + NO
    )


def test_a_client_that_wakes_itself_reads_that_first(lab: Lab, port: int) -> None:
    wire = lab.store(port)
    assert wire.send(wait(b"/n") + add(b"/n", 7)) == YES + number(7)


def test_a_wait_is_answered_by_another_clients_write(lab: Lab, port: int) -> None:
    a, b = lab.store(port), lab.store(port)
    assert a.send(wait(b"/k")) == b""
    assert b.send(set_(b"/k", b"v")) == b""
    assert a.read() == YES


def test_l10_a_write_wakes_many_clients_in_several_steps(
    lab: Lab, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv_server.core.state.tcpstore.TICKED_PER_STEP", 2)
    writer, *wires = (lab.store(port) for _ in range(9))
    for wire in wires:
        wire.send(wait(b"/a", b"/b"))
    writer.send(set_(b"/a", b"") + set_(b"/b", b"") + delete(b"/a"))
    assert not any(wire.read() for wire in wires)
    lost, cancelled, again = wires.pop(), wires.pop(), wires.pop()
    lost.lose()
    assert cancelled.send(CANCEL) == NO
    again.send(CANCEL + wait(b"/a"))
    lab.advance(0.1)
    assert [wire.read() for wire in wires] == [YES] * 5
    assert lost.read() == cancelled.read() == again.read() == b""
    again.lose()
    assert quota_of(lab).wait_bytes == 0


def test_a_lost_client_is_not_answered(lab: Lab, port: int) -> None:
    a, b = lab.store(port), lab.store(port)
    a.send(wait(b"/k"))
    a.lose()
    b.send(set_(b"/k", b"v"))
    assert a.read() == b""


def test_a_client_without_a_hello_is_closed_in_time(lab: Lab, port: int) -> None:
    silent, good, half = lab.store(port, hello=False), lab.store(port), lab.store(port, hello=False)
    half.send(HELLO[:3])
    lab.advance(lab.core.tables.settings.hello_timeout_s + 0.1)
    assert silent.closed
    assert half.closed
    assert not good.closed
    assert any("no hello within 5 s" in str(r.fields) for r in lab.reported("store_client_closed"))


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (HELLO, "second hello"),
        (b"\x4d", "op 77"),
        (b"\x03" + struct.pack("<Q", 8193), "8193 bytes exceed"),
        (set_(b"/n", b"no number") + add(b"/n", 1), "not a 64-bit number"),
    ],
)
def test_a_bad_request_closes_that_client_and_no_other(
    lab: Lab, port: int, data: bytes, why: str
) -> None:
    bad, good = lab.store(port), lab.store(port)
    assert bad.send(ping(7) + data + ping(8)) == struct.pack("<I", 7)
    assert bad.closed
    assert good.send(ping(9)) == struct.pack("<I", 9)
    (report,) = lab.reported("store_client_closed")
    assert why in str(report.fields["reason"])
    assert report.run == "llama"
    assert report.fields["peer"] == "10.0.0.9"


def test_a_bad_first_byte_closes_at_once(lab: Lab, port: int) -> None:
    wire = lab.store(port, hello=False)
    assert wire.send(b"G") == b""
    assert wire.closed


def test_no_text_of_a_client_gets_into_the_log(lab: Lab, port: int) -> None:
    wire = lab.store(port)
    wire.send(set_(b"/secret-key", b"secret-value") + add(b"/secret-key", 1))
    assert wire.closed
    assert "secret" not in str(lab.reports)
    assert "secret" not in repr(lab.core.tables.stores)


def test_bad_clients_cost_one_line_a_second(lab: Lab, port: int) -> None:
    for _ in range(20):
        lab.store(port, hello=False).send(b"G")
    assert len(lab.reported("store_client_closed")) == 1
    lab.advance(1)
    lab.store(port, hello=False).send(b"G")
    (_, second) = lab.reported("store_client_closed")
    assert second.fields["suppressed"] == 19


def test_input_after_the_close_is_ignored(lab: Lab, port: int) -> None:
    wire = lab.store(port)
    wire.send(b"\x4d")
    assert wire.send(set_(b"/late", b"")) == b""
    assert lab.store(port).send(check(b"/late")) == NO


# --- what a run may hold --------------------------------------------------------------------------


def test_there_is_room_for_the_gloo_group_of_3072_workers(lab: Lab, port: int) -> None:
    wire, addresses = lab.store(port), bytes(8 * 3072 + 140)
    for first in range(0, 3072, 64):
        ranks = range(first, first + 64)
        wire.send(b"".join(set_(b"/default_pg/0//cpu//%d" % rank, addresses) for rank in ranks))
        assert not wire.closed


def test_a_full_store_notifies_the_agents_once_and_spares_their_keys() -> None:
    lab = Lab(Settings(store_mib=1))
    (a,) = lab.world("a", rules=policy(1, worker_store="server"))
    for key in (b"/a", b"/b", b"/c"):
        lab.store(a.assignment.store_port).send(set_(key, bytes(1_000_000)))
    (notice,) = a.notices
    assert "exceed 1048576 bytes" in notice
    assert "--store-mib" in notice
    assert isinstance(a.set("k", bytes(1_000_000)), Done)


def test_the_keys_of_a_run_are_bounded(lab: Lab, port: int) -> None:
    quota_of(lab).bytes_max = 100
    a, b = lab.store(port), lab.store(port)
    a.send(set_(b"/k", b"v" * 90))
    assert not a.closed
    b.send(append(b"/k", b"v" * 20))
    assert b.closed
    assert "exceed 100 bytes" in str(lab.reported("store_client_closed")[0].fields["reason"])
    assert a.send(get(b"/k")) == blob(b"v" * 90)


def test_an_incomplete_request_counts_too_and_is_given_back(lab: Lab, port: int) -> None:
    quota = quota_of(lab)
    wire = lab.store(port)
    data = set_(b"/k", b"v" * (4 * HELD_FREE_BYTES))
    wire.send(data[: 2 * HELD_FREE_BYTES])
    assert quota.bytes_used == 2 * HELD_FREE_BYTES - 1, "the op itself is consumed"
    wire.send(data[2 * HELD_FREE_BYTES :])
    assert quota.bytes_used == 4 * HELD_FREE_BYTES + 2
    wire.send(data[: 2 * HELD_FREE_BYTES])
    wire.lose()
    assert quota.bytes_used == 4 * HELD_FREE_BYTES + 2


def test_incomplete_requests_of_many_clients_cannot_exceed_the_quota(lab: Lab, port: int) -> None:
    quota_of(lab).bytes_max = 10 * HELD_FREE_BYTES
    wires = [lab.store(port) for _ in range(4)]
    for wire in wires:
        wire.send(set_(b"/k", b"v" * (8 * HELD_FREE_BYTES))[: 4 * HELD_FREE_BYTES])
    assert [wire.closed for wire in wires] == [False, False, True, True]
    assert quota_of(lab).bytes_used <= 10 * HELD_FREE_BYTES


def test_unread_answers_are_bounded(lab: Lab, port: int) -> None:
    wire = lab.store(port)
    value = b"v" * (4 << 20)
    wire.send(set_(b"/k", value))
    count = limits.STORE_ANSWER_BYTES_MAX // len(value) + 2
    assert len(wire.send(get(b"/k") * count)) <= limits.STORE_ANSWER_BYTES_MAX + len(value) + 8
    assert wire.closed


def test_a_value_that_has_outgrown_the_bound_is_not_copied(lab: Lab, port: int) -> None:
    wire, part = lab.store(port), b"v" * (4 << 20)
    for _ in range(limits.STORE_ANSWER_BYTES_MAX // len(part) + 1):
        wire.send(append(b"/k", part))
    assert not wire.closed
    assert wire.send(get(b"/k")) == b""
    assert wire.closed


def test_one_answer_cannot_exceed_the_bound(lab: Lab, port: int) -> None:
    wire = lab.store(port)
    wire.send(set_(b"/k", b"v" * (4 << 20)))
    assert wire.send(multi_get(*[b"/k"] * 50)) == b""
    assert wire.closed


# --- the store at the main port -------------------------------------------------------------------


def test_the_shared_store_is_emptied_when_its_last_client_leaves(lab: Lab) -> None:
    a, b = lab.store(), lab.store()
    a.send(set_(b"/k", b"v"))
    a.lose()
    assert b.send(get(b"/k")) == blob(b"v")
    b.lose()
    assert not lab.core.tables.stores
    assert lab.store().send(check(b"/k")) == NO
    assert len(lab.reported("tcpstore_opened")) == 2
    assert lab.reported("tcpstore_closed")[0].fields["keys"] == 1


def test_the_shared_store_is_emptied_when_its_last_client_is_refused(lab: Lab) -> None:
    wire = lab.store()
    wire.send(set_(b"/k", b"v") + b"\x4d")
    assert wire.closed
    assert not lab.core.tables.stores


def test_the_shared_store_has_its_own_quota(lab: Lab, port: int) -> None:
    shared: StoreWire = lab.store()
    quota_of(lab).bytes_max = 0
    shared.send(set_(b"/k", b"v"))
    assert not shared.closed
    assert lab.store(port).send(check(b"/k")) == NO


def test_the_shared_store_is_not_a_run_and_never_expires(lab: Lab) -> None:
    lab.store().send(set_(b"/k", b"v"))
    assert not lab.core.tables.runs
    lab.advance(3600)
    assert lab.store().send(check(b"/k")) == YES


NO_PORT = "all 2 ports of --store-ports 40001-40002 are in use"


def served(min_nodes: int = 2, **more: Any) -> Policy:
    return policy(min_nodes, worker_store="server", **more)


def world(lab: Lab, *names: str) -> list[Node]:
    return lab.world(*names, rules=served(len(names)))


def port_of(node: Node) -> int:
    return node.assignment.store_port


# --- opening --------------------------------------------------------------------------------------


def test_every_member_gets_the_port_of_the_store(lab: Lab) -> None:
    a, b = world(lab, "a", "b")
    assert port_of(a) == port_of(b) == 40_001
    assert list(lab.listeners.values()) == [40_001]


def test_a_run_that_does_not_ask_for_a_store_gets_none(lab: Lab) -> None:
    (a,) = lab.world("a")
    assert port_of(a) == 0
    assert not lab.asked


def test_no_port_is_opened_before_the_generation_is_decided(lab: Lab) -> None:
    a, b = lab.nodes("a", "b", rules=served(2))
    a.join()
    lab.advance(1)
    assert lab.asked == 0
    b.join()
    assert lab.asked == 1
    assert port_of(b)


def test_no_generation_forms_without_its_port(lab: Lab) -> None:
    lab.port_failure = NO_PORT
    a, b = lab.nodes("a", "b", rules=served(2))
    a.join(), b.join()
    lab.advance(0.9)
    assert a.joined is None
    assert lab.asked == 1
    assert NO_PORT in lab.status().reason
    assert lab.run().store is not None
    lab.port_failure = ""
    lab.advance(0.2)
    assert port_of(a) == port_of(b) == 40_001
    assert lab.asked == 2


def test_a_failure_is_tried_again_each_second_and_reported_once(lab: Lab) -> None:
    lab.port_failure = NO_PORT
    for node in lab.nodes("a", "b", rules=served(2), lease_s=60):
        node.join()
    lab.advance(5.05)
    assert lab.asked == 6
    (report,) = lab.reported("store_not_opened")
    assert (report.run, report.level, report.fields["reason"]) == (RUN, "error", NO_PORT)
    lab.port_failure = "Too many open files"
    lab.advance(2)
    assert len(lab.reported("store_not_opened")) == 2


def test_a_stall_of_the_server_shortens_no_wait_for_a_port(lab: Lab) -> None:
    lab.port_failure = NO_PORT
    for node in lab.nodes("a", "b", rules=served(2)):
        node.join()
    lab.stall(30)
    assert lab.asked == 1
    lab.advance(1)
    assert lab.asked == 2


def test_a_join_timeout_explains_the_missing_port(lab: Lab) -> None:
    lab.port_failure = NO_PORT
    a, b = lab.nodes("a", "b", rules=served(2, join_timeout_s=3), lease_s=60)
    a.join(), b.join()
    lab.advance(3.2)
    assert a.code is b.code is ErrorCode.JOIN_TIMEOUT
    assert a.error is not None
    assert NO_PORT in a.error.message
    assert "no generation could form within 3.0 s" in a.error.message
    assert "Joined: a and b" in a.error.message


def test_a_join_with_a_zero_timeout_still_gets_its_port(lab: Lab) -> None:
    a = lab.node("a", rules=served(1, join_timeout_s=0)).join()
    assert port_of(a)


def test_a_world_that_waits_long_for_its_port_does_not_keep_the_server_busy() -> None:
    """The port opens only after the state is stored, and the disk may be slow."""
    lab = Lab(durable=False)
    a = lab.node("a", rules=served(1, join_timeout_s=1))
    ask = Join(policy=a.rules)
    (asked,) = (
        effect
        for effect in lab.core.handle(lab.now, Received(a.wire.conn, 99, ask))
        if isinstance(effect, OpenListener)
    )
    for _ in range(15):
        lab.now += 0.1
        lab.core.tick(lab.now)
    due = some(lab.core.next_deadline())
    assert due > lab.now + 10 * SOCKET_POLL_S, "an expired deadline does not fire repeatedly"
    lab.apply(lab.core.handle(lab.now, ListenerOpened(asked.listener, 40_001)))
    assert any(isinstance(m, Joined) for m in a.wire.replies(99))


def test_a_port_that_is_not_needed_any_more_is_given_back(lab: Lab) -> None:
    lab.port_failure = NO_PORT
    a, b = lab.nodes("a", "b", rules=served(2))
    a.join(), b.join()
    assert lab.run().store is not None
    b.leave("drained")
    lab.port_failure = ""
    lab.advance(3)
    assert lab.asked == 1, "with one of two nodes there is nothing to open"
    a.leave("drained")
    assert lab.run().store is None
    assert not lab.core.tables.stores
    assert not lab.listeners


def test_a_port_that_comes_too_late_is_closed(lab: Lab) -> None:
    lab.listeners[77] = 40_077
    lab.apply(lab.core.handle(lab.now, ListenerOpened(77, 40_077)))
    assert not lab.listeners


def test_a_closed_run_gives_its_port_back(lab: Lab) -> None:
    lab.port_failure = NO_PORT
    a = lab.node("a", rules=served(1)).join()
    lab.send(lab.admin(), 2, CloseRun(run=RUN))
    assert a.code is ErrorCode.RUN_CLOSED
    assert not lab.core.tables.stores


@pytest.mark.parametrize("kind", ["Rank0", "etcd", ""])
def test_an_unknown_kind_of_store_is_refused_with_all_known_ones(lab: Lab, kind: str) -> None:
    a = lab.node("a", rules=policy(1, worker_store=kind)).join()
    error = refused(a.answer, ErrorCode.MALFORMED)
    assert all(repr(name) in error.message for name in (kind, "rank0", "server"))


def test_nodes_must_agree_on_the_store(lab: Lab) -> None:
    lab.node("a", rules=served(2)).join()
    b = lab.node("b", rules=policy(2)).join()
    error = refused(b.answer, ErrorCode.POLICY_MISMATCH)
    assert "'server'" in error.message
    assert "'rank0'" in error.message


# --- one generation, one store --------------------------------------------------------------------


def test_s11_nothing_of_one_generation_is_visible_in_the_next(lab: Lab) -> None:
    a, b = world(lab, "a", "b")
    old = lab.store(port_of(a))
    old.send(set_(b"/default_pg/0//cuda//0", b"i" * 128))
    first = port_of(a)
    b.lose()
    lab.advance(1.2)
    a.join()
    lab.node("b", rules=served(2), incarnation=2).join()
    assert port_of(a) != first
    new = lab.store(port_of(a))
    assert new.send(get(b"/default_pg/0//cuda//0") + check(b"/default_pg/0//cuda//0")) == (
        blob(b"") + NO
    )
    assert old.send(check(b"/default_pg/0//cuda//0")) == YES, "old clients keep the old keys"


def test_the_port_is_closed_when_the_generation_ends(lab: Lab) -> None:
    a, _ = world(lab, "a", "b")
    assert lab.listeners
    a.join()
    assert not lab.listeners


def test_workers_that_are_about_to_be_stopped_keep_their_store_for_a_while(lab: Lab) -> None:
    a, _ = world(lab, "a", "b")
    wire = lab.store(port_of(a))
    wire.send(set_(b"/k", b"v"))
    a.join()
    lab.advance(tcpstore.LINGER_S - 0.1)
    assert wire.send(get(b"/k")) == blob(b"v")
    assert [wire.closed] == [False]
    lab.advance(0.2)
    assert wire.closed
    assert not lab.core.tables.store_clients
    assert quota_of(lab).bytes_used == 0


def test_a_stall_of_the_server_does_not_shorten_the_linger_time(lab: Lab) -> None:
    a, _ = world(lab, "a", "b")
    wire = lab.store(port_of(a))
    a.join()
    lab.stall(60)
    lab.advance(1)
    assert not wire.closed
    lab.advance(tcpstore.LINGER_S)
    assert wire.closed


def test_a_store_without_clients_ends_at_once(lab: Lab) -> None:
    a, _ = world(lab, "a", "b")
    wire = lab.store(port_of(a))
    a.join()
    assert len(lab.core.tables.stores) == 1
    wire.lose()
    assert not lab.core.tables.stores


def test_a_client_that_comes_after_the_end_is_closed(lab: Lab) -> None:
    a, b = world(lab, "a", "b")
    port = port_of(a)
    listener = next(iter(lab.listeners))
    keeper = lab.store(port)
    b.join()
    lab.listeners[listener] = port  # the kernel had accepted it before the listener closed
    late = lab.store(port, hello=False)
    assert late.closed
    assert not keeper.closed


def test_all_nodes_done_ends_the_store_too(lab: Lab) -> None:
    a, b = world(lab, "a", "b")
    wire = lab.store(port_of(a))
    a.finish()
    b.finish()
    assert not lab.listeners
    lab.advance(tcpstore.LINGER_S + 0.1)
    assert wire.closed


def test_two_runs_have_two_stores(lab: Lab) -> None:
    (a,) = lab.world("a", rules=served(1))
    (b,) = lab.world("b", rules=served(1), run="other")
    one, other = lab.store(port_of(a)), lab.store(port_of(b))
    one.send(set_(b"/k", b"v"))
    assert other.send(get(b"/k")) == blob(b"")


def test_the_keys_of_two_generations_count_together_until_the_older_is_gone(lab: Lab) -> None:
    a, b = world(lab, "a", "b")
    old = lab.store(port_of(a))
    old.send(set_(b"/k", b"v" * 100))
    a.join(), b.join()
    new = lab.store(port_of(a))
    new.send(set_(b"/k", b"v" * 50))
    assert quota_of(lab).bytes_used == 154
    lab.advance(tcpstore.LINGER_S + 0.1)
    assert quota_of(lab).bytes_used == 52


def test_a_blocked_worker_is_closed_without_an_answer(lab: Lab) -> None:
    a, _ = world(lab, "a", "b")
    wire = lab.store(port_of(a))
    assert wire.send(wait(b"/k")) == b""
    a.join()
    lab.advance(tcpstore.LINGER_S + 0.1)
    assert wire.read() == b""
    assert wire.closed


def test_the_opening_and_closing_of_a_store_are_logged(lab: Lab) -> None:
    a, _ = world(lab, "a", "b")
    wire = lab.store(port_of(a))
    wire.send(set_(b"/key", b"secret"))
    a.join()
    (opened,), (closing,) = lab.reported("store_opened"), lab.reported("store_closing")
    assert opened.fields["port"] == closing.fields["port"] == 40_001
    assert (closing.fields["clients"], closing.fields["keys"]) == (1, 1)
    assert "secret" not in str(lab.reports)


def test_a_store_belongs_to_its_generation(lab: Lab) -> None:
    a, _ = world(lab, "a", "b")
    generation = some(lab.run().live)
    assert some(generation.store).stage is StoreStage.OPEN
    assert some(generation.store).fence == generation.fence
    a.leave("failed")
    assert not lab.listeners
