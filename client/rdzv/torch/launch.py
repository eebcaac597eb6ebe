"""Chooses the run id, and describes the launch (user, script, job) that a node belongs to."""

import ast
import contextlib
import hashlib
import importlib.util
import inspect
import json
import logging
import os
import re
import secrets
import shutil
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from rdzv.options import user_name
from rdzv.torch.schedulers import Job, find_job
from rdzv_proto import limits
from rdzv_proto.messages import Launch

log = logging.getLogger("rdzv")

NO_RUN_ID = "none"
"""The default of torchrun and Accelerate. All jobs without an id would meet under it."""

DIGEST_ROUNDS = 20_000
"""Arguments may hold a password. This many rounds make each guess cost several milliseconds."""

SCRIPT_BYTES_MAX = 1024 * 1024
"""No script is longer than this, but a program may be."""

_CALLS_ELASTIC = re.compile(rb"(?m)^[^#\n]*\belastic\(")

_NAMES_PYTHON = re.compile(r"(?<![\w./-])(?:([\w./-]+\.py)\b|(?:-m|--module)\s+([\w.]+))")

WRAPPED_MAX = 32
"""A wrapper starts a few scripts. Each name costs some lookups on a shared file system."""

SHUTDOWN_S = 30.0
"""Older versions of torchrun have no setting for it, and always wait this long."""

_SHELLS = ("sh", "bash", "dash", "zsh")

_SHELL_LINE = re.compile(rf"#!.*\b(?:{'|'.join(_SHELLS)})\b".encode())

_PLAIN = (str, int, float, os.PathLike)

_random_run_ids: set[str] = set()
"""torch writes its random id into the caller's config, so a second launch comes with it again."""


class Command(NamedTuple):
    """The script and arguments that the workers will run."""

    script: str
    """An absolute path where there is one. It appears in messages."""
    arguments: Sequence[str]
    """They may hold secrets, so they never leave this process."""
    opaque: bool = False
    """The script and arguments do not identify the job, so equal commands may be different jobs."""
    file: str = ""
    """The file that the workers need, if that is known."""
    defect: str = ""
    """Why the script cannot start although it exists."""


def find_command() -> Command:
    """Return the command of the agent that is being created, or else that of this process.

    torch does not pass the command to a rendezvous handler, and each launcher has its own command
    line. But torchrun, Accelerate and `elastic_launch` all create the handler in torch's
    `launch_agent`, so we read the arguments of that call from the stack.
    """
    given = _launch_agent_locals()
    if given.get("entrypoint") and "args" in given:
        return of_entrypoint(given["entrypoint"], given["args"])
    return of_this_process()._replace(opaque=True)


def given_run_id(run_id: str) -> str:
    """Return the user's run id. torch replaces an empty one with a random id on each node."""
    if run_id.isdecimal() and _launch_agent_locals().get("run_id") == run_id:
        _random_run_ids.add(run_id)
    return "" if run_id in _random_run_ids else run_id


def shutdown_timeout_s() -> float:
    """Return how long the agent that is being created lets its workers take to exit."""
    return float(getattr(_launch_agent_locals().get("config"), "shutdown_timeout", SHUTDOWN_S))


def _launch_agent_locals() -> dict[str, Any]:
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "launch_agent":
        frame = frame.f_back
    return {} if frame is None else dict(frame.f_locals)


def of_entrypoint(entrypoint: Callable[..., object] | str, args: Sequence[object]) -> Command:
    """Describe an entry point and its arguments, as `elastic_launch` takes them."""
    # The text of other objects may contain an address, which differs from node to node.
    words = [str(arg) if isinstance(arg, _PLAIN) else type(arg).__name__ for arg in args]
    if isinstance(entrypoint, str):
        opaque = not all(isinstance(arg, _PLAIN) for arg in args)
        return _of_program(entrypoint, words)._replace(opaque=opaque)
    name = getattr(entrypoint, "__qualname__", type(entrypoint).__name__)
    if name == "run_script_path" and words:  # torchrun --run-path
        return _of_script(words[0], words[1:])
    process = of_this_process()
    # A function also depends on its closure and on global variables.
    return Command(f"{process.script}:{name}", [*process.arguments, *words], opaque=True)


def _of_program(program: str, words: list[str]) -> Command:
    name, pythons = os.path.basename(program), (sys.executable, os.environ.get("PYTHON_EXEC"))
    if program in pythons or name.startswith("python"):
        return _of_python(program, words) or _of_executable(program, words)
    if name in _SHELLS:
        return _of_shell(words) or _of_executable(program, words)
    return _of_executable(program, words)


