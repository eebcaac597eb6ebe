"""Messages to frames and back. msgpack, which shares no code with the codec, is the oracle."""

import itertools
import struct
from typing import Any
from unittest.mock import Mock

import msgpack
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rdzv_proto import PROTOCOL_VERSION, bounds, codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.codec import (
    SUPPORTED,
    Codec,
    MalformedError,
    SupportedVersions,
    announced,
    versions,
)
from rdzv_proto.framing import PREAMBLE, preamble
from rdzv_proto.messages import HelloAdmin, HelloNode, HelloWorker
from rdzv_proto.versions import V1, Version
from tests.unit.proto.strategies import (
    ALL,
    agrees,
    decode,
    often,
    plain,
    request_ids,
    structs,
)

KINDS = pytest.mark.parametrize("kind", ALL.values(), ids=ALL)


def body_of(frame: bytes) -> bytes:
    """Check the length prefix and strip it."""
    (length,) = struct.unpack(">I", frame[:4])
    assert length == len(frame) - 4
    return frame[4:]


def pack(request_id: object, op: object, payload: object, *more: object) -> bytes:
    """A body as another implementation would write it."""
    data: bytes = msgpack.packb([PROTOCOL_VERSION, request_id, op, payload, *more])
    return data


def unpack(body: bytes) -> list[Any]:
    data: list[Any] = msgpack.unpackb(body)
    return data


@KINDS
@settings(often, max_examples=100)  # for each message type
@given(data=st.data())
def test_every_message_survives_the_round_trip(
    kind: type[msg.Message], data: st.DataObject
) -> None:
    message, request_id = data.draw(structs(kind)), data.draw(request_ids(kind))
    body = body_of(codec.encode(request_id, message))
    assert decode(kind, body) == (request_id, message)

    version, there, op, payload = unpack(body)
    assert (version, there, op) == (PROTOCOL_VERSION, request_id, kind.op)
    assert agrees(message, payload), (message, payload)

    assert decode(kind, pack(request_id, op, plain(message))) == (request_id, message)


@KINDS
@settings(often, max_examples=20)
@given(data=st.data())
def test_one_tail_serves_many_request_ids(kind: type[msg.Message], data: st.DataObject) -> None:
    message = data.draw(structs(kind))
    tail = codec.encode_tail(message)
    drawn = data.draw(st.integers(0, (1 << 64) - 1))
    for request_id in (0, 1, 127, 128, 255, 256, 65_535, 65_536, 1 << 32, drawn):
        assert codec.frame(request_id, tail) == codec.encode(request_id, message)


@pytest.mark.parametrize(
    ("message", "payload"),
    [
        (msg.Status(), {}),
        (msg.Heartbeat(acknowledged=300), {"acknowledged": 300}),
        (msg.HelloAdmin(client="rdzv"), {"client": "rdzv"}),
        (
            msg.KvSet(fence=msg.Fence(7, 3), key="k\n\u00e4", value=b"\0\xff"),
            {"fence": [7, 3], "key": "k\n\u00e4", "value": b"\0\xff"},
        ),
        (
            msg.KvAdd(fence=msg.Fence(1, 1), key="n", delta=-5),
            {"fence": [1, 1], "key": "n", "delta": -5},
        ),
        (msg.KvValue(value=b""), {"value": b""}),
        (msg.Notice(message="hear"), {"message": "hear"}),
    ],
)
def test_frames_are_what_msgpack_expects(message: msg.Message, payload: dict[str, object]) -> None:
    request_id = 0 if isinstance(message, msg.Notice) else 9
    body = body_of(codec.encode(request_id, message))
    assert unpack(body) == [PROTOCOL_VERSION, request_id, message.op, payload]
    assert decode(type(message), pack(request_id, message.op, payload)) == (request_id, message)


def test_a_body_of_any_size_gets_a_length_prefix() -> None:
    lengths = set()
    for size in (*range(600), *range(65_200, 65_600)):
        message = msg.KvValue(value=b"v" * size)
        body = body_of(codec.encode(7, message))
        assert codec.decode_answer(body) == (7, message)
        lengths.add(len(body))
    assert {255, 256, 257, 65_535, 65_536} <= lengths


def test_fields_that_were_not_given_are_not_sent() -> None:
    hello = msg.HelloNode(run="llama", node_id="a", name="a", incarnation=bytes(16))
    sent = unpack(body_of(codec.encode(1, hello)))[3]
    assert set(sent) == {"run", "node_id", "name", "incarnation"}


