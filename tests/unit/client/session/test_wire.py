"""Framing and versions without a session. See also test_session_versions.py."""

import pytest
from msgspec.structs import replace

from rdzv.session.wire import ENVELOPE_BYTES, TLS_ALERT, Wire
from rdzv_proto import codec, limits
from rdzv_proto.codec import MalformedError
from rdzv_proto.framing import PREAMBLE, FrameTooLargeError
from rdzv_proto.messages import Alive, Error, Goodbye, Heartbeat, KvGet, KvValue, Welcome
from tests.extremes import CHARACTERS, Extreme
from tests.lab import some
from tests.nextversion import BOTH, CODEC_2

WELCOME = Welcome(server="s", instance="i", epoch=1)


def test_the_default_is_all_supported_versions() -> None:
    wire = Wire()
    assert wire.opened() == PREAMBLE
    assert wire.version == codec.SUPPORTED.oldest.version


def test_complete_messages_are_returned_with_their_size() -> None:
    wire = Wire()
    frames = codec.encode(7, KvValue(value=b"v")) + codec.encode(8, Alive())
    wire.feed(frames[:-1])
    size = len(codec.encode(7, KvValue(value=b"v"))) - 4
    assert wire.pop() == (size, 7, KvValue(value=b"v"))
    assert wire.pop() is None
    wire.feed(frames[-1:])
    assert wire.pop() == (len(codec.encode(8, Alive())) - 4, 8, Alive())


def test_every_connection_begins_in_the_oldest_version_and_without_old_bytes() -> None:
    wire = Wire(BOTH)
    wire.feed(CODEC_2.encode(1, WELCOME) + b"\0\0")
    assert wire.pop() is not None
    assert wire.version == 2
    assert wire.encode(1, Heartbeat()) == CODEC_2.encode(1, Heartbeat())
    assert wire.opened() == b"RDZV\x01\0\0\0"
    assert wire.version == 1
    wire.feed(codec.encode(2, Alive()))
    assert wire.pop() == (len(codec.encode(2, Alive())) - 4, 2, Alive())


def test_a_challenge_and_the_longest_answer_to_a_hello_fit_before_the_proof() -> None:
    extreme, challenge = Extreme(CHARACTERS[-1]), replace(WELCOME, challenge=bytes(32))
    welcome = replace(extreme.of(Welcome), token=bytes(32), challenge=b"")
    for answer in (welcome, extreme.of(Error), extreme.of(Goodbye)):
        wire = Wire()
        wire.feed(codec.encode(1, challenge) + codec.encode(2, answer))
        assert [some(wire.pop())[2] for _ in range(2)] == [challenge, answer]


def test_a_length_that_no_server_sends_is_refused() -> None:
    wire = Wire()
    wire.welcomed()
    wire.feed((limits.FRAME_BYTES_MAX_CLIENT + 1).to_bytes(4, "big"))
    with pytest.raises(FrameTooLargeError):
        wire.pop()


def test_t21_after_the_welcome_a_frame_of_another_version_is_refused() -> None:
    wire = Wire(BOTH)
    wire.opened()
    wire.feed(codec.encode(1, Alive()) + CODEC_2.encode(2, WELCOME) + CODEC_2.encode(3, Alive()))
    assert [wire.pop() is not None for _ in range(3)] == [True] * 3
    wire.feed(codec.encode(4, Alive()))
    with pytest.raises(MalformedError, match="version 1, where version 2 was agreed on"):
        wire.pop()


def test_a_request_of_both_versions_is_supported() -> None:
    assert Wire(BOTH).unsupported(KvGet(key="k"), "h:1") is None


def test_a_tls_alert_is_recognized() -> None:
    wire, error = Wire(), MalformedError("rubbish")
    wire.feed(TLS_ALERT + b"\0")
    assert (
        wire.describe_peer("h:1", error)
        == "h:1 speaks TLS; this client has TLS turned off (tls_ca)"
    )
    other = "h:1 does not speak the rdzv protocol (rubbish)"
    wire.opened()
    for data in (codec.encode(8, Alive()), TLS_ALERT):  # Only the first bytes count.
        wire.feed(data)
        assert wire.describe_peer("h:1", error) == other


def test_the_size_check_allows_for_the_longest_request_id() -> None:
    message, payload = Wire().prepare(KvGet(key="k"))
    frame = Wire().frame(limits.GENERATION_MAX, message, payload)
    assert frame == codec.encode(limits.GENERATION_MAX, message)
    assert len(frame) - 4 == ENVELOPE_BYTES + len(message.op) + len(payload)
