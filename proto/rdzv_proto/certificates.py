"""Reads the dates and names of certificates. `ssl` shows dates only for a verified peer."""

import base64
import re
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

_PEM = re.compile("-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]*)-----END")
_SEQUENCE, _SHORT_TIME = 0x30, 0x17

LAST_MOMENT_S = 120.0
"""A server polls its files every 30 s, so there is a reload within this time before an expiry."""


class Certificate(NamedTuple):
    """A certificate, and the Unix times between which it is valid."""

    der: bytes
    valid_from: float
    expires_at: float


def read(path: Path) -> list[Certificate]:
    """Return the certificates of a PEM file in order, or raise OSError or ValueError."""
    blocks = _PEM.findall(path.read_text("ascii", "replace"))
    if not blocks:
        raise ValueError("it contains no PEM certificate")
    try:
        return [_parse(base64.b64decode(block)) for block in blocks]
    except ValueError, IndexError:
        raise ValueError("it contains a damaged certificate") from None


def names(decoded: dict[str, Any]) -> tuple[str, ...]:
    """Return the DNS, address and URI names that `ssl` has decoded, or else the common name."""
    kinds = ("DNS", "IP Address", "URI")
    found = [value for kind, value in decoded.get("subjectAltName", ()) if kind in kinds]
    common = (v for part in decoded.get("subject", ()) for k, v in part if k == "commonName")
    return tuple(found or common)


def first_expiry(chain: list[Certificate]) -> float:
    return min(one.expires_at for one in chain)


def date_fault(chain: list[Certificate], now: float, old_expires_at: float | None = None) -> str:
    """Return why a chain should not replace the one in use at this Unix time, if it should not."""
    own, *issuers = chain
    if now < own.valid_from:
        return "it is not valid yet"
    if own.expires_at < now:
        return "it has expired; renew it"
    # The peer may not need a faulty issuer. So that is still better than an expired certificate.
    if old_expires_at is not None and now < old_expires_at - LAST_MOMENT_S:
        if any(now < one.valid_from for one in issuers):
            return "an issuer's certificate in it is not valid yet"
        if first_expiry(chain) < now:
            return "an issuer's certificate in it has expired; renew or remove that one"
    return ""


def last_expiry(path: Path) -> float | None:
    """Return when no authority of a file is valid any more. A bundle may keep expired ones."""
    try:
        return max(one.expires_at for one in read(path))
    except OSError, ValueError:  # OpenSSL has accepted the file, and only warnings need this.
        return None


def _parse(der: bytes) -> Certificate:
    """The signed part holds three sequences first: algorithm, issuer and validity (RFC 5280)."""
    whole = _sequences(der)[0]
    der = der[: der.index(whole) + len(whole)]  # OpenSSL may append its trust settings.
    signed = _sequences(whole)[0]
    start, end = (_time(tag, text.decode()) for tag, text in _elements(_sequences(signed)[2]))
    return Certificate(der, start, end)


def _time(tag: int, text: str) -> float:
    if tag == _SHORT_TIME:  # Its two digits stand for the years from 1950 to 2049.
        text = ("20" if text < "50" else "19") + text
    return datetime.strptime(text, "%Y%m%d%H%M%S%z").timestamp()


def _sequences(data: bytes) -> list[bytes]:
    return [content for tag, content in _elements(data) if tag == _SEQUENCE]


def _elements(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of each DER element."""
    while data:
        tag, size, start = data[0], data[1], 2
        if size > 0x7F:  # The size then stands in the next bytes.
            start += size & 0x7F
            size = int.from_bytes(data[2:start], "big")
        yield tag, data[start : start + size]
        data = data[start + size :]
