"""Reads the dates of certificates. `ssl` shows them only for a peer that it has verified."""

import base64
import re
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

_PEM = re.compile("-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]*)-----END")
_SEQUENCE, _SHORT_TIME = 0x30, 0x17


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
    except (ValueError, IndexError):
        raise ValueError("it contains a damaged certificate") from None


def date_fault(path: Path, now: float) -> str:
    """Return why a file's own certificate is not valid at this Unix time, if it is not."""
    own = read(path)[0]
    if now < own.valid_from:
        return "it is not valid yet"
    return "it has expired; renew it" if own.expires_at < now else ""


def last_expiry(path: Path) -> float | None:
    """Return when no authority of a file is valid any more. A bundle may keep expired ones."""
    try:
        return max(one.expires_at for one in read(path))
    except (OSError, ValueError):  # OpenSSL has accepted the file, and only a metric needs this.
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
