"""Every line is either written, in order, or counted as lost."""

import errno
import os
from queue import SimpleQueue

import pytest

from rdzv_server import log
from rdzv_server.log import Output
from tests.kit.wait import until

PATIENCE_S = 30.0


@pytest.mark.parametrize("blocking", [True, False])
def test_what_does_not_fit_into_the_queue_is_counted(blocking: bool) -> None:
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