def test_fields_of_a_newer_version_are_ignored() -> None:
    new = {"acknowledged": 3, "mood": {"deep": [1, 2.5, None, b"x"]}, "": 1}
    assert codec.decode_request(pack(5, "heartbeat", new)) == (5, msg.Heartbeat(acknowledged=3))
    assert codec.decode_answer(pack(5, "alive", new)) == (5, msg.Alive())


def test_elements_behind_the_envelope_and_in_arrays_are_ignored() -> None:
    assert codec.decode_request(pack(5, "status", {}, "signature", 2)) == (5, msg.Status())
    longer = {"fence": [1, 2, "more"], "key": "k", "delta": 1}
    assert codec.decode_request(pack(5, "kv_add", longer)) == (
        5,
        msg.KvAdd(fence=msg.Fence(1, 2), key="k", delta=1),
    )


OTHER_VERSIONS = [0, 2, 250, -1, 1 << 40]


@pytest.mark.parametrize("version", OTHER_VERSIONS)
def test_the_version_in_a_frame_does_not_matter_before_one_is_agreed_on(version: int) -> None:
    assert codec.decode_request(msgpack.packb([version, 5, "status", {}])) == (5, msg.Status())
    assert codec.decode_answer(msgpack.packb([version, 5, "alive", {}])) == (5, msg.Alive())


@pytest.mark.parametrize("version", OTHER_VERSIONS)
@pytest.mark.parametrize("payload", [{}, {"acknowledged": "in another version a text"}])
def test_t21_any_frame_that_is_not_in_the_agreed_version_is_refused(
    version: int, payload: dict[str, object]
) -> None:
    text = f"version {version}, where version {PROTOCOL_VERSION} was agreed on"
    with pytest.raises(MalformedError, match=text) as caught:
        codec.decode_request(msgpack.packb([version, 5, "heartbeat", payload]), agreed=True)
    assert (caught.value.request_id, caught.value.op_known) == (5, True)
    with pytest.raises(MalformedError, match=text) as caught:
        codec.decode_answer(msgpack.packb([version, 5, "alive", payload]), agreed=True)
    assert (caught.value.request_id, caught.value.op_known) == (5, True)


@pytest.mark.parametrize("number", [b"\x01", b"\xcc\x01", b"\xd3" + bytes(7) + b"\x01"])
def test_the_agreed_version_may_be_written_as_msgpack_allows(number: bytes) -> None:
    rest = msgpack.packb([5, "heartbeat", {}])[1:]
    assert codec.decode_request(b"\x94" + number + rest, agreed=True) == (5, msg.Heartbeat())


def test_an_unknown_operation_keeps_its_request_id() -> None:
    for decode_side in (codec.decode_request, codec.decode_answer):
        with pytest.raises(MalformedError) as caught:
            decode_side(pack(77, "barrier\n" + "x" * 100, {"anything": 1}))
        assert caught.value.request_id == 77
        assert not caught.value.op_known
        assert repr("barrier\n")[:-1] in str(caught.value)
        assert "x" * 40 not in str(caught.value)
        assert str(PROTOCOL_VERSION) in str(caught.value)


def test_replies_are_unknown_operations_to_a_server_and_requests_to_a_client() -> None:
    with pytest.raises(MalformedError) as caught:
        codec.decode_request(pack(5, "alive", {}))
    assert not caught.value.op_known
    with pytest.raises(MalformedError) as caught:
        codec.decode_answer(pack(5, "heartbeat", {}))
    assert not caught.value.op_known


@pytest.mark.parametrize(
    "payload",
    [
        {},
        {"fence": [1], "key": "k", "delta": 1},
        {"fence": [1, -1], "key": "k", "delta": 1},
        {"fence": [1, 1 << 63], "key": "k", "delta": 1},
        {"fence": {"epoch": 1, "generation": 1}, "key": "k", "delta": 1},
        {"fence": [1, 1], "key": "", "delta": 1},
        {"fence": [1, 1], "key": "k" * 1025, "delta": 1},
        {"fence": [1, 1], "key": b"k", "delta": 1},
        {"fence": [1, 1], "key": "k", "delta": "1"},
        {"fence": [1, 1], "key": "k", "delta": True},
        [[1, 1], "k", 1],
        None,
        "kv_add",
    ],
)
def test_a_bad_payload_keeps_its_request_id(payload: object) -> None:
    with pytest.raises(MalformedError) as caught:
        codec.decode_request(pack(77, "kv_add", payload))
    assert caught.value.request_id == 77
    assert caught.value.op_known
    assert str(caught.value).startswith("bad kv_add: ")


