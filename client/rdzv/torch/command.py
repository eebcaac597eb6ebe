"""Finds the script behind a command line, and reads it. It never runs or imports the script."""

import ast
import contextlib
import importlib.util
import os
import re
import shutil
import sys
import warnings
from collections.abc import Callable, Sequence
from typing import NamedTuple

SCRIPT_BYTES_MAX = 1024 * 1024
"""No script is longer than this, but a program may be."""

_CALLS_ELASTIC = re.compile(rb"(?m)^[^#\n]*\belastic\(")

_NAMES_PYTHON = re.compile(
    r"(?<![\w./-])(?:([\w./-]+\.py)\b|(?:-u?m|--module)[ \t]+(?!\d|unlimited\b)([\w.]+))"
)

_COMMENT = re.compile(r"(?<!\S)#")

_NAMES_FOLDER = re.compile(r"""\b(?:cd\s+|PYTHONPATH=)["']?([\w./-]+)""")

FOLDERS_MAX = 8
"""A wrapper names a few folders. Each costs some lookups on a shared file system."""

_PYTHON = re.compile(r"python(\d[\d.]*[a-z]*)?")

_SHELLS = ("sh", "bash", "dash", "zsh")

_SHELL_LINE = re.compile(rf"#!.*\b(?:{'|'.join(_SHELLS)})\b".encode())

_PLAIN = (str, int, float, os.PathLike)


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
    if program in pythons or _PYTHON.fullmatch(name):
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
        except SyntaxError, ValueError:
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
    except ImportError, ValueError:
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


def text_of(script: str, *, is_guess: bool = False) -> bytes:
    """Return the contents of a script, or nothing if it is no readable file.

    A guess may be another user's file, whose owner can stall each `open` with a lease.
    """
    flags = os.O_RDONLY | (os.O_NONBLOCK if is_guess else 0)
    with contextlib.suppress(OSError):
        if os.path.isfile(script):  # Reading a pipe would empty it.
            with open(script, "rb", opener=lambda path, _: os.open(path, flags)) as file:
                return file.read(SCRIPT_BYTES_MAX) or b""
    return b""


def calls_elastic(text: bytes) -> bool:
    return bool(_CALLS_ELASTIC.search(text))


def wraps_elastic(command: Command, text: bytes) -> bool:
    """Return True if the command is a wrapper, and each script that it names calls `elastic()`.

    Its arguments may choose any of them, and an ordinary one would train alone in a warm-up.
    """
    if command.file.endswith(".py"):
        return False
    lines = [] if b"\0" in text else text.decode(errors="replace").splitlines()
    code = [_COMMENT.split(line, maxsplit=1)[0] for line in lines]
    whole = os.path.expandvars("\n".join([" ".join(command.arguments), *code]))
    # The dash in `${SCRIPT:-train.py}` is no part of the name.
    whole = whole.replace(":-", " ").replace("~/", os.path.expanduser("~/"))
    folders = ["", *dict.fromkeys(_NAMES_FOLDER.findall(whole))][: FOLDERS_MAX + 1]
    named = dict.fromkeys(_NAMES_PYTHON.findall(whole))

    def is_elastic(path: str, module: str) -> bool:
        files = _places_of(path or f"{module.replace('.', os.sep)}.py", command.script, folders)
        files += [_module_file(module)] if module else []
        texts = [text for file in files if (text := text_of(file, is_guess=True))]
        return bool(texts) and all(map(calls_elastic, texts))

    return bool(named) and all(is_elastic(path, module) for path, module in named)


def _places_of(path: str, wrapper: str, folders: list[str]) -> list[str]:
    """A wrapper may change to its own folder, or begin a path with a variable that holds it."""
    roots, below_variable = ("", os.path.dirname(wrapper)), path.partition("/")[2]
    for one in (path, below_variable):
        places = [os.path.join(root, folder, one) for root in roots for folder in folders]
        if found := list(filter(os.path.isfile, places)):
            return found
    return []
