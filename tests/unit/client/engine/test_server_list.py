"""Which server is tried next."""

import math
import random
import socket

import pytest

from rdzv.endpoint import parse
from rdzv.engine import transport
from rdzv.engine.server_list import ServerList
from rdzv.session.reconnect import Reconnect


def ended(leader: str = "", silent: bool = False) -> Reconnect:
    """How the last connection ended."""
    again = Reconnect(0.0, random.Random(1), 1.0, 1.0)
    again.leader, again.silent = leader, silent
    return again


def order(servers: ServerList, count: int, again: Reconnect | None = None) -> list[str]:
    again = again or ended()
    return [servers.next(again).host for _ in range(count)]


def test_all_are_tried_in_turn() -> None:
    assert order(ServerList(parse("a,b,c")), 5) == ["a", "b", "c", "a", "b"]


def test_the_last_good_server_is_tried_first() -> None:
    servers = ServerList(parse("a,b"))
    assert order(servers, 2) == ["a", "b"]
    servers.welcomed()
    assert order(servers, 3) == ["b", "a", "b"]


def test_a_leader_is_tried_once_even_if_it_is_not_listed() -> None:
    servers = ServerList(parse("a,b"))
    assert order(servers, 1) == ["a"]
    again = ended(leader="[::1]:7")
    assert servers.next(again) == parse("[::1]:7")[0]
    assert order(servers, 2, again) == ["b", "a"]


def test_an_invalid_leader_address_is_ignored() -> None:
    servers = ServerList(parse("a,b"))
    order(servers, 1)
    assert order(servers, 1, ended(leader="no leader: yet")) == ["b"]


def test_a_silent_server_is_tried_last() -> None:
    servers = ServerList(parse("a,b"))
    assert order(servers, 1) == ["a"]
    servers.welcomed()
    assert order(servers, 2, ended(silent=True)) == ["b", "a"]
    servers.welcomed()
    assert order(servers, 2, ended(silent=True)) == ["b", "a"]


def test_a_single_server_is_retried_even_if_silent() -> None:
    servers = ServerList(parse("a"))
    order(servers, 1)
    assert order(servers, 2, ended(silent=True)) == ["a", "a"]


def test_a_server_that_just_failed_is_skipped() -> None:
    servers = ServerList(parse("a,b"))
    assert order(servers, 2) == ["a", "b"]
    servers.welcomed()  # by b; in turn it would be a, b, …
    assert order(servers, 1) == ["b"]
    assert order(servers, 2) == ["a", "b"]
    servers = ServerList(parse("a,b"))
    assert order(servers, 1) == ["a"]
    assert order(servers, 1, ended(leader="b")) == ["b"]
    servers.welcomed()
    assert order(servers, 2) == ["b", "a"]


def reached(servers: ServerList, again: Reconnect | None = None) -> tuple[str, bool]:
    """Return the next host and whether its handshake gets little time."""
    host = servers.next(again or ended()).host
    return host, servers.reached({"a.example": "a"}.get(host, host))


def test_a_redirect_to_the_silent_server_is_suspect() -> None:
    servers = ServerList(parse("a,b"))
    assert reached(servers) == ("a", True)
    servers.welcomed()
    assert reached(servers, ended(silent=True)) == ("b", True)
    assert reached(servers, ended(leader="a.example:29500")) == ("a.example", True)
    assert reached(servers, ended(leader="a.example:29501")) == ("a.example", False)
    assert reached(servers, ended(leader="b")) == ("b", False)
    servers.welcomed()
    assert reached(servers) == ("b", False)
    assert reached(servers) == ("a", False), "a welcome clears the earlier history"


def test_an_explicit_port_matches_the_default_port() -> None:
    servers = ServerList(parse("a,b"))
    assert order(servers, 1) == ["a"]
    assert order(servers, 2, ended(leader="b:29500")) == ["b", "a"]


def test_a_single_server_is_never_suspect() -> None:
    servers = ServerList(parse("a"))
    reached(servers)
    servers.welcomed()
    assert reached(servers, ended(silent=True)) == ("a", False)


def test_the_addresses_of_a_name_take_turns() -> None:
    servers = ServerList(parse("name"))

    def attempt(silent: bool = False) -> tuple[str, bool]:
        servers.next(ended(silent=silent))
        host = servers.order(["a", "b", "c"])[0]
        return host, servers.reached(host)

    assert [attempt()[0] for _ in range(5)] == list("abcab")
    servers.welcomed()
    assert attempt() == ("b", False)
    servers.welcomed()
    assert [attempt(silent=True), attempt(), attempt()] == [("a", True), ("c", True), ("b", True)]
    assert [attempt(), attempt(), attempt()] == [("a", False), ("c", False), ("b", True)]


def test_a_standby_that_named_our_leader_is_in_our_cluster() -> None:
    servers = ServerList(parse("a,b"))
    order(servers, 1)
    servers.welcomed()
    assert order(servers, 2) == ["a", "b"]
    assert order(servers, 2, ended(leader="a")) == ["a", "b"]
    assert servers.same_cluster


def test_our_cluster_is_the_server_that_admitted_us_and_its_redirects() -> None:
    servers, again = ServerList(parse("a,b")), Reconnect(0, random.Random(1), 1, 1)
    servers.next(again)
    servers.welcomed()
    seen = []
    for leader in ("", "", "c", "", "b"):
        again.leader = leader
        seen.append((servers.next(again).host, servers.same_cluster))
    assert seen == [("a", True), ("b", False), ("c", False), ("a", True), ("b", True)]


