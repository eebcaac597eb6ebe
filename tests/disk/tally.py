"""Judges and counts the outcome of each point of a campaign."""

from dataclasses import dataclass, field
from pathlib import Path

from rdzv_server.storage.base import StorageError
from rdzv_server.storage.sqlite.store import SqliteStore
from tests.disk import script

NAME = "rdzv.db"
FILES = (NAME, f"{NAME}-wal", f"{NAME}-acked")


@dataclass
class Tally:
    """The outcomes of one campaign.

    The store started with all acknowledged commits (`whole`), refused and named the bad file
    (`refused`), or silently started with fewer (`lost`). Everything else is `wrong`.
    """

    name: str
    tried: int = 0
    whole: int = 0
    refused: int = 0
    lost: int = 0
    wrong: int = 0
    examples: list[str] = field(default_factory=list)

    @property
    def bad(self) -> int:
        return self.lost + self.wrong

    def add(self, other: Tally) -> None:
        for name in ("tried", "whole", "refused", "lost", "wrong"):
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.examples += other.examples

    def note(self, what: str, text: str) -> None:
        self.examples.append(f"{what}: {text}")

    def fail(self, what: str, text: str) -> None:
        self.wrong += 1
        self.note(what, text)

    def line(self, seconds: float) -> str:
        return (
            f"{self.name:<44} {self.tried:>7} points  {self.whole:>7} whole  {self.refused:>7} refused  "
            f"{self.lost} lost  {self.wrong} wrong  {seconds:6.1f} s"
        )


def judge(
    tally: Tally,
    what: str,
    directory: Path,
    acked: int,
    last: int,
    *,
    may_refuse: bool,
    go_on: bool = False,
) -> None:
    """Load the directory, and expect a state between the commits `acked` and `last`.

    A refusal is acceptable only with `may_refuse`. With `go_on`, also commit and load again.
    """
    tally.tried += 1
    store: SqliteStore | None = None
    try:
        store = SqliteStore(directory / NAME)
        records = store.load()
        number = script.number_of(records)
        if number is not None and go_on:
            store.commit(script.changes(number + 1))
            store.close()
            store = SqliteStore(directory / NAME)
            again = script.number_of(store.load())
            if again != number + 1:
                tally.fail(what, f"started at {number}, committed, and was at {again}")
                return
    except StorageError as error:
        good = may_refuse and NAME in str(error) and "\n" not in str(error)
        tally.refused += good
        tally.wrong += not good
        if not good:
            tally.note(what, f"refused: {error}")
        return
    except Exception as error:  # noqa: BLE001 - whatever it is, it is counted and shown
        tally.fail(what, f"{type(error).__name__}: {error}")
        return
    finally:
        if store is not None:
            store.close()
    if number is None or number > last:
        tally.fail(what, f"a state that never was ({number}, {len(records)} records)")
    elif number < acked:
        tally.lost += 1
        tally.note(what, f"{acked - number} commits lost, at {number}")
    else:
        tally.whole += 1
