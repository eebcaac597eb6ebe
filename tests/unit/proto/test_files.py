"""Reading small files and token files. `test_auth` covers the format of tokens."""

import os
import stat
from pathlib import Path

import pytest

from rdzv_proto import auth, files
from rdzv_proto.auth import EVERYTHING, Token


def test_the_content_comes_with_the_mode(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"0123456789")
    path.chmod(0o640)
    content, mode = files.read(path, 100)
    assert (content, stat.S_IMODE(mode)) == (b"0123456789", 0o640)
    assert files.read(str(path), 4)[0] == b"0123"


@pytest.mark.timeout(10)
def test_only_regular_files_are_read(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")
    content, mode = files.read(tmp_path / "fifo", 100)
    assert content == b""
    assert stat.S_ISFIFO(mode)
    content, mode = files.read(tmp_path, 100)
    assert content == b""
    assert stat.S_ISDIR(mode)


def test_a_missing_file_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        files.read(tmp_path / "none", 100)


def test_no_descriptor_is_left_open(tmp_path: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))
    files.read(tmp_path, 100)
    assert len(os.listdir("/proc/self/fd")) == before


TOKEN = Token(EVERYTHING, b"a" * auth.SECRET_BYTES)


def test_the_tokens_of_a_file_are_read(tmp_path: Path) -> None:
    path = tmp_path / "token"
    path.touch(0o600)
    path.write_text(f"# ours\n{TOKEN.text()}\n")
    assert files.read_tokens(str(path)) == [TOKEN]


def test_a_missing_token_file_is_an_os_error(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        files.read_tokens(str(tmp_path / "token"))


def test_a_pipe_is_refused_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "token", 0o600)
    with pytest.raises(ValueError, match="not a regular file"):
        files.read_tokens(str(tmp_path / "token"))


def test_a_file_that_others_can_read_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "token"
    path.write_text(TOKEN.text())
    path.chmod(0o644)
    with pytest.raises(ValueError, match="chmod 600"):
        files.read_tokens(str(path))


def test_a_file_that_is_far_too_long_is_not_read_to_its_end(tmp_path: Path) -> None:
    path = tmp_path / "token"
    path.touch(0o600)
    path.write_bytes(b"#" * (10 * auth.FILE_BYTES_MAX))
    with pytest.raises(ValueError, match="longer than"):
        files.read_tokens(str(path))
