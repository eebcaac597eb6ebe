"""Reloading files, and the log level that comes from one."""

import contextlib
import io
import os
import re
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Literal
from unittest.mock import Mock

import pytest

from rdzv_server import log, reload
from rdzv_server.config import Config
from rdzv_server.reload import BYTES_MAX, LevelError, LogLevel, Reloadable, Reloader
from tests.unit.server.net.waiting import PATIENCE_S, until


class Thing:
    def __init__(self, path: Path) -> None:
        self.path, self.content, self.loads = path, "", 0
        self.load()

    def load(self) -> None:
        if not self.path.exists():
            raise ValueError("it is gone")
        self.content, self.loads = self.path.read_text(), self.loads + 1


@pytest.fixture
def lines(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, dict[str, object]]]:
    seen: list[tuple[str, dict[str, object]]] = []
    monkeypatch.setattr(log, "event", lambda name, level="info", **more: seen.append((name, more)))
    return seen


@pytest.fixture
def thing(tmp_path: Path) -> Thing:
    (tmp_path / "f").write_text("1")
    return Thing(tmp_path / "f")


@pytest.fixture
def reloader(thing: Thing) -> Reloader:
    return Reloader([Reloadable("thing", [thing.path], thing.load)])


Lines = list[tuple[str, dict[str, object]]]


def test_a_changed_file_is_reloaded_once(thing: Thing, reloader: Reloader, lines: Lines) -> None:
    reloader.reload_changed()
    thing.path.write_text("22")
    reloader.reload_changed()
    reloader.reload_changed()
    assert (thing.content, thing.loads) == ("22", 2)
    assert [event for event, _ in lines] == ["reloaded"]


def test_a_reload_counts_as_failing_until_its_file_is_mended(
    thing: Thing, reloader: Reloader, lines: Lines
) -> None:
    assert not reloader.failing()
    thing.path.unlink()
    for _ in range(2):
        reloader.reload_changed()
        assert reloader.failing()
    thing.path.write_text("2")
    reloader.reload_changed()
    assert not reloader.failing()


def test_a_file_is_reloaded_if_only_its_attributes_change(thing: Thing, reloader: Reloader) -> None:
    before = thing.path.stat()
    while thing.path.stat().st_ctime_ns == before.st_ctime_ns:  # `setfacl` changes only this.
        thing.path.chmod(before.st_mode)
    reloader.reload_changed()
    assert thing.loads == 2


def test_a_replaced_file_is_noticed_regardless_of_its_mtime(
    thing: Thing, reloader: Reloader, lines: Lines
) -> None:
    new = thing.path.with_name("new")
    new.write_text("2")
    found = thing.path.stat()
    os.utime(new, ns=(found.st_atime_ns, found.st_mtime_ns))
    new.replace(thing.path)
    reloader.reload_changed()
    assert thing.content == "2"


async def test_a_new_term_polls_at_once(
    thing: Thing, reloader: Reloader, lines: Lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reload, "POLL_S", 1000)
    thing.path.write_text("22")
    reloader.start()
    await until(lambda: bool(lines))
    reloader.stop()
    assert thing.content == "22"


def test_a_signal_reloads_everything(thing: Thing, reloader: Reloader, lines: Lines) -> None:
    reloader.reload_all()
    assert thing.loads == 2


def test_an_unreadable_file_is_logged_and_changes_nothing(
    thing: Thing, reloader: Reloader, lines: Lines
) -> None:
    thing.path.unlink()
    reloader.reload_changed()
    reloader.reload_changed()
    assert thing.content == "1"
    ((event, fields),) = lines
    assert event == "reload_failed"
    assert fields["reason"] == "it is gone"
    thing.path.write_text("3")
    reloader.reload_changed()
    assert thing.content == "3"


async def test_polling_goes_on_after_a_thread_could_not_be_started(
    thing: Thing, reloader: Reloader, lines: Lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reload, "POLL_S", 0.01)
    thing.path.write_text("22")
    with monkeypatch.context() as limit:
        limit.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("no new thread")))
        reloader.start()
    await until(lambda: thing.content == "22")
    reloader.stop()
    assert "no new thread" in str(lines[0][1]["reason"])


async def test_a_hanging_reload_is_logged_and_further_signals_count_as_one(
    lines: Lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reload, "HANG_S", 0.01)
    disk_works = threading.Event()
    done: list[bool] = []

    def read() -> None:
        disk_works.wait(PATIENCE_S)

    reloader = Reloader([Reloadable("thing", [], read)])
    for _ in range(3):
        reloader.request(lambda: done.append(True))
    await until(lambda: bool(lines))
    assert "has not finished" in str(lines[0][1]["reason"])
    disk_works.set()
    await until(lambda: len(done) == 2)
    reloader.stop()
    assert [event for event, _ in lines].count("reloaded") == 2


Level = Literal["debug", "info", "warning", "error"]


