"""Encodes messages as frames and decodes them again, for each version of the protocol.

A frame body is the msgpack array `[version, request_id, op, payload]`. A small valid request is
decoded in one step. Anything else takes two, envelope first, so that the error for a bad payload
can still name its request. Decoding returns a message or raises `MalformedError` for any input.

Replies and pushes are fitted to their bounds here, so a client can always read them. The
module-level functions use the newest version.
"""

from collections.abc import Callable, Sequence
from typing import Any, Literal, cast

import msgspec

from rdzv_proto import bounds, limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ERRORS, ErrorCode
from rdzv_proto.framing import LENGTH_BYTES
from rdzv_proto.versions import NEWEST, Version

_FIELDS = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode

# Deep nesting in a skipped field raises RecursionError. A false length raises MemoryError.
_BAD_INPUT = (msgspec.MsgspecError, RecursionError, UnicodeDecodeError, MemoryError)


class Envelope(msgspec.Struct, frozen=True, array_like=True):
    """A frame body whose payload is not decoded yet."""

    version: int
    request_id: int
    op: str
    payload: msgspec.Raw


class MalformedError(Exception):
    """The bytes are not a valid message.

    Attributes:
        request_id: the request to answer with the error, or 0 if the envelope is broken.
        op_known: False if the only fault is an operation this side does not know.
    """

    def __init__(self, message: str, request_id: int = 0, *, op_known: bool = True) -> None:
        super().__init__(message)
        self.request_id = request_id
        self.op_known = op_known


_encode = bounds.encode
_envelopes = msgspec.msgpack.Decoder(Envelope)

_NUMBER_BYTES = bytes((*[1] * 128, *[0] * 76, 2, 3, 5, 9, *[0] * 48))
"""The size of an unsigned msgpack integer by its first byte, or 0 for any other type."""

_SHORT = 256
_LENGTHS = tuple(size.to_bytes(LENGTH_BYTES, "big") for size in range(_SHORT))
"""Precomputed length prefixes, since most bodies are short."""

_SHORT_MAP_MAX = 15
"""The most entries that a map with a one-byte header can have. msgspec chooses the header by the
number of fields in the class, including omitted ones. A sixteenth field would therefore change the
bytes of frames that do not use it.
"""

_HEAD_BYTES_MAX = 12
"""The longest head of a body: array header, version and request id."""

CHEAP_BYTES_MAX = 512
"""A frame of this size costs no more to decode than a hello, whatever it holds."""

UNCHECKED_BYTES_MAX = 16 * 1024
"""A request of this size decodes in 3 ms even if it repeats its fields."""

FIELDS_MAX = 128
"""Later versions have room for their fields. The 200,000 that fit a frame would take 0.2 s."""

PROOF_BYTES_MAX = 1_024
"""A proof for the longest run id is smaller. A larger frame in its place is not even decoded."""

_HELLOS = (msg.HelloNode.op, msg.HelloWorker.op, msg.HelloAdmin.op)

_Decoders = dict[str, msgspec.msgpack.Decoder[Any]]


class _OnDemand[K, V](dict[K, V]):
    """Computes each entry at its first use. Most processes need only a few messages."""

    def __init__(self, make: Callable[[K], V]) -> None:
        self._make = make

    def __missing__(self, key: K) -> V:
        return self.setdefault(key, self._make(key))


