"""The run id of a node, and the description of its launch."""

import fcntl
import getpass
import os
import signal
import sys
import zipfile
from pathlib import Path

import msgspec
import pytest

from rdzv import options
from rdzv.torch.command import Command, of_entrypoint
from rdzv.torch.launch import identify
from rdzv_proto.messages import Launch

TRAIN = Command("/a/train.py", ["--key", "hunter2"])


def of(run: str, nodes: int = 2, command: Command = TRAIN, **environ: str) -> tuple[str, Launch]:
    return identify(run, nodes, command, environ, spare=False)


def test_a_given_run_id_wins_over_the_scheduler() -> None:
    run, launch = of("llama", SLURM_JOB_ID="7", PET_RDZV_ID="other")
    assert (run, launch.job, launch.exclusive) == ("llama", "slurm-7", False)
    assert of("none", SLURM_JOB_ID="7", PET_RDZV_ID="llama") == (run, launch)


def test_each_step_and_each_requeue_of_a_job_is_a_run_of_its_own() -> None:
    runs = [
        of("none", SLURM_JOB_ID="7", SLURM_STEP_ID=step, SLURM_RESTART_COUNT=restarts)[0]
        for step, restarts in (("", ""), ("1", ""), ("", "1"), ("1", "1"))
    ]
    assert runs == ["slurm-7", "slurm-7.1", "slurm-7..1", "slurm-7.1.1"]


@pytest.mark.parametrize("job", ["", "7"])
def test_jobs_of_one_node_never_share_a_run(job: str) -> None:
    assert of("none", 1, SLURM_JOB_ID=job)[0] != of("none", 1, SLURM_JOB_ID=job)[0]


def test_several_nodes_without_an_id_or_a_scheduler_are_refused() -> None:
    with pytest.raises(ValueError, match=r"--rdzv-id=NAME.*PET_RDZV_ID=NAME"):
        of("none")


def test_arguments_count_but_are_not_sent() -> None:
    assert b"hunter2" not in msgspec.msgpack.encode(of("llama"))
    assert of("llama") != of("llama", command=Command(TRAIN.script, ["--key hunter2"]))


@pytest.mark.parametrize("tail", ["x" * 5000, "語" * 100, "\n", "\udcff", "://a/b"], ids=len)
def test_any_path_and_job_id_fit_the_protocol_and_stay_distinct(tail: str) -> None:
    (run, launch), (other_run, other) = (
        of("none", 1, Command(head + tail, [tail]), RDZV_JOB_ID=head + tail) for head in "ab"
    )
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(launch), type=Launch) == launch
    assert "/" not in options.checked(run, "run id")
    assert run != other_run
    assert launch.script != other.script


def test_a_user_without_a_name_is_known_by_number(monkeypatch: pytest.MonkeyPatch) -> None:
    def nameless() -> str:
        raise KeyError

    monkeypatch.setattr(getpass, "getuser", nameless)
    assert of("llama")[1].user == str(os.getuid())


def test_a_launch_names_its_folder_and_whether_it_can_be_compared() -> None:
    assert of("llama")[1].folder.endswith(os.path.basename(os.getcwd()))
    assert of("llama", command=TRAIN._replace(opaque=True))[1].opaque


def test_the_spare_of_a_job_of_one_node_needs_a_run_id() -> None:
    with pytest.raises(ValueError, match="spare cannot find it"):
        identify("none", 1, TRAIN, {"SLURM_JOB_ID": "7"}, spare=True)


def run_script_path() -> None:
    """Named like the entry point of torchrun --run-path."""


def test_all_ways_to_start_a_script_are_one_command() -> None:
    expected = Command(os.path.abspath("train.py"), ["--lr=1"], file=os.path.abspath("train.py"))
    for flags in ("-u", "-s", "-uW ignore", "-uWignore -X dev"):
        assert of_entrypoint(sys.executable, [*flags.split(), "train.py", "--lr=1"]) == expected
    assert of_entrypoint("python3", ["./train.py", "--lr=1"]) == expected
    for flags in ("-X faulthandler", "-uO -Wignore", "-W error -u -Xdev"):
        assert of_entrypoint("python3", [*flags.split(), "train.py", "--lr=1"]) == expected
    assert of_entrypoint("./train.py", ["--lr=1"]) == expected
    assert of_entrypoint("bash", ["-x", "./train.py", "--lr=1"]) == expected
    assert of_entrypoint(run_script_path, ["train.py", "--lr=1"]) == expected


