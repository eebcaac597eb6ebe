"""Tokens and certificates are taken anew when their files change, or on SIGHUP.

Secrets that an orchestrator mounts are exchanged without any signal, so the files are looked at as well.
What cannot be read is logged, and what was there before stays in force.
A thread reads the files, because their disk may hang.

The level of the log, from a file that may change while the server runs.

Neither flags nor the environment of a process can be changed from outside; a file can, and SIGHUP makes the server read
it again, as it does with tokens and certificates.
"""

import asyncio
import contextlib
import os
import stat
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from rdzv_proto import files as small_file
from rdzv_proto.text import visible
from rdzv_server import log
from rdzv_server.config import Config

LOOK_S = 30.0
"""Between two looks at the files: a token that must go should be gone within a minute."""

HANG_S = 5.0
"""Reading a few small files takes milliseconds, even over a network. After this long the log says that it hangs."""

_KEPT = "what was there before stays in force"

_Seen = tuple[tuple[int, int, int] | None, ...]


@dataclass
class Reloadable:
    """Something that was read from files."""

    what: str
    paths: Sequence[Path]
    reload: Callable[[], None]
    """Raises ValueError, with a text for the operator, and changes nothing then. It runs beside the event loop,
    so it puts what it read in force with one assignment."""
    seen: _Seen = ()


class Reloads:
    """Keeps several of them current.

    Args:
        items: what to keep.
    """

    def __init__(self, items: Sequence[Reloadable]) -> None:
        self._items = list(items)
        self._timer: asyncio.TimerHandle | None = None
        self._reading = self._stopped = False
        self._requested: Callable[[], None] | None = None
        for item in self._items:
            item.seen = _look(item.paths)

    def start(self) -> None:
        """Look at the files from now on."""
        if self._items:
            self._after(LOOK_S, self._read)

    def stop(self) -> None:
        """Look no more."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def request(self, done: Callable[[], None]) -> None:
        """Have everything read again (SIGHUP), and call `done` after that. Requests that pile up count as one."""
        self._requested = done
        if not self._reading:
            self._read()

    def all(self) -> None:
        """Take everything anew. It blocks."""
        _reload(self._items)

    def changed(self) -> None:
        """Take anew what has changed. It blocks."""
        _reload([item for item in self._items if _look(item.paths) != item.seen])

    def _read(self) -> None:
        loop = asyncio.get_running_loop()
        done, self._requested = self._requested, None
        read = self.changed if done is None else self.all

        def work() -> None:
            try:
                read()
            finally:
                with contextlib.suppress(RuntimeError):  # the loop has ended
                    loop.call_soon_threadsafe(self._was_read, done)

        # The exit would wait for a thread of an executor. It does not wait for a daemon.
        threading.Thread(target=work, name="rdzv-reload", daemon=True).start()
        self._reading = True
        self._after(HANG_S, self._hangs)

    def _was_read(self, done: Callable[[], None] | None) -> None:
        self._reading = False
        if self._stopped:
            return
        if done is not None:
            done()
        if self._requested is None:
            self._after(LOOK_S, self._read)
        else:
            self._read()

    def _hangs(self) -> None:
        files = ", ".join(str(path) for item in self._items for path in item.paths)
        reason = f"reading has not finished after {HANG_S:g} s: check the disk of these files"
        log.event("reload_failed", "error", reason=reason, files=files, text=_KEPT)

    def _after(self, delay_s: float, action: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_s, action)


def _reload(items: Sequence[Reloadable]) -> None:
    """The lines come last: whoever reads one of them can rely on all files being in force."""
    for item, reason in [(item, _try(item)) for item in items]:
        files = ", ".join(str(path) for path in item.paths)
        if reason is None:
            log.event("reloaded", what=item.what, files=files)
        else:
            log.event(
                "reload_failed", "error", what=item.what, reason=reason, files=files, text=_KEPT
            )


def _try(item: Reloadable) -> str | None:
    """Reload one item. Return the reason if that fails."""
    item.seen = _look(item.paths)
    try:
        item.reload()
    except ValueError as error:
        return str(error)
    return None


def _look(paths: Sequence[Path]) -> _Seen:
    return tuple(_stamp(path) for path in paths)


def _stamp(path: Path) -> tuple[int, int, int] | None:
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_mtime_ns, found.st_ino, found.st_size


BYTES_MAX = 64
"""A level is one word; more of a wrong file need not be read, nor repeated in the log."""


class LevelError(Exception):
    """The file cannot be used; the text is for the operator."""


class Levels:
    """Keeps the log at the level that the configuration names.

    Args:
        config: of the server. Its `log_level` counts where there is no file, or nothing in it.

    Raises:
        LevelError: what is in the file is no level, or it cannot be read.
    """

    def __init__(self, config: Config) -> None:
        self._otherwise = config.log_level
        self._path = Path(config.log_level_file) if config.log_level_file else None
        try:
            level = self._wanted()
        except ValueError as error:
            raise LevelError(str(error)) from None
        log.set_up(config.log_format, level)

    def reloadable(self) -> list[Reloadable]:
        """What keeps it current; empty if there is no file."""
        if self._path is None:
            return []
        return [Reloadable("log level", [self._path], self.reload)]

    def reload(self) -> None:
        """Read the file again. The change is told at whichever of both levels lets the line through.

        Raises:
            ValueError: it is no level. That of before stays.
        """
        was, now = log.level(), self._wanted()
        if was == now:
            return
        louder = log.LEVELS[now] < log.LEVELS[was]
        if louder:
            log.set_level(now)
        log.event("log_level", was=was, now=now)
        log.set_level(now)

    def _wanted(self) -> str:
        text = "" if self._path is None else _read(self._path)
        if not text:
            return self._otherwise
        if text.lower() not in log.LEVELS:
            shown = visible(text, BYTES_MAX)
            raise ValueError(
                f"log level file {self._path}: {shown!r} is no level; it must be {', '.join(log.LEVELS)}"
            )
        return text.lower()


def _read(path: Path) -> str:
    """What is in the file; empty if there is none."""
    try:
        content, mode = small_file.read(path, BYTES_MAX)
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise ValueError(f"log level file {path}: {error.strerror}") from None
    if not stat.S_ISREG(mode):
        raise ValueError(f"log level file {path}: that is not a regular file")
    return content.decode("utf-8", "replace").strip()
