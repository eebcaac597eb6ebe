"""Everything that the pages name exists: links, paths, flags, variables and make targets."""

import re
import subprocess

import pytest

from rdzv.torch.conf import C10D_ONLY, KEYS
from tests.docs.pages import PAGES, ROOT, blocks, inline_code, prose

GENERATED = ("docs/settings.md", "docs/errors.md", "docs/protocol.md", "docs/reasons.md")
SETTINGS = PAGES["docs/settings.md"]
PACKAGES = [ROOT / "client/rdzv", ROOT / "server/rdzv_server", ROOT / "proto/rdzv_proto"]
FLAG = r"(?<![\w-])--[a-z][\w-]*"
VARIABLE = r"\bRDZV_[A-Z_]*[A-Z]\b"

TORCHRUN_FLAGS = {
    "--exit-barrier-timeout",
    "--local-addr",
    "--max-restarts",
    "--no-python",
    "--signals-to-handle",
    "--monitor-interval",
    "--nnodes",
    "--node-rank",
    "--nproc-per-node",
    "--start-method",
    *(f"--rdzv-{word}" for word in ("backend", "conf", "endpoint", "id")),
}
ETCD_FLAGS = {
    "--auto-compaction-retention",
    "--snapshot-count",
    "--quota-backend-bytes",
    "--client-cert-auth",
    "--listen-client-http-urls",
    "--max-request-bytes",
    "--max-txn-ops",
}

every_page = pytest.mark.parametrize("name", PAGES)
written_pages = pytest.mark.parametrize("name", [name for name in PAGES if name not in GENERATED])


def anchors(page: str) -> set[str]:
    titles = re.findall(r"(?m)^#+ (.*)", prose(page))
    return {re.sub(r"[^\w -]", "", title).lower().replace(" ", "-") for title in titles}


def commands(page: str) -> list[str]:
    """Return the inline code and the lines of all shell blocks, including excerpts."""
    text = "".join(block.text for block in blocks(page) if block.language == "sh")
    return inline_code(page) + re.sub(r"\\\n|#.*", "", text).splitlines()


def flags_of(program: str) -> set[str]:
    if program == "torchrun":
        return TORCHRUN_FLAGS
    section = SETTINGS.split(f"\n## {program}\n")[1].split("\n## ")[0]
    return {"--help", *re.findall(rf"(?m)^\| `(?:-\w, )?({FLAG})", section)}


@pytest.mark.parametrize(("name", "limit"), [("README.md", 110), ("ARCHITECTURE.md", 130)])
def test_the_introductions_stay_short(name: str, limit: int) -> None:
    assert len(PAGES[name].splitlines()) <= limit


def test_the_index_lists_every_page() -> None:
    for name in PAGES.keys() - {"docs/README.md"}:
        if name.startswith("docs/"):
            assert f"]({name.removeprefix('docs/')})" in PAGES["docs/README.md"]


@every_page
def test_links_resolve(name: str) -> None:
    for link in re.findall(r"\]\((?!https://)([^)]+)\)", prose(PAGES[name])):
        file, _, anchor = link.partition("#")
        target = (ROOT / name).parent / file if file else ROOT / name
        assert target.exists(), link
        assert not anchor or anchor in anchors(target.read_text("utf-8")), link


@every_page
def test_the_rows_of_a_table_have_equal_length(name: str) -> None:
    for table in re.findall(r"(?m)(?:^\|.*\n)+", prose(PAGES[name]).replace("\\|", "")):
        assert len({row.count("|") for row in table.splitlines()}) == 1, table


@written_pages
def test_named_paths_exist(name: str) -> None:
    folders = "client|server|proto|tests|docs|deploy|core|net|storage|session|engine|torch"
    for command in commands(PAGES[name]):
        for path in re.findall(rf"(?<![\w/.-])(?:{folders})/[\w/.-]*", command):
            assert any((base / path).exists() for base in (ROOT, *PACKAGES)), path


@written_pages
def test_code_is_fenced_and_has_valid_syntax(name: str) -> None:
    page = re.sub(r"\A<!-- `make .*", "", PAGES[name])  # This notice names the page's generator.
    assert not re.search(r"\n\n {4}|```|<!--", prose(page)), "see pages.py for the markup"
    for block in blocks(page):
        assert block.language in ("sh", "python", "diff", "output", "text", "yaml", "ini")
        if block.language == "python":
            compile(block.text, name, "exec")
            if saved := re.match(r"# (\w+\.py)\n", block.text):
                assert any(saved[1] in command for command in commands(page))
        elif block.language == "sh":
            subprocess.run(["bash", "-n"], input=block.text.encode(), check=True)


@written_pages
def test_named_flags_and_keys_exist(name: str) -> None:
    known = flags_of("rdzv") | flags_of("rdzv-server") | TORCHRUN_FLAGS | ETCD_FLAGS
    for command in commands(PAGES[name]):
        if call := re.match(
            r"(?:srun |\S+=\S+ |\S*/)*(rdzv-server|rdzv|torchrun) ([^|;]*)", command
        ):
            own = call[2].partition(" -m ")[0]  # Later flags belong to that module.
            assert set(re.findall(FLAG, own)) <= flags_of(call[1]), command
        elif command.startswith("--"):
            # Flags with underscores belong to Accelerate and torchx.
            assert {flag for flag in re.findall(FLAG, command) if "_" not in flag} <= known
        for settings in re.findall(r"--rdzv[-_]conf[= ](\S+)", command):
            assert set(re.findall(r"(\w+)=", settings)) <= {*KEYS, *C10D_ONLY}, command


@every_page
def test_named_variables_and_make_targets_exist(name: str) -> None:
    assert set(re.findall(VARIABLE, PAGES[name])) <= set(re.findall(VARIABLE, SETTINGS))
    makefile = (ROOT / "Makefile").read_text("utf-8")
    for command in commands(PAGES[name]):
        if target := re.match(r"make ([\w-]+)", command):
            assert f"\n{target[1]}:" in makefile, command


def test_the_settings_list_every_variable_in_the_code() -> None:
    code = "".join(path.read_text("utf-8") for folder in PACKAGES for path in folder.rglob("*.py"))
    assert set(re.findall(f'"({VARIABLE})"', code)) <= set(re.findall(VARIABLE, SETTINGS))
