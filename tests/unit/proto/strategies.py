"""Hypothesis strategies and plain data for every message, derived from the table of messages."""

from typing import Any

import msgspec
from hypothesis import settings
from hypothesis import strategies as st
from msgspec import inspect

from rdzv_proto import codec, limits
from rdzv_proto import messages as msg

ALL: dict[str, type[msg.Message]] = {**msg.REQUESTS, **msg.REPLIES, **msg.PUSHES}

INT64 = (-(1 << 63), (1 << 63) - 1)
"""The limit for fields that declare none."""

often = settings(max_examples=200)

_PRINTABLE = st.characters(exclude_categories=("Cs", "Cc"), exclude_characters="\u2028\u2029")
_ANY = st.characters(exclude_categories=["Cs"])


def structs[S: msgspec.Struct](kind: type[S]) -> st.SearchStrategy[S]:
    """Values of a message or part; fields that have a default are sometimes left out."""
    info = inspect.type_info(kind)
    assert isinstance(info, inspect.StructType)
    return st.fixed_dictionaries(
        {f.name: _of_type(f.type) for f in info.fields if f.required},
        optional={f.name: _of_type(f.type) for f in info.fields if not f.required},
    ).map(lambda fields: kind(**fields))


def request_ids(kind: type[msg.Message]) -> st.SearchStrategy[int]:
    """Ids that a message of this kind may carry."""
    if kind.op in msg.PUSHES:
        return st.just(0)
    return st.integers(1, limits.REQUEST_ID_MAX)


def decode(
    kind: type[msg.Message], body: bytes
) -> tuple[int, msg.AnyRequest | msg.AnyReply | msg.AnyPush]:
    """Decode a body on the side that gets messages of this kind."""
    if kind.op in msg.REQUESTS:
        return codec.decode_request(body)
    return codec.decode_answer(body)


def plain(value: object) -> Any:
    """Convert to plain data with all fields. This avoids msgspec, since it serves as the oracle."""
    if isinstance(value, msgspec.Struct):
        fields = {name: plain(getattr(value, name)) for name in value.__struct_fields__}
        return list(fields.values()) if value.__struct_config__.array_like else fields
    if isinstance(value, list):
        return [plain(item) for item in value]
    return value


def agrees(value: object, sent: object) -> bool:
    """True if `sent`, decoded by msgpack, is this value; a map may lack fields with their default."""
    if isinstance(value, msgspec.Struct) and not value.__struct_config__.array_like:
        assert isinstance(sent, dict)
        names = value.__struct_fields__
        defaults = {
            name: default
            for name, default in zip(names[::-1], value.__struct_defaults__[::-1], strict=False)
            if default is not msgspec.NODEFAULT
        }
        return set(sent) <= set(names) and all(
            agrees(getattr(value, name), sent[name])
            if name in sent
            else name in defaults and _is_default(getattr(value, name), defaults[name])
            for name in names
        )
    if isinstance(value, msgspec.Struct):
        assert isinstance(sent, list)
        return all(
            map(agrees, [getattr(value, n) for n in value.__struct_fields__], sent, strict=False)
        )
    if isinstance(value, list):
        assert isinstance(sent, list)
        return len(value) == len(sent) and all(map(agrees, value, sent, strict=False))
    return type(value) is type(sent) and value == sent


def _is_default(value: object, default: object) -> bool:
    return value == (default.factory() if hasattr(default, "factory") else default)


def _of_type(of: inspect.Type) -> st.SearchStrategy[Any]:
    match of:
        case inspect.Metadata(type=inner):
            return _of_type(inner)
        case inspect.IntType(ge=low, le=high):
            return st.integers(INT64[0] if low is None else low, INT64[1] if high is None else high)
        case inspect.StrType(min_length=low, max_length=high, pattern=pattern):
            alphabet = _ANY if pattern is None else _PRINTABLE
            return st.text(alphabet, min_size=low or 0, max_size=min(high or 40, 40))
        case inspect.BytesType(min_length=low, max_length=high):
            return st.binary(min_size=low or 0, max_size=min(high or 64, 64))
        case inspect.BoolType():
            return st.booleans()
        case inspect.NoneType():
            return st.none()
        case inspect.ListType(item_type=item, min_length=low):
            return st.lists(_of_type(item), min_size=low or 0, max_size=3)
        case inspect.LiteralType(values=values):
            return st.sampled_from(values)
        case inspect.UnionType(types=types):
            return st.one_of([_of_type(one) for one in types])
        case inspect.StructType(cls=cls):
            return structs(cls)
        case _:
            raise TypeError(f"no strategy for {of!r}")