class Codec:
    """Encodes and decodes the messages of one protocol version."""

    def __init__(self, version: Version) -> None:
        self.version = version.number
        self._head = b"\x94" + _encode(version.number)  # 0x94 starts an array of four
        self._names = dict(zip(version.messages.values(), version.messages, strict=True))
        self._ops = {kind: _encode(op) for op, kind in version.messages.items()}
        self._down = {kind: form.down for kind, form in version.forms.items()}
        self._up: dict[str, Callable[[Any], msg.Message]] = {
            kind.op: form.up for kind, form in version.forms.items()
        }
        decoders = {op: bounds.decoder(version.wire(t)) for op, t in version.messages.items()}
        self._requests = {op: decoders[op] for op in version.requests}
        self._answers = {op: decoders[op] for op in (*version.replies, *version.pushes)}
        answers = frozenset((*version.replies.values(), *version.pushes.values()))
        self._bounded = _OnDemand[Any, bool](lambda kind: kind in answers and bounds.bounded(kind))
        self._wide = frozenset(t for t in answers if len(t.__struct_fields__) > _SHORT_MAP_MAX)
        self._one_step = _OnDemand[bytes, msgspec.msgpack.Decoder[Any]](
            lambda op: _one_step_decoder(op.decode(), version.wire(version.requests[op.decode()]))
        )
        """For each operation, a decoder that reads envelope and payload in one step."""

    def has(self, kind: type[msg.Message]) -> bool:
        """Return True if this version has the message.

        The server skips a push that the version lacks, and the client fails such a request itself.
        """
        return kind in self._ops

    def encode(self, request_id: int, message: msg.Message) -> bytes:
        """Encode a whole frame, including its length prefix. Pushes have request id 0."""
        if self._bounded[type(message)]:
            if type(message) in self._wide:
                return self.frame(request_id, self.encode_tail(message))
            message = _fitted(message)
        op = self._names[type(message)]
        if self._down:
            message = self._to_wire_form(message)
        body = _encode((self.version, request_id, op, message))
        size = len(body)
        if size < _SHORT:
            return _LENGTHS[size] + body
        if size > limits.FRAME_BYTES_MAX_CLIENT and op in self._answers:
            return self.encode(request_id, _too_large(message, size))
        return size.to_bytes(LENGTH_BYTES, "big") + body

    def wrap(self, request_id: int, request: msg.Message, payload: bytes) -> bytes:
        """Like `encode`, but reuse the bytes from `bounds.encode_request` if this version can."""
        if type(request) in self._down:
            return self.encode(request_id, request)
        begin = self._head + _encode(request_id) + self._ops[type(request)]
        return (len(begin) + len(payload)).to_bytes(LENGTH_BYTES, "big") + begin + payload

    def encode_tail(self, message: msg.Message) -> bytes:
        """Encode the part after the request id, so that many requests can share one reply."""
        if self._bounded[type(message)]:
            message = _fitted(message)
        payload = _encode(self._to_wire_form(message))
        if type(message) in self._wide:
            payload = _encode(msgspec.msgpack.decode(payload))  # a dict gets the shortest header
        tail = self._ops[type(message)] + payload
        if (size := len(tail) + _HEAD_BYTES_MAX) > limits.FRAME_BYTES_MAX_CLIENT:
            return self.encode_tail(_too_large(message, size))
        return tail

    def decode_tail(self, tail: bytes) -> msg.AnyReply | msg.AnyPush:
        """Decode a stored result of `encode_tail`. Texts that were stored too long are cut."""
        body = self._head + _encode(1) + tail
        _, message = self._decode(_decode_envelope(body), self._answers, False, stored=True)
        return cast("msg.AnyReply | msg.AnyPush", message)

    def frame(self, request_id: int, tail: bytes) -> bytes:
        """Build a whole frame from the result of `encode_tail`."""
        body = self._head + _encode(request_id) + tail
        return len(body).to_bytes(LENGTH_BYTES, "big") + body

    def head(self, request_id: int, tail: bytes) -> bytes:
        """Return the bytes that precede `tail` in its frame."""
        begin = self._head + _encode(request_id)
        return (len(begin) + len(tail)).to_bytes(LENGTH_BYTES, "big") + begin

    def decode_request(self, body: bytes, *, agreed: bool = False) -> tuple[int, msg.AnyRequest]:
        """Decode a frame body into a request id and a request, or raise MalformedError.

        Once the version is `agreed`, frames of other versions are refused, because their fields may
        have another meaning.
        """
        if len(body) > UNCHECKED_BYTES_MAX:
            # Each pass over a million tiny values takes up to 10 ms, so none is made twice.
            envelope = _decode_envelope(body)
            _refuse_repeats(envelope)
            request_id, message = self._decode(envelope, self._requests, agreed)
        else:
            try:
                # The fast path guesses where the operation's name is. The decoder verifies the
                # guess, and anything that it rejects is decoded in two steps.
                op_at = 2 + _NUMBER_BYTES[body[2]]
                whole = self._one_step[body[op_at + 1 : op_at + body[op_at] - 0x9F]].decode(body)
            except (LookupError, *_BAD_INPUT):
                request_id, message = self._decode(_decode_envelope(body), self._requests, agreed)
            else:
                request_id, message = whole.request_id, whole.payload
                if agreed and whole.version != self.version:
                    raise self._wrong_version(whole)
                if self._up and (up := self._up.get(whole.op)) is not None:
                    message = up(message)
        if not 0 < request_id <= limits.REQUEST_ID_MAX:
            raise MalformedError(f"request id {request_id} is not from 1 to 2^40")
        return request_id, message

    def decode_answer(
        self, body: bytes, *, agreed: bool = False
    ) -> tuple[int, msg.AnyReply | msg.AnyPush]:
        """Like `decode_request`, for a reply or a push. A push has request id 0."""
        return self._decode(_decode_envelope(body), self._answers, agreed)

    def _to_wire_form(self, message: msg.Message) -> msg.Message:
        down = self._down.get(type(message))
        return message if down is None else down(message)

    def _decode(
        self, envelope: Envelope, decoders: _Decoders, agreed: bool, *, stored: bool = False
    ) -> tuple[int, Any]:
        request_id, op = envelope.request_id, envelope.op
        if (decoder := decoders.get(op)) is None:
            raise MalformedError(
                f"unknown operation {op[:32]!r} (protocol version {self.version})",
                request_id,
                op_known=False,
            )
        if agreed and envelope.version != self.version:
            raise self._wrong_version(envelope)
        try:
            payload = envelope.payload
            message = bounds.load(payload, decoder.type) if stored else decoder.decode(payload)
        except _BAD_INPUT as error:
            if stored and isinstance(error, MemoryError):  # The envelope has checked all lengths.
                raise
            raise MalformedError(f"bad {op}: {error}", request_id) from None
        up = self._up.get(op)
        return request_id, message if up is None else up(message)

    def _wrong_version(self, envelope: Any) -> MalformedError:
        text = (
            f"a frame of protocol version {envelope.version}, "
            f"where version {self.version} was agreed on"
        )
        return MalformedError(text, envelope.request_id)


