"""Server addresses: `host`, `host:port`, `[v6]:port`, or a comma-separated list of them."""

import ipaddress
import os
import re
from typing import NamedTuple

from rdzv import arguments
from rdzv_proto import PORT_DEFAULT
from rdzv_proto.addresses import host_port

VARIABLE = "RDZV_ENDPOINT"
FALLBACK = f"127.0.0.1:{PORT_DEFAULT}"

_URL = re.compile(r"[\w+.-]+://(?P<user>[^/]*@)?(?P<address>[^/?#]*).*")
_HOST = re.compile(r"[\w.%:-]+")


class Endpoint(NamedTuple):
    """One server address."""

    host: str
    port: int
    port_given: bool = True
    address: str = ""
    """If set, only this one of the host's numeric addresses is used."""

    def __str__(self) -> str:
        return host_port(self.host, self.port)


def parse(text: str) -> list[Endpoint]:
    """Parse a list of addresses. A ValueError explains the correct form."""
    endpoints = [_parse_one(part.strip()) for part in text.split(",") if part.strip()]
    if not endpoints:
        raise ValueError("the endpoint is empty; it must be HOST or HOST:PORT")
    return endpoints


def find(given: str | None = None) -> list[Endpoint]:
    """Use the given endpoint, or else `RDZV_ENDPOINT`, or else this machine."""
    if given is not None:
        arguments.instance(given, str, "server")
    return parse(given or os.environ.get(VARIABLE, "") or FALLBACK)


def show(endpoints: list[Endpoint]) -> str:
    return ",".join(str(endpoint) for endpoint in endpoints)


def _bracketed(text: str) -> str:
    """Guess where the brackets belong: `::1` has no port, but `::1:29500` has one."""
    host, _, port = text.rpartition(":")
    return f"[{text}]" if host.endswith(":") or not port.isdecimal() else f"[{host}]:{port}"


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


def _check_form(text: str) -> None:
    """Catch common mistakes. Most have two colons and would look like an IPv6 address."""
    if url := _URL.fullmatch(text):
        shown = text.replace(url["user"] or "@", "...@")  # It may contain a password.
        raise ValueError(
            f"endpoint {shown!r}: an endpoint is not a URL; write {url['address'] or 'HOST:PORT'}"
        )
    if text.isdecimal():  # The resolver would read it as an IPv4 address.
        raise ValueError(f"endpoint {text!r} names no host; write HOST:{text}")
    if text.count(":") < 2 or text.startswith("["):
        return
    if re.search(r"[\s;]", text):
        raise ValueError(f"endpoint {text!r}: several servers are separated by commas")
    if not (_is_ipv6(text) or _is_ipv6(text.rpartition(":")[0])):
        raise ValueError(f"endpoint {text!r} has too many colons; write HOST:PORT")


def _parse_one(text: str) -> Endpoint:
    _check_form(text)
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or (rest and not rest.startswith(":")):
            raise ValueError(f"endpoint {text!r}: an IPv6 address is written [ADDRESS]:PORT")
        port = rest[1:] if rest else None
    elif text.count(":") > 1:
        raise ValueError(
            f"endpoint {text!r}: an IPv6 address needs brackets, as in {_bracketed(text)}"
        )
    else:
        host, colon, after = text.partition(":")
        port = after if colon else None
    if not _HOST.fullmatch(host):
        raise ValueError(f"endpoint {text!r}: {host!r} is not a host name or address")
    if port is None:
        return Endpoint(host, PORT_DEFAULT, port_given=False)
    if not port.isdecimal() or not 0 < int(port) < 65536:
        raise ValueError(f"endpoint {text!r}: {port!r} is not a port (1 to 65535)")
    return Endpoint(host, int(port))
