"""Building requests from arguments."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv import operations
from rdzv.operations import Data
from rdzv_proto import codec
from rdzv_proto import messages as msg
from tests.unit.proto.strategies import often

FENCE = msg.Fence(7, 1)


@pytest.mark.parametrize(
    ("value", "stored"), [("\u00e4", b"\xc3\xa4"), (b"\0\xff", b"\0\xff"), (bytearray(b"x"), b"x")]
)
def test_text_is_stored_as_utf8_and_bytes_as_they_are(value: Data, stored: bytes) -> None:
    assert operations.to_bytes(value) == stored
    assert type(operations.to_bytes(value)) is bytes


def test_requests_carry_the_fence_and_milliseconds() -> None:
    assert operations.kv_set(FENCE, "k", "v") == msg.KvSet(fence=FENCE, key="k", value=b"v")
    assert operations.kv_get(FENCE, "k", 1.5) == msg.KvGet(fence=FENCE, key="k", timeout_ms=1500)
    assert operations.kv_add(FENCE, "k", -2) == msg.KvAdd(fence=FENCE, key="k", delta=-2)
    keys = iter(["a", "b"])
    assert operations.kv_wait(FENCE, keys, 2) == msg.KvWait(
        fence=FENCE, keys=["a", "b"], timeout_ms=2000
    )
    assert operations.kv_multi_get(FENCE, ("a", "b"), 0) == msg.KvMultiGet(
        fence=FENCE, keys=["a", "b"]
    )
    values = ("x", b"y")
    assert operations.kv_multi_set(FENCE, ["a", "b"], values) == msg.KvMultiSet(
        fence=FENCE, keys=["a", "b"], values=[b"x", b"y"]
    )


@often
@given(st.text(max_size=600), st.none() | st.integers(-(1 << 63), (1 << 63) - 1))
def test_the_server_can_decode_any_leave(detail: str, exit_code: int | None) -> None:
    leave = operations.leave("failed", detail, exit_code)
    assert codec.decode_request(codec.encode(1, leave)[4:]) == (1, leave)


def test_the_detail_of_a_leave_is_one_printable_line() -> None:
    leave = operations.leave("failed", "Traceback:\n\tboom\udc80 \x1b[31m" + "x" * 1000, 7)
    assert leave.detail.startswith("Traceback:  boom   [31mxxx")
    assert len(leave.detail) == 512
    assert (leave.kind, leave.exit_code) == ("failed", 7)


def test_the_client_waits_longer_than_the_server() -> None:
    """Otherwise its own timeout would hide which keys are missing."""
    assert operations.SLACK_S > 0
    assert operations.OPERATION_S > operations.SLACK_S
