"""Compares rdzv with its peers, and writes speed.md, its plots and their JSON.

`make bench-all` installs the peers and runs this. Use an idle machine. The questions that you name
replace their saved results, and the others keep theirs. Each is saved as soon as it is complete.
The exit code is 1 if a question could not be completed.
"""

import argparse
import compileall
import importlib.util
import sys
import time
import traceback
from pathlib import Path

from tests.bench import figures
from tests.bench.comparison import page, results
from tests.bench.comparison.questions import QUESTIONS
from tests.bench.peers.stage import Stage
from tests.kit.processes import ROOT

ROUNDS = 5
QUIET_S = 0.5
"""How long to watch for other load. The kernel counts in hundredths of a second."""


def _busy_share() -> float:
    def ticks() -> list[int]:
        return [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]

    before = ticks()
    time.sleep(QUIET_S)
    spent = [after - earlier for after, earlier in zip(ticks(), before, strict=True)]
    return round(1 - sum(spent[3:5]) / max(1, sum(spent)), 2)  # These two are idle and iowait.


def ask(name: str, rounds: int) -> results.Answer:
    answer, began = results.Answer(results.this_machine(), rounds), time.monotonic()
    with Stage() as stage:
        for number in range(rounds):
            print(f"{name}: round {number + 1} of {rounds}", flush=True)
            stage.round = number
            answer.busy_before.append(_busy_share())
            figures.collect(answer.figures, QUESTIONS[name](stage))
    answer.notes, answer.took_s = stage.notes, round(time.monotonic() - began)
    return answer


def publish(folder: Path, found: results.Results) -> None:
    results.write(folder, found)
    (folder / "speed.md").write_text(page.render(found), encoding="utf-8")
    if importlib.util.find_spec("matplotlib") is None:
        print("The plots were not redrawn: they need matplotlib, which `make bench-all` installs.")
        return
    from tests.bench.comparison import plots

    plots.draw(folder / "speed", found)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench all", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("questions", nargs="*", help=f"default: {' '.join(QUESTIONS)}")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="default: %(default)s")
    parser.add_argument("--out", type=Path, default=results.DOCS, help="default: docs")
    parser.add_argument("--redraw", action="store_true", help="use the JSON and measure nothing")
    options = parser.parse_args(arguments)
    if unknown := set(options.questions) - set(QUESTIONS):
        parser.error(f"there is no question {unknown.pop()!r}; choose from {', '.join(QUESTIONS)}")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    found, failed = results.read(options.out), []
    if options.redraw:
        publish(options.out, found)
        return 0
    for folder in ("server", "client", "proto"):
        compileall.compile_dir(ROOT / folder, quiet=1)
    for name in options.questions or QUESTIONS:
        try:
            found[name] = ask(name, options.rounds)
        except Exception, SystemExit:  # noqa: BLE001 (the other questions are still worth their time)
            traceback.print_exc()
            failed.append(name)
        else:
            publish(options.out, found)
    print(f"\n{page.targets(found)}\nThe page is {options.out / 'speed.md'}.")
    if failed:
        print(
            f"These questions failed and keep their old results: {' '.join(failed)}",
            file=sys.stderr,
        )
    return 1 if failed else 0