def _of_python(python: str, words: list[str]) -> Command | None:
    match _without_options(words, flags="uOBbqsE", with_value="XW"):
        case ["-m", module, *arguments]:
            top = module.partition(".")[0]
            local = os.path.isdir(top) or os.path.isfile(f"{top}.py")
            name = os.path.abspath(module) if local else module
            file = _module_file(module)
            is_here = os.path.isfile(file) or os.path.isfile(os.path.join(top, "__init__.py"))
            if python != sys.executable and not (local and is_here):
                file = ""  # Another interpreter has other packages.
            return Command(name, arguments, file=file)
        case [script, *arguments] if not script.startswith("-"):
            defect = "is for a shell, so it needs --no-python" if _is_for_a_shell(script) else ""
            return _of_script(script, arguments)._replace(defect=defect)
        case _:
            return None


def _is_for_a_shell(script: str) -> bool:
    """Some scripts begin as a shell's, only to start themselves again in the right Python."""
    text = text_of(script)
    if script.endswith(".sh") or _SHELL_LINE.match(text):
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                ast.parse(text)
        except (SyntaxError, ValueError):
            return True
    return False


def _of_shell(words: list[str]) -> Command | None:
    match _without_options(words, flags="elux", with_value="o"):
        case [script, *arguments] if not script.startswith(("-", "+")):
            # bash also looks in PATH, even for a file that is not executable.
            elsewhere = None if os.path.exists(script) else shutil.which(script, os.F_OK)
            return _of_script(elsewhere or script, arguments)
        case _:
            return None


def _of_executable(program: str, words: list[str]) -> Command:
    if found := shutil.which(program):
        return _of_script(found, words)
    defect = "is not executable" if os.sep in program else "is not in PATH. Put ./ before it"
    return _of_script(program, words)._replace(defect=defect if os.path.exists(program) else "")


def _without_options(words: list[str], flags: str, with_value: str) -> list[str]:
    """Skip the options with these letters. Others may change which script runs."""
    if words and re.fullmatch(rf"-[{flags}]*[{with_value}]", words[0]):
        return _without_options(words[2:], flags, with_value)
    if words and re.fullmatch(rf"-[{flags}]*([{flags}]|[{with_value}].+)", words[0]):
        return _without_options(words[1:], flags, with_value)
    return words


def _of_script(path: str, arguments: Sequence[str]) -> Command:
    script = file = os.path.abspath(path)
    if os.path.isdir(script):  # Python runs a folder's `__main__`, which may be compiled.
        main = os.path.join(script, "__main__.py")
        file = "" if os.path.exists(f"{main}c") and not os.path.exists(main) else main
    return Command(script, arguments, file=file)


def _module_file(module: str) -> str:
    """Return the file of a module, or "" if that is unknown. This imports nothing.

    A module that certainly does not exist gets a name that no file has.
    """
    missing = f"-m {module}"
    if os.sep in module:  # No import finds a path, even if the file is there.
        return missing
    top, *below = module.split(".")
    try:
        spec = importlib.util.find_spec(top)  # It also knows archives and editable installs.
    except (ImportError, ValueError):
        return ""
    folders = [*(spec.submodule_search_locations or ())] if spec else []
    tops = [os.path.join(root, top) for root in ["", *sys.path]] + folders
    stems = [os.path.abspath(os.path.join(one, *below)) for one in tops]
    files = [stem + end for stem in stems for end in (".py", f"{os.sep}__main__.py")]
    if found := next(filter(os.path.isfile, files), ""):
        return found
    is_compiled = any(os.path.exists(f"{file}c") for file in files)
    if folders:
        is_elsewhere = not all(map(os.path.isdir, folders))
    else:  # A plain module has none below it, unless it adds one as `os` does.
        is_elsewhere = spec is not None and (not below or module in sys.modules)
    return "" if is_compiled or is_elsewhere else missing


def of_this_process() -> Command:
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    if script is None:  # The command line of a notebook says nothing about the job.
        return Command(os.path.abspath("<interactive>"), [])
    return Command(os.path.abspath(script), sys.argv[1:])


