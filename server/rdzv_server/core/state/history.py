"""The history of each run id. It outlives the run, and no decision depends on it."""

from collections.abc import Container, Iterator

from msgspec import Struct, field

from rdzv_proto.messages import HistoryEntry
from rdzv_server.core.state.records import Key

ENTRIES_PER_RUN_MAX = 1_000
"""This covers a week of an elastic run that pauses every ten minutes."""

HISTORIES_MAX = 2_000
"""Twice the runs that a server holds at a time, so there is always a forgotten one to evict."""

ENTRIES_MAX = 20_000
"""About 6 MB for all runs. A server reads them at each start, and a new leader before it serves."""


class RunHistory(Struct):
    """The entries of one run id."""

    entries: dict[int, HistoryEntry] = field(default_factory=dict)
    """By number, oldest first."""
    current: int = 0
    """The number of the latest start, restart or end. That entry is never evicted."""

    @property
    def newest(self) -> HistoryEntry:
        return next(reversed(self.entries.values()))


class Histories:
    """The histories of all runs, within their limits."""

    def __init__(self) -> None:
        self.of_run: dict[str, RunHistory] = {}
        """The history that was written last comes last."""
        self.size = 0

    def current(self, run_id: str) -> HistoryEntry | None:
        history = self.of_run.get(run_id)
        return None if history is None else history.entries.get(history.current)

    def newest_first(self, run_id: str) -> Iterator[HistoryEntry]:
        history = self.of_run.get(run_id)
        return iter(()) if history is None else reversed(history.entries.values())

    def find(self, run_id: str, number: int) -> HistoryEntry | None:
        history = self.of_run.get(run_id)
        return None if history is None else history.entries.get(number)

    def next_number(self, run_id: str) -> int:
        return self.of_run[run_id].newest.number + 1 if run_id in self.of_run else 1

    def put(self, run_id: str, entry: HistoryEntry) -> None:
        """Add an entry, or replace the one with its number."""
        history = self.of_run[run_id] = self.of_run.pop(run_id, RunHistory())
        self.size += entry.number not in history.entries
        history.entries[entry.number] = entry
        if entry.event != "action":
            history.current = entry.number

    def surplus(self, in_use: Container[str]) -> str | None:
        """If there are too many histories, return the oldest run id that is not in use."""
        if len(self.of_run) <= HISTORIES_MAX:
            return None
        return next((run_id for run_id in self.of_run if run_id not in in_use), None)

    def trim(self, run_id: str) -> list[Key]:
        """Make up for this run's new entry if a limit requires it. Returns the evicted key.

        A run pays with its own oldest entry, so it cannot push out those of others. Only while it
        has less than an even share of a full table does the longest history pay.
        """
        own = len(self.of_run[run_id].entries)
        if own <= ENTRIES_PER_RUN_MAX and self.size <= ENTRIES_MAX:
            return []
        if own <= ENTRIES_MAX // HISTORIES_MAX:
            run_id = max(self.of_run, key=lambda other: len(self.of_run[other].entries))
        history = self.of_run[run_id]
        number = next(number for number in history.entries if number != history.current)
        del history.entries[number]
        self.size -= 1
        return [("history", run_id, number)]

    def drop(self, run_id: str) -> list[Key]:
        """Remove a whole history, and return the keys of its records."""
        entries = self.of_run.pop(run_id, RunHistory()).entries
        self.size -= len(entries)
        return [("history", run_id, number) for number in entries]

    def record_keys(self) -> Iterator[Key]:
        for run_id, history in self.of_run.items():
            yield from (("history", run_id, number) for number in history.entries)