def version_of(body: bytes) -> int:
    """Return the protocol version of a frame body, or raise MalformedError."""
    return _decode_envelope(body).version


def _fitted(message: msg.Message) -> msg.Message:
    try:
        return bounds.fit(message)
    except bounds.BoundsError as error:
        return _replacement(message, str(error))


def _too_large(message: msg.Message, size: int) -> msg.Message:
    why = f"{size} bytes exceed the limit of {limits.FRAME_BYTES_MAX_CLIENT}"
    return _replacement(message, why)


def _replacement(message: msg.Message, why: str) -> msg.Message:
    """Return a replacement for a message that the client would reject.

    The client would otherwise reconnect and get the same message again, forever.
    """
    text = bounds.cut(f"the server cannot send its `{message.op}`: {why}", limits.TEXT_CHARS_MAX)
    if isinstance(message, msg.Push):
        return msg.Notice(message=text)
    return msg.Error(
        code=ErrorCode.INTERNAL, message=text, action=ERRORS[ErrorCode.INTERNAL].action
    )


def _decode_envelope(body: bytes) -> Envelope:
    try:
        return _envelopes.decode(body)
    except _BAD_INPUT as error:
        raise MalformedError(f"not a frame of this protocol: {error}") from None


def _one_step_decoder(op: str, kind: type[msg.Message]) -> msgspec.msgpack.Decoder[Any]:
    fields = [("version", int), ("request_id", int), ("op", Literal[op]), ("payload", kind)]
    struct = msgspec.defstruct(
        f"Whole{kind.__name__}", fields, frozen=True, array_like=True, gc=False
    )
    return msgspec.msgpack.Decoder(struct)