def test_a_module_of_the_working_folder_is_known_by_that_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert of_entrypoint("python", ["-u", "-m", "pkg.train"]).script == "pkg.train"
    (tmp_path / "pkg").mkdir()
    assert of_entrypoint("python", ["-u", "-m", "pkg.train"]).script == str(tmp_path / "pkg.train")


def test_another_interpreter_finds_the_same_module_only_in_the_working_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pkg").mkdir()
    (script := tmp_path / "pkg" / "train.py").touch()
    modules = "pkg.train", "pkg.other", "json.tool"
    assert [of_entrypoint("python", ["-m", one]).file for one in modules] == [str(script), "", ""]
    (tmp_path / "pkg" / "__init__.py").touch()  # Now it hides any installed package.
    assert of_entrypoint("python", ["-m", "pkg.other"]).file == "-m pkg.other"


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


@pytest.mark.parametrize(
    ("words", "seen"),
    [
        ("train.py", "elastic"),
        ("-m train", "elastic"),
        ("-m pkg.train", "elastic"),
        ("-m pkg", "elastic"),
        ("-m json.tool", "ordinary"),
        ("-m json.unknown", "missing"),
        ("-m os.path", "unread"),
        ("-m zipped.train", "unread"),
        ("trian.py", "missing"),
        ("-m trian", "missing"),
        ("-m pkg.trian", "missing"),
        ("-m .", "unread"),
        ("-m pkg/train", "missing"),
        ("-m pkg/train.py", "missing"),
        ("-m textwrap.py", "missing"),
        ("-m textwrap.main", "missing"),
        ("-m email", "missing"),
        ("-m compiled", "unread"),
        ("-m pkg.compiled", "unread"),
        ("pkg", "elastic"),
        ("pkg/empty", "missing"),
        ("pkg/compiled", "unread"),
    ],
)
def test_the_text_of_a_script_or_module_is_read_and_a_missing_one_is_named(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    words: str,
    seen: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    for folder in ("pkg", "pkg/empty", "pkg/compiled"):
        Path(folder).mkdir()
    for file in ("compiled.pyc", "pkg/compiled/__main__.pyc"):
        Path(file).touch()
    for file in ("train.py", "pkg/train.py", "pkg/__main__.py"):
        Path(file).write_text("for world in elastic(model): pass")
    with zipfile.ZipFile("code.zip", "w") as archive:
        for file in ("zipped/__init__.py", "zipped/train.py"):
            archive.writestr(file, "")
    monkeypatch.syspath_prepend(tmp_path / "code.zip")
    launch = of("job", command=of_entrypoint(sys.executable, words.split()))[1]
    assert launch.calls_elastic == (seen == "elastic")
    assert launch.unread == (seen in ("unread", "missing"))
    assert launch.missing == ("does not exist on this node" in caplog.text) == (seen == "missing")


@pytest.mark.parametrize(
    ("line", "words", "wraps"),
    [
        ('python train.py "$@" 2>&1 | tee -a log.txt', "bin/run.sh", True),
        ("date && exec python -u ./train.py", "bin/run.sh", True),
        ('if [ "$1" ]; then python plain.py; else python train.py; fi', "bin/run.sh", False),
        ('if [ "$1" ]; then python "$X/tune.py"; else python train.py; fi', "bin/run.sh", False),
        ('python "${SCRIPT:-train.py}"', "bin/run.sh", True),
        ("cd src; python deep.py", "bin/run.sh", True),
        ("PYTHONPATH=src:$PYTHONPATH python -m deep", "bin/run.sh", True),
        ("python $HOME/src/deep.py; python ~/bin/../src/deep.py", "bin/run.sh", True),
        ("cd src; python train.py", "bin/run.sh", False),
        ("python -m train", "bin/run.sh", True),
        ("python -um train", "bin/run.sh", True),
        ("echo $#; python train.py  # see plain.py", "bin/run.sh", True),
        ("free -m\nmkdir -m 755 logs\nulimit -m unlimited\npython train.py", "bin/run.sh", True),
        ('cd "$(dirname "$0")"; python beside.py', "bin/run.sh", True),
        ('python "$HERE/beside.py"', "bin/run.sh", True),
        ('python "${HERE}"/../train.py', "bin/run.sh", True),
        ('exec python "$@"', "bin/run.sh train.py", True),
        ('exec python "$@"', "bin/run.sh plain.py", False),
        ("  # python train.py\npython plain.py", "bin/run.sh", False),
        ("python pretrain.py; mkdir -m 700 out", "bin/run.sh", False),
        ("\0 train.py", "bin/run.sh", False),
        pytest.param("a" * 500_000, "bin/run.sh", False, id="one long word"),
    ],
)
def test_a_wrapper_is_elastic_if_each_script_that_it_names_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, words: str, wraps: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("bin").mkdir()
    Path("bin/run.sh").write_text(line)
    Path("plain.py").write_text("print('see train.py')")
    monkeypatch.setenv("HOME", str(tmp_path))
    Path("src").mkdir()
    Path("src/train.py").write_text("print('an ordinary one')")
    for file in ("train.py", "bin/beside.py", "src/deep.py"):
        Path(file).write_text("for world in elastic(model): pass")
    assert of("job", command=of_entrypoint("bash", words.split()))[1].wraps_elastic == wraps
    assert not of("job", command=of_entrypoint(sys.executable, ["plain.py"]))[1].wraps_elastic


def test_a_lease_on_a_file_that_a_wrapper_may_mean_is_not_waited_for(tmp_path: Path) -> None:
    (wrapper := tmp_path / "run.sh").write_text(f"cd {tmp_path}/$work; python $src/train.py")
    (planted := tmp_path / "train.py").write_text("for world in elastic(model): pass")
    with planted.open() as held:
        fcntl.fcntl(held, fcntl.F_SETSIG, signal.SIGURG)  # SIGIO would end this process.
        fcntl.fcntl(held, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        assert not of("job", command=of_entrypoint("bash", [str(wrapper)]))[1].wraps_elastic


@pytest.mark.parametrize(
    ("words", "is_missing"),
    [
        ("bash rnu.sh", True),
        ("/bin/sh ./rnu.sh run.sh", True),
        ("bash -ex -u rnu.sh", True),
        ("bash -euo pipefail rnu.sh", True),
        ("bash -o errexit run.sh", False),
        ("run.sh", True),
        ("./run.sh", True),
        ("bash run.sh rnu.sh", False),
        ("bash in_path.sh", False),
        ("bash -c true", False),
        ("bash +x run.sh", False),
        ("bash", False),
        ("env rnu.sh", False),
        ("python3.13t trian.py", True),
        ("./python_env.sh base", False),
    ],
)
def test_a_shell_script_that_cannot_start_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: str, is_missing: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    Path("bin").mkdir()
    for file in ("run.sh", "bin/in_path.sh"):
        Path(file).touch()
    Path("python_env.sh").touch(0o755)
    program, *arguments = words.split()
    assert of("job", command=of_entrypoint(program, arguments))[1].missing == is_missing


@pytest.mark.parametrize(
    ("name", "text", "is_missing"),
    [
        ("run.sh", 'exec python train.py "$@"', True),
        ("run", "#!/usr/bin/env bash\npython train.py", True),
        ("run", '#!/bin/sh\n"exec" "python" "$0"\nimport re; re.compile("\\d")', False),
        ("train.py", "#!/usr/bin/env python\nsyntax of a newer Python", False),
    ],
)
def test_a_shell_script_that_is_given_to_python_is_missing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str, text: str, is_missing: bool
) -> None:
    (script := tmp_path / name).write_text(text)
    launch = of("job", command=of_entrypoint(sys.executable, ["-u", str(script)]))[1]
    assert launch.missing == ("needs --no-python" in caplog.text) == is_missing
