"""Records the requests and replies of simulated clients for `tests.sim.check`.

Times are virtual seconds. Epochs are renumbered from 1, because they come from a wall clock that
may be set back. Operations on a run's keys carry the number of the keys' life (see `lives`) instead
of an epoch.
"""

import hashlib
import math
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode, info
from tests.sim.check.entries import ON_KEYS, Entry
from tests.sim.lives import Lives

Fields = dict[str, Any]

NAMES: dict[type[msg.AnyRequest], str] = {
    msg.KvSet: "put", msg.KvMultiSet: "put", msg.KvGet: "get", msg.KvMultiGet: "get",
    msg.KvAdd: "add", msg.KvAppend: "append", msg.KvCas: "cas", msg.KvDelete: "delete",
    msg.Join: "join", msg.Barrier: "barrier", msg.NcclGet: "id", msg.NcclPut: "id",
}  # fmt: skip
"""The requests that are recorded, with their names in a history."""

ROUND = re.compile(r", round (\d+)")
"""Finds the round in the error message of a failed barrier."""


class Recorder:
    """Collects the operations of one history.

    `epochs` is the server's growing list of the epochs in which it started without state.
    `first_epoch` maps the epoch of any fence to one of these.
    """

    def __init__(
        self, epochs: Sequence[int], lives: Lives, first_epoch: Callable[[int], int] = int
    ) -> None:
        self._first_epoch = first_epoch
        self._entries: list[Entry] = []
        self._epochs, self._lives = epochs, lives

    def history(self) -> list[Entry]:
        """Return all operations in the order of their starts.

        A write to a run's keys with an unknown outcome may take effect in any later life of the
        keys, so it is copied into each.
        """
        late = [
            replace(one, epoch=number)
            for one in self._entries
            if one.generation is None and not one.known and one.op in ON_KEYS - {"get"}
            for number in self._lives.after(one.run, one.epoch or 0)
        ]
        return (
            sorted([*self._entries, *late], key=lambda one: one.start_s) if late else self._entries
        )

    def asked(
        self, client: str, run: str, message: msg.AnyRequest, now: float, mine: msg.Joined | None
    ) -> list[Entry]:
        """Record the start of a request as one operation for each key, and return these."""
        name = NAMES.get(type(message))
        if name is None:
            return []
        fence: msg.Fence | None = getattr(message, "fence", None)
        if fence is None and name != "join" and name not in ON_KEYS:
            return []
        begun = [
            Entry(client, run, name, key, args, now, math.inf, None, {})
            for key, args in _asked(message)
        ]
        if name in ON_KEYS and fence is None:
            number, over = self._lives.of(run)
            if over and name == "get":
                return []  # It would read leftovers that belong to no life.
            for one in begun:
                one.epoch = number
        elif fence is not None:
            place = None if mine is None or mine.fence != fence else mine
            for one in begun:
                self._put(one, fence, place)
        self._entries += begun
        return begun

    def attaches(self, client: str, run: str, agent: str, mine: msg.Joined, now: float) -> Entry:
        begun = Entry(client, run, "attach", "", {"agent": agent}, now, math.inf, None, {})
        self._put(begun, mine.fence, mine)
        self._entries.append(begun)
        return begun

    def attached(self, begun: Entry, now: float) -> None:
        begun.end_s, begun.ok = now, True

    def answered(self, begun: list[Entry], reply: msg.AnyReply, now: float) -> None:
        if isinstance(reply, msg.Error) and not info(reply.code).definite:
            return
        if begun and not self._in_its_life(begun[0], refused=isinstance(reply, msg.Error)):
            return
        for index, one in enumerate(begun):
            one.end_s = now
            if not isinstance(reply, msg.Error):
                one.ok, one.result = True, _result(one.op, index, len(begun), reply)
            elif reply.code == ErrorCode.WAIT_TIMEOUT and one.op == "get" and len(begun) == 1:
                one.ok, one.result = True, {"value": None}  # The key did not exist.
            else:
                one.ok, one.result = False, {"error": ErrorCode(reply.code).name}
                if one.op == "barrier" and (found := ROUND.search(reply.message)) is not None:
                    one.round = int(found[1])
            if isinstance(reply, msg.Joined):
                self._put(one, reply.fence, reply)
            elif isinstance(reply, msg.Released):
                one.round = reply.round

    def _in_its_life(self, one: Entry, *, refused: bool) -> bool:
        """True if the operation can only have taken effect in the life in which it began."""
        if one.generation is not None or one.op not in ON_KEYS or (refused and one.op != "get"):
            return True
        number, over = self._lives.of(one.run)
        return number == one.epoch and not (over and one.op == "get")

    def _put(self, one: Entry, fence: msg.Fence, place: msg.Joined | None) -> None:
        one.epoch, one.generation = (
            self._epochs.index(self._first_epoch(fence.epoch)) + 1,
            fence.generation,
        )
        if place is not None:
            one.rank, one.world = place.group_rank, place.world_size


def _asked(message: msg.AnyRequest) -> list[tuple[str, Fields]]:
    """Return the key and arguments of each operation of a request."""
    match message:
        case msg.KvSet() | msg.KvAppend():
            return [(message.key, {"value": _text(message.value)})]
        case msg.KvMultiSet():
            values = map(_text, message.values)
            return [(k, {"value": v}) for k, v in zip(message.keys, values, strict=True)]
        case msg.KvAdd():
            return [(message.key, {"delta": message.delta})]
        case msg.KvCas():
            args: Fields = {"value": _text(message.value)}
            if message.revision is not None:
                args["revision"] = message.revision
            else:
                args["expected"] = _text(message.expected)
            return [(message.key, args)]
        case msg.KvGet():
            return [(message.key, {})]
        case msg.KvMultiGet() | msg.KvDelete():
            return [(key, {}) for key in message.keys]
        case msg.Barrier():
            args = {"payload": _text(message.payload)}
            if message.members:
                args["members"] = list(message.members)
            return [(message.name, args)]
        case msg.NcclGet():
            return [(message.group, {})]
        case msg.NcclPut():
            return [(message.group, {"minted": _fingerprint(message.id)})]
        case _:
            return [("", {})]


def _result(op: str, index: int, count: int, reply: msg.AnyReply) -> Fields:
    """Return the result of operation `index` in a request of `count` operations."""
    match reply:
        case msg.Done() if op == "put" and count == 1:
            return {"revision": reply.revision}
        case msg.KvNumber() if op == "delete":
            return {"deleted": reply.value, "revision": reply.revision} if count == 1 else {}
        case msg.KvNumber():
            name = "length" if op == "append" else "value"
            return {name: reply.value, "revision": reply.revision}
        case msg.KvValue():
            return {"value": _text(reply.value), "revision": reply.revision}
        case msg.KvValues():
            return {"value": _text(reply.values[index])}
        case msg.KvSwapped():
            value = _text(reply.value)
            return {"swapped": reply.swapped, "value": value, "revision": reply.revision}
        case msg.Released():
            return {"payloads": [_text(payload) for payload in reply.payloads]}
        case msg.Joined():
            return {"digest": reply.digest.hex()}
        case msg.NcclIds() if reply.ids:
            return {"attempt": reply.attempt, "id": _fingerprint(b"".join(reply.ids))}
        case _:
            return {}


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode("latin-1")


def _fingerprint(raw: bytes) -> str:
    return hashlib.sha256(raw).hexdigest()[:16]
