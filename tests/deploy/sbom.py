"""`make sbom`: prints the image's bill of materials in CycloneDX 1.6.

Versions come from deploy/requirements.txt. Licences and dependencies come from the installed
packages. The output is reproducible.
"""

import json
import sys
from collections.abc import Iterable, Mapping
from importlib import metadata
from typing import Any

from packaging.requirements import Requirement

from rdzv_proto import __version__
from tests.deploy.lock import EXTRAS, RUN, canonical, pins

NAME = "rdzv"

NO_EXPRESSION = {
    "aiohappyeyeballs": "PSF-2.0",
    "aiosignal": "Apache-2.0",
    "frozenlist": "Apache-2.0",
    "propcache": "Apache-2.0",
    "uvloop": "MIT OR Apache-2.0",
    "yarl": "Apache-2.0",
}
"""Licences of packages whose metadata has no SPDX expression."""


Environment = Mapping[str, str]


def needed(name: str, extras: Iterable[str], there: Environment) -> dict[str, set[str]]:
    """Return a package's direct dependencies with their extras."""
    found: dict[str, set[str]] = {}
    for text in metadata.requires(name) or []:
        wanted = Requirement(text)
        marker = wanted.marker
        if marker is None or any(marker.evaluate({**there, "extra": e}) for e in ("", *extras)):
            found.setdefault(canonical(wanted.name), set()).update(wanted.extras)
    return found


def purl(name: str, version: str) -> str:
    """Return the package URL."""
    return f"pkg:pypi/{name}@{version}"


def component(name: str, version: str, kind: str = "library", marker: str = "") -> dict[str, Any]:
    fields, key = metadata.metadata(name), "License-Expression"
    expression = fields.get(key) or NO_EXPRESSION[name]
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
    have = {pin.name: pin for pin in pins(RUN)}
    every = have.values()
    root = purl(NAME, __version__)
    edges = {root: needed(NAME, EXTRAS, {})}
    edges |= {purl(pin.name, pin.version): needed(pin.name, (), {}) for pin in every}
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
                "dependsOn": [purl(name, have[name].version) for name in sorted(names)],
            }
            for ref, names in edges.items()
        ],
    }


if __name__ == "__main__":
    json.dump(bill(), sys.stdout, indent=2)
    sys.stdout.write("\n")
