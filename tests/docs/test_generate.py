"""The generated pages are complete, and `--check` notices when they are stale."""

from pathlib import Path

import pytest

from docs.generate import errors, protocol, settings
from docs.generate.__main__ import PAGES, main
from rdzv.torch.conf import KEYS
from rdzv_proto import PORT_DEFAULT, limits
from rdzv_proto.errors import ERRORS
from rdzv_proto.messages import PUSHES, REPLIES, REQUESTS
from rdzv_server.cli import command


def test_every_message_is_described() -> None:
    page = protocol.page()
    assert str(PORT_DEFAULT) in page
    assert "`RDZV`" in page
    sections = dict(section.split("\n", 1) for section in page.split("\n### "))
    for op, kind in (*REQUESTS.items(), *REPLIES.items(), *PUSHES.items()):
        assert all(f"| `{field}` |" in sections[op] for field in kind.__struct_fields__)
    for op, request in REQUESTS.items():
        assert f"Answered by `{request.answer}` or `error`" in sections[op]
        assert ("*once*" in sections[op]) == request.recorded


def test_every_error_is_described() -> None:
    sections = dict(section.split("\n", 1) for section in errors.page().split("\n## "))
    page = protocol.page()
    for row in ERRORS.values():
        assert row.meaning in sections[row.label]
        assert row.action in sections[row.label]
        assert f"[{row.code.name}](errors.md#{row.label.lower()}) | {row.retry.value} |" in page


def test_every_limit_has_its_value_and_reason() -> None:
    lines = protocol.page().splitlines()
    for name in filter(str.isupper, vars(limits)):
        (line,) = [line for line in lines if line.startswith(f"| {name} |")]
        assert f"| {getattr(limits, name):,} |" in line
        assert line.endswith((". |", ") |"))


def test_every_key_and_server_flag_is_described() -> None:
    lines = settings.page().splitlines()
    for name in (*KEYS, *(option.opts[0] for option in command.params)):
        line = next(line for line in lines if line.startswith((f"| `{name}`", f"| `{name} ")))
        assert not line.endswith("|  |")


def test_check_reports_missing_and_stale_pages_and_writes_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["--check"], tmp_path) == 1
    assert capsys.readouterr().err.count("make docs") == len(PAGES)
    assert not list(tmp_path.iterdir())
    assert main([], tmp_path) == 0
    assert main(["--check"], tmp_path) == 0
    (tmp_path / "errors.md").write_text("old")
    assert main(["--check"], tmp_path) == 1
    assert (tmp_path / "errors.md").read_text() == "old"
