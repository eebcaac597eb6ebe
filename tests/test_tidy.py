"""The state of the source itself: lengths, mirrored tests, named rules, nothing left over."""

import ast
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from rdzv_proto.messages import PUSHES, REPLIES, REQUESTS

ROOT = Path(__file__).parent.parent
PRODUCT = ("proto/rdzv_proto", "server/rdzv_server", "client/rdzv")

MODULE_LINES_MAX = 600
"""A module ends where its subject ends. One that needs more than this has two subjects."""

FUNCTION_LINES_MAX = 70

TABLES = {"proto/rdzv_proto/messages.py", "proto/rdzv_proto/errors.py"}
"""Data, not code: one class per message, one row per error."""

RULES = [f"s{n}" for n in range(1, 35)] + [
    "l1",
    "l2",
    "l3",
    "l4",
    "l5",
    "l6",
    "l7",
    "l8",
    "l9",
    "l10",
    "l11",
    "l12",
]
THREATS = [n for n in range(1, 25) if n != 17]
"""Rows of the threat table whose subject exists: there are no pages for people yet."""

CASES = (
    "b01", "b02", "b03", "b04", "b06", "b07", "b08", "b10", "b11", "b12", "b13", "b14", "b16", "b17", "b18",
    "b19", "b22", "b23", "b24", "b26", "b27", "b28", "b29", "b33", "b34", "b35", "b36", "b38", "b39", "b40", "b43",
    "b44",
)  # fmt: skip

AT_THE_ROOT = {
    ".ci", ".gitignore", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "LICENSE", "Makefile",
    "README.md", "SECURITY.md", "client", "deploy", "docs", "proto", "pyproject.toml", "server", "tests",
}  # fmt: skip


def tracked(*patterns: str) -> list[Path]:
    """Files that git tracks; in an unpacked source archive, all files."""
    try:
        listed = subprocess.run(
            ["git", "ls-files", *patterns], cwd=ROOT, capture_output=True, text=True, check=True
        ).stdout.splitlines()
    except (OSError, subprocess.CalledProcessError):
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


def test_every_product_folder_has_a_folder_of_unit_tests() -> None:
    for folder in {path.parent.relative_to(ROOT) for path in product_modules()}:
        part, _package, *rest = folder.parts
        assert list(ROOT.joinpath("tests", "unit", part, *rest).glob("test_*.py")), folder


def test_every_rule_and_case_has_a_test_that_names_it() -> None:
    names = {node.name for path in (ROOT / "tests").rglob("test_*.py") for node in functions(path)}
    e2e = {
        node.name
        for path in (ROOT / "tests" / "e2e").rglob("test_*.py")
        for node in functions(path)
    }
    rules = [rule for rule in RULES if not any(n.startswith(f"test_{rule}_") for n in names)]
    cases = [case for case in CASES if not any(n.startswith(f"test_{case}") for n in e2e)]
    assert not rules
    assert not cases


def test_every_threat_has_a_test_that_names_it_in_its_name_or_first_words() -> None:
    named: set[int] = set()
    for path in (ROOT / "tests").rglob("test_*.py"):
        for node in functions(path):
            if node.name.startswith("test_"):
                title = re.match(r"test_t(\d+)_", node.name)
                row = re.match(r"T(\d+)\b", ast.get_docstring(node) or "")
                named |= {int(found[1]) for found in (title, row) if found}
    assert not set(THREATS) - named


def test_every_operation_is_in_the_protocol_page() -> None:
    page = (ROOT / "proto" / "PROTOCOL.md").read_text()
    assert all(f"### {op}\n" in page for op in (*REQUESTS, *REPLIES, *PUSHES))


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


def test_the_documents_name_every_setting() -> None:
    from rdzv.torch.conf import KEYS
    from rdzv_server.cli import command

    readme = (ROOT / "README.md").read_text()
    assert not [key for key in KEYS if f"`{key}`" not in readme]
    help_text = " ".join(p.help or "" for p in command.params if hasattr(p, "help"))
    assert help_text
    assert "## Unreleased" in (ROOT / "CHANGELOG.md").read_text()
