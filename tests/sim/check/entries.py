"""The format of a history: one line of JSON for each operation of a client process.

    {"client": str, "run": str, "op": str, "key": str|null, "args": {…}, "start_s": float,
     "end_s": float|null, "ok": bool|null, "result": {…}|null, "epoch": int|null,
     "generation": int|null, "rank": int|null, "world": int|null, "round": int|null}

`client` names one process, and all times come from one clock. If `end_s` is null, the outcome is
unknown: the operation may take effect at any later time, or never. If `ok` is false, it certainly
had no effect, or its barrier round failed; `result.error` names the error. A key operation without
a generation uses the run's keys. The epoch changes when the server loses its state.

| op      | key   | args                                   | result                            |
|---------|-------|----------------------------------------|-----------------------------------|
| put     | key   | value                                  | revision                          |
| get     | key   |                                        | value (null if missing), revision |
| add     | key   | delta                                  | value (the sum), revision         |
| append  | key   | value                                  | length, revision                  |
| cas     | key   | value, and expected or revision        | swapped, value, revision          |
| delete  | key   |                                        | deleted (0 or 1), revision        |
| join    |       |                                        | digest                            |
| attach  |       | agent (the client that started it)     |                                   |
| barrier | name  | payload, optionally members and round  | payloads or error                 |
| id      | group | minted (a fingerprint, on the minter)  | id (a fingerprint), attempt       |

Fields that a result omits are not checked.
"""

import json
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

Scope = tuple[str, int, int]
"""Run, epoch and generation. A missing number is -1."""

ON_KEYS = frozenset({"put", "get", "add", "append", "cas", "delete"})
OPS = ON_KEYS | {"join", "attach", "barrier", "id"}

_MAIN = {"put": "value", "add": "delta", "append": "value", "cas": "value"}
"""The field that a bare value in `args` stands for."""


class FormatError(ValueError):
    """A line is not a valid operation."""


@dataclass(slots=True)
class Entry:
    """One operation. `end_s` is infinite while its outcome is not known."""

    client: str
    run: str
    op: str
    key: str
    args: dict[str, Any]
    start_s: float
    end_s: float
    ok: bool | None
    result: dict[str, Any]
    epoch: int | None = None
    generation: int | None = None
    rank: int | None = None
    world: int | None = None
    round: int | None = None
    where: str = ""
    """File and line."""
    text: str = field(default="", repr=False)
    """The line itself."""

    @property
    def known(self) -> bool:
        """True if the outcome is known."""
        return self.end_s < math.inf

    @property
    def scope(self) -> Scope:
        return self.run, _number(self.epoch), _number(self.generation)

    @property
    def fence(self) -> tuple[int, int] | None:
        if self.epoch is None or self.generation is None:
            return None
        return self.epoch, self.generation

    def line(self) -> str:
        return self.text or json.dumps(self.row(), separators=(",", ":"))

    def row(self) -> dict[str, Any]:
        return {
            "client": self.client, "run": self.run, "op": self.op, "key": self.key or None,
            "args": self.args, "start_s": self.start_s, "end_s": self.end_s if self.known else None,
            "ok": self.ok, "result": self.result or None, "epoch": self.epoch,
            "generation": self.generation, "rank": self.rank, "world": self.world,
            "round": self.round,
        }  # fmt: skip


def entry(row: dict[str, Any], where: str = "", text: str = "") -> Entry:
    """Build an entry from the fields of a line, or raise `FormatError`."""
    try:
        op = row["op"]
        if op not in OPS:
            raise FormatError(f"{where}: {op!r} is not an operation")
        end_s = row["end_s"]
        args, result = row.get("args"), row.get("result")
        return Entry(
            client=row["client"], run=row["run"], op=op, key=row.get("key") or "",
            args=_fields(args, _MAIN.get(op, "value")), start_s=float(row["start_s"]),
            end_s=math.inf if end_s is None else float(end_s), ok=row.get("ok"),
            result=_fields(result, "value"), epoch=row.get("epoch"),
            generation=row.get("generation"), rank=row.get("rank"), world=row.get("world"),
            round=row.get("round"), where=where, text=text,
        )  # fmt: skip
    except (KeyError, TypeError, ValueError) as error:
        if isinstance(error, FormatError):
            raise
        raise FormatError(f"{where}: {type(error).__name__} {error}") from None


def read(path: str) -> Iterator[Entry]:
    """Yield the operations of a file, or raise `FormatError`."""
    with open(path, encoding="utf-8") as file:
        for number, line in enumerate(file, 1):
            where, text = f"{path}:{number}", line.rstrip("\n")
            if not text:
                continue
            try:
                row = json.loads(text)
            except ValueError as error:
                raise FormatError(f"{where}: invalid JSON: {error}") from None
            yield entry(row, where, text)


def write(path: str, entries: Iterable[Entry]) -> None:
    with open(path, "w", encoding="utf-8") as file:
        file.writelines(json.dumps(each.row(), separators=(",", ":")) + "\n" for each in entries)


def with_highest_before(
    ops: list[Entry], others: list[Entry], key: Callable[[Entry], Any]
) -> Iterator[tuple[Entry, Entry]]:
    """Pair each operation with the highest of the `others` that ended before it began, if any."""
    pending = sorted(others, key=lambda op: op.end_s, reverse=True)
    highest = None
    for op in sorted(ops, key=lambda op: op.start_s):
        while pending and pending[-1].end_s < op.start_s:
            ended = pending.pop()
            highest = max(highest or ended, ended, key=key)
        if highest is not None:
            yield op, highest


def _fields(given: Any, main: str) -> dict[str, Any]:
    if given is None:
        return {}
    return given if isinstance(given, dict) else {main: given}


def _number(value: int | None) -> int:
    return -1 if value is None else value