@pytest.fixture(autouse=True)
def restored() -> Iterator[None]:
    yield
    log.set_up("text", "info")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "log-level"


def levels(path: Path, otherwise: Level = "info") -> LogLevel:
    return LogLevel(Config(log_level=otherwise, log_level_file=str(path)))


def heard() -> list[str]:
    """Return the levels whose events are written."""
    with contextlib.redirect_stderr(io.StringIO()) as lines:
        for level in log.LEVELS:
            log.event("x", level)
    return re.findall(r"level=(\w+)", lines.getvalue())


ALL = ["debug", "info", "warning", "error"]


@pytest.mark.parametrize("level", ALL)
def test_without_a_file_the_flag_sets_the_level(level: Level) -> None:
    made = LogLevel(Config(log_level=level))
    assert made.reloadable() == []
    assert log.level() == level
    assert heard() == ALL[ALL.index(level) :]
    made.reload()
    assert log.level() == level


@pytest.mark.parametrize("text", ["warning", "warning\n", "  WARNING \n", "\nwarning"])
def test_the_file_sets_the_level_at_startup(path: Path, text: str) -> None:
    path.write_text(text)
    levels(path, "debug")
    assert log.level() == "warning"
    assert heard() == ["warning", "error"]


@pytest.mark.parametrize("text", [None, "", " \n"])
def test_a_missing_or_empty_file_falls_back_to_the_flag(path: Path, text: str | None) -> None:
    if text is not None:
        path.write_text(text)
    made = levels(path, "error")
    assert log.level() == "error"
    path.write_text("debug")
    made.reload()
    assert log.level() == "debug"
    path.unlink()
    made.reload()
    assert log.level() == "error"


def test_a_change_is_logged_once_if_either_level_allows_it(
    path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    made = levels(path, "info")
    for now, told in (
        ("debug", "was=info now=debug"),
        ("debug", ""),
        ("warning", "was=debug now=warning"),
        ("error", ""),
        ("info", "was=error now=info"),
    ):
        path.write_text(now)
        made.reload()
        err = capsys.readouterr().err
        assert told in err
        assert err.count("\n") == bool(told), err
        assert log.level() == now


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("loud", "'loud'"),
        ("info debug", "'info debug'"),
        ("x" * 10_000, repr("x" * BYTES_MAX)),
        ("a\nlevel=error", "level=error"),
        ("\x1b[31m", "31m"),
        (b"\xff\xfe", "\ufffd"),
    ],
)
def test_an_invalid_level_fails_a_start_and_is_logged_on_reload(
    path: Path, capsys: pytest.CaptureFixture[str], text: str | bytes, shown: str
) -> None:
    made = levels(path, "warning")
    reloader = Reloader(made.reloadable())
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    reloader.reload_changed()
    assert log.level() == "warning", "the previous level stays"
    err = capsys.readouterr().err
    assert err.count("\n") == 1
    assert err[:-1].isprintable()
    for part in ("event=reload_failed", str(path), shown, "is not a level; it must be debug, info"):
        assert part in err
    assert "the previous value stays in force" in err
    reloader.reload_changed()
    assert not capsys.readouterr().err, "an unchanged file is not logged again"
    with pytest.raises(LevelError, match="is not a level"):
        levels(path)


def test_a_special_file_is_refused_without_blocking(path: Path) -> None:
    os.mkfifo(path)
    with pytest.raises(LevelError, match="that is not a regular file"):
        levels(path)
    with pytest.raises(LevelError, match="that is not a regular file"):
        levels(path.parent)
    with pytest.raises(LevelError, match="Not a directory"):
        levels(path / "below")


def test_debug_events_are_written_only_at_level_debug(capsys: pytest.CaptureFixture[str]) -> None:
    log.set_up("text", "info")
    log.debug("seen", peer="p")
    assert not capsys.readouterr().err
    log.set_level("debug")
    log.debug("seen", peer="p")
    assert "event=seen" in capsys.readouterr().err


def test_a_file_is_read_again_after_a_chmod(thing: Thing, reloader: Reloader, lines: Lines) -> None:
    thing.path.chmod(0o400)
    reloader.reload_changed()
    assert thing.loads == 2


def test_a_change_while_the_server_starts_is_not_missed(thing: Thing, lines: Lines) -> None:
    item = Reloadable("thing", [thing.path], thing.load)
    thing.path.write_text("22")
    Reloader([item]).reload_changed()
    assert thing.content == "22"


def test_a_refused_file_is_tried_again_but_logged_once(thing: Thing, lines: Lines) -> None:
    read = Mock(side_effect=[ValueError("Input/output error")] * 2 + [None])
    reloader = Reloader([Reloadable("thing", [thing.path], read)])
    thing.path.write_text("22")
    for _ in range(4):
        reloader.reload_changed()
    assert [event for event, _ in lines] == ["reload_failed", "reloaded"]
    assert not reloader.failing()
