"""Records the operations of a client so that the record survives SIGKILL at any moment.

The beginning and the end of an operation are separate lines, each written with one system call. An
operation without an end has an unknown outcome.
"""

import json
import os
import time
import weakref
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from tests.sim.check.entries import ON_KEYS

Row = dict[str, Any]


class Recorder:
    """Appends the operations of one process to a file."""

    def __init__(self, path: Path, client: str, run: str, job: int = 0) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        weakref.finalize(self, os.close, self._file).atexit = False
        self._client, self._run, self._job, self._count = client, run, job, 0

    def begin(self, op: str, key: str | None, args: Row, **place: Any) -> int:
        """Record an operation before it is sent, and return its number."""
        self._count += 1
        row = {
            "client": self._client, "run": self._run, "op": op, "key": key, "args": args,
            "start_s": time.monotonic(), "job": self._job, **place,
        }  # fmt: skip
        self._write("begin", row)
        return self._count

    def note(self, number: int, args: Row) -> None:
        """Add arguments that became known during an operation."""
        self._write("note", args, number)

    def end(self, number: int, ok: bool, result: Row | None = None, **more: Any) -> None:
        row = {"ok": ok, "end_s": time.monotonic(), "result": result or {}, **more}
        self._write("end", row, number)

    def owner(self, job: int, epoch: int) -> None:
        """Record that the run's keys began with this job."""
        self.end(self.begin("owner", None, {}), True, {"job": job}, epoch=epoch)

    def _write(self, what: str, row: Row, number: int | None = None) -> None:
        line = json.dumps([self._count if number is None else number, what, row])
        os.write(self._file, line.encode() + b"\n")


def merged(paths: Iterable[Path]) -> Iterator[Row]:
    """Merge the files of many processes into one history."""
    rows = [row for path in paths for row in _operations(path)]
    owners: dict[tuple[str, int], set[int]] = {}
    for row in rows:
        if row["op"] == "owner" and row["ok"]:
            owners.setdefault((row["run"], row["epoch"]), set()).add(row["result"]["job"])
    for row in _with_later_servers([row for row in rows if row["op"] != "owner"]):
        if row["op"] in ON_KEYS and row["generation"] is None:
            yield _with_owner(row, sorted(owners.get((row["run"], row["epoch"]), ())))
        else:
            yield row


def _with_owner(row: Row, owners: list[int]) -> Row:
    """Give new names to the keys of a job that inherited none, so that they must all start empty.

    A job inherits all keys if a restart of the server hid the gap between it and the last one.
    """
    later = [job for job in owners[1:] if job <= row["job"]]
    return {**row, "key": f"{row['key']} of job {later[-1]}"} if later else row


def _with_later_servers(rows: list[Row]) -> Iterator[Row]:
    epochs: dict[str, set[int]] = {}
    for row in rows:
        if row["end_s"] is not None and row["epoch"] is not None:
            epochs.setdefault(row["run"], set()).add(row["epoch"])
    for row in rows:
        connected = row.pop("connected", True)
        yield row
        if row["end_s"] is None and not connected and row["generation"] is None:
            # The client had no connection, so the request may have gone to a later server.
            later = (e for e in epochs.get(row["run"], ()) if e > (row["epoch"] or 0))
            for epoch in later if row["op"] in ON_KEYS else ():
                yield {**row, "epoch": epoch}


def _operations(path: Path) -> list[Row]:
    found: dict[int, Row] = {}
    for line in path.read_bytes().split(b"\n")[:-1]:  # A last line without a newline is incomplete.
        number, what, fields = json.loads(line)
        if what == "begin":
            empty = dict.fromkeys(("ok", "end_s", "result", "epoch", "generation", "rank", "world",
                                   "round"))  # fmt: skip
            found[number] = {**empty, **fields}
        elif what == "note":
            found[number]["args"].update(fields)
        else:
            found[number].update(fields)
    return list(found.values())
