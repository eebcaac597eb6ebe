"""Checks the way to one server layer by layer, and then the server's own health."""

import contextlib
import re
import socket
import ssl
import time
from collections.abc import Iterator
from typing import Any

from rdzv import interfaces, options
from rdzv.cli import show
from rdzv.cli.admin import Admin
from rdzv.cli.common import Target
from rdzv.cli.doctor.finding import Finding
from rdzv.endpoint import Endpoint
from rdzv.engine import tls, transport
from rdzv.errors import RdzvError, Unauthenticated, Unsupported
from rdzv_proto.auth import PASS_TLS_THROUGH
from rdzv_proto.messages import ServerStatus

EXPIRY_DAYS = 7
"""A job that starts today may still have to reconnect in a week."""

SKEW_S = 5.0
"""The server reports its time only to a second, and NTP keeps clocks far closer than this."""


def check_path(to: Endpoint, target: Target) -> Iterator[Finding]:
    """Check the name, TCP and TLS, up to the first failure."""
    try:
        found = socket.getaddrinfo(to.host, to.port, type=socket.SOCK_STREAM)
    except (OSError, ValueError) as error:
        fix = "Check the spelling, or give the server's IP address."
        yield Finding("name", "failed", f"{to.host}: {transport.reason(error)}", fix)
        return
    hosts = list(dict.fromkeys(str(row[4][0]) for row in found))
    if hosts != [to.host]:
        yield Finding("name", "ok", f"{to.host} is {', '.join(hosts)}")
    try:
        sock = transport.connect(to, target.timeout_s)
    except OSError as error:
        fix = "Check the host, this node's route to it, and the firewalls in between."
        if isinstance(error, ConnectionRefusedError):
            fix = (
                "Check the host and the port, and that rdzv-server runs there. "
                "Without --host it accepts only local clients."
            )
        text = f"{to}: {transport.reason(error)}{_route(to.address or hosts[0], to.port)}"
        yield Finding("TCP", "failed", text, fix)
        return
    with sock:
        yield Finding("TCP", "ok", f"port {to.port} is open")
        if target.credentials.tls:
            yield from _check_tls(sock, to, target)


def _route(host: str, port: int) -> str:
    """Name the interface that leads to a host. Connecting a UDP socket sends nothing."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.connect((host, port))
            used = interfaces.in_use(sock.getsockname()[0], {})
    except OSError:
        return ""
    return "".join(f"; this node tried from {one.name} ({one.address})" for one in used)


def _check_tls(sock: socket.socket, to: Endpoint, target: Target) -> list[Finding]:
    sock.settimeout(target.timeout_s)
    try:
        with tls.ClientTls(target.credentials).handshake(sock, to.host) as encrypted:
            own, *issuers = _verified_chain(encrypted)
    except TimeoutError:
        fix = (
            "Check that a running rdzv-server has this port. If so, large packets may be lost: "
            f"compare the MTUs on the way, or try `ping -M do -s 1472 {to.address or to.host}`."
        )
        return [Finding("TLS", "failed", "the handshake got no answer", fix)]
    except OSError as error:
        fix = (
            "If this is a proxy, check that a server behind it leads. Otherwise look for "
            "connections_full in the server's log. If it is there, raise `ulimit -n`."
        )
        fix = fix if error.strerror == tls.HUNG_UP else tls.ACTION
        return [Finding("TLS", "failed", transport.reason(error), fix)]
    fix = "Renew it. The server reloads it without a restart."
    found = check_expiry("TLS", "the server's", ssl.cert_time_to_seconds(own["notAfter"]), fix)
    return [found, *(one for one in map(_check_issuer, issuers) if one.result != "ok")]


def _check_issuer(issuer: Any) -> Finding:
    subject = dict(pair for part in issuer["subject"] for pair in part)
    whose = f"the server's certificate depends on {subject.get('commonName', 'an authority')!r}"
    fix = (
        "Replace that certificate with a renewed one, or use another authority. "
        "A root belongs in tls_ca, and an intermediate one in the server's --tls-cert."
    )
    ends_at = ssl.cert_time_to_seconds(issuer["notAfter"])
    return check_expiry("TLS", f"{whose}, whose own", ends_at, fix)


def _verified_chain(encrypted: ssl.SSLSocket) -> list[Any]:
    """Return the server's certificate and its issuers. `tls_ca` may hold others too."""
    with contextlib.suppress(AttributeError):  # The public method gives no dates.
        return [one.get_info() for one in vars(encrypted)["_sslobj"].get_verified_chain()]
    return [encrypted.getpeercert()]