def test_a_request_id_is_too_small_to_steer_a_hash() -> None:
    codec.decode_request(pack(limits.REQUEST_ID_MAX, "status", {}))
    with pytest.raises(MalformedError):
        codec.decode_request(pack(limits.REQUEST_ID_MAX + 1, "status", {}))


@pytest.mark.parametrize("request_id", [0, -1, -(1 << 63)])
def test_a_request_needs_an_id_above_zero(request_id: int) -> None:
    with pytest.raises(MalformedError) as caught:
        codec.decode_request(pack(request_id, "status", {}))
    assert caught.value.request_id <= 0, "an answer would have no addressee"
    assert str(request_id) in str(caught.value)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc0",
        b"\xc1",
        msgpack.packb([]),
        msgpack.packb([1, 5, "status"]),
        msgpack.packb({"version": 1, "request_id": 5, "op": "status", "payload": {}}),
        msgpack.packb(["1", 5, "status", {}]),
        msgpack.packb([1, "5", "status", {}]),
        msgpack.packb([1, 5.5, "status", {}]),
        msgpack.packb([1, None, "status", {}]),
        msgpack.packb([1, 5, b"status", {}]),
        msgpack.packb([1, 5, 7, {}]),
        pack(5, "status", {}) + b"\0",
        pack(5, "status", {})[:-1],
    ],
)
def test_a_broken_envelope_has_request_id_zero(body: bytes) -> None:
    for decode_side in (codec.decode_request, codec.decode_answer):
        with pytest.raises(MalformedError) as caught:
            decode_side(body)
        assert caught.value.request_id == 0
        assert caught.value.op_known


@pytest.mark.parametrize(
    ("field", "text"),
    [
        ("run", ""),
        ("run", "a" * 129),
        ("run", "a\nb"),
        ("run", "\x1b[31mred"),
        ("run", "a\x7f"),
        ("run", "a\x85b"),
        ("run", "a\u2028b"),
        ("node_id", "a\0"),
        ("name", "tab\tbed"),
        ("client", "c" * 129),
        ("client", "c\r"),
    ],
)
def test_names_that_would_spoil_a_terminal_or_a_table_are_refused(field: str, text: str) -> None:
    fields = {"run": "r", "node_id": "n", "name": "n", "incarnation": bytes(16)} | {field: text}
    with pytest.raises(MalformedError) as caught:
        codec.decode_request(pack(3, "hello_node", fields))
    assert caught.value.request_id == 3
    assert field in str(caught.value)
    assert text not in str(caught.value) or not text, "the text itself is not repeated"


def test_a_name_that_ends_in_a_newline_is_refused() -> None:
    fields = {"run": "llama\n", "node_id": "n", "name": "n", "incarnation": bytes(16)}
    with pytest.raises(MalformedError):
        codec.decode_request(pack(3, "hello_node", fields))


def test_names_may_hold_every_other_character_up_to_their_limit() -> None:
    name = "pod-\u00e4\u6f22\U0001f600 " + "x" * 120
    assert len(name) == 128
    fields = {"run": name, "node_id": name, "name": name, "incarnation": bytes(16)}
    _, hello = codec.decode_request(pack(3, "hello_node", fields))
    assert isinstance(hello, msg.HelloNode)
    assert hello.name == name


CODECS = {n: Codec(Version(n, V1.requests, V1.replies, V1.pushes)) for n in range(1, 5)}
RANGES = [(low, high) for low in CODECS for high in CODECS if low <= high]


def spoken(low: int, high: int) -> SupportedVersions:
    return SupportedVersions([CODECS[n] for n in range(low, high + 1)])


@pytest.mark.parametrize(("ours", "theirs"), list(itertools.product(RANGES, RANGES)))
def test_s34_both_sides_agree_on_the_newest_common_version(
    ours: tuple[int, int], theirs: tuple[int, int]
) -> None:
    common = set(range(ours[0], ours[1] + 1)) & set(range(theirs[0], theirs[1] + 1))
    found = spoken(*ours).agree(*theirs)
    assert (found is None) == (not common)
    if found is not None:
        assert found.version == max(common)
        back = spoken(*theirs).agree(*ours)
        assert back is found, "the agreement is symmetric"


@pytest.mark.parametrize(
    ("oldest", "newest"), [(0, 0), (-5, -1), (5, 2), (5, 9), (1 << 62, 1 << 63)]
)
def test_invalid_version_ranges_lead_to_no_agreement(oldest: int, newest: int) -> None:
    assert spoken(1, 4).agree(oldest, newest) is None


