"""Keeps every message and record within the bounds that its type declares.

A writer checks its bytes with the reader's own decoder, so the two cannot disagree, and a new field
is covered as soon as it has a type. Texts and labels for people are cut to fit, and durations are
clamped. Names, keys, values and other numbers would change their meaning, so they are never cut.
"""

import functools
import re
from typing import Any

import msgspec
from msgspec import inspect

from rdzv_proto import limits

_UNPRINTABLE = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")
"""Control characters, and the surrogates that Python uses for bytes that are not UTF-8."""

_NO_FIT = (msgspec.ValidationError, UnicodeEncodeError, OverflowError)
_BINARY = (bytes, bytearray, memoryview)


def _plain_text(value: object) -> str:
    """msgspec refuses subclasses of str. An element of a numpy array of names is one."""
    if not isinstance(value, str):
        raise TypeError(f"cannot send a {type(value).__name__}")
    return str.__str__(value)


encode = msgspec.msgpack.Encoder(enc_hook=_plain_text).encode


class BoundsError(ValueError):
    """A field is outside its bounds and must not be changed."""


class TooLargeError(BoundsError):
    """A field or a whole message is longer than its limit."""


def cut(text: str, chars_max: int) -> str:
    """Return the text as one line of at most `chars_max` characters.

    A long text loses its middle, because messages begin with the cause and end with advice.
    """
    if len(text) > chars_max:
        tail = chars_max // 4
        text = f"{text[: chars_max - tail - 1]}…{text[len(text) - tail :]}"
    return _UNPRINTABLE.sub(" ", text)


def fit[T](value: T, *, request: bool = False) -> T:
    """Return a message or record in a form that its reader accepts, or raise BoundsError.

    In a `request` only free text is cut, because the server acts on all other strings.
    """
    kind: Any = type(value)
    try:
        decoder(kind).decode(encode(value))
    except _NO_FIT:
        plain = msgspec.to_builtins(value, builtin_types=_BINARY, enc_hook=_plain_text)
        value = _rebuild(plain, kind, request)
    return value


def encode_request[T](request: T) -> tuple[T, bytes]:
    """Fit a request, and return it with its bytes. One that already fits is encoded only once."""
    kind: Any = type(request)
    try:
        decoder(kind).decode(payload := encode(request))
    except _NO_FIT:
        request = fit(request, request=True)
        payload = encode(request)
    return request, payload


def load(data: bytes | msgspec.Raw, kind: Any) -> Any:
    """Decode stored bytes, and cut any text that an older server stored too long.

    Raises msgspec.MsgspecError if the bytes are not of this type.
    """
    try:
        return decoder(kind).decode(data)
    except msgspec.ValidationError as error:
        try:
            return _rebuild(msgspec.msgpack.decode(data), kind, False)
        except ValueError, TypeError:
            raise error from None


@functools.cache
def bounded(kind: Any) -> bool:
    """Return True if a value of this type needs the check.

    The most frequent replies and records hold only bytes and counters, so they skip it.
    """
    return _bounded(_info(kind))


@functools.cache
def decoder(kind: Any) -> msgspec.msgpack.Decoder[Any]:
    """Return the decoder of a type. If threads share the type, call this first at import.

    msgspec publishes a type's description before it is complete, and a second thread that decodes
    with it crashes the process. A lock would not help against signal handlers and forks.
    """
    return msgspec.msgpack.Decoder(kind)


_info = functools.cache(inspect.type_info)


def _bounded(of: inspect.Type) -> bool:
    match of:
        case inspect.StructType():
            return any(_bounded(field.type) for field in of.fields)
        case inspect.UnionType(types=parts) | inspect.TupleType(item_types=parts):
            return any(map(_bounded, parts))
        case inspect.CollectionType(min_length=None, max_length=None):
            return _bounded(of.item_type)
        case inspect.DictType(min_length=None, max_length=None):
            return _bounded(of.key_type) or _bounded(of.value_type)
        case _:
            return of not in _FREE


_FREE = (
    *inspect.multi_type_info((str, bytes, int, float, bool, None)),
    inspect.IntType(ge=0, le=limits.GENERATION_MAX),
)


def _rebuild(plain: Any, kind: Any, request: bool) -> Any:
    try:
        return decoder(kind).decode(encode(_fit(plain, _info(kind), "", request)))
    except _NO_FIT as error:
        raise BoundsError(str(error)) from None


def _fit(plain: Any, of: inspect.Type, field: str, request: bool) -> Any:
    """Fit plain data to a type. Data of another shape is left for the decoder to refuse."""
    match of, plain:
        case inspect.UnionType(types=parts), _:
            for part in parts:
                plain = _fit(plain, part, field, request)
        case inspect.StructType(fields=fields, array_like=True), list() | tuple():
            return [_fit(v, f.type, f.name, request) for f, v in zip(fields, plain, strict=False)]
        case inspect.StructType(fields=fields), dict():
            given = (f for f in fields if f.name in plain)
            return {f.name: _fit(plain[f.name], f.type, f.name, request) for f in given}
        case inspect.TupleType(item_types=parts), list() | tuple() if len(parts) == len(plain):
            return [_fit(v, part, field, request) for part, v in zip(parts, plain, strict=True)]
        case inspect.DictType(value_type=item), dict():
            return {key: _fit(v, item, field, request) for key, v in plain.items()}
        case inspect.CollectionType(item_type=item, max_length=most), list() | tuple():
            if not _for_people(item, request):
                _check_length(field, len(plain), most, "entries")
            return [_fit(v, item, field, request) for v in plain[:most]]
        case _:
            return _fit_scalar(plain, of, field, request)
    return plain


def _fit_scalar(plain: Any, of: inspect.Type, field: str, request: bool) -> Any:
    match of, plain:
        case inspect.StrType(max_length=most), str():
            if _for_people(of, request):
                return cut(plain, most or len(plain))
            _check_length(field, len(plain), most, "characters")
            if most is None and not request:
                return plain.encode(errors="replace").decode()
        case inspect.BytesType(max_length=most), bytes() | bytearray() | memoryview():
            _check_length(field, len(plain), most, "bytes")
        case inspect.IntType(le=limits.DURATION_MS_MAX), int():
            return max(0, min(plain, limits.DURATION_MS_MAX))
        case _:
            pass
    return plain


def _for_people(of: inspect.Type, request: bool) -> bool:
    """Return True for a `Text`, and for an `OptionalName` that the server uses as a label."""
    if not isinstance(of, inspect.StrType) or of.pattern is None or of.min_length:
        return False
    return not request or of.max_length == limits.TEXT_CHARS_MAX


def _check_length(field: str, length: int, most: int | None, unit: str) -> None:
    if most is not None and length > most:
        raise TooLargeError(f"{length} {unit} exceed the limit of {most} for `{field}`")