CURRENT = Codec(NEWEST)
encode, encode_tail, decode_tail = CURRENT.encode, CURRENT.encode_tail, CURRENT.decode_tail
frame, head = CURRENT.frame, CURRENT.head
decode_request, decode_answer = CURRENT.decode_request, CURRENT.decode_answer


class SupportedVersions:
    """Each side supports a range of protocol versions, and they agree on one in the handshake.

    The client writes its hello in its oldest version and names its newest in `protocol_max`. The
    server picks the newest version that both support and writes its `welcome` in it. The proof
    covers both of the client's numbers, so an attacker in between cannot force a downgrade. If
    there is no common version, the server sends a `goodbye` that names both ranges.
    """

    def __init__(self, codecs: Sequence[Codec]) -> None:
        numbers = [one.version for one in codecs]
        if not numbers or numbers != list(range(numbers[0], numbers[0] + len(numbers))):
            raise ValueError(f"supported versions must be consecutive: {numbers}")
        self.oldest, self.newest = codecs[0], codecs[-1]
        self._by_number = dict(zip(numbers, codecs, strict=True))

    def __str__(self) -> str:
        return versions(self.oldest.version, self.newest.version)

    @property
    def protocol_max(self) -> int:
        """The value for the hello's field of this name."""
        return 0 if self.newest is self.oldest else self.newest.version

    def get(self, number: int) -> Codec | None:
        return self._by_number.get(number)

    def may_agree(self, oldest: int) -> bool:
        """Return False if the version in a peer's preamble already rules out an agreement."""
        return 0 < oldest <= self.newest.version

    def agree(self, oldest: int, newest: int) -> Codec | None:
        """Return the codec of the newest common version, if there is one."""
        common = min(newest, self.newest.version)
        return self._by_number.get(common) if common >= oldest else None


def check_opening(body: bytes, *, challenged: bool) -> None:
    """Raise MalformedError if a stranger's frame could cost more to decode than a hello.

    The decoder checks each value as it goes, so a fault at the end of a frame saves no work.
    """
    if len(body) <= CHEAP_BYTES_MAX:
        return
    if challenged and len(body) > PROOF_BYTES_MAX:
        raise MalformedError("a frame is too large for a proof")
    envelope = _decode_envelope(body)
    if envelope.op not in ((msg.Authenticate.op,) if challenged else _HELLOS):
        raise MalformedError(f"a large {envelope.op[:32]!r} arrived before an accepted hello")
    _refuse_repeats(envelope)


def _refuse_repeats(envelope: Envelope) -> None:
    """The decoder checks a repeated field each time, so its bounds would not bound the work."""
    try:
        for value in _fields(envelope.payload):
            _fields(value)
    except (MalformedError, *_BAD_INPUT) as error:
        raise MalformedError(f"bad {envelope.op[:32]}: {error}", envelope.request_id) from None


def _fields(data: msgspec.Raw) -> list[msgspec.Raw]:
    """Return the values of a map in which no key repeats. Anything but a map has no values."""
    first, *size = memoryview(data)[:5]
    if 0x80 <= first <= 0x8F:
        count = first - 0x80
    elif first in (0xDE, 0xDF):
        count = int.from_bytes(size[: 2 if first == 0xDE else 4], "big")
    else:
        return []
    if count > FIELDS_MAX:
        raise MalformedError(f"a frame has more than {FIELDS_MAX} fields")
    if len(fields := _FIELDS(data)) != count:
        raise MalformedError("a frame repeats a field")
    return list(fields.values())


def announced(
    hello: msg.HelloNode | msg.HelloWorker | msg.HelloAdmin, body: bytes
) -> tuple[int, int]:
    """Return the oldest and newest version of a client, from its hello and the hello's bytes."""
    oldest = version_of(body)
    return oldest, max(oldest, hello.protocol_max)


def versions(oldest: int, newest: int) -> str:
    """Format a range as `version 1` or `versions 1 to 2`."""
    return f"version {oldest}" if oldest == newest else f"versions {oldest} to {newest}"


SUPPORTED = SupportedVersions((CURRENT,))
"""The versions that this release supports, as a server and as a client."""
