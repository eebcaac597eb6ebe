"""Forks a role for each command, and reports `forked` and `reaped` among the child's events."""

import atexit
import gc
import json
import os
import select
import signal
import sys
import tempfile
import traceback
from typing import NoReturn

from tests.kit import netns
from tests.kit.roles import EVENTS, load, report, run

REAP_S = 0.02


def _child(arguments: list[str], env: dict[str, str], log: str, network: str) -> NoReturn:
    code = 1
    try:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND), 1)
        os.dup2(1, 2)
        os.environ.clear()
        os.environ.update(env)
        tempfile.tempdir = None  # TMPDIR may have changed.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        netns.enter(network)
        report("forked")
        run(*arguments)
        code = 0
    except SystemExit as done:
        code = done.code if isinstance(done.code, int) else int(done.code is not None)
    except BaseException:  # noqa: BLE001 (the interpreter would do the same)
        traceback.print_exc()
    finally:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def main(role: str) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The cleanup after Ctrl-C still needs us.
    load(role)
    gc.freeze()  # Otherwise a collection in a child would copy every page.
    report("ready")
    children: dict[int, str] = {}
    with open(0, "rb", buffering=0) as stdin:
        while True:
            while children and (ended := os.waitpid(-1, os.WNOHANG))[0]:
                report("reaped", children.pop(ended[0]), code=os.waitstatus_to_exitcode(ended[1]))
            if select.select([stdin], [], [], REAP_S if children else None)[0]:
                if not (line := stdin.readline()):
                    break
                _, order = json.loads(line)
                if (pid := os.fork()) == 0:
                    _child(**order)
                children[pid] = order["env"][EVENTS]
    for pid in children:
        os.kill(pid, signal.SIGKILL)