def check_expiry(check: str, whose: str, expires_at: float, fix: str) -> Finding:
    left_s = expires_at - time.time_ns() / 1e9
    when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(expires_at))
    text = f"{whose} certificate {'is' if left_s > 0 else 'was'} valid until {when}"
    if left_s < EXPIRY_DAYS * 86_400:
        return Finding(check, "warning", text, fix)
    return Finding(check, "ok", text)


def refusal(error: RdzvError) -> Finding:
    """Explain why an open port gave no answer to a hello."""
    if isinstance(error, Unauthenticated):
        check = "TLS" if error.action in (tls.ACTION, PASS_TLS_THROUGH) else "token"
    else:
        check = "versions" if isinstance(error, Unsupported) else "protocol"
    _, _, cause = error.message.partition("last error: ")
    fix = "Compare the port and the TLS settings with the server's flags, and read its log."
    if "store its state" in cause or "cannot take over" in cause:
        fix = "The port is right. Mend the server's storage; its log has the details."
    elif re.search("unauthenticated refusal: this server (stands by|does not lead)", cause):
        fix = "Check that this server has the same --token-file as the others."
    return Finding(check, "failed", cause or error.message, fix if cause else error.action)


def check_server(admin: Admin, target: Target) -> Iterator[Finding]:
    status, round_trip_s = admin.status()
    ahead_s = time.time_ns() / 1e9 - status.now_ms / 1000
    how = "with" if target.credentials.tls else "without"
    yield Finding("protocol", "ok", f"rdzv answers in {round_trip_s * 1000:.1f} ms, {how} TLS")
    proved = "both sides know it" if target.credentials.token_file else "the server asks for none"
    yield Finding("token", "ok", proved)
    versions = f"{status.server} there, {options.CLIENT} here, protocol {admin.protocol}"
    if admin.protocol < status.protocol:
        yield Finding(
            "versions", "warning", versions, "Upgrade this node before the server's next upgrade."
        )
    else:
        yield Finding("versions", "ok", versions)
    if status.now_ms and abs(ahead_s) > SKEW_S + round_trip_s:
        side = "ahead of" if ahead_s > 0 else "behind"
        text = f"this node is {abs(ahead_s):.0f} s {side} the server"
        fix = "Check NTP on both. Certificates and the times in logs need it, but leases do not."
        yield Finding("clock", "warning", text, fix)
    elif status.now_ms:
        yield Finding("clock", "ok", f"within {SKEW_S:g} s of the server's")
    yield from _check_health(status)


def check_shards(target: Target) -> Iterator[Finding]:
    fix = "Each shard needs a running server, whose --advertise address this node can reach."
    try:
        answers = target.each_shard(lambda admin: admin.status()[0])
    except RdzvError as error:
        yield refusal(error)
        return
    for shard, answer in enumerate(answers):
        if isinstance(answer, RdzvError):
            yield refusal(answer)._replace(check=f"shard {shard}", fix=fix)
        else:
            yield from (one._replace(check=f"shard {shard}") for one in _check_health(answer))


def _check_health(status: ServerStatus) -> Iterator[Finding]:
    yield _check_state(status)
    if status.cut_off_ms:
        fix = f"{show.CUT_OFF_ADVICE.capitalize()}. If all nodes are really gone, do nothing."
        yield Finding("nodes", "warning", show.cut_off(status), fix)
    if status.starved:
        yield Finding("CPU", "warning", status.starved)
    if status.reload_failing:
        fix = "Look for `reload_failed` in its log, and mend the file that it names."
        yield Finding("reload", "warning", show.RELOAD_FAILING, fix)
    if status.log_trouble:
        text = f"the server cannot write its log: {status.log_trouble}"
        yield Finding("log", "warning", text, "Check the file or the reader behind its stderr.")


def _check_state(status: ServerStatus) -> Finding:
    if status.damaged:
        fix = "Stop the server and run `rdzv-server --repair`."
        return Finding("state", "failed", "the server's database is damaged", fix)
    if status.read_only:
        place = "etcd" if status.state == "etcd" else "the disk of its --data-dir"
        text = f"the server cannot store changes, so no job can form: {status.read_only}"
        return Finding("state", "failed", text, f"Check {place}. The server recovers by itself.")
    if status.state == "memory":
        text = "it is in memory only, so a restart of the server restarts every job"
        return Finding("state", "warning", text, "Start the server without --state memory.")
    leader = f", and {status.leader} leads" if status.leader else ""
    return Finding("state", "ok", f"it is stored in {status.state}{leader}")
