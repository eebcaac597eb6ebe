"""Play simulated histories: many with `--seeds A-B`, or one with `--seed N --trace`."""

import argparse
import os
import sys
import time
from collections import Counter

from tests.sim.campaign import cases, play_all
from tests.sim.check.entries import write
from tests.sim.world import Mode, World


def main() -> int:
    options = _options()
    modes = list(Mode) if options.all else [Mode(options.mode)]
    if options.seed is not None:
        _play_one(World(options.seed, modes[0]), options.trace, options.history)
        return 0
    began = time.monotonic()
    totals: Counter[str] = Counter()
    took_s: list[float] = []
    first, last = options.seeds
    for one in play_all(cases(first, last, modes), options.jobs):
        totals.update(one.counts)
        took_s += one.took_s
        if options.hashes:
            print(f"{one.case.mode.value} {one.case.seed} {one.hash}")
        if one.violation:
            print(f"{one.case.command}: {one.violation}", file=sys.stderr)
    counts = ", ".join(f"{count} {name}" for name, count in totals.items())
    print(f"{counts} in {time.monotonic() - began:.1f} s")
    if took_s:
        took_s.sort()
        p50, p99 = (took_s[int(len(took_s) * part)] for part in (0.5, 0.99))
        print(f"recovery took {p50:.1f} s (p50), {p99:.1f} s (p99), {took_s[-1]:.1f} s (max)")
    return 1 if totals["violations"] else 0


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    parser.add_argument(
        "--seeds", type=_range, default=(0, 199), metavar="A-B", help="play these seeds"
    )
    parser.add_argument("--seed", type=int, help="play one seed")
    parser.add_argument("--mode", choices=[mode.value for mode in Mode], default="steady")
    for mode in (Mode.CRASHES, Mode.DURABLE, Mode.LIVENESS, Mode.LONG):
        parser.add_argument(f"--{mode.value}", dest="mode", action="store_const", const=mode.value)
    parser.add_argument("--all", action="store_true", help="in every mode")
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)), help="processes")
    parser.add_argument("--trace", action="store_true", help="print every step of the seed")
    parser.add_argument("--history", metavar="FILE", help="write the operations of the seed")
    parser.add_argument("--hashes", action="store_true", help="print a hash of each history")
    return parser.parse_args()


def _range(text: str) -> tuple[int, int]:
    first, _, last = text.partition("-")
    return int(first), int(last or first)


def _play_one(world: World, trace: bool, history: str | None) -> None:
    """A violation ends in a traceback, after the trace and the history are written."""
    try:
        world.play()
    finally:
        print("\n".join(world.lines) if trace else world.hash)
        if history is not None:
            write(history, world.recorder.history())


if __name__ == "__main__":
    sys.exit(main())
