"""Checks what the workers of this machine need: an address, interfaces and a MASTER_PORT."""

import ipaddress
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from rdzv import interfaces
from rdzv.cli.doctor.finding import Finding
from rdzv.engine import transport

PORT_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")


def check_node(local: str, observed: str, timeout_s: float) -> Iterator[Finding]:
    """`local` is this node's address towards the server, which sees it as `observed`."""
    used = {one.use: one for one in interfaces.in_use(local, os.environ)}
    own = used.pop("host", None)
    text = f"{local}{f' on {own.name}' if own else ''} becomes MASTER_ADDR if this node gets rank 0"
    if observed and observed != local:
        fix = (
            "A proxy or NAT is in between. If other nodes cannot reach this one, set --local-addr."
        )
        yield Finding("address", "warning", f"{text}, but the server sees {observed}", fix)
    elif ipaddress.ip_address(local).is_loopback:
        yield Finding("address", "ok", f"{local}, because this is the server's own machine")
    else:
        yield Finding("address", "ok", f"{text}, and the server sees the same address")
    yield _check_port(local, timeout_s)
    for use, one in used.items():
        variable = interfaces.VARIABLES[use]
        names = ", ".join(dict.fromkeys(name for name, _ in interfaces.addresses()))
        fix = f"Choose the interface that reaches the other nodes. This node has {names}."
        text = f"{variable} selects {one.name} ({one.address})"
        if dead := interfaces.dead_link(os.environ, [use]):
            text = f"{dead} has no link or no address"
            fix = f"Check its cable and its switch port, or choose another. This node has {names}."
            yield Finding("interface", "failed", text, fix)
        elif not one.address:
            text = f"{variable}={one.name} matches no interface that is up and has an address"
            yield Finding("interface", "failed", text, fix)
        elif one.address.startswith("fe80:"):
            text = f"{text}, which is only a link-local address"
            yield Finding("interface", "warning", text, "Check its DHCP lease or its settings.")
        elif one.name in ("lo", "docker0"):
            yield Finding("interface", "warning", f"{text}, which other machines cannot reach", fix)
        else:
            yield Finding("interface", "ok", text)


def _check_port(host: str, timeout_s: float) -> Finding:
    """Open a port as worker 0 would. Only other nodes can test the firewall in front of it."""
    ports = "the ephemeral ports"
    with suppress(OSError):
        ports = "ports " + " to ".join(PORT_RANGE.read_text().split())
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.create_server((host, 0), family=family) as listener:
            socket.create_connection((host, listener.getsockname()[1]), timeout_s).close()
    except OSError as error:
        text = f"this node cannot open and reach a MASTER_PORT on {host}: {transport.reason(error)}"
        return Finding("ports", "failed", text, f"Check that {ports} are not used up or blocked.")
    return Finding("ports", "ok", f"a MASTER_PORT opens here; other nodes need access to {ports}")
