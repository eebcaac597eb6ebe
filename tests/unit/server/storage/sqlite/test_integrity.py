"""Checksums, and the file with the last acknowledged commit."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rdzv_server.storage.base import StorageError
from rdzv_server.storage.sqlite import files, integrity
from rdzv_server.storage.sqlite.integrity import (
    Acked,
    AckedFile,
    CommitSums,
    Meta,
    is_intact,
    kind,
    row_sum,
    verify,
)
from tests.unit.server.storage.kit import flip

EMPTY = Meta(schema=1, number=0, rows=0, identity=b"i" * 16, chain=b"c" * 16, digest=0)

Row = tuple[bytes, int, bytes, bytes]


def row(key: bytes, value: bytes, number: int = 1) -> Row:
    return key, number, row_sum(key, value, number), value


def committed(before: Meta, records: dict[bytes, bytes]) -> Meta:
    step = CommitSums(before)
    for key, value in records.items():
        step.put(key, value)
    return step.after()


RECORDS = {b"a": b"1", b"b": b"2", b"c": b"3"}
META = committed(EMPTY, RECORDS)
ROWS = [row(key, value) for key, value in RECORDS.items()]


def test_intact_rows_pass_verification() -> None:
    assert dict(verify(ROWS, META)) == RECORDS


@pytest.mark.parametrize(
    ("rows", "why"),
    [
        (ROWS[:2], "2 records, but 3 were stored"),
        ([*ROWS, row(b"d", b"4")], "4 records, but 3"),
        ([ROWS[0], ROWS[0], ROWS[1], ROWS[2]], "wrong place"),
        ([ROWS[1], ROWS[0], ROWS[2]], "wrong place"),
        ([(b"a", 1, ROWS[0][2], b"2"), *ROWS[1:]], "checksum"),
        ([(b"A", 1, ROWS[0][2], b"1"), *ROWS[1:]], "checksum"),
        ([(b"a", 0, ROWS[0][2], b"1"), *ROWS[1:]], "checksum"),
        ([row(b"a", b"0", 0), *ROWS[1:]], "older than"),
        ([row(b"a", b"1", 2), *ROWS[1:]], "commit 2, but the last one was 1"),
    ],
)
def test_s27_lost_altered_doubled_and_stale_records_are_found(rows: list[Row], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        dict(verify(rows, META))


def test_values_of_another_type_are_not_intact() -> None:
    assert is_intact(b"a", 1, row_sum(b"a", b"1", 1), b"1")
    assert not is_intact("a", 1, row_sum(b"a", b"1", 1), b"1")
    assert not is_intact(b"a", -1, b"", b"1")
    assert not is_intact(b"a", None, b"", b"1")
    assert not is_intact(b"a", 1, None, b"1")


def test_a_record_that_is_replaced_or_gone_no_longer_counts() -> None:
    step = CommitSums(META)
    step.subtract(ROWS[0][2])
    step.put(b"a", b"new")
    step.subtract(ROWS[1][2])
    step.delete(b"b")
    after = step.after()
    assert after.rows == 2
    assert dict(verify([row(b"a", b"new", 2), ROWS[2]], after)) == {b"a": b"new", b"c": b"3"}
    with pytest.raises(ValueError, match="older than"):
        dict(verify([ROWS[0], ROWS[2]], after))


def test_equal_content_with_a_different_history_has_a_different_chain() -> None:
    step = CommitSums(EMPTY)
    step.delete(b"x")
    for key, value in RECORDS.items():
        step.put(key, value)
    other = step.after()
    assert (other.digest, other.rows, other.number) == (META.digest, META.rows, META.number)
    assert other.chain != META.chain


@pytest.mark.parametrize("name", vars(META))
def test_every_part_is_sealed(name: str) -> None:
    value: Any = b"d" * 16 if name in ("chain", "identity") else 2
    assert replace(META, **{name: value}).seal() != META.seal()


@pytest.mark.parametrize(
    ("key", "shown"),
    [(b"run/llama", "run"), (b"kv\0llama/x", "kv"), (b"epoch", "epoch"), (b"\xff\n/", "\\xff\n")],
)
def test_the_kind_ends_at_the_first_slash_or_nul(key: bytes, shown: str) -> None:
    assert kind(key) == shown


def test_an_invalid_key_has_an_unknown_kind() -> None:
    assert kind(None) == "?"


def after(number: int) -> Meta:
    return replace(META, number=number, chain=bytes([number]) * 16)


@pytest.fixture
def path(tmp_path: Path) -> str:
    name = str(tmp_path / "rdzv.db-acked")
    files.replace(name, integrity.acked_content(after(7)))
    return name


def write(path: str, *numbers: int) -> None:
    file = AckedFile(path)
    for number in numbers:
        file.write(after(number))
    file.sync()
    file.close()


def test_the_last_number_is_read(path: str) -> None:
    assert integrity.read_acked(path) == Acked(7, META.identity, after(7).chain)
    write(path, 8, 9)
    assert integrity.read_acked(path) == Acked(9, META.identity, after(9).chain)


def test_s27_a_state_behind_the_acknowledged_commit_is_refused(path: str) -> None:
    last = integrity.read_acked(path)
    for number, text in (
        (6, "acknowledged commit 7 is lost"),
        (4, "3 acknowledged commits, 5 to 7"),
    ):
        with pytest.raises(StorageError, match=text) as caught:
            integrity.check_acked(path, last, after(number))
        assert caught.value.cause == "lost"
        assert path in str(caught.value)
    integrity.check_acked(path, last, after(7))
    integrity.check_acked(path, last, after(8))


def test_s27_the_same_number_of_another_history_is_refused(path: str) -> None:
    with pytest.raises(StorageError, match="differs from the acknowledged"):
        integrity.check_acked(path, integrity.read_acked(path), replace(after(7), chain=b"x" * 16))
    with pytest.raises(StorageError, match="another database"):
        integrity.check_acked(
            path, integrity.read_acked(path), replace(after(9), identity=b"x" * 16)
        )


def test_a_missing_file_is_refused(tmp_path: Path) -> None:
    name = str(tmp_path / "none")
    assert integrity.read_acked(name) is None
    with pytest.raises(StorageError, match="it is missing"):
        integrity.check_acked(name, None, META)


def test_s27_a_torn_write_is_accepted_because_its_commit_exists(path: str) -> None:
    write(path, 8, 9)
    flip(Path(path), 512 + 20)  # of 9, an odd number
    last = integrity.read_acked(path)
    assert last == Acked(8, META.identity, after(8).chain, intact=False)
    integrity.check_acked(path, last, after(9))
    with pytest.raises(StorageError, match="commit 9 may be lost"):
        integrity.check_acked(path, last, after(8))
    with pytest.raises(StorageError, match="acknowledged commit 8 is lost"):
        integrity.check_acked(path, last, after(7))


def test_a_file_without_an_intact_slot_is_refused(path: str) -> None:
    flip(Path(path), 3)
    flip(Path(path), 512 + 3)
    with pytest.raises(StorageError, match="it is damaged") as caught:
        integrity.read_acked(path)
    assert caught.value.cause == "corrupt"


@pytest.mark.parametrize("length", [0, 1, 63, 64, 100, 511, 512, 575])
def test_a_truncated_file_is_never_intact(path: str, length: int) -> None:
    Path(path).write_bytes(Path(path).read_bytes()[:length])
    if length < 64:
        with pytest.raises(StorageError):
            integrity.read_acked(path)
    else:
        last = integrity.read_acked(path)
        assert last is not None
        assert not last.intact


def test_a_start_repairs_both_slots(path: str) -> None:
    flip(Path(path), 3)
    file = AckedFile(path)
    file.renew(after(12))
    file.close()
    assert integrity.read_acked(path) == Acked(12, META.identity, after(12).chain)
    flip(Path(path), 512)
    last = integrity.read_acked(path)
    assert last is not None
    assert last.number == 12
