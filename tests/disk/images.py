"""Campaigns that truncate a file, or flip a bit in it, at every byte."""

import contextlib
import multiprocessing
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from rdzv_server.storage.base import StorageError
from rdzv_server.storage.sqlite.repair import repair
from rdzv_server.storage.sqlite.schema import PAGE_BYTES
from rdzv_server.storage.sqlite.store import SqliteStore
from tests.disk import script
from tests.disk.tally import FILES, NAME, Tally, judge

BEFORE = 32
"""Commits that are in the main file."""

AFTER = 5
"""Commits that are in the log."""

LAST = BEFORE + AFTER

GO_ON_EVERY = 8
"""Unnoticed damage must not hurt later, so every eighth start also commits."""

REPAIR_EVERY = 7
"""Repairs are slow, so only some points get one."""

Image = dict[str, bytes]
"""The files of a database, by name."""


@dataclass
class Images:
    """The files after a crash and after a clean stop.

    For each commit, `acked` has the acked file, `ends` the log's size, and `older` the main file.
    """

    crashed: Image
    closed: Image
    acked: dict[int, bytes]
    ends: dict[int, int]
    older: list[bytes]


@contextlib.contextmanager
def memory_directory() -> Iterator[Path]:
    """Prefer a file system in memory, because these campaigns do not test fsync."""
    shm = Path("/dev/shm")
    with tempfile.TemporaryDirectory(
        prefix="rdzv-disk-", dir=shm if os.access(shm, os.W_OK) else None
    ) as name:
        yield Path(name)


def make() -> Images:
    with memory_directory() as directory:
        older: list[bytes] = []
        for number in range(1, BEFORE + 1):
            store = SqliteStore(directory / NAME)
            store.load()
            store.commit(script.changes(number))
            store.close()
            older.append((directory / NAME).read_bytes())
        store = SqliteStore(directory / NAME)
        store.load()
        acked = {BEFORE: (directory / FILES[2]).read_bytes()}
        ends = {BEFORE: 0}
        for number in range(BEFORE + 1, LAST + 1):
            store.commit(script.changes(number))
            acked[number] = (directory / FILES[2]).read_bytes()
            ends[number] = (directory / FILES[1]).stat().st_size
        crashed = copy(directory)
        store.close()
        return Images(crashed, copy(directory), acked, ends, older)


def copy(directory: Path) -> Image:
    return {name: (directory / name).read_bytes() for name in FILES if (directory / name).exists()}


def put(directory: Path, image: Image) -> None:
    """Replace the directory's content with the image."""
    for path in directory.iterdir():
        path.unlink()
    for name, data in image.items():
        (directory / name).write_bytes(data)
        (directory / name).chmod(0o600)


Point = tuple[str, int]
"""A file name and an offset."""


def cut(image: Image, point: Point) -> Image:
    name, at = point
    return {**image, name: image[name][:at]}


