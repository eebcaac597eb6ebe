"""Runs the disk campaigns: `python -m tests.disk [--quick]`.

It prints how many points each campaign tried, how many silently lost an acknowledged commit, and
how many failed otherwise. It exits with 1 if any failed.
"""

import argparse
import os
import sys
import time
from collections.abc import Iterator

from tests.disk import full, images, kills, migration, traced
from tests.disk.tally import Tally

QUICK_BYTES = 401
"""The quick run's distance between bytes. It is odd, so that it hits all offsets in a page."""

QUICK_CALLS = 9
"""The quick run's distance between system calls."""

FULL_POINTS = 64


def campaigns(*, quick: bool, processes: int) -> Iterator[Tally | str]:
    """Run the campaigns that this machine supports, and print why others are skipped."""
    yield from full.short(4 if quick else FULL_POINTS)
    missing = full.available()
    if missing is None:
        yield from full.campaign(4 if quick else FULL_POINTS)
    else:
        yield f"a full disk: skipped, {missing}"
    missing = traced.available()
    if missing is None:
        yield from kills.campaign(QUICK_CALLS if quick else 1, processes)
        yield migration.killed(QUICK_CALLS if quick else 1, processes)
    else:
        yield f"system calls: skipped, {missing}"
    yield from images.campaign(QUICK_BYTES if quick else 1, processes)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.disk", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="a sample of the points")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    options = parser.parse_args()
    total = Tally("all")
    began = last = time.perf_counter()
    for tally in campaigns(quick=options.quick, processes=options.processes):
        now = time.perf_counter()
        if isinstance(tally, str):
            print(tally)
        else:
            print(tally.line(now - last), flush=True)
            for example in tally.examples[:10]:
                print(f"    {example}", file=sys.stderr)
            total.add(tally)
        last = now
    print(total.line(time.perf_counter() - began))
    return 1 if total.bad else 0


if __name__ == "__main__":
    sys.exit(main())
