"""Generates docs/protocol.md from the tables of messages, errors and limits."""

import inspect
from collections.abc import Iterable

import msgspec

from docs.generate.markdown import attribute_docs, one_line, table
from rdzv_proto import (
    PORT_DEFAULT,
    PROTOCOL_VERSION,
    auth,
    codec,
    errors,
    framing,
    limits,
    messages,
)
from rdzv_proto.messages import Message, Request

_PARTS = (
    messages.Fence, messages.Address, messages.Resume, messages.Policy, messages.Launch,
    messages.Ended, messages.View, messages.KvEntry, messages.RunStatus, messages.MemberStatus,
    messages.Allocation, messages.Diagnosis, messages.RefusedNode, messages.HistoryEntry,
    messages.BarrierStatus, messages.StoreStatus, messages.CommunicatorStatus,
    messages.ProbeStatus, messages.Ticket, messages.Interface, messages.DrainStatus,
)  # fmt: skip

_HEAD = f"""\
# The rdzv protocol, version {PROTOCOL_VERSION}

## Connection

The protocol runs over TCP, on port {PORT_DEFAULT} by default. The client sends eight bytes first: `{framing.MAGIC.decode()}`,
one byte with the oldest protocol version that it speaks, three zeros. Frames follow in both directions:

    u32 big-endian length | msgpack array [version, request_id, op, payload]

- `request_id` is from 1 to 2⁴⁰ in requests, unique within the client's session, and returned in the reply.
  Pushes have request id 0.
- `payload` is a map from field names to values. A field that has its default may be left out;
  unknown fields are ignored; an unknown `op` is answered with `error` UNSUPPORTED.
- The first request is a hello. Requests marked *once* may be sent again under the same request id,
  even on another connection of the same session: they take effect once, and the recorded reply is
  returned until a heartbeat acknowledges it.
- Durations are integer milliseconds. There are no floats, no wall-clock times, no msgpack extension
  types.
- The server closes a connection that begins with any other bytes.
"""

_SKEW = """\
- Within a version, fields and operations are only ever added: unknown fields are ignored, unknown pushes too, and
  an unknown operation is an ordinary error. The frames of a version never change.
- A server of version N serves clients of N and N − 1, and a client of N speaks with servers of N and N − 1.
  See [how to upgrade](operate/server.md#upgrade).
- All frames after the `welcome` are in its version; a request in another one is answered with `error` MALFORMED.
- `hello_*`, `authenticate`, `welcome`, `error` and `goodbye` have the same form in all versions.
- `rdzv status RUN -o wide` shows the versions of the server, and of the nodes that are behind it.
"""


def page() -> str:
    parts = [
        _HEAD,
        f"## Versions\n\n{inspect.getdoc(codec.SupportedVersions)}\n\n{_SKEW}",
        f"## Authentication\n\n{inspect.getdoc(auth)}\n",
        "## Requests\n\n" + _sections(messages.REQUESTS.values()),
        "## Replies\n\n" + _sections(messages.REPLIES.values()),
        "## Pushes\n\n" + _sections(messages.PUSHES.values()),
        "## Parts\n\n" + _sections(_PARTS),
        "## Errors\n\n" + _errors(),
        "## Limits\n\n" + _limits(),
    ]
    return "\n".join(parts)


def _sections(kinds: Iterable[type[msgspec.Struct]]) -> str:
    return "\n".join(_section(kind) for kind in kinds)


def _section(kind: type[msgspec.Struct]) -> str:
    title = kind.op if issubclass(kind, Message) else kind.__name__
    lines = [f"### {title}", "", one_line(kind.__doc__ or "")]
    if issubclass(kind, Request):
        once = ", *once*" if kind.recorded else ""
        lines += ["", f"Answered by `{kind.answer}` or `error`{once}."]
    if kind.__struct_config__.array_like:
        lines += ["", "Sent as an array of its fields in this order."]
    rows = list(_rows(kind))
    if rows:
        lines += ["", table(("field", "type", "default", "meaning"), rows).rstrip()]
    return "\n".join(lines) + "\n"


def _rows(kind: type[msgspec.Struct]) -> Iterable[tuple[str, ...]]:
    docs = attribute_docs(kind)
    info = msgspec.inspect.type_info(kind)
    assert isinstance(info, msgspec.inspect.StructType)
    for field in info.fields:
        default = "" if field.required else _default(field)
        yield f"`{field.name}`", _type(field.type), default, docs.get(field.name, "")


def _default(field: msgspec.inspect.Field) -> str:
    if field.default is not msgspec.NODEFAULT:
        value = field.default
        if isinstance(value, msgspec.Struct):
            return "empty"
        return "none" if value is None else f"`{value!r}`"
    return "empty"


def _type(of: msgspec.inspect.Type) -> str:
    """Describe a type and its bounds."""
    match of:
        case msgspec.inspect.Metadata(type=inner):
            return _type(inner)
        case msgspec.inspect.IntType(ge=low, le=high):
            bounds = "" if low is None else f" {low}…{_number(high)}"
            return f"int{bounds}"
        case msgspec.inspect.StrType(min_length=low, max_length=high):
            return "str" + ("" if high is None else f" {low or 0}…{high} characters")
        case msgspec.inspect.BytesType(min_length=low, max_length=high):
            return "bytes" + ("" if high is None else f" {low or 0}…{high}")
        case msgspec.inspect.BoolType():
            return "bool"
        case msgspec.inspect.ListType(item_type=item, min_length=low, max_length=high):
            return f"list of {_type(item)}" + ("" if high is None else f", {low or 0}…{high} items")
        case msgspec.inspect.LiteralType(values=values):
            return " or ".join(f"`{value}`" for value in values)
        case msgspec.inspect.UnionType(types=types):
            return " or ".join(_type(one) for one in types)
        case msgspec.inspect.NoneType():
            return "nil"
        case msgspec.inspect.StructType(cls=cls):
            return f"[{cls.__name__}](#{cls.__name__.lower()})"
        case _:
            raise TypeError(f"cannot describe {of!r}")


def _number(value: int | None) -> str:
    """Format a bound, using names for the large ones."""
    names = {limits.GENERATION_MAX: "2⁶³−1", limits.DURATION_MS_MAX: "ten years"}
    return "" if value is None else names.get(value, str(value))


def _errors() -> str:
    rows = (
        (
            str(row.code.value),
            f"[{row.code.name}](errors.md#{row.label.lower()})",
            row.retry.value,
            "yes" if row.definite else "no",
        )
        for row in errors.ERRORS.values()
    )
    retries = (
        (errors.Retry[name].value, text) for name, text in attribute_docs(errors.Retry).items()
    )
    codes = table(("code", "name", "retry", "certainly had no effect"), rows)
    return codes + "\n" + table(("retry", "meaning"), retries)


def _limits() -> str:
    reasons = attribute_docs(limits)
    rows = ((name, f"{getattr(limits, name):,}", reason) for name, reason in reasons.items())
    return table(("limit", "value", "reason"), rows)
