"""The text and JSON output of `rdzv status` and `rdzv kv list`."""

import json
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from rdzv.cli import show, snapshot, verdict
from rdzv.operations import KeyEntry
from rdzv_proto import messages as msg

SERVER = msg.ServerStatus(
    server="rdzv 1", protocol=1, instance="i1", epoch=7, state="memory", uptime_ms=3_723_000,
    stalls=2, stalled_ms=850, connections=5, sessions=4, runs=3,
)  # fmt: skip
POLICY = msg.Policy(min_nodes=2, max_nodes=4)


def run(**more: Any) -> msg.RunStatus:
    fields: dict[str, Any] = {"run": "llama", "phase": "live", "fence": msg.Fence(7, 3)}
    fields |= {"policy": POLICY, "reason": "3 of 4 joined"}
    return msg.RunStatus(**fields | more)


def member(name: str, rank: int | None = None, **more: Any) -> msg.MemberStatus:
    fields: dict[str, Any] = {"node_id": f"{name}-1", "name": name, "group_rank": rank}
    fields["state"] = "participant"
    return msg.MemberStatus(**fields | more)


def document(
    where: str, server: msg.ServerStatus, round_trip_s: float, agreed: int, rows: Any
) -> str:
    runs = [snapshot.RunSnapshot(row, verdict.judge(row), *details) for row, *details in rows]
    return show.as_json(
        snapshot.document(snapshot.StatusSnapshot(where, server, round_trip_s, agreed, runs))
    )


@pytest.mark.parametrize(
    ("ms", "text"),
    [
        (0, "0 ms"),
        (850, "850 ms"),
        (1_000, "1 s"),
        (41_400, "41 s"),
        (119_000, "119 s"),
        (120_000, "2 min"),
        (7_100_000, "118 min"),
        (7_200_000, "2.0 h"),
        (12_600_000, "3.5 h"),
        (172_000_000, "47.8 h"),
        (172_800_000, "2.0 d"),
        (181_440_000, "2.1 d"),
    ],
)
def test_durations_have_a_unit_that_suits_them(ms: int, text: str) -> None:
    assert show.duration(ms) == text


def test_columns_are_as_wide_as_they_need_to_be() -> None:
    assert show.table(("A", "LONG"), [("wide cell", "x"), ("b", "")]) == (
        "A          LONG\n"
        "wide cell  x\n"
        "b"
    )  # fmt: skip


def test_an_empty_table_has_only_its_header() -> None:
    assert show.table(("RUN", "STATE"), []) == "RUN  STATE"


def test_the_server_is_shown_in_two_lines() -> None:
    assert show.server_lines("host:29500", SERVER, 0.00123).splitlines() == [
        "server host:29500 · rdzv 1 · protocol 1 · instance i1 · epoch 7 · state memory · up 62 min",
        "3 runs · 4 sessions · 5 connections · stalled 2 times (850 ms) · round trip 1.2 ms",
    ]


@pytest.mark.parametrize(
    ("oldest", "newest", "spoken", "text"),
    [
        (0, 1, None, " · protocol 1 · "),
        (0, 1, 1, " · protocol 1 · "),
        (1, 2, 2, " · protocol 1 to 2 · "),
        (1, 2, 1, " · protocol 1 to 2 (1 with this client) · "),
    ],
)
def test_s34_both_sides_versions_are_shown_where_they_differ(
    oldest: int, newest: int, spoken: int | None, text: str
) -> None:
    server = replace(SERVER, protocol=newest, protocol_min=oldest)
    assert text in show.server_lines("host:29500", server, 0.001, spoken)


def test_s34_node_versions_are_shown_only_if_they_differ() -> None:
    new = [member(name, client="rdzv 2", protocol=2) for name in "ab"]
    old = [member(name, client="rdzv 1", protocol=1) for name in "cdefghijkl"]
    away = [member("m", client="rdzv 1", protocol=0)]
    assert show.skew([], 2) == show.skew(new, 2) == show.skew([*new, *away], 2) == ""
    assert show.skew(old, 0) == "", "the server's versions are unknown"
    behind = "10 × rdzv 1, protocol 1 (c, d, e, f, g, h, i, j, …)"
    assert show.skew(old, 2) == behind
    assert show.skew([*new, *old], 2) == f"{behind} · 2 × rdzv 2, protocol 2 (a, b)"


