"""A child that imports the main file must not join the job."""

import sys
from pathlib import Path

import pytest

from tests.kit.processes import execute

UNGUARDED = """
import multiprocessing, sys
from rdzv.children import require_main_guard

try:
    require_main_guard("elastic()")
finally:
    print("saves", flush=True)
child = multiprocessing.get_context(sys.argv[1]).Process(target=print)
child.start()
child.join()
"""


@pytest.mark.parametrize("start", ["forkserver", "spawn"])
def test_a_script_without_a_main_guard_is_told_so(tmp_path: Path, start: str) -> None:
    (script := tmp_path / "train.py").write_text(UNGUARDED)
    done = execute(sys.executable, str(script), start)
    assert done.stdout == "saves\n"
    assert "elastic() was reached while a child process" in done.stderr
