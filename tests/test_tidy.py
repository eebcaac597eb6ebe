"""Rules for the source tree itself: lengths, names, and references that must resolve."""

import ast
import re
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PRODUCT = ("proto/rdzv_proto", "server/rdzv_server", "client/rdzv")

MODULE_LINES_MAX = 600
"""A module ends where its subject ends. One that needs more than this has two subjects."""

FUNCTION_LINES_MAX = 70

TABLES = {"proto/rdzv_proto/messages.py", "proto/rdzv_proto/errors.py"}
"""Data, not code: one class per message, one row per error."""

AT_THE_ROOT = {
    ".ci", ".gitignore", ".python-version", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md",
    "LICENSE", "Makefile", "README.md", "SECURITY.md", "client", "deploy", "docs", "proto",
    "pyproject.toml", "server", "tests",
}  # fmt: skip


def tracked(*patterns: str) -> list[Path]:
    """Files that git tracks; in an unpacked source archive, all files."""
    try:
        listed = subprocess.run(
            ["git", "ls-files", *patterns], cwd=ROOT, capture_output=True, text=True, check=True
        ).stdout.splitlines()
    except OSError, subprocess.CalledProcessError:
        pytest.skip("no git checkout")
    return [ROOT / name for name in listed if (ROOT / name).exists()]


def product_modules() -> list[Path]:
    return [path for folder in PRODUCT for path in sorted((ROOT / folder).rglob("*.py"))]


def name(path: Path) -> str:
    return str(path.relative_to(ROOT))


def functions(path: Path) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


def test_modules_have_one_job() -> None:
    long = {name(p): n for p in product_modules() if (n := len(p.read_text().splitlines()))
            > MODULE_LINES_MAX and name(p) not in TABLES}  # fmt: skip
    assert not long


def test_functions_fit_on_a_screen() -> None:
    long = [
        f"{name(path)}:{node.name}"
        for path in [*product_modules(), *tracked("tests/**/*.py", "deploy/**/*.py")]
        for node in functions(path)
        if (node.end_lineno or 0) - node.lineno >= FUNCTION_LINES_MAX
    ]
    assert not long


def test_a_class_name_has_one_meaning() -> None:
    names = Counter(
        found
        for path in product_modules()
        for found in re.findall(r"(?m)^class ([A-Z]\w*)", path.read_text(encoding="utf-8"))
    )
    # The client and the server each have a view of the first two. Both protocols have a barrier.
    assert {one for one, count in names.items() if count > 1} == {"Generation", "Member", "Barrier"}


def test_comments_give_reasons_instead_of_codes_or_seeds() -> None:
    for path in product_modules():
        found = re.findall(r"\b[SLTB]\d\d?\b|\bseed \d+", path.read_text(encoding="utf-8"))
        assert not found, name(path)


def test_every_document_that_the_source_names_exists() -> None:
    documents = {path.name for path in tracked("*.md")}
    for path in tracked("*.py", "*.pml", "*.txt", "Makefile"):
        assert set(re.findall(r"[\w-]+\.md\b", path.read_text(encoding="utf-8"))) <= documents, path


def test_every_product_folder_has_a_folder_of_unit_tests() -> None:
    for folder in {path.parent.relative_to(ROOT) for path in product_modules()}:
        part, _package, *rest = folder.parts
        assert list(ROOT.joinpath("tests", "unit", part, *rest).glob("test_*.py")), folder


def guarantees() -> set[str]:
    page = (ROOT / "docs" / "guarantees.md").read_text(encoding="utf-8")
    return set(re.findall(r"(?m)^- \*\*([A-Z]\d+)\*\*", page))


def codes_of_tests(folder: Path) -> set[str]:
    """Return the codes that begin a test's name (`test_s26_l7_…`) or its docstring (`T9: …`)."""
    codes = set()
    for path in folder.rglob("test_*.py"):
        for node in functions(path):
            if prefix := re.match(r"test((?:_[a-z]\d+[a-f]*(?=_))*)_", node.name):
                codes.update(re.findall(r"_([A-Z]\d+)", prefix[1].upper()))
                codes.update(re.findall(r"^T\d+\b", ast.get_docstring(node) or ""))
    return codes


def test_every_guarantee_has_a_test_and_every_code_is_explained() -> None:
    assert codes_of_tests(ROOT / "tests") == guarantees()
    for path in (ROOT / "tests").rglob("*.py"):
        mentioned = re.findall(r"\b([SLTB]\d\d?)[a-f]?\b", path.read_text(encoding="utf-8"))
        assert set(mentioned) <= guarantees(), name(path)


def test_known_failures_are_tested_with_real_processes() -> None:
    # B32 depends on disconnects within milliseconds of each other, so it uses virtual time.
    cases = {code for code in guarantees() if code.startswith("B")} - {"B32"}
    assert cases <= codes_of_tests(ROOT / "tests" / "e2e")


def test_nothing_unfinished_is_left_in_the_source() -> None:
    marks = re.compile(r"\b(" + "|".join(("TO" + "DO", "FIX" + "ME", "XX" + "X")) + r")\b")
    found = [
        f"{name(path)}: {line.strip()}"
        for path in tracked("*.py", "*.md", "Makefile", ".ci/run", "deploy/*")
        for line in path.read_text().splitlines()
        if marks.search(line)
    ]
    assert not found


def test_nothing_speaks_of_one_machine_or_of_package_hosts() -> None:
    words = ("/wo" + "rk/", "/ro" + "ot/", "/ho" + "me/", "py" + "pi.org", "python" + "hosted",
             "npm" + "js.org", "debian" + ".org")  # fmt: skip
    found = [
        f"{name(path)}: {word}"
        for path in tracked()
        if path.suffix != ".json"
        for word in words
        if word in path.read_text(errors="replace")
    ]
    assert not found


def test_the_root_holds_only_what_belongs_there() -> None:
    assert {path.relative_to(ROOT).parts[0] for path in tracked()} <= AT_THE_ROOT


def test_the_changelog_has_a_section_for_the_next_release() -> None:
    assert "## Unreleased" in (ROOT / "CHANGELOG.md").read_text()
