"""A parser that waits for input keeps nothing of the requests before (T13)."""

import tracemalloc
from collections.abc import Callable

import pytest

from rdzv_proto.framing import FrameBuffer
from rdzv_proto.tcpstore import Parser
from tests.unit.proto.tcpstore_bytes import HELLO, set_

VALUE = bytes(1 << 20)


def read_one_frame() -> object:
    frames = FrameBuffer(len(VALUE))
    frames.feed(len(VALUE).to_bytes(4, "big") + VALUE + b"\0")
    assert frames.pop() == VALUE
    return frames


def read_a_store_request() -> object:
    parser = Parser()
    parser.feed(HELLO + set_(b"key", VALUE))
    assert [parser.next() is None for _ in range(2)] == [False, True]
    return parser


@pytest.mark.parametrize("read", [read_one_frame, read_a_store_request])
def test_t13_an_idle_parser_is_small(read: Callable[[], object]) -> None:
    tracemalloc.start()
    try:
        parser = read()
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held_bytes < len(VALUE) // 10, parser