def flip(image: Image, point: Point) -> Image:
    name, at = point
    data = bytearray(image[name])
    data[at] ^= 1 << (at * 5 + at // 8) % 8
    return {**image, name: bytes(data)}


def points(image: Image, step: int) -> list[Point]:
    """Choose offsets, more densely in the headers."""
    return [
        (name, at)
        for name, data in image.items()
        for at in range(len(data))
        if at % step == 0 or (at < 200 and at % max(step // 10, 1) == 0)
    ]


def damage(
    name: str, image: Image, change: Callable[[Image, Point], Image], chosen: Iterable[Point]
) -> Tally:
    """With one damaged file, the store must load everything or refuse to start."""
    tally = Tally(name)
    with memory_directory() as directory:
        for index, point in enumerate(chosen):
            put(directory, change(image, point))
            judge(
                tally,
                f"{point[0]} at {point[1]}",
                directory,
                LAST,
                LAST,
                may_refuse=True,
                go_on=index % GO_ON_EVERY == 0,
            )
    return tally


def misplaced(images: Images, versions: Iterable[int]) -> Tally:
    """Plant stale, misplaced and zeroed pages, which can look valid to SQLite."""
    tally = Tally("a page stale, misplaced or empty")
    main = images.closed[NAME]
    sources = [images.older[n] for n in versions] + [bytes(len(main))]
    with memory_directory() as directory:
        for version, source in enumerate(sources):
            for at in range(0, len(main), PAGE_BYTES):
                for other in range(0, len(source), PAGE_BYTES):
                    page = source[other : other + PAGE_BYTES]
                    changed = main[:at] + page + main[at + PAGE_BYTES :]
                    if changed != main:
                        put(directory, {**images.closed, NAME: changed})
                        what = f"page at {at} as at {other} in version {version}"
                        judge(tally, what, directory, LAST, LAST, may_refuse=True)
    return tally


def torn(images: Images, places: Iterable[int]) -> Tally:
    """After a torn write to the log, the store must start with all complete commits."""
    tally = Tally("log torn within a commit")
    log = images.crashed[FILES[1]]
    with memory_directory() as directory:
        for at in places:
            done = max(number for number, end in images.ends.items() if end <= at)
            image = {
                **images.crashed,
                FILES[1]: log[:at],
                FILES[2]: images.acked[done],
            }
            put(directory, image)
            judge(tally, f"log cut at {at}", directory, done, done, may_refuse=False)
    return tally


def behind(images: Images, places: Iterable[int]) -> Tally:
    """After a power loss the acked file is behind. The commits that it records must not vanish."""
    tally = Tally("log cut, number as it was 3 commits before")
    log = images.crashed[FILES[1]]
    said = LAST - 3
    with memory_directory() as directory:
        for at in places:
            put(
                directory,
                {**images.crashed, FILES[1]: log[:at], FILES[2]: images.acked[said]},
            )
            judge(tally, f"log cut at {at}", directory, said, LAST, may_refuse=True)
    return tally


def repaired(
    name: str, image: Image, change: Callable[[Image, Point], Image], chosen: Iterable[Point]
) -> Tally:
    """After a repair, the store must start and hold only records that were once written."""
    tally = Tally(name)
    written = {item for n in range(BEFORE, LAST + 1) for item in script.state(n).items()}
    with memory_directory() as directory:
        for point in chosen:
            put(directory, change(image, point))
            what = f"{point[0]} at {point[1]}"
            tally.tried += 1
            try:
                report = repair(directory / NAME)
                with contextlib.closing(SqliteStore(directory / NAME)) as store:
                    records = store.load()
            except StorageError as error:
                if "no record can be" in str(error) and copy(directory) == change(image, point):
                    tally.refused += 1
                else:
                    tally.fail(what, f"refused: {error}")
                continue
            good = records.items() <= written and len(records) == sum(report.kept.values())
            good &= not report.lossless or records == script.state(LAST)
            tally.whole += good
            tally.wrong += not good
            if not good:
                tally.note(what, f"records that never were; {report}")
    return tally


def campaign(step: int, processes: int) -> Iterator[Tally]:
    """Run all campaigns at every `step`-th byte."""
    images = make()
    every = range(0, len(images.crashed[FILES[1]]) + 1, step)
    jobs: list[tuple[Callable[..., Tally], tuple[object, ...], list[object]]] = [
        (torn, (images,), list(every)),
        (behind, (images,), list(every)),
        (misplaced, (images,), list(range(0, BEFORE, 1 if step == 1 else 6))),
    ]
    for what, image in (("killed", images.crashed), ("stopped", images.closed)):
        chosen: list[object] = list(points(image, step))
        jobs.append((damage, (f"cut at a byte, server {what}", image, cut), chosen))
        jobs.append((damage, (f"bit flipped in a byte, server {what}", image, flip), chosen))
        fewer = chosen[::REPAIR_EVERY]
        jobs.append((repaired, (f"repaired after a cut, server {what}", image, cut), fewer))
        jobs.append((repaired, (f"repaired after a flip, server {what}", image, flip), fewer))
    if processes == 1:
        for function, arguments, chosen in jobs:
            yield function(*arguments, chosen)
        return
    with multiprocessing.get_context("spawn").Pool(processes) as pool:
        for function, arguments, chosen in jobs:
            parts = [(*arguments, chosen[i :: processes * 8]) for i in range(processes * 8)]
            results = pool.starmap(function, parts, chunksize=1)
            for other in results[1:]:
                results[0].add(other)
            yield results[0]