@pytest.mark.parametrize(
    "hello",
    [
        HelloNode(run="r", node_id="n", name="n", incarnation=bytes(16)),
        HelloAdmin(),
    ],
    ids=["node", "admin"],
)
def test_a_hello_has_the_oldest_version_in_its_frame_and_the_newest_in_a_field(
    hello: HelloNode | HelloAdmin,
) -> None:
    for low, high in RANGES:
        side = spoken(low, high)
        said = msgspec.structs.replace(hello, protocol_max=side.protocol_max)
        assert announced(said, side.oldest.encode(7, said)[4:]) == (low, high)


def test_a_client_with_one_version_omits_protocol_max() -> None:
    """This keeps the frames of version 1 unchanged."""
    assert [spoken(n, n).protocol_max for n in CODECS] == [0, 0, 0, 0]
    hello = HelloAdmin(client="c")
    assert announced(hello, codec.encode(1, hello)[4:]) == (1, 1)


def test_a_protocol_max_below_the_oldest_version_is_ignored() -> None:
    hello = HelloAdmin(protocol_max=2)
    assert announced(hello, CODECS[3].encode(1, hello)[4:]) == (3, 3)


@pytest.mark.parametrize("numbers", [[], [1, 3], [2, 1], [1, 1]])
def test_versions_are_consecutive(numbers: list[int]) -> None:
    with pytest.raises(ValueError, match="must be consecutive"):
        SupportedVersions([CODECS[n] for n in numbers])


def test_a_preamble_is_accepted_if_an_agreement_is_still_possible() -> None:
    assert [spoken(2, 3).may_agree(n) for n in range(6)] == [
        False, True, True, True, False, False,
    ]  # fmt: skip


def test_version_ranges_are_formatted() -> None:
    assert versions(1, 1) == str(spoken(1, 1)) == "version 1"
    assert versions(1, 2) == str(spoken(1, 2)) == "versions 1 to 2"


def test_versions_are_looked_up_by_number() -> None:
    side = spoken(2, 3)
    assert (side.oldest.version, side.newest.version, side.protocol_max) == (2, 3, 3)
    assert [side.get(n) is CODECS.get(n) for n in range(6)] == [
        True, False, True, True, False, True,
    ]  # fmt: skip


def test_this_software_speaks_its_newest_version_and_at_most_the_one_before() -> None:
    assert SUPPORTED.newest is codec.CURRENT
    assert 0 <= SUPPORTED.newest.version - SUPPORTED.oldest.version <= 1
    assert codec.SUPPORTED.oldest.version == 1, "frozen frames of version 1 are served"


def test_the_preamble_has_the_oldest_version() -> None:
    assert preamble(SUPPORTED.oldest.version) == PREAMBLE
    assert preamble(7) == b"RDZV\x07\0\0\0"


def test_every_hello_has_protocol_max() -> None:
    for kind in (HelloNode, HelloWorker, HelloAdmin):
        assert "protocol_max" in kind.__struct_fields__


@pytest.mark.parametrize("nested", [False, True])
def test_a_large_request_that_repeats_a_field_is_refused_unread(nested: bool) -> None:
    field = msgpack.packb("expected_nodes") + msgpack.packb(["a"] * 4096)
    payload = b"\x83" + field * 3
    if nested:
        payload = b"\x81" + msgpack.packb("policy") + payload
    with pytest.raises(MalformedError, match="repeats a field") as caught:
        codec.decode_request(b"\x94\x01\x07" + msgpack.packb("join") + payload)
    assert caught.value.request_id == 7


def test_a_large_request_with_thousands_of_unknown_fields_is_refused_unread() -> None:
    with pytest.raises(MalformedError, match="more than 128 fields"):
        codec.decode_request(pack(7, "heartbeat", {str(number): {} for number in range(10_000)}))


def test_a_large_bad_request_is_not_read_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    envelopes = Mock(wraps=codec._decode_envelope)
    monkeypatch.setattr(codec, "_decode_envelope", envelopes)
    monkeypatch.setattr(codec.CURRENT, "_one_step", None)
    with pytest.raises(MalformedError, match="missing required field"):
        codec.decode_request(pack(7, "kv_set", {"?": [[]] * codec.UNCHECKED_BYTES_MAX}))
    assert envelopes.call_count == 1


def test_a_lack_of_memory_is_not_blamed_on_a_stored_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server would end all jobs to get rid of a bad record."""
    tail = codec.encode_tail(msg.Done())
    monkeypatch.setattr(bounds, "load", Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        codec.decode_tail(tail)
