import threading
from pathlib import Path

import pytest

from rdzv_server import log, reload
from rdzv_server.reload import Reloadable, Reloader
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


def test_a_changed_file_is_taken_anew_once(thing: Thing, reloader: Reloader, lines: Lines) -> None:
    thing.path.write_text("22")
    reloader.reload_changed()
    reloader.reload_changed()
    assert (thing.content, thing.loads) == ("22", 2)
    assert [event for event, _ in lines] == ["reloaded"]


def test_nothing_changed_nothing_read(thing: Thing, reloader: Reloader, lines: Lines) -> None:
    reloader.reload_changed()
    assert thing.loads == 1
    assert not lines


def test_a_file_that_was_exchanged_is_noticed_whatever_its_time(
    thing: Thing, reloader: Reloader, lines: Lines
) -> None:
    import os

    new = thing.path.with_name("new")
    new.write_text("2")
    found = thing.path.stat()
    os.utime(new, ns=(found.st_atime_ns, found.st_mtime_ns))
    new.replace(thing.path)
    reloader.reload_changed()
    assert thing.content == "2"


def test_a_signal_takes_everything_anew(thing: Thing, reloader: Reloader, lines: Lines) -> None:
    reloader.reload_all()
    assert thing.loads == 2


def test_what_cannot_be_read_is_logged_and_nothing_changes(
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


async def test_a_reload_that_hangs_is_told_and_signals_meanwhile_count_as_one(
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
