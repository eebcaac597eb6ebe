"""Readers accept every message and record that writers produce, at the limits and beyond."""

import re
from typing import Annotated, Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rdzv.errors import LimitExceeded
from rdzv.session.wire import Wire
from rdzv_proto import bounds, codec, limits, messages
from rdzv_proto.framing import LENGTH_BYTES
from rdzv_proto.messages import PUSHES, REPLIES, REQUESTS, Error, Fence, Message, Notice
from rdzv_proto.versions import OPENING
from rdzv_server.core.state import records
from tests.extremes import CHARACTERS, RECORDS, Extreme
from tests.unit.proto.strategies import often

ANSWERS = [*REPLIES.values(), *PUSHES.values()]

some = settings(often, max_examples=25)
beyond = st.builds(
    Extreme,
    characters=st.text(CHARACTERS, min_size=1, max_size=4),
    excess=st.text(st.characters(), min_size=1) | st.sampled_from(["\n", "\udc80", "x" * 5000]),
    bytes_max=st.just(64),
)


def heard(message: Message) -> Any:
    """Encode a reply in both ways that the server uses, and decode it as a client."""
    frame = codec.encode(1, message)
    assert frame == codec.frame(1, codec.encode_tail(message))
    return codec.decode_answer(frame[LENGTH_BYTES:])[1]


@pytest.mark.parametrize("character", CHARACTERS)
def test_at_their_limits_all_messages_and_records_pass_unchanged(character: str) -> None:
    full = Extreme(character, bytes_max=100_000)
    for request in map(full.of, REQUESTS.values()):
        assert codec.decode_request(Wire().encode(1, request)[LENGTH_BYTES:]) == (1, request)
    for answer in map(full.of, ANSWERS):
        assert heard(answer) == codec.decode_tail(codec.encode_tail(answer)) == answer
    for record in map(full.of, RECORDS):
        assert records.unpack(records.pack(record), type(record)) == record


@some
@given(beyond)
def test_beyond_their_limits_all_answers_and_records_can_be_read(extreme: Extreme) -> None:
    for answer in ANSWERS:
        assert type(heard(extreme.of(answer))) is answer
    for kind in RECORDS:
        packed = records.pack(extreme.of(kind))
        assert records.pack(msgspec.msgpack.decode(packed, type=kind)) == packed


@pytest.mark.parametrize("character", CHARACTERS)
def test_overlong_texts_from_an_older_server_are_cut_by_the_same_rule(character: str) -> None:
    over, unchecked = Extreme(character, " and more", bytes_max=64), msgspec.msgpack.encode
    for record in map(over.of, RECORDS):
        assert records.unpack(unchecked(record), type(record)) == bounds.fit(record)
    for reply in map(over.of, REPLIES.values()):
        assert codec.decode_tail(unchecked(reply.op) + unchecked(reply)) == heard(reply)


@some
@given(beyond)
def test_a_client_sends_no_request_that_a_server_cannot_read(extreme: Extreme) -> None:
    for kind in REQUESTS.values():
        try:
            frame = Wire().encode(1, extreme.of(kind))
        except LimitExceeded:
            continue
        assert type(codec.decode_request(frame[LENGTH_BYTES:])[1]) is kind


@pytest.mark.parametrize("kind", [kind for kind in REQUESTS.values() if not kind.carries_values])
def test_a_request_without_values_fits_its_frame_with_all_fields_full(kind: type[Message]) -> None:
    request = Extreme(CHARACTERS[-1], items_max=limits.RANKS_MAX).of(kind)
    most = limits.FRAME_BYTES_MAX_HELLO if kind in OPENING else limits.FRAME_BYTES_MAX_CONTROL
    assert len(codec.encode(limits.GENERATION_MAX, request)) - LENGTH_BYTES <= most


@pytest.mark.parametrize(
    ("ask", "said"),
    [
        (messages.KvSet(key="k", value=bytes(2**20 + 1)), "1048577 bytes .* 1048576 for `value`"),
        (messages.KvGet(key="k" * 1025), "1025 characters .* 1024 for `key`"),
        (messages.ListRuns(only="r" * 129), "129 characters .* 128 for `only`"),
        (messages.Barrier(name="b", members=[0] * 10_001, timeout_ms=0), "10001 entries"),
        (messages.KvCas(key="k", value=bytes(2**20), expected=bytes(2**20)), "for one request"),
    ],
)
def test_names_and_keys_that_are_too_long_are_refused_and_never_cut(ask: Any, said: str) -> None:
    with pytest.raises(LimitExceeded, match=said):
        Wire().encode(1, ask)


def test_a_long_text_keeps_its_beginning_and_its_end() -> None:
    leave = messages.Leave(kind="failed", detail=f"a failed:\n{'x' * 2000}; 1 of min 2 are left")
    detail = bounds.fit(leave, request=True).detail
    assert re.fullmatch("a failed: x+…x+; 1 of min 2 are left", detail)
    assert len(detail) == limits.TEXT_CHARS_MAX


def test_a_cut_text_has_only_characters_that_a_reader_allows() -> None:
    every = "".join(map(chr, range(0x11000)))
    assert re.match(messages.PRINTABLE, bounds.cut(every, len(every)).encode().decode())


def test_a_new_field_is_covered_by_its_type_alone() -> None:
    class New(msgspec.Struct):
        labels: Annotated[list[messages.OptionalName], msgspec.Meta(max_length=2)]
        ages: dict[str, tuple[int, messages.Ms]]

    assert bounds.bounded(New)
    assert bounds.fit(New(["a", "b", "c"], {"a": (-1, -1)})) == New(["a", "b"], {"a": (-1, 0)})


def test_an_answer_that_cannot_be_made_to_fit_is_replaced_by_a_sentence() -> None:
    push = messages.NcclRevoked(fence=Fence(1, 1), group="g" * 129, attempt=0, code=0, message="")
    assert isinstance(heard(push), Notice)
    huge = messages.KvValue(value=bytes(limits.FRAME_BYTES_MAX_CLIENT))
    for frame in (codec.encode(1, huge), codec.frame(1, codec.encode_tail(huge))):
        error = codec.decode_answer(frame[LENGTH_BYTES:])[1]
        assert isinstance(error, Error)
        assert "cannot send its `kv_value`" in error.message


def test_the_frequent_replies_and_records_are_spared_the_check() -> None:
    frequent = (messages.Done, messages.KvValue, messages.Released, records.StoredEntry)
    assert not any(map(bounds.bounded, frequent))
