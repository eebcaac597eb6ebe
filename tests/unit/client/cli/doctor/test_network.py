"""Which node gets the blame, and which differences between nodes are harmless."""

import ipaddress
import sys
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from rdzv.cli.doctor.network import check_network
from rdzv_proto.messages import Address, GenerationStatus, Interface, MemberStatus, ProbeStatus


def node(rank: int, nccl: str = "-") -> MemberStatus:
    used = [Interface("host", "eth0", f"10.0.0.{rank}/24")]
    used += [] if nccl == "-" else [Interface("nccl", *nccl.split("="))]
    address = Address(f"10.0.0.{rank}", interfaces=used)
    return MemberStatus(
        node_id=f"n{rank}-7", name=f"n{rank}", state="", group_rank=rank, address=address
    )


def problems(nodes: list[MemberStatus], *probes: ProbeStatus) -> list[str]:
    inside = GenerationStatus(master=Address("10.0.0.0", 5), probes=list(probes))
    return [f"{f.result}: {f.text}" for f in check_network(nodes, inside) if f.result != "ok"]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("- ib9= -", "failed: NCCL_SOCKET_IFNAME matches no interface on n1 (ib9)"),
        ("- lo=127.0.0.1/8", "failed: NCCL_SOCKET_IFNAME: n1 uses lo"),
        ("docker0=172.17.0.1/16 -", "warning: NCCL_SOCKET_IFNAME: n0 uses docker0"),
        ("ib0=10.1.0.1/24 ib0=10.1.0.2/24 -", "warning: NCCL_SOCKET_IFNAME: n2 uses eth0"),
        ("ib0=10.9.0.1/24 ib0=10.1.0.2/24 ib0=10.1.0.3/24", "warning: NCCL_SOCKET_IFNAME: n0"),
        ("ib0=10.1.0.1/32 ib1=fd00::2/64 ib0=10.1.0.3/32", "warning: NCCL_SOCKET_IFNAME: n1"),
    ],
)
def test_the_node_with_the_wrong_interface_is_named(settings: str, expected: str) -> None:
    (problem,) = problems([node(*pair) for pair in enumerate(settings.split())])
    assert problem.startswith(expected)


def test_networks_with_equal_hashes_are_not_compared_in_pairs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    addresses = (ipaddress.IPv6Address(2**120 + n * sys.hash_info.modulus) for n in range(200))
    nodes = [node(rank, f"ib0={address}/128") for rank, address in enumerate(addresses)]
    monkeypatch.setattr(ipaddress.IPv6Network, "__eq__", compare := Mock(return_value=False))
    assert not problems(nodes)
    assert compare.call_count <= 10 * len(nodes)


def test_a_local_addr_that_its_node_does_not_have_is_named_before_it_gets_rank_0() -> None:
    wrong, named = (replace(node(2), address=Address(host, 1, True)) for host in ("10.9.9.9", "n2"))
    (problem,) = problems([node(0), node(1), wrong])
    assert problem == "warning: --local-addr is on no interface of n2 (10.9.9.9)"
    assert not problems([node(0), node(1), named])


HARMLESS = {
    "one node": "lo=127.0.0.1/8",
    "mixed hardware": "ens5=10.1.0.1/24 ens5=10.1.0.2/24 eno1=10.1.0.3/24",
    "a network for each pod": "eth1=10.1.0.1/32 eth1=10.1.0.2/32 eth1=10.1.0.3/32",
    "routed racks": "a=10.1.0.1/24 a=10.1.0.2/24 a=10.1.0.3/24 a=10.2.0.1/24 a=10.2.0.2/24",
    "a report that makes no sense": "- - x=nonsense",
}


@pytest.mark.parametrize("settings", HARMLESS.values(), ids=list(HARMLESS))
def test_usual_differences_are_not_reported(settings: str) -> None:
    assert not problems([node(*pair) for pair in enumerate(settings.split())])


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        (",,timeout", "failed: n2 cannot reach MASTER_ADDR 10.0.0.0:5 on n0"),
        (",timeout,timeout", "failed: n0 cannot be reached"),
        (",refused,refused", "failed: n0 cannot be reached"),  # Each host has that address itself.
        ("refused,refused,refused", "warning: nothing listens"),
    ],
)
def test_rank_0_is_blamed_only_if_no_other_node_reaches_it(errors: str, expected: str) -> None:
    probes = [
        ProbeStatus(node=f"n{rank}", error=error, refused=error == "refused")
        for rank, error in enumerate(errors.split(","))
    ]
    (problem,) = problems([node(rank) for rank in range(3)], *probes)
    assert problem.startswith(expected)
