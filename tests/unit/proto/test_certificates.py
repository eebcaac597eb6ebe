"""The dates of certificates."""

import contextlib
import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest
import trustme

from rdzv_proto import certificates


@pytest.mark.parametrize("years", [(1999, 2049), (2020, 2050), (2050, 9999)])
def test_both_forms_of_a_date_are_read(tmp_path: Path, years: tuple[int, int]) -> None:
    start, end = (datetime(year, 12, 31, 23, 59, 58, tzinfo=UTC) for year in years)
    leaf = trustme.CA().create_child_ca().issue_cert("a", not_before=start, not_after=end)
    leaf.private_key_and_cert_chain_pem.write_to_path(tmp_path / "chain.pem")
    own, _issuer = certificates.read(tmp_path / "chain.pem")
    assert (own.valid_from, own.expires_at) == (start.timestamp(), end.timestamp())


def test_a_damaged_certificate_raises_nothing_but_value_error(tmp_path: Path) -> None:
    der, path = ssl.PEM_cert_to_DER_cert(trustme.CA().cert_pem.bytes().decode()), tmp_path / "a"
    for at in range(len(der)):
        for damaged in (der[:at], der[:at] + b"\xff" + der[at + 1 :]):
            path.write_text(ssl.DER_cert_to_PEM_cert(damaged))
            with contextlib.suppress(ValueError):
                certificates.read(path)
    path.write_text(ssl.DER_cert_to_PEM_cert(der[:20]))
    with pytest.raises(ValueError, match="damaged certificate"):
        certificates.read(path)


@pytest.mark.parametrize(("label", "trust"), [("X509", b""), ("TRUSTED", b"\x30\x00")])
def test_the_other_labels_of_openssl_are_read(tmp_path: Path, label: str, trust: bytes) -> None:
    der, path = ssl.PEM_cert_to_DER_cert(trustme.CA().cert_pem.bytes().decode()), tmp_path / "a"
    text = ssl.DER_cert_to_PEM_cert(der + trust)
    path.write_text(text.replace(" CERTIFICATE", f" {label} CERTIFICATE"))
    assert [one.der for one in certificates.read(path)] == [der]


@pytest.mark.parametrize(("issuer", "why"), [((2e3, 9e3), "not valid yet"), ((0, 9e2), "expired")])
def test_a_faulty_issuer_counts_only_while_the_old_certificate_works(
    issuer: tuple[float, float], why: str
) -> None:
    chain = [certificates.Certificate(b"", 0, 9e3), certificates.Certificate(b"", *issuer)]
    assert why in certificates.date_fault(chain, now=1e3, old_expires_at=5e3)
    assert not certificates.date_fault(chain, now=1e3, old_expires_at=1e3 + 60)
    assert not certificates.date_fault(chain, now=1e3)
