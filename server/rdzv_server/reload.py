"""Reloads tokens, certificates and the log level on SIGHUP, or when their files change.

The files are polled because orchestrators replace mounted secrets without a signal. A thread reads
them, because their disk may hang. A bad file is logged, and the previous value stays in force.
"""

import asyncio
import contextlib
import os
import stat
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from pathlib import Path

from msgspec import Struct

from rdzv_proto import files
from rdzv_proto.text import visible
from rdzv_server import log
from rdzv_server.background import in_thread
from rdzv_server.config import Config

POLL_S = 30.0
"""A revoked token should stop working within a minute."""

HANG_S = 5.0
"""A few small files take milliseconds to read. After this long, the log reports a hang."""

BYTES_MAX = 64
"""A level is one word. The rest of a wrong file need not be read or logged."""

_KEPT = "the previous value stays in force"

_Stamps = tuple[tuple[int, ...] | None, ...]


class Reloadable(Struct):
    """A setting that comes from files."""

    what: str
    paths: Sequence[Path]
    reload: Callable[[], None]
    """It runs in a thread, so it must apply the new value with a single assignment. On failure it
    changes nothing and raises `ValueError` with a text for the operator.
    """
    unused: Callable[[], str] = str
    """Says why a value that was read without a fault is not in force, if it is not."""
    stamps: _Stamps = ()
    refusal: str = ""
    """Why its files were refused at the last attempt, as they would be at the next start."""
    logged: str = ""
    """What `unused` said at the last poll."""

    def __post_init__(self) -> None:
        """A change during the rest of the start, or between two terms, must not be missed."""
        self.stamps = _stamps(self.paths)


class Reloader:
    """Polls the files of several settings and reloads them."""

    def __init__(self, items: Sequence[Reloadable]) -> None:
        self._items = list(items)
        self._timer: asyncio.TimerHandle | None = None
        self._reading = self._stopped = False
        self._requested: Callable[[], None] | None = None

    def start(self) -> None:
        """Poll at once, because every term may end before `POLL_S` has passed."""
        if self._items:
            self._read()

    def stop(self) -> None:
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def request(self, done: Callable[[], None]) -> None:
        """Reload everything, then call `done`. Requests that pile up count as one."""
        self._requested = done
        if not self._reading:
            self._read()

    def failing(self) -> bool:
        return any(item.refusal or item.unused() for item in self._items)

    def reload_all(self) -> None:
        _reload(self._items)

    def reload_changed(self) -> None:
        """Try refused files again too, because a disk recovers and a certificate's time comes."""
        for item in self._items:
            if not item.refusal and (reason := item.unused()) != item.logged:
                item.logged = reason
                if reason:
                    _log(item, reason)
        changed = [item for item in self._items if _stamps(item.paths) != item.stamps]
        _reload(changed, [item for item in self._items if item.refusal and item not in changed])

    def _read(self) -> None:
        loop = asyncio.get_running_loop()
        done, self._requested = self._requested, None
        read = self.reload_changed if done is None else self.reload_all

        def ended(result: Future[None]) -> None:
            with contextlib.suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(self._was_read, done, result.exception())

        in_thread("rdzv-reload", read).add_done_callback(ended)
        self._reading = True
        self._after(HANG_S, self._hangs)

    def _was_read(self, done: Callable[[], None] | None, error: BaseException | None) -> None:
        self._reading = False
        if self._stopped:
            return
        if error is not None:
            log.event("reload_failed", "error", reason=repr(error), text=_KEPT)
        if done is not None:
            done()
        if self._requested is None:
            self._after(POLL_S, self._read)
        else:
            self._read()

    def _hangs(self) -> None:
        names = ", ".join(str(path) for item in self._items for path in item.paths)
        reason = f"reading has not finished after {HANG_S:g} s: check the disk of these files"
        log.event("reload_failed", "error", reason=reason, files=names, text=_KEPT)

    def _after(self, delay_s: float, action: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_s, action)


def _reload(items: Sequence[Reloadable], retries: Sequence[Reloadable] = ()) -> None:
    """Log only at the end, so that a reader of any line can rely on all files being in force."""
    for item, reason in [(item, _try(item)) for item in (*items, *retries)]:
        if item in items or reason != item.refusal:
            item.refusal, item.logged = reason or "", ""
            _log(item, reason)


def _log(item: Reloadable, reason: str | None) -> None:
    names = ", ".join(str(path) for path in item.paths)
    if reason is None:
        log.event("reloaded", what=item.what, files=names)
    else:
        log.event("reload_failed", "error", what=item.what, reason=reason, files=names, text=_KEPT)


def _try(item: Reloadable) -> str | None:
    """Reload one item. Return the reason if that fails."""
    item.stamps = _stamps(item.paths)
    try:
        item.reload()
    except ValueError as error:
        return str(error)
    return None


def _stamps(paths: Sequence[Path]) -> _Stamps:
    return tuple(_stamp(path) for path in paths)


def _stamp(path: Path) -> tuple[int, ...] | None:
    try:
        found = os.stat(path)
    except OSError:
        return None
    rights = found.st_mode, found.st_uid, found.st_gid, found.st_ctime_ns  # An ACL shows in ctime.
    return found.st_mtime_ns, found.st_ino, found.st_size, *rights


class LevelError(Exception):
    """The log level file is unusable at startup."""


class LogLevel:
    """Sets up the log. The level comes from `--log-level-file`, or else from `--log-level`."""

    def __init__(self, config: Config) -> None:
        self._default = config.log_level
        self._path = Path(config.log_level_file) if config.log_level_file else None
        try:
            level = self._wanted()
        except ValueError as error:
            raise LevelError(str(error)) from None
        log.set_up(config.log_format, level)

    def reloadable(self) -> list[Reloadable]:
        if self._path is None:
            return []
        return [Reloadable("log level", [self._path], self.reload)]

    def reload(self) -> None:
        """Read the file again. A change is logged under the more verbose of the two levels."""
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
            return self._default
        if text.lower() not in log.LEVELS:
            shown = visible(text, BYTES_MAX)
            raise ValueError(
                f"log level file {self._path}: {shown!r} is not a level; it must be "
                f"{', '.join(log.LEVELS)}"
            )
        return text.lower()


def _read(path: Path) -> str:
    try:
        content, mode = files.read(path, BYTES_MAX)
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise ValueError(f"log level file {path}: {error.strerror}") from None
    if not stat.S_ISREG(mode):
        raise ValueError(f"log level file {path}: that is not a regular file")
    return content.decode("utf-8", "replace").strip()
