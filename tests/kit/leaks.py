"""Searches for secrets in places where they must not appear (T16, S22).

Every process of a test notes the tokens and NCCL ids that it handles. Afterwards the test's files
and processes are searched for them: raw, in hex, in base64 and as Python byte literals.
"""

import base64
import contextlib
import os
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

VARIABLE = "RDZV_TEST_SECRETS"
"""This variable names the file for the notes. Every process of a test inherits it."""

HOME = "secrets"
"""Folders of this name are meant to hold secrets, so they are not searched."""

WINDOW = 20
"""The number of characters to compare. That is at least 80 bits, so no match is an accident."""

_RUNS = re.compile(rb"[0-9A-Za-z+/_-]{%d,}" % WINDOW)


def note(*secrets: bytes) -> None:
    """Remember secrets of at least 16 bytes."""
    path = os.environ.get(VARIABLE)
    if path:
        with open(path, "a") as file:
            file.writelines(f"{secret.hex()}\n" for secret in secrets)


@contextlib.contextmanager
def noting() -> Iterator[Callable[[], Search]]:
    """Collect notes during the block. Yield a function that builds a search for them."""
    with tempfile.NamedTemporaryFile(prefix="rdzv-noted-") as file:
        os.environ[VARIABLE] = file.name
        try:
            yield lambda: Search(set(map(bytes.fromhex, Path(file.name).read_text().split())))
        finally:
            del os.environ[VARIABLE]


class Search:
    """Looks for a set of secrets."""

    def __init__(self, secrets: Iterable[bytes]) -> None:
        self._raw = [secret[:16] for secret in secrets]
        self._shown = [repr(secret[:12])[2:-1].encode() for secret in self._raw]
        self._windows = {form: secret for secret in secrets for form in _forms(secret)}

    def __call__(self, data: bytes) -> bool:
        return bool(self._raw) and (
            any(
                run[at : at + WINDOW] in self._windows
                for run in _RUNS.findall(data)
                for at in range(len(run) - WINDOW + 1)
            )
            or (not data.isascii() and any(raw in data for raw in self._raw))
            or (b"\\x" in data and any(shown in data for shown in self._shown))
        )

    def files(self, folder: Path) -> Iterator[Path]:
        """Yield the files under a folder that contain a secret."""
        for path in sorted(folder.rglob("*")):
            home = HOME in path.relative_to(folder).parts
            if path.is_file() and not path.is_symlink() and not home and self(path.read_bytes()):
                yield path

    def processes(self, pids: Iterable[int]) -> Iterator[str]:
        """Yield the command lines and environments that contain a secret."""
        for pid in pids:
            for what in ("cmdline", "environ"):
                try:
                    data = Path(f"/proc/{pid}/{what}").read_bytes()
                except OSError:
                    continue  # The process has ended.
                if self(data):
                    yield f"/proc/{pid}/{what}"


def _forms(secret: bytes) -> Iterator[bytes]:
    yield secret.hex()[:WINDOW].encode()
    yield secret.hex()[:WINDOW].upper().encode()
    # Inside a longer base64 text, the secret can have any of three alignments.
    for at in range(3):
        part = secret[at : at + WINDOW * 3 // 4]
        if len(part) == WINDOW * 3 // 4:
            yield base64.b64encode(part)
            yield base64.urlsafe_b64encode(part)
