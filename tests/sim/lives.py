"""Tracks the lifetimes of a run's keys, so that the history checker can tell them apart."""

from collections.abc import Container, Mapping

from rdzv_server.core.state.runs import Generation, Run


class Lives:
    """Numbers the lives of all runs' keys from 1.

    The keys outlive generations, but not the run or a server that loses its state. A life begins
    when a run is opened, or when the first request after its end drops the old keys.
    """

    def __init__(self) -> None:
        self._last = 0
        self._over: dict[str, bool] = {}
        """For each existing run, true if its keys belong to a job that has ended."""
        self._live: dict[str, Generation | None] = {}
        self._numbers: dict[str, list[int]] = {}

    def resumed(self, runs: Mapping[str, Run]) -> None:
        """Continue from the stored state, even if the server was further along when it crashed."""
        self._over = {run.id: run.kv_over for run in runs.values() if run.id in self._numbers}
        self._live.clear()
        self.note(runs)

    def note(self, runs: Mapping[str, Run], dropped: Container[str] = ()) -> None:
        """Call this after each step. `dropped` names abandoned runs whose keys were dropped."""
        over = self._over
        for run in runs.values():
            before = over.get(run.id)
            was_live, self._live[run.id] = self._live.get(run.id), run.live
            if was_live and was_live.ended and was_live.ended.kind == "finished":
                before = True  # The next job may have waited, and begun in this very step.
            if before is None or run.id in dropped or (before and not run.kv_over):
                self._last += 1
                self._numbers.setdefault(run.id, []).append(self._last)
            over[run.id] = run.kv_over
        if len(over) > len(runs):
            for gone in over.keys() - runs.keys():
                del over[gone]

    def of(self, run: str) -> tuple[int, bool]:
        """Return the number of the latest life (0 if there is none) and whether it is over."""
        numbers = self._numbers.get(run)
        return (numbers[-1] if numbers else 0), self._over.get(run, True)

    def after(self, run: str, number: int) -> list[int]:
        return [one for one in self._numbers.get(run, ()) if one > number]