def identify(
    run_id: str, max_nodes: int, command: Command, environ: Mapping[str, str], *, spare: bool
) -> tuple[str, Launch]:
    """Return the run id and this node's launch. Raises a ValueError if no id can be chosen."""
    job = find_job(environ)
    if run_id in ("", NO_RUN_ID):
        # Only launchers that use torchrun's parser have read this variable.
        run_id = environ.get("PET_RDZV_ID") or NO_RUN_ID
    chosen = run_id == NO_RUN_ID
    if chosen and spare and max_nodes == 1:
        raise ValueError(
            "a job of one node without a run id gets a random one, so this spare cannot find it; "
            "your script never ran. Give the job and its spare the same --rdzv-id=NAME"
        )
    if chosen:
        run_id = _choose_run_id(job, alone=max_nodes == 1)
    folder, text = _folder(), text_of(command.file or command.script)
    is_absent = bool(command.file) and not os.path.exists(command.file)
    if defect := command.defect or ("does not exist on this node" if is_absent else ""):
        log.warning("rdzv[%s] the script %r %s", run_id, command.file, defect)
    return run_id, Launch(
        user=_name(user_name()),
        script=_name(command.script),
        arguments=digest(command.arguments, run_id),
        job=_name(job.id) if job else "",
        step=_name(job.step) if job else "",
        spare=spare,
        exclusive=chosen,
        folder=_name(folder),
        opaque=command.opaque or not folder,
        calls_elastic=bool(_CALLS_ELASTIC.search(text)),
        unread=not text,
        missing=bool(defect),
        wraps_elastic=_wraps_elastic(command, text),
    )


def _wraps_elastic(command: Command, text: bytes) -> bool:
    if command.file.endswith(".py"):
        return False
    lines = [] if b"\0" in text else text.decode(errors="replace").splitlines()
    code = [line for line in lines if not line.lstrip().startswith("#")]
    named = dict.fromkeys(_NAMES_PYTHON.findall("\n".join([" ".join(command.arguments), *code])))
    for path, module in list(named)[:WRAPPED_MAX]:
        files = [_module_file(module)] if module else _places_of(path, command.script)
        if any(_CALLS_ELASTIC.search(text_of(file)) for file in files):
            return True
    return False


def _places_of(path: str, wrapper: str) -> list[str]:
    """A wrapper may change to its own folder, or begin a path with a variable that holds it."""
    below_variable = path.partition("/")[2]
    folders = ("", os.path.dirname(wrapper))
    return [os.path.join(folder, one) for one in (path, below_variable) for folder in folders]


def digest(arguments: Sequence[str], run_id: str) -> bytes:
    """Return a digest by which nodes can compare their arguments without showing them."""
    text = json.dumps(list(arguments)).encode()
    return hashlib.pbkdf2_hmac("sha256", text, os.fsencode(run_id), DIGEST_ROUNDS, 8)


def text_of(script: str) -> bytes:
    """Return the contents of a script, or nothing if it is no readable file."""
    with contextlib.suppress(OSError):
        if os.path.isfile(script):  # Reading a pipe would empty it.
            with open(script, "rb") as file:
                return file.read(SCRIPT_BYTES_MAX)
    return b""


def _choose_run_id(job: Job | None, *, alone: bool) -> str:
    if alone:  # One allocation may run many of these side by side.
        text = f"{job.id if job else 'single'}-{secrets.token_hex(6)}"
        why = "a job of one node gets an id of its own"
    elif job is not None:
        text = f"{job.id}.{job.step}" if job.step else job.id
        why = f"the scheduler's job id ({job.variable}) takes its place"
    else:
        raise ValueError(
            f"this job has no run id ({NO_RUN_ID!r} is the launcher's default) and no scheduler "
            "names it, so its nodes could meet those of another job; your script never ran. Give "
            "all its nodes the same --rdzv-id=NAME, or set PET_RDZV_ID=NAME if the launcher has no "
            "such flag"
        )
    # torch makes the run id part of a folder's name.
    run_id = re.sub(r"[^\w.-]", "_", _name(text))
    log.info("rdzv[%s] no run id was given: %s", run_id, why)
    return run_id


def _name(text: str) -> str:
    """Fit a text into a name of the protocol. Different texts stay different."""
    if text.isprintable() and len(text.encode()) <= limits.NAME_CHARS_MAX:
        return text
    escaped = text.encode("unicode_escape")
    head = f"{hashlib.sha256(escaped).hexdigest()[:12]}..."
    return head + escaped.decode()[len(head) - limits.NAME_CHARS_MAX :]


def _folder() -> str:
    try:
        return os.getcwd()
    except OSError:  # It was deleted.
        return ""
