"""Names those who pay for the server's time.

A run's id is such a name. All others contain a tab, which a run id cannot.
"""

from typing import Literal


def outside_runs(name: str) -> str:
    """Name a payer that belongs to no run."""
    return f"\t{name}"


def beside(payer: str, work: Literal["tools", "stores", "presence"]) -> str:
    """Name a payer for work that must neither delay another's requests nor wait behind them."""
    return f"{work}\t{payer}"


def describe(payer: str) -> str:
    """Return the name for a log line. All work of one run gets the same."""
    *parts, last = payer.split("\t")
    return " ".join([*filter(None, parts), last]) if "" in parts else f"run {last}"
