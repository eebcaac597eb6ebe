"""An invented next release, with protocol version 2 and a new schema, for upgrade tests.

Version 2 differs in every way that is allowed. `ping`, `pong` and the push `nudge` are new.
`barrier` has an optional `within_ms` in place of the required `timeout_ms`. `released` has lost
`against`, and `kv_set` has a new field.

The new schema marks session records, so that the status shows which ones were migrated.
"""

from functools import partial
from typing import Any, ClassVar, cast

import pytest
from msgspec import field
from msgspec.structs import replace

from rdzv_proto import codec
from rdzv_proto import messages as msg
from rdzv_proto.codec import Codec, SupportedVersions
from rdzv_proto.versions import V1, Form, Version
from rdzv_server import startup
from rdzv_server.core import requests
from rdzv_server.core.events import Broadcast
from rdzv_server.core.state.records import StoredSession, key_of, pack, unpack
from rdzv_server.core.state.sessions import Role, Session
from rdzv_server.core.state.tables import Tables
from rdzv_server.storage.base import Changes
from rdzv_server.storage.sqlite.schema import CURRENT, Schema
from rdzv_server.storage.sqlite.store import SqliteStore

WITHIN_MS = 60_000


class Ping(msg.Message, frozen=True, kw_only=True, omit_defaults=True):
    """The server answers this and nudges every member of the run."""

    op = "ping"
    answer: ClassVar[str] = "pong"
    recorded: ClassVar[bool] = False
    carries_values: ClassVar[bool] = False
    text: msg.Text = ""


class Pong(msg.Message, frozen=True, kw_only=True, omit_defaults=True):
    """The reply to a ping."""

    op = "pong"
    text: msg.Text = ""


class Nudge(msg.Message, frozen=True, kw_only=True, omit_defaults=True):
    """A member has sent a ping."""

    op = "nudge"
    by: msg.Text


class Barrier2(msg.Message, frozen=True, kw_only=True, omit_defaults=True):
    """`barrier` in version 2."""

    op = "barrier"
    fence: msg.Fence | None = None
    name: msg.Name
    of: str = "nodes"
    members: msg.Ranks = field(default_factory=list)
    count: msg.RankCount = 0
    round: msg.Count | None = None
    payload: msg.Value | None = None
    vote: bool | None = None
    within_ms: msg.Ms = WITHIN_MS


class Released2(msg.Message, frozen=True, kw_only=True, omit_defaults=True):
    """`released` in version 2."""

    op = "released"
    round: msg.Count
    members: list[msg.Count] = field(default_factory=list)
    payloads: list[bytes | None] = field(default_factory=list)
    committed: bool | None = None


class KvSet2(msg.Message, frozen=True, kw_only=True, omit_defaults=True):
    """`kv_set` in version 2."""

    op = "kv_set"
    fence: msg.Fence | None = None
    key: msg.Key
    value: msg.Value
    note: msg.Text = ""


def _fields(message: msg.Message, *without: str) -> dict[str, Any]:
    return {n: getattr(message, n) for n in message.__struct_fields__ if n not in without}


FORMS = {
    msg.Barrier: Form(
        Barrier2,
        up=lambda m: msg.Barrier(**_fields(m, "within_ms"), timeout_ms=m.within_ms),
        down=lambda m: Barrier2(**_fields(m, "timeout_ms"), within_ms=m.timeout_ms),
    ),
    msg.Released: Form(
        Released2,
        up=lambda m: msg.Released(**_fields(m)),
        down=lambda m: Released2(**_fields(m, "against")),
    ),
    msg.KvSet: Form(
        KvSet2, up=lambda m: msg.KvSet(**_fields(m, "note")), down=lambda m: KvSet2(**_fields(m))
    ),
}

V2 = Version(
    2,
    {**msg.REQUESTS, Ping.op: Ping},
    {**msg.REPLIES, Pong.op: Pong},
    {**msg.PUSHES, Nudge.op: Nudge},
    cast("dict[type[msg.Message], Form]", FORMS),
)

CODEC_2 = Codec(V2)
ONLY_1 = SupportedVersions((codec.CURRENT,))
ONLY_2 = SupportedVersions((CODEC_2,))
BOTH = SupportedVersions((codec.CURRENT, CODEC_2))
LATER = SupportedVersions((CODEC_2, Codec(Version(3, V2.requests, V2.replies, V2.pushes))))

assert V1.number == 1


def _ping(tables: Tables, session: Session, _: int, message: Any) -> msg.AnyReply:
    """Handle a ping in the core."""
    of_run = [s.connection for s in tables.sessions.values() if s.run_id == session.run_id]
    conns = tuple(connection.id for connection in of_run if connection is not None)
    tables.effects.append(Broadcast(conns, cast("msg.AnyPush", Nudge(by=session.node_id))))
    return cast("msg.AnyReply", Pong(text=message.text))


def install(patch: pytest.MonkeyPatch, spoken: SupportedVersions = BOTH) -> None:
    """Make this process support version 2 as well, as a client and as a server."""
    patch.setattr(codec, "SUPPORTED", spoken)
    ping = cast("type[msg.AnyRequest]", Ping)
    nodes = {**requests.HANDLERS[Role.NODE], ping: _ping}
    patch.setattr(requests, "HANDLERS", {**requests.HANDLERS, Role.NODE: nodes})


# --- stored records -------------------------------------------------------------------------------

MIGRATED = " (brought forward)"


def _mark(records: dict[bytes, bytes]) -> Changes:
    sessions = {
        key: unpack(value, StoredSession)
        for key, value in records.items()
        if key_of(key)[0] == "session"
    }
    return {
        key: pack(replace(session, client=session.client + MIGRATED))
        for key, session in sessions.items()
    }


NEXT_SCHEMA = Schema(CURRENT.version + 1, {**CURRENT.migrations, CURRENT.version: _mark})


def install_schema(patch: pytest.MonkeyPatch) -> None:
    """Make this process store records in the next schema."""
    patch.setattr(startup, "SqliteStore", partial(SqliteStore, layout=NEXT_SCHEMA))
