"""The script and its arguments, whatever launcher is in front."""

import os
import sys
from pathlib import Path

import pytest

from rdzv.torch.launch import of_entrypoint


def run_script_path() -> None:
    """Named like the entry point of torchrun --run-path."""


def test_all_ways_to_start_a_script_are_one_command() -> None:
    expected = (os.path.abspath("train.py"), ["--lr=1"], False)
    assert of_entrypoint(sys.executable, ["-u", "train.py", "--lr=1"]) == expected
    assert of_entrypoint("python3", ["./train.py", "--lr=1"]) == expected
    assert of_entrypoint("./train.py", ["--lr=1"]) == expected
    assert of_entrypoint(run_script_path, ["train.py", "--lr=1"]) == expected


def test_a_module_of_the_working_folder_is_known_by_that_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert of_entrypoint("python", ["-u", "-m", "pkg.train"]).script == "pkg.train"
    (tmp_path / "pkg").mkdir()
    assert of_entrypoint("python", ["-u", "-m", "pkg.train"]).script == str(tmp_path / "pkg.train")


@pytest.mark.parametrize("program", ["python", "sh"])
def test_inline_code_is_an_argument_because_it_may_hold_secrets(program: str) -> None:
    command = of_entrypoint(program, ["-c", "login hunter2"])
    assert "hunter2" not in command.script
    assert "login hunter2" in command.arguments


def test_a_function_is_known_by_its_name_and_plain_arguments() -> None:
    here, there = object(), object()
    assert of_entrypoint(min, [0.1, here]) == of_entrypoint(min, [0.1, there])
    assert of_entrypoint(min, [0.1]) != of_entrypoint(min, [0.2])
    assert of_entrypoint(min, [0.1]) != of_entrypoint(max, [0.1])


def test_functions_and_containers_cannot_be_compared() -> None:
    assert of_entrypoint(min, []).opaque
    assert of_entrypoint("train", [{"lr": 0.1}]).opaque