def attempts_after_a_break(servers: ServerList, pause_s: float = 0.0, takes_s: float = 0.0) -> str:
    plan, hosts = ended(), ""
    servers.welcomed()
    plan.welcomed()
    plan.broke(0.0)
    plan.hold_off(0.0, pause_s)
    for _ in range(8):
        hosts += servers.next(plan).host
        plan.failed((plan.attempt_at or 0.0) + takes_s)
    return hosts


def test_the_grace_is_spent_on_the_server_whose_connection_broke() -> None:
    assert attempts_after_a_break(ServerList(parse("a,b"))) == "aaaababa"


def test_a_server_that_says_goodbye_or_hangs_gets_only_one_attempt() -> None:
    assert attempts_after_a_break(ServerList(parse("a,b")), pause_s=0.01) == "abababab"
    assert attempts_after_a_break(ServerList(parse("a,b")), takes_s=5) == "abababab"


def test_an_unlisted_leader_is_tried_again_if_no_listed_server_helps() -> None:
    servers = ServerList(parse("a,b"))
    servers.next(ended(leader="c"))
    assert attempts_after_a_break(servers) == "ccccabca"


def test_a_possible_successor_gets_little_time_at_first() -> None:
    servers = ServerList(parse("a,b,c"))
    assert reached(servers) == ("a", True)
    servers.welcomed()
    assert [reached(servers)[1] for _ in range(6)] == [False, True, True, False, False, False]


def test_a_new_client_waits_long_only_for_the_leader_or_on_its_second_try() -> None:
    servers = ServerList(parse("a,b"))
    assert [reached(servers)[1] for _ in range(4)] == [True, True, False, False]
    assert reached(servers, ended(leader="c")) == ("c", False)


def test_a_server_that_is_known_to_answer_is_tried_first_and_patiently() -> None:
    servers = ServerList(parse("a,b"))
    servers.prefer(parse("b")[0])
    assert [reached(servers), reached(servers)] == [("b", False), ("a", True)]


def test_the_grace_is_spent_on_one_address_of_a_name(monkeypatch: pytest.MonkeyPatch) -> None:
    servers, plan = ServerList(parse("name")), ended()
    servers.reached("127.0.0.1")
    servers.welcomed()
    plan.welcomed()
    plan.broke(0.0)
    with socket.create_server(("127.0.0.2", 0)) as other, socket.socket() as own:
        own.bind(("127.0.0.1", 0))
        rows = [(one.family, one.type, 0, "", one.getsockname()) for one in (other, own)]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: rows)
        with pytest.raises(ConnectionRefusedError):
            transport.connect(servers.next(plan), 30, servers=servers)


@pytest.mark.parametrize(
    ("listed", "tried", "final"),
    [("a", "a", [True]), ("a,b", "ab", [False, True]), ("a,b,c", "aa", [False, True])],
)
def test_one_rejected_certificate_leaves_the_other_servers_their_turn(
    listed: str, tried: str, final: list[bool]
) -> None:
    servers, found = ServerList(parse(listed)), []
    for host in tried:
        servers.reached(host)
        found.append(servers.all_rejected())
    assert found == final


def test_redirects_to_an_address_without_a_certificate_leave_the_listed_name_its_turn() -> None:
    servers, plan = ServerList(parse("a,b,leader")), Reconnect(0.0, random.Random(0), 3.0, 3.0)
    for standby in "ab":
        assert servers.next(plan).host == standby
        servers.reached(standby)
        plan.leader = "10.0.0.3:29500"
        servers.reached(servers.next(plan).host)
        assert not servers.all_rejected()
    assert servers.next(plan).host == "leader"
    servers.reached("10.0.0.3")
    assert servers.all_rejected()


def test_the_servers_behind_a_name_share_a_short_timeout() -> None:
    servers = ServerList(parse("name"))
    servers.next(Reconnect(0.0, random.Random(0), 3.0, 3.0))
    servers.order(["10.0.0.1", "10.0.0.2"])
    assert servers.handshake_share_s == 1.0


@pytest.mark.parametrize(
    ("names", "leader", "limit_s"), [("a,b", "", 7.5), ("a,b", "b", math.inf), ("a", "", math.inf)]
)
def test_l7_a_frozen_standby_cannot_use_up_a_lease(names: str, leader: str, limit_s: float) -> None:
    servers, plan = ServerList(parse(names)), ended()
    servers.next(plan)
    servers.welcomed(15)
    plan.welcomed()
    plan.leader = leader
    servers.next(plan)
    servers.reached("10.0.0.2")
    assert servers.handshake_s_max == limit_s


def test_l7_a_frozen_leader_behind_a_load_balancer_cannot_use_up_a_lease() -> None:
    servers, plan = ServerList(parse("balancer")), ended()
    servers.next(plan)
    servers.reached("10.0.0.1")
    servers.welcomed(15)
    plan.welcomed()
    plan.silent, limits_s = True, []
    for _ in range(4):
        servers.next(plan)
        servers.reached("10.0.0.1")
        limits_s.append(servers.handshake_s_max)
    assert limits_s == [5, 5, 5, math.inf]


def test_l7_the_quick_attempts_leave_an_address_that_refuses_them() -> None:
    servers, plan = ServerList(parse("a,b")), ended()
    servers.next(plan)
    servers.welcomed()
    plan.welcomed()
    plan.broke(0.0)
    assert order(servers, 1, plan) == ["a"]
    plan.refused()
    plan.failed(0.0)
    assert order(servers, 1, plan) == ["b"]
    assert plan.attempt_at == 0.1


def test_l7_a_frozen_standby_leaves_time_to_return_after_a_dropped_connection() -> None:
    servers = ServerList(parse("a,b"))
    reached(servers)
    servers.welcomed(15)
    tries = []
    for silent in (True, False, False):
        tries.append((reached(servers, ended(silent=silent))[0], servers.suspect))
    assert tries == [("b", True), ("a", True), ("b", False)]
