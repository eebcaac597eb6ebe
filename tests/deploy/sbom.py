"""`make sbom`: prints the image's bill of materials in CycloneDX 1.6.

Versions come from deploy/requirements.txt. Licences and dependencies come from the installed
packages. The output is reproducible.
"""

import json
import re
import sys
from importlib import metadata
from importlib.metadata import PackageMetadata
from typing import Any

from rdzv_proto import __version__
from tests.deploy.lock import EXTRAS, RUN, Pin, canonical, pins

NAME = "rdzv"

NO_EXPRESSION = {
    "aiohappyeyeballs": "PSF-2.0",
    "aiosignal": "Apache-2.0",
    "async-timeout": "Apache-2.0",
    "frozenlist": "Apache-2.0",
    "propcache": "Apache-2.0",
    "uvloop": "MIT OR Apache-2.0",
    "yarl": "Apache-2.0",
}
"""Licences of packages whose metadata has no SPDX expression, or that this Python does not have."""

ELSEWHERE = {"async-timeout"}
"""Only Python 3.10 needs these, and they have no dependencies."""


def about(name: str) -> PackageMetadata | None:
    """Return a package's metadata, or None if only another Python version needs it."""
    try:
        return metadata.metadata(name)
    except metadata.PackageNotFoundError:
        if name in ELSEWHERE:
            return None
        raise


def needs(name: str, *extras: str) -> list[str]:
    """Return a package's direct dependencies on all platforms."""
    found = set()
    fields = about(name)
    for text in [] if fields is None else fields.get_all("Requires-Dist") or []:
        word = re.match(r"[A-Za-z0-9._-]+", text)
        wanted = re.search(r"extra\s*==\s*['\"](.+?)['\"]", text)
        if word and (wanted is None or wanted[1] in extras):
            found.add(canonical(word[0]))
    return sorted(found)


def purl(name: str, version: str) -> str:
    """Return the package URL."""
    return f"pkg:pypi/{name}@{version}"


def component(name: str, version: str, kind: str = "library", marker: str = "") -> dict[str, Any]:
    fields, key = about(name), "License-Expression"
    expression = fields[key] if fields is not None and key in fields else NO_EXPRESSION[name]
    made: dict[str, Any] = {
        "type": kind,
        "bom-ref": purl(name, version),
        "name": name,
        "version": version,
        "licenses": [{"expression": expression}],
        "purl": purl(name, version),
    }
    if marker:
        made["properties"] = [{"name": "rdzv:only-where", "value": marker}]
    return made


def bill() -> dict[str, Any]:
    have: dict[str, list[Pin]] = {}
    for pin in pins(RUN):  # the version may depend on the Python version
        have.setdefault(pin.name, []).append(pin)
    every = [pin for each in have.values() for pin in each]
    root = purl(NAME, __version__)
    edges = {root: needs(NAME, *EXTRAS)}
    edges |= {purl(pin.name, pin.version): needs(pin.name) for pin in every}
    return {
        "$schema": "http://cyclonedx.org/schema/bom-1.6.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": component(NAME, __version__, "application")},
        "components": [component(p.name, p.version, marker=p.marker) for p in every],
        "dependencies": [
            {
                "ref": ref,
                "dependsOn": [purl(p.name, p.version) for name in names for p in have[name]],
            }
            for ref, names in edges.items()
        ],
    }


if __name__ == "__main__":
    json.dump(bill(), sys.stdout, indent=2)
    sys.stdout.write("\n")
