"""Which interfaces a node reports."""

import socket

import pytest

from rdzv import interfaces
from rdzv_proto.messages import Interface

PRESENT = {"lo": "127.0.0.1/8", "eth10": "10.0.0.3/24", "eth1": "10.1.0.3/16", "ib0": "fd00::3/64"}


def test_the_real_loopback_interface_is_found() -> None:
    assert interfaces.in_use("127.0.0.1", {}) == [Interface("host", "lo", "127.0.0.1/8")]


@pytest.mark.parametrize(
    ("use", "setting", "name"),
    [
        ("nccl", "eth1", "eth10"),
        ("nccl", "=eth1", "eth1"),
        ("nccl", "bond,ib,", "ib0"),
        ("nccl", "^lo,eth", "ib0"),
        ("nccl", "^=lo,eth10", "eth1"),
        ("nccl", "bond\n0", "bond 0"),
        ("gloo", "eth1", "eth1"),
        ("gloo", "eth", "eth"),
    ],
)
def test_a_variable_selects_an_interface_or_is_reported_as_it_is(
    monkeypatch: pytest.MonkeyPatch, use: str, setting: str, name: str
) -> None:
    monkeypatch.setattr(interfaces, "addresses", lambda: list(PRESENT.items()))
    found = interfaces.in_use("a-name", {interfaces.VARIABLES[use]: setting})
    assert found == [Interface(use, name, PRESENT.get(name, ""))]


def test_nothing_is_claimed_where_interfaces_cannot_be_listed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(interfaces, "addresses", list)
    assert interfaces.in_use("10.0.0.3", {"NCCL_SOCKET_IFNAME": "eth0"}) == []


@pytest.mark.parametrize(
    ("setting", "running", "dead"),
    [
        ("ib", "lo eth1", True),
        ("ib", "lo ib0", False),
        ("eth", "lo eth1", False),
        ("bond", "lo", False),
        ("", "lo", False),
        ("ib", "", False),
    ],
)
def test_a_link_is_dead_if_no_selected_interface_has_one(
    monkeypatch: pytest.MonkeyPatch, setting: str, running: str, dead: bool
) -> None:
    def addresses(flags: int) -> list[tuple[str, str]]:
        return [row for row in PRESENT.items() if row[0] in running.split()]

    monkeypatch.setattr(socket, "if_nameindex", lambda: list(enumerate(PRESENT)))
    monkeypatch.setattr(interfaces, "addresses", addresses)
    found = interfaces.dead_link({"NCCL_SOCKET_IFNAME": setting})
    assert found == ("ib0 (NCCL_SOCKET_IFNAME)" if dead else "")


def test_gloo_needs_each_of_its_interfaces_but_nccl_only_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(socket, "if_nameindex", lambda: list(enumerate(PRESENT)))
    monkeypatch.setattr(interfaces, "addresses", lambda _: [("eth1", PRESENT["eth1"])])
    assert interfaces.dead_link({"GLOO_SOCKET_IFNAME": "eth1,ib0"}) == "ib0 (GLOO_SOCKET_IFNAME)"
    assert not interfaces.dead_link({"NCCL_SOCKET_IFNAME": "eth1,ib0"})


def test_the_real_loopback_interface_has_a_link() -> None:
    assert not interfaces.dead_link({"GLOO_SOCKET_IFNAME": "lo"})


@pytest.mark.parametrize(
    ("backend", "environ", "present", "host", "fault"),
    [
        ("nccl", {"NCCL_SOCKET_IFNAME": "ib"}, "lo eth1 ib0", "fd00::3", ""),
        ("gloo", {"GLOO_SOCKET_IFNAME": "eth1,ib0"}, "ib0 eth1", "10.1.0.3", ""),
        ("cpu:gloo,cuda:nccl", {"NCCL_SOCKET_IFNAME": "ib"}, "eth1 ib0", "fd00::3", ""),
        ("gloo", {"NCCL_SOCKET_IFNAME": "ib"}, "lo eth1", "10.1.0.3", ""),
        ("nccl", {}, "lo eth1 ib0", "", ""),
        ("nccl", {}, "", "", ""),
        ("nccl", {}, "lo new0", "fe80::1%new0", ""),
        ("nccl", {"NCCL_SOCKET_IFNAME": "ib"}, "lo eth1", "", "ib0 (NCCL_SOCKET_IFNAME) has no"),
        ("nccl", {"NCCL_SOCKET_IFNAME": "bond"}, "lo eth1", "", "selects no interface"),
    ],
)
def test_the_training_address_is_that_of_the_backend_and_is_never_guessed(
    monkeypatch: pytest.MonkeyPatch, backend: str, environ: dict[str, str], present: str,
    host: str, fault: str,
) -> None:  # fmt: skip
    known = PRESENT | {"new0": "fe80::1/64"}
    monkeypatch.setattr(socket, "if_nameindex", lambda: list(enumerate(known)))
    monkeypatch.setattr(
        interfaces, "addresses", lambda *_: [(n, known[n]) for n in present.split()]
    )
    found = interfaces.training_address(interfaces.settings_of(backend, environ))
    assert (found.host, bool(found.fault)) == (host, bool(fault))
    assert fault in found.fault


@pytest.mark.parametrize(
    ("earlier", "present", "is_lost"),
    [
        ("10.1.0.3", "fe80::1/64", True),
        ("10.1.0.3", "169.254.7.7/16 fd00::3/64 fe80::1/64", True),
        ("fd00::3", "fe80::1/64", True),
        ("10.1.0.3", "10.1.0.99/24 fe80::1/64", False),
        ("169.254.7.7", "10.1.0.3/24", False),
        ("169.254.7.7", "fe80::1/64", False),
        ("fd00::3", "10.1.0.3/24", False),
        ("fe80::1%ib0", "10.1.0.3/24 fe80::1/64", False),
    ],
)
def test_an_address_that_has_worked_is_lost_if_only_worse_ones_are_left(
    monkeypatch: pytest.MonkeyPatch, earlier: str, present: str, is_lost: bool
) -> None:
    monkeypatch.setattr(interfaces, "addresses", lambda *_: [("ib0", a) for a in present.split()])
    found = interfaces.training_address({"NCCL_SOCKET_IFNAME": "ib0"}, earlier)
    assert found.fault == (f"the interface ib0 has lost its address {earlier}" if is_lost else "")
