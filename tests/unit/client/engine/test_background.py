"""The log that never blocks its caller."""

import logging
import threading

import pytest

from rdzv.engine import background
from rdzv.engine.background import LINES_MAX, BackgroundLog, LazyThread


def test_a_blocked_log_keeps_the_first_lines_and_counts_the_rest(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked, free = threading.Event(), threading.Event()

    def block(record: logging.LogRecord) -> bool:
        blocked.set()
        return free.wait(30)

    monkeypatch.setattr(background.log, "filters", [block])
    log = BackgroundLog()
    log.log(logging.WARNING, "first")
    assert blocked.wait(30)
    for number in range(LINES_MAX + 7):
        log.log(logging.WARNING, "%d", number)
    free.set()
    log.close()
    log.join(30)
    lines = caplog.messages
    lines.remove("rdzv dropped 7 lines because the log was blocked")
    assert lines == ["first", *map(str, range(LINES_MAX))]


def test_a_signal_handler_cannot_kill_a_thread_that_is_starting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    start, ran = threading.Thread.start, threading.Event()

    def interrupted(thread: threading.Thread) -> None:
        if threading.get_ident() == threading.main_thread().ident:  # Handlers run only there.
            raise InterruptedError
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", interrupted)
    thread = LazyThread("lazy", ran.set)
    thread.start()
    thread.join(30)
    assert ran.is_set()