def test_a_node_is_shown_with_its_address_or_else_that_of_its_connection() -> None:
    members = [
        member("a", peer="10.0.0.9:5"),
        member("b", address=msg.Address(host="10.0.0.2", port=4321)),
        member("c", address=msg.Address(host="fe80::1", port=1)),
        member("d", address=msg.Address(host="fe80::2")),
        member("e"),
    ]
    assert list(map(show.address, members)) == [
        "10.0.0.9:5",
        "10.0.0.2:4321",
        "[fe80::1]:1",
        "[fe80::2]",
        "–",
    ]


def test_a_restarted_server_does_not_claim_to_have_heard_a_node_that_has_not_returned() -> None:
    assert show.heard(member("a", state="suspect", heard_ms_ago=3000)) == "before the restart"
    assert show.heard(member("a", state="suspect", heard_ms_ago=3000, protocol=1)) == "3 s ago"


def test_the_document_has_every_key_even_where_nothing_is_known() -> None:
    bare = msg.RunStatus(run="llama", phase="forming")
    nobody = msg.MemberStatus(node_id="a-1", name="a", state="idle")
    empty = msg.ServerStatus(server="", protocol=1, instance="", epoch=1, state="memory")
    data = json.loads(document("host:29500", empty, 0.0, 1, [(bare, [nobody], None)]))
    assert set(data) == {"server", "runs"}
    assert set(data["server"]) == {
        "damaged", "reload_failing", "now_ms", "cut_off_ms",
        "server", "protocol", "instance", "epoch", "state", "uptime_ms", "stalls", "stalled_ms",
        "connections", "sessions", "runs", "denied", "read_only", "leader", "address", "round_trip_ms",
        "protocol_min", "protocol_spoken", "log_lost", "log_trouble", "starved", "refused", "problems",
    }  # fmt: skip
    assert set(data["runs"][0]) == {
        "changing",
        "run", "phase", "phase_age_ms", "fence", "policy", "members", "member_count",
        "participants", "standbys", "finished", "waiting_for", "reason", "ended", "inside",
        "code", "change", "age_ms", "left_ms", "ready", "late", "late_count", "missing", "missing_count",
        "missing_from", "refused", "similar", "recent_restarts", "verdict", "elastic",
    }  # fmt: skip
    assert set(data["runs"][0]["members"][0]) == {
        "domain", "drained",
        "node_id", "name", "state", "group_rank", "incarnation_age_ms", "heard_ms_ago", "address",
        "peer", "client", "protocol", "label", "activity",
    }  # fmt: skip


def test_the_document_holds_the_values_as_they_are() -> None:
    ended = msg.Ended(kind="lost", reason="b \u00e4", node_id="b-1", exit_code=7)
    rows = [
        (run(members=2, ended=ended), [member("a", 0), member("b")], msg.GenerationStatus(keys=3))
    ]
    data = json.loads(document("host:29500", SERVER, 0.0012345, 1, rows))
    assert data["server"]["address"] == "host:29500"
    assert data["server"]["round_trip_ms"] == pytest.approx(1.2345, abs=0.001)
    assert data["server"]["uptime_ms"] == 3_723_000
    llama = data["runs"][0]
    assert llama["fence"] == [7, 3]
    assert llama["member_count"] == 2
    assert [m["group_rank"] for m in llama["members"]] == [0, None]
    assert llama["ended"]["reason"] == "b \u00e4"
    assert llama["ended"]["exit_code"] == 7
    assert llama["inside"]["keys"] == 3
    assert set(llama["inside"]) == set(msg.GenerationStatus().__struct_fields__)


def test_an_idle_server_gives_valid_json() -> None:
    assert json.loads(document("h:1", SERVER, 0.001, 1, []))["runs"] == []


MASTER = msg.Address(host="10.0.0.1", port=43211)


def test_an_empty_generation_prints_nothing() -> None:
    assert show.generation_lines(msg.GenerationStatus()) == ""


def test_a_barrier_line_shows_missing_members_age_and_time_left() -> None:
    row = msg.BarrierStatus(
        name="ckpt", of="nodes", round=3, arrived=3, needed=4, missing=["node-7 (group rank 2)"],
        age_ms=41_000, left_ms=19_000,
    )  # fmt: skip
    assert show.generation_lines(msg.GenerationStatus(barriers=[row])) == (
        "barrier ckpt (round 3): 3 of 4 nodes, for 41 s, 19 s left · missing: node-7 (group rank 2)"
    )


def test_members_of_a_counted_barrier_are_called_clients() -> None:
    row = msg.BarrierStatus(name="b", of="count", round=1, arrived=1, needed=2)
    assert "1 of 2 clients" in show.generation_lines(msg.GenerationStatus(barriers=[row]))


