"""The result of checking a history."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from tests.sim.check.entries import Entry

LINES_SHOWN_MAX = 8


@dataclass(frozen=True)
class Violation:
    """A rule that a history breaks, and the lines that show it."""

    rule: str
    what: str
    entries: tuple[Entry, ...]

    def __str__(self) -> str:
        rows = [f"    {e.where} {e.line()}".rstrip() for e in self.entries[:LINES_SHOWN_MAX]]
        more = len(self.entries) - len(rows)
        if more > 0:
            rows.append(f"    and {more} more")
        return "\n".join([f"{self.rule}: {self.what}", *rows])


@dataclass
class Verdict:
    ops: int = 0
    keys: int = 0
    undecided: list[str] = field(default_factory=list)
    """The keys whose search ran out of time or memory."""
    undecided_ops: int = 0
    violations: list[Violation] = field(default_factory=list)

    @property
    def good(self) -> bool:
        return not self.violations and not self.undecided

    def broken(self, rule: str, what: str, entries: Iterable[Entry]) -> None:
        self.violations.append(Violation(rule, what, tuple(entries)))

    def summary(self) -> str:
        return (
            f"{self.ops} operations checked, {self.keys} keys, "
            f"{len(self.undecided)} keys undecided "
            f"({self.undecided_ops} operations), {len(self.violations)} violations"
        )
