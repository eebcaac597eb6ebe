"""Log lines cannot be forged (T16), and each is either written or counted as lost."""

import asyncio
import errno
import json
import os
import re
import shlex
from collections.abc import Iterator
from queue import SimpleQueue
from types import SimpleNamespace

import pytest

from rdzv_server import log
from rdzv_server.core.events import Report
from rdzv_server.log import Output
from tests.kit.wait import until

EVIL = (
    'a\nlevel=error event=forged', "a\r\nb", "\x1b[2J\x1b[31mred", "abc\u202edcb", "x\u2028y",
    'quote" level=error', "a=b event=forged", "back\\slash\n", "\x00", "\udcff", "tab\there",
)  # fmt: skip


@pytest.fixture(autouse=True)
def restored() -> Iterator[None]:
    yield
    log.set_up("text", "info")


def test_both_formats_are_stable(capsys: pytest.CaptureFixture[str]) -> None:
    for form in ("text", "json"):
        log.set_up(form, "info")
        log.event("e", node=None, yes=True, no=False, none=None, list=[1, 2], text='é"')
    assert re.sub(r"[\d-]{10}T[\d:.]+Z", "T", capsys.readouterr().err) == (
        'timestamp=T level=info event=e run=- fence=- yes no=false none= list="[1, 2]" '
        'text="é\\""\n'
        '{"run": "-", "node": null, "fence": "-", "yes": true, "no": false, "none": null, '
        '"list": [1, 2], "text": "\\u00e9\\"", "event": "e", "level": "info", "timestamp": "T"}\n'
    )


def written(capsys: pytest.CaptureFixture[str], form: log.Format, text: str) -> str:
    log.set_up(form, "info")
    log.write(Report("happened", run=text, node=text, fields={"reason": text}))
    err = capsys.readouterr().err
    assert err.count("\n") == 1
    assert err[:-1].isprintable()
    return err


@pytest.mark.parametrize("text", EVIL)
def test_t16_a_clients_text_stays_one_value_of_one_line(
    capsys: pytest.CaptureFixture[str], text: str
) -> None:
    line = written(capsys, "text", text)
    fields = dict(part.split("=", 1) for part in shlex.split(line))
    assert fields["event"] == "happened"
    assert fields["level"] == "info"


@pytest.mark.parametrize("text", EVIL)
def test_t16_json_lines_stay_one_object(capsys: pytest.CaptureFixture[str], text: str) -> None:
    fields = json.loads(written(capsys, "json", text))
    assert fields["event"] == "happened"
    assert fields["run"] == fields["node"] == fields["reason"]


def test_t16_a_long_text_is_cut(capsys: pytest.CaptureFixture[str]) -> None:
    assert len(written(capsys, "text", "x" * 100_000)) < 4 * log.TEXT_CHARS_MAX


def test_plain_names_are_shown_as_they_are(capsys: pytest.CaptureFixture[str]) -> None:
    assert "node=Größe-漢字" in written(capsys, "text", "Größe-漢字")


PATIENCE_S = 30.0


@pytest.mark.parametrize("blocking", [True, False])
def test_lines_that_overflow_the_queue_are_counted(blocking: bool) -> None:
    reader, writer = os.pipe()
    os.set_blocking(writer, blocking)
    stream = Output(writer)
    count = 2 * log.QUEUED_BYTES_MAX // 1000
    for number in range(count):
        stream.write(f"{number:999}\n")
    with open(reader) as pipe:
        numbers = [int(pipe.readline()) for _ in range(count - stream.lost)]
        stream.finish(PATIENCE_S)
        os.close(writer)
        assert not pipe.read()
    assert count // 2 <= len(numbers) < count
    assert numbers == sorted(set(numbers))


def test_a_line_that_a_full_disk_cut_off_does_not_spoil_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk, size, real = bytearray(), 6, os.write

    def write(fd: int, data: bytes) -> int:
        if fd != -1:
            return real(fd, data)
        if not (part := data[: size - len(disk)]):
            raise OSError(errno.ENOSPC, "full")
        disk.extend(part)
        return len(part)

    monkeypatch.setattr(os, "write", write)
    gaps: SimpleQueue[int] = SimpleQueue()
    stream = Output(-1)
    stream.on_gap = gaps.put
    stream.write("one\ntwo\nthree\n")
    until(lambda: stream.lost, PATIENCE_S, "the write fails")
    assert stream.trouble == "full"
    size = 100
    stream.write("four\n")
    assert gaps.get(timeout=PATIENCE_S) == 2
    stream.finish(PATIENCE_S)
    assert (bytes(disk), stream.lost, stream.trouble) == (b"one\ntw\nfour\n", 2, "")


