"""Which server is tried next."""

import random

from rdzv.endpoint import parse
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


def test_the_one_that_let_us_in_is_asked_first_and_then_the_others() -> None:
    servers = ServerList(parse("a,b"))
    assert order(servers, 2) == ["a", "b"]
    servers.welcomed()
    assert order(servers, 3) == ["b", "a", "b"]


def test_a_leader_is_asked_once_and_need_not_be_among_those_that_were_named() -> None:
    servers = ServerList(parse("a,b"))
    assert order(servers, 1) == ["a"]
    again = ended(leader="[::1]:7")
    assert servers.next(again) == parse("[::1]:7")[0]
    assert order(servers, 2, again) == ["b", "a"]


def test_a_leader_s_name_that_cannot_be_one_is_passed_over() -> None:
    servers = ServerList(parse("a,b"))
    order(servers, 1)
    assert order(servers, 1, ended(leader="no leader: yet")) == ["b"]


def test_one_that_has_fallen_silent_is_asked_after_the_others() -> None:
    servers = ServerList(parse("a,b"))
    assert order(servers, 1) == ["a"]
    servers.welcomed()
    assert order(servers, 2, ended(silent=True)) == ["b", "a"]
    servers.welcomed()
    assert order(servers, 2, ended(silent=True)) == ["b", "a"]


def test_one_alone_is_asked_again_however_silent_it_is() -> None:
    servers = ServerList(parse("a"))
    order(servers, 1)
    assert order(servers, 2, ended(silent=True)) == ["a", "a"]


def test_after_the_one_that_let_us_in_has_failed_it_is_not_its_turn_at_once() -> None:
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
    """The next one, and whether it is doubted; a name stands for an address here."""
    host = servers.next(again or ended()).host
    return host, servers.reached({"a.example": "a"}.get(host, host))


def test_one_that_has_fallen_silent_is_doubtful_when_another_says_that_it_leads() -> None:
    servers = ServerList(parse("a,b"))
    assert reached(servers) == ("a", False)
    servers.welcomed()
    assert reached(servers, ended(silent=True)) == ("b", False)
    assert reached(servers, ended(leader="a.example:29500")) == ("a.example", True)
    assert reached(servers, ended(leader="a.example:29501")) == ("a.example", False)
    assert reached(servers, ended(leader="b")) == ("b", False)
    servers.welcomed()
    assert reached(servers) == ("b", False)
    assert reached(servers) == ("a", False), "what was before the last welcome is forgotten"


def test_a_leader_s_port_is_the_one_that_was_left_out() -> None:
    servers = ServerList(parse("a,b"))
    assert order(servers, 1) == ["a"]
    assert order(servers, 2, ended(leader="b:29500")) == ["b", "a"]


def test_one_alone_is_not_doubted_there_is_nothing_to_hurry_to() -> None:
    servers = ServerList(parse("a"))
    reached(servers)
    servers.welcomed()
    assert reached(servers, ended(silent=True)) == ("a", False)


def test_the_addresses_of_a_name_take_turns_until_one_lets_us_in() -> None:
    servers = ServerList(parse("name"))

    def attempt(silent: bool = False) -> tuple[str, bool]:
        servers.next(ended(silent=silent))
        host = servers.order(["a", "b", "c"])[0]
        return host, servers.reached(host)

    assert [attempt()[0] for _ in range(5)] == list("abcab")
    servers.welcomed()
    assert attempt() == ("b", False)
    servers.welcomed()
    assert [attempt(silent=True), attempt(), attempt()] == [("a", False), ("c", False), ("b", True)]


def test_a_standby_that_named_our_leader_stays_familiar() -> None:
    servers = ServerList(parse("a,b"))
    order(servers, 1)
    servers.welcomed()
    assert order(servers, 2) == ["a", "b"]
    assert order(servers, 2, ended(leader="a")) == ["a", "b"]
    assert servers.same_cluster