def test_nodes_that_cannot_reach_the_master_are_named_and_the_others_counted() -> None:
    probes = [
        msg.ProbeStatus(node="node-1"),
        msg.ProbeStatus(node="node-3", error="timed out", after_ms=5_000),
    ]
    first, second = show.generation_lines(
        msg.GenerationStatus(fence=msg.Fence(1, 1), master=MASTER, probes=probes)
    ).splitlines()
    assert first == "master: 10.0.0.1:43211 · reached by 1 of 2 nodes that tried"
    assert second == "  node-3 cannot reach it (timed out), after 5 s"


def test_the_servers_own_store_shows_who_is_connected_and_who_is_not() -> None:
    store = msg.StoreStatus(
        port=40_001, clients=5, world_size=8, ranks=[0, 1, 2, 3, 6], missing=["rank 4 on node-1"],
        keys=17, value_bytes=900,
    )  # fmt: skip
    master, line = show.generation_lines(msg.GenerationStatus(store=store)).splitlines()
    assert master == "master: this server, port 40001 (worker_store=server)"
    assert line == (
        "workers' store: 5 of 8 connected (ranks 0-3, 6) · not connected: rank 4 on node-1 · 17 keys, "
        "900 bytes"
    )


def test_a_store_that_ended_with_its_server_is_shown_as_lost() -> None:
    shown = show.generation_lines(
        msg.GenerationStatus(master=msg.Address(host="10.0.0.1", port=0), store_lost=True)
    )
    assert "store was lost" in shown
    assert "10.0.0.1:0" not in shown


def test_a_communicator_line_lists_ranks_that_have_not_fetched_the_id() -> None:
    row = msg.CommunicatorStatus(
        name="dp", via="broker", state="published", attempt=1, minter="rank 0 on node-0", fetched=3,
        ready=2, needed=4, missing=["rank 3 on node-1"], age_ms=2_500,
    )  # fmt: skip
    assert show.generation_lines(msg.GenerationStatus(communicators=[row])) == (
        "communicator dp (via broker): published, attempt 1 · id from rank 0 on node-0 · fetched by "
        "3 of 4, ready 2 of 4 · missing: rank 3 on node-1 · for 2 s"
    )


def test_a_failed_communicator_shows_the_reason() -> None:
    row = msg.CommunicatorStatus(name="dp", via="store", state="failed", reason="rank 1 was lost")
    assert "failed · fetched by 0 · rank 1 was lost" in show.generation_lines(
        msg.GenerationStatus(communicators=[row])
    )


def test_many_single_ranks_are_cut() -> None:
    store = msg.StoreStatus(port=1, clients=40, ranks=list(range(0, 80, 2)))
    assert "30, …)" in show.generation_lines(msg.GenerationStatus(store=store))


def test_keys_are_a_table_and_cannot_forge_lines() -> None:
    rows = [KeyEntry("a\nb", 3, 2, b"\x1b["), KeyEntry("c", 4, 3, b"\xff\x00\x01")]
    head, first, second = show.keys_table(rows, values=True).splitlines()
    assert head.split() == ["KEY", "REVISION", "BYTES", "VALUE"]
    assert first.split() == ["a\\nb", "3", "2", "\\x1b["]
    assert second.split() == ["c", "4", "3", "0xff0001"]


def test_long_values_are_cut() -> None:
    table = show.keys_table([KeyEntry("k", 1, 100, b"x" * 100)], values=True)
    assert table.endswith("x" * show.VALUE_CHARS_SHOWN + "…")


def test_keys_without_values_have_no_column_for_them() -> None:
    assert "VALUE" not in show.keys_table([KeyEntry("k", 1, 2)], values=False)


def test_the_document_of_keys_holds_text_as_text_and_bytes_as_base64() -> None:
    rows = [KeyEntry("t", 1, 2, "ä".encode()), KeyEntry("b", 2, 1, b"\xff"), KeyEntry("n", 3, 9)]
    assert json.loads(show.keys_document(rows)) == [
        {"key": "t", "revision": 1, "value_bytes": 2, "value": "ä"},
        {"key": "b", "revision": 2, "value_bytes": 1, "value_base64": "/w=="},
        {"key": "n", "revision": 3, "value_bytes": 9},
    ]


def test_json_has_no_character_that_a_terminal_would_obey() -> None:
    key = "größe \x1b \x7f \x9b \u202e \U000e0001"
    text = show.as_json(key)
    assert text.isprintable()
    assert "größe" in text
    assert json.loads(text) == key


def test_json_is_ascii_where_the_output_is_not_utf8(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdout", SimpleNamespace(encoding="iso8859-1"))
    text = show.as_json("größe \U0001f600")
    assert text.isascii()
    assert json.loads(text) == "größe \U0001f600"
