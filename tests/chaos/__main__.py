"""Runs a server, clients and torchrun agents under real faults, in private namespaces (needs root).

Every client operation is recorded and checked at the end. With `--stalls N`, it instead pauses the
server N times and checks that no session expires.

The exit code is 0 on success, 1 on a failure (the histories are kept), and 2 if it cannot run here.
"""

import argparse
import os
import sys
from pathlib import Path

from tests.chaos import rig, stalls
from tests.chaos.campaign import Campaign, Options
from tests.kit import etcd

LEASE_S = 2.0
"""This is long enough for two shared cores, and short enough for 500 faults in half an hour."""

NO_LIMIT = 1_000_000


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    parser.add_argument(
        "--stalls", type=int, default=0, metavar="N", help="pause the server N times instead"
    )
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument(
        "--seed", type=int, default=None, help="seed of the faults (default: random)"
    )
    parser.add_argument("--faults", type=int, default=NO_LIMIT, help="end after this many faults")
    parser.add_argument("--clients", type=int, default=32, help="processes, 4 or more")
    parser.add_argument("--lease", type=float, default=LEASE_S, metavar="S")
    parser.add_argument("--no-agents", action="store_true", help="no torchrun agents")
    parser.add_argument(
        "--any-speed", action="store_true", help="print times without checking them"
    )
    parser.add_argument("--folder", type=Path, help="keep histories and logs in this folder")
    states = ["sqlite", "memory", *(["etcd"] if etcd.installed() else [])]
    parser.add_argument("--states", nargs="+", choices=states, default=states, help="used in turn")
    options = parser.parse_args()
    seed = int.from_bytes(os.urandom(3), "big") if options.seed is None else options.seed
    if options.stalls:
        return stalls.sweep(options.stalls, seed)
    missing = rig.missing() if rig.INSIDE not in os.environ else None
    if missing is not None:
        print(f"chaos: {missing}", file=sys.stderr)
        return 2
    arguments = sys.argv[1:] if options.seed is not None else [*sys.argv[1:], "--seed", str(seed)]
    rig.enter("tests.chaos", arguments)
    return Campaign(
        Options(
            minutes=options.minutes, seed=seed, clients=options.clients, lease_s=options.lease,
            faults_max=options.faults, agents=not options.no_agents,
            judge_speed=not options.any_speed, folder=options.folder, states=tuple(options.states),
        )
    ).play()  # fmt: skip


if __name__ == "__main__":
    sys.exit(main())
