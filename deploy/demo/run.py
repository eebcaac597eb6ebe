"""Runs `make demo` (two jobs lose a node) or, with `--restart`, `make demo-restart`.

The exit code is 0 on success, 1 on failure, 2 if a requirement is missing, and 128 + N after signal
N. All processes and files are removed in every case.
"""

import importlib.util
import io
import os
import queue
import signal
import sys
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from deploy.demo.node_loss import NodeLoss
    from deploy.demo.processes import Processes
    from deploy.demo.screen import Screen
    from deploy.demo.server_restart import ServerRestart

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
NEEDED = {"rdzv_server": "rdzv", "rdzv": "rdzv", "torch": "torch", "sklearn": "scikit-learn"}
EXIT_FAILED, EXIT_MISSING, EXIT_PIPE = 1, 2, 128 + signal.SIGPIPE
RESTART = "--restart"


def main() -> int:
    """Check the requirements and run the demo."""
    if sys.argv[1:] not in ([], [RESTART]):
        print(f"usage: run.py [{RESTART}]", file=sys.stderr)
        return EXIT_MISSING
    restart = RESTART in sys.argv
    for number in SIGNALS:
        signal.signal(number, _leave_at_once)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # the terminal may lack UTF-8
    missing = {shown for name, shown in NEEDED.items() if importlib.util.find_spec(name) is None}
    if missing:
        target = "demo-restart" if restart else "demo"
        print(f"the demo needs {', '.join(sorted(missing))}: run `make {target}`", file=sys.stderr)
        return EXIT_MISSING
    if not os.path.exists("/proc/self/environ"):
        print("the demo needs /proc (Linux), to find the agents' workers", file=sys.stderr)
        return EXIT_MISSING
    sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
    try:
        return _play(restart=restart)
    except BrokenPipeError:  # the reader of our output has exited
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_PIPE


def _leave_at_once(number: int, frame: FrameType | None) -> None:
    """Exit without cleanup, because nothing has been started yet."""
    os._exit(128 + number)


def _scenario(processes: Processes, screen: Screen, *, restart: bool) -> NodeLoss | ServerRestart:
    from deploy.demo.node_loss import NodeLoss
    from deploy.demo.server_restart import RestartCluster, ServerRestart

    return (
        ServerRestart(RestartCluster(processes, screen)) if restart else NodeLoss(processes, screen)
    )


def _play(*, restart: bool) -> int:
    from deploy.demo.cluster import DemoError, Interrupted, show_failure
    from deploy.demo.processes import Event, Processes, Signalled
    from deploy.demo.screen import GREEN, Screen

    events: queue.SimpleQueue[Event] = queue.SimpleQueue()
    for number in SIGNALS:
        # Signals are queued like other events, so that they never interrupt a step.
        signal.signal(number, lambda number, frame: events.put(Signalled(number)))
    screen = Screen()
    processes = Processes(events)
    scenario = _scenario(processes, screen, restart=restart)
    code = 0
    try:
        scenario.play()
        scenario.show_result()
    except DemoError as failure:
        show_failure(screen, processes, failure)
        code = EXIT_FAILED
    except Interrupted as interrupted:
        screen.text(f"\n  interrupted ({interrupted})")
        code = 128 + interrupted.number
    finally:
        left = processes.clear()
    if left:
        screen.text(f"\n  could not remove: {', '.join(left)}")
        return code or EXIT_FAILED
    if code:
        screen.text("  No process and no file is left behind.")
    else:
        screen.text("\n  Done: no process and no file is left behind.", GREEN)
    return code


if __name__ == "__main__":
    sys.exit(main())
