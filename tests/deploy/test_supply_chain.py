"""Dependencies are few and pinned, and the image checks their hashes."""

import platform
import re
from collections.abc import Iterable, Mapping
from importlib import metadata
from pathlib import Path

import pytest
from packaging.markers import default_environment
from packaging.requirements import Requirement

from tests.deploy import ROOT
from tests.deploy.lock import (
    BACKEND,
    BUILD,
    CONSTRAINTS,
    EXTRAS,
    MACHINES,
    PYTHON,
    RUN,
    Pin,
    canonical,
    pins,
)
from tests.deploy.sbom import Environment, bill, needed

BASE_MAX = 3
"""The limit on the client's direct dependencies."""

IMAGE_MAX = 17
"""The limit on all packages in the image. aiohttp alone brings nine."""


def target(machine: str = "x86_64") -> dict[str, str]:
    """Return the marker environment of the image."""
    named = default_environment()
    named |= {"python_version": PYTHON, "python_full_version": f"{PYTHON}.0"}
    return {**named, "platform_machine": machine, "sys_platform": "linux"}  # type: ignore[dict-item]


def closure(names: Mapping[str, Iterable[str]], there: Environment, but: str = "") -> set[str]:
    """Return these packages and their transitive dependencies."""
    seen: dict[str, set[str]] = {}
    waiting = [(name, set(extras)) for name, extras in names.items()]
    while waiting:
        name, extras = waiting.pop()
        if name != but and (name not in seen or extras - seen[name]):
            seen.setdefault(name, set()).update(extras)
            waiting += needed(name, seen[name], there).items()
    return set(seen)


def of(path_pins: Iterable[Pin], there: Environment) -> dict[str, str]:
    """Return the pinned versions that apply in an environment."""
    found: dict[str, str] = {}
    for pin in path_pins:
        requirement = Requirement(f"{pin.name}; {pin.marker}" if pin.marker else pin.name)
        if requirement.marker is None or requirement.marker.evaluate(dict(there)):
            assert pin.name not in found, f"{pin.name} is pinned twice for {there}"
            found[pin.name] = pin.version
    return found


def tools() -> set[str]:
    """Return the packages that the Makefile installs for the tests."""
    text = (ROOT / "Makefile").read_text().replace("\\\n", " ")
    line = re.search(r"^TOOLS := (.*)$", text, re.MULTILINE)
    assert line
    return {canonical(word) for word in line[1].split()}


def test_t24_the_client_needs_three_packages_at_most_and_the_server_three_more() -> None:
    base = set(needed("rdzv", (), target()))
    server = set(needed("rdzv", ("server",), target()))
    assert 0 < len(base) <= BASE_MAX
    assert server - base <= {"uvloop", "aiohttp", "prometheus-client"}


@pytest.mark.parametrize("machine", MACHINES)
def test_the_image_installs_what_the_server_needs_and_nothing_else(machine: str) -> None:
    there = target(machine)
    image = closure({"rdzv": EXTRAS}, there) - {"rdzv"}
    assert set(of(pins(RUN), there)) == image
    assert len(image) <= IMAGE_MAX


def test_the_image_has_the_versions_that_the_tests_ran_with() -> None:
    there = target()
    tested = of(pins(CONSTRAINTS), there)
    image = of(pins(RUN), there) | of(pins(BUILD), there)
    assert image == {name: tested.get(name) for name in image}


@pytest.mark.parametrize("path", [RUN, BUILD], ids=lambda path: path.name)
def test_the_image_takes_no_file_whose_hash_is_not_listed(path: Path) -> None:
    listed = list(pins(path))
    lines = [line for line in path.read_text().splitlines() if line and line[0] not in " #"]
    assert len(listed) == len(lines)
    for pin in listed:
        assert pin.hashes, pin.name
        assert all(re.fullmatch(r"sha256:[0-9a-f]{64}", each) for each in pin.hashes)


def test_the_build_backend_is_the_one_that_is_locked() -> None:
    text = (ROOT / "pyproject.toml").read_text()
    assert re.search(rf'^requires = \["{BACKEND}[^,\]]*"\]$', text, re.MULTILINE)


def test_all_test_dependencies_are_installed_at_their_pinned_versions() -> None:
    there = target(platform.machine())
    pinned = of(pins(CONSTRAINTS), there)
    wanted = {"rdzv": {"server"}} | dict.fromkeys(tools(), ())
    installed = closure(wanted, there, but="torch") - {"rdzv"}  # TORCH_SPEC chooses torch.
    here = {name: metadata.version(name) for name in installed}
    assert here == {name: pinned.get(name) for name in installed}


def test_the_bill_of_materials_lists_each_package_with_licence_and_dependencies() -> None:
    made = bill()
    assert made["bomFormat"] == "CycloneDX"
    parts = made["components"]
    listed = [(pin.name, pin.version) for pin in pins(RUN)]
    assert [(part["name"], part["version"]) for part in parts] == listed
    assert all(part["licenses"][0]["expression"] for part in parts)
    edges = {edge["ref"]: edge["dependsOn"] for edge in made["dependencies"]}
    root = made["metadata"]["component"]["bom-ref"]
    reached = {root} | {ref for refs in edges.values() for ref in refs}
    assert reached == set(edges) == {root} | {part["purl"] for part in parts}
    assert made == bill()
