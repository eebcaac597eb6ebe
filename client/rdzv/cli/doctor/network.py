"""Finds the node with a wrong address or interface, from what the nodes of a run have reported."""

import ipaddress
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from rdzv.cli.doctor.finding import Finding
from rdzv.endpoint import Endpoint
from rdzv.interfaces import VARIABLES
from rdzv_proto import limits
from rdzv_proto.messages import GenerationStatus, Interface, MemberStatus
from rdzv_proto.names import label

NAMED_MAX = 4
"""If more nodes have one problem, they share a cause. A few examples are enough to find it."""


class _Choice(NamedTuple):
    """The interface that a node uses for one purpose."""

    node: str
    interface: Interface
    network: str
    """Python does not salt the hash of an `IPv6Network`, so a run could make them collide."""
    is_loopback: bool
    reaches_server: bool

    def __str__(self) -> str:
        return f"{self.node} uses {self.interface.name} ({self.interface.address})"


def check_network(nodes: Sequence[MemberStatus], inside: GenerationStatus) -> Iterator[Finding]:
    yield from _check_master(nodes, inside)
    problems = [one for use in ("host", *VARIABLES) for one in _check_interfaces(nodes, use)]
    problems += _check_given_addresses(nodes)
    yield from problems
    if not problems and (known := sum(bool(node.address.interfaces) for node in nodes)) > 1:
        yield Finding("interface", "ok", f"none of {known} nodes stands out")


def _check_master(nodes: Sequence[MemberStatus], inside: GenerationStatus) -> Iterator[Finding]:
    """If no other node reaches rank 0, that is the culprit. Otherwise those that fail are."""
    ranked = [node for node in nodes if node.group_rank is not None]
    if not ranked or not inside.probes:
        return
    owner, where = (
        label(ranked[0]),
        f"MASTER_ADDR {Endpoint(inside.master.host, inside.master.port)}",
    )
    there = f"On {owner}, give torchrun a reachable --local-addr, or open its firewall."
    if inside.store is not None or inside.store_lost:
        owner, where, there = "the server", "the workers' store", "Open the server's --store-ports."
    reached = sum(not probe.error for probe in inside.probes)
    # A refusal is normal until the store listens.
    failed = [probe for probe in inside.probes if probe.error and (reached or not probe.refused)]
    others = min(len(ranked) - 1, limits.MEMBERS_PER_PAGE_MAX)
    if len(failed) >= max(2, others):
        text = (
            f"{owner} cannot be reached at {where}: {len(failed)} nodes tried ({failed[0].error})"
        )
        yield Finding("master", "failed", text, there)
    elif failed:
        names = _some([probe.node for probe in failed])
        fix = f"Check the routes and the firewall of {names}."
        text = f"{names} cannot reach {where} on {owner} ({failed[0].error})"
        yield Finding("master", "failed", text, fix if reached > 1 else f"{fix} {there}")
    elif reached:
        yield Finding("master", "ok", f"every node that has reported reached {where} on {owner}")
    else:
        fix = "Find out why worker 0 has not called init_process_group."
        yield Finding("master", "warning", f"nothing listens at {where} on {owner}", fix)


def _check_given_addresses(nodes: Sequence[MemberStatus]) -> Iterator[Finding]:
    """A node that does not have its own address works until it gets rank 0."""
    unknown = [node for node in nodes if _choice(node, "host") is None]
    wrong = []
    for node in unknown:
        with suppress(ValueError):  # A name may well be right.
            if node.address.explicit:
                wrong.append(f"{label(node)} ({ipaddress.ip_address(node.address.host)})")
    if wrong and len(unknown) < len(nodes):
        text = f"--local-addr is on no interface of {_some(wrong)}"
        yield Finding("interface", "warning", text, "Correct it there, unless NAT forwards it.")


def _check_interfaces(nodes: Sequence[MemberStatus], use: str) -> Iterator[Finding]:
    variable = VARIABLES.get(use)
    fix = f"Set {variable or '--local-addr'} there for the network that the nodes share."
    given = [(node, one) for node in nodes for one in node.address.interfaces if one.use == use]
    if unmatched := [f"{label(node)} ({one.name})" for node, one in given if not one.address]:
        yield Finding(
            "interface", "failed", f"{variable} matches no interface on {_some(unmatched)}", fix
        )
    choices = [choice for node in nodes if (choice := _choice(node, use))] if given else []
    local = [c for c in choices if c.is_loopback and c.interface.use == use]
    machines = {node.address.host for node in nodes if node.address.host}
    # The server replaces a loopback MASTER_ADDR by its own address, so only variables matter.
    if variable and local and len(machines) > 1 and len({node.name for node in nodes}) > 1:
        text = f"{variable}: {_some(local)}, which other machines cannot reach"
        yield Finding("interface", "failed", text, fix)
    usual, odd = _odd_ones([c for c in choices if not c.is_loopback])
    if odd and any(c.interface.use == use for c in (usual[0], *odd)):
        like = f", like {_some([c.node for c in usual[1:]])}" if len(usual) > 1 else ""
        text = f"{variable or 'own address'}: {_some(odd)}, but {usual[0]}{like}"
        if any(c.interface.use != use for c in (usual[0], *odd)):
            text += "; nodes without the variable are shown with their own address"
        names = _some([c.node for c in odd])
        fix = (
            f"That can slow the job or make it hang. Check {variable or '--local-addr'} on {names}."
        )
        yield Finding("interface", "warning", text, fix)


def _choice(node: MemberStatus, use: str) -> _Choice | None:
    """Without a variable a library chooses by itself. The node's own address is the best guess."""
    by_use = {one.use: one for one in node.address.interfaces}
    own = by_use.get("host")
    if (interface := by_use.get(use, own)) is None:
        return None
    try:
        network = ipaddress.ip_network(interface.address, strict=False)
    except ValueError:
        return None
    reaches_server = own is not None and own.name == interface.name and not node.address.explicit
    return _Choice(label(node), interface, str(network), network.is_loopback, reaches_server)


def _odd_ones(choices: list[_Choice]) -> tuple[list[_Choice], list[_Choice]]:
    """Return the nodes with the usual interface, and those that stand out.

    Neither difference is enough alone: routed clusters have many networks, and mixed hardware has
    many names. So a node needs both, unless it is the only one outside a common network.
    """
    networks = Counter(c.network for c in choices)
    if len(networks) < 2:
        return choices, []
    common, count = networks.most_common(1)[0]
    if count == len(choices) - 1 > 1:
        usual = [c for c in choices if c.network == common]
    else:
        by_name: defaultdict[str, list[_Choice]] = defaultdict(list)
        for choice in choices:
            by_name[choice.interface.name].append(choice)
        usual = max(by_name.values(), key=lambda group: (len(group), group[0].reaches_server))
    shared = {c.network for c in usual}
    return usual, [c for c in choices if c.network not in shared]


def _some(items: Sequence[object]) -> str:
    more = f" and {len(items) - NAMED_MAX} more" if len(items) > NAMED_MAX else ""
    return ", ".join(map(str, items[:NAMED_MAX])) + more