def test_a_quiet_log_notices_that_its_disk_has_room_again(monkeypatch: pytest.MonkeyPatch) -> None:
    disk, tries, real = bytearray(), [], os.write

    def write(fd: int, data: bytes) -> int:
        if fd != -1:
            return real(fd, data)
        tries.append(data)
        if len(tries) < 4:
            raise OSError(errno.ENOSPC, "full")
        disk.extend(data)
        return len(data)

    def report(lines: int) -> None:
        stream.write(f"{lines} lost\n")

    monkeypatch.setattr(os, "write", write)
    monkeypatch.setattr(log, "RETRY_S", 0.01)
    stream = Output(-1)
    stream.on_gap = report
    stream.write("one\ntwo\n")
    until(lambda: disk, PATIENCE_S, "the log is tried again")
    stream.finish(PATIENCE_S)
    assert (bytes(disk), stream.lost, stream.trouble) == (b"2 lost\n", 2, "")


def test_a_throttled_line_counts_those_that_were_suppressed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(log, "time", SimpleNamespace(monotonic=iter([5, 5, 5.9, 6, 7]).__next__))
    throttle = log.Throttle()
    for name in "abaaa":
        throttle.report(name, "warning", {})
    lines = re.findall(r"event=(.).*fence=-(.*)", capsys.readouterr().err)
    assert lines == [("a", ""), ("b", ""), ("a", " suppressed=1"), ("a", "")]
    assert throttle.counts == {"a": 4, "b": 1}


async def test_unhandled_exceptions_are_throttled_internal_errors(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "THROTTLE_S", 100)
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(log.Throttle().report_unhandled)
    for _ in range(3):
        loop.call_soon(lambda: 1 / 0)
    done = asyncio.Event()
    loop.call_soon(done.set)
    await done.wait()
    [line] = capsys.readouterr().err.splitlines()
    assert re.search(r'level=error .*internal error.*ZeroDivisionError.*stack="test_log.py:', line)


def crowd_of(count: int, name: str = "node_joined", **fields: str | float) -> log.Crowds:
    crowds = log.Crowds()
    for number in range(count):
        crowds.write(number / 1000, Report(name, run="big", node=f"n{number}", fields=fields))
    return crowds


def test_a_crowd_gets_one_line_before_its_generation(capsys: pytest.CaptureFixture[str]) -> None:
    crowds = crowd_of(1000)
    crowds.flush(1.0)
    crowds.write(1.0, Report("node_joined", run="small", node="other"))
    crowds.write(1.0, Report("generation_formed", run="big"))
    crowds.flush()
    other, more, formed = capsys.readouterr().err.splitlines()[log.CROWD_LINES_MAX :]
    assert "node=other" in other
    assert more.endswith(
        "event=more_nodes run=big node=- fence=- what=node_joined count=984 last=n999 within_s=0.999"
    )
    assert "event=generation_formed" in formed


@pytest.mark.parametrize(("count", "now"), [(100, 1.2), (10_001, 10.0)])
def test_a_crowd_is_summed_up_after_a_pause_or_a_long_time(
    capsys: pytest.CaptureFixture[str], count: int, now: float
) -> None:
    crowds = crowd_of(count, "node_resumed")
    crowds.flush(now)
    crowds.write(now, Report("node_resumed", run="big", node="straggler"))
    more, late = capsys.readouterr().err.splitlines()[log.CROWD_LINES_MAX :]
    assert f"count={count - log.CROWD_LINES_MAX} " in more
    assert "node=straggler" in late


@pytest.mark.parametrize(("level", "kind"), [("info", "failed"), ("debug", "finished")])
def test_failures_and_the_debug_level_name_every_node(
    capsys: pytest.CaptureFixture[str], level: str, kind: str
) -> None:
    log.set_level(level)
    crowd_of(100, "node_left", kind=kind).flush()
    assert capsys.readouterr().err.count("event=node_left ") == 100


def test_a_run_cannot_flood_the_log_or_hide_other_lines(capsys: pytest.CaptureFixture[str]) -> None:
    crowds = log.Crowds()
    for _ in range(1_000):
        crowds.write(5.0, Report("master_unreachable", "warning", run="loud"))
    crowds.write(6.0, Report("master_unreachable", "warning", run="quiet"))
    crowds.write(6.0, Report("node_lost", "warning", run="loud"))
    crowds.flush(7.0)
    assert len(capsys.readouterr().err.splitlines()) == log.RUN_LINES_MAX + 2
    crowds.flush(5.0 + log.RUN_LINES_S)
    crowds.write(70.0, Report("master_unreachable", "warning", run="loud"))
    more, again = capsys.readouterr().err.splitlines()
    assert "level=warning event=more_lines run=loud" in more
    assert more.endswith(f"what=master_unreachable count={1_000 - log.RUN_LINES_MAX}")
    assert "event=master_unreachable" in again
