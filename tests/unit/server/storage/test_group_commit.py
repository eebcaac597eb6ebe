"""Effects wait, in order, for the commit that they depend on (S26, S28)."""

import asyncio
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping

import pytest

from rdzv_server.core.durable import restoring
from rdzv_server.core.events import Effect, Persist, Report
from rdzv_server.storage import bundle, group_commit
from rdzv_server.storage.base import StorageError
from rdzv_server.storage.group_commit import GroupCommit
from tests.kit.garbage import no_garbage
from tests.unit.server.net.waiting import PATIENCE_S, pause, until

Changes = Mapping[bytes, bytes | None]

FULL = StorageError("no space left", "full")


class Disk:
    """A store whose commits take as long as the test wants, and fail when it wants."""

    name = "fake"

    def __init__(self) -> None:
        self.begun: list[dict[bytes, bytes | None]] = []
        self.made: list[dict[bytes, bytes | None]] = []
        self.errors: deque[BaseException] = deque()
        """The next commits raise these."""
        self.threads: set[int] = set()
        self.at_once = 0
        self.most_at_once = 0
        self.tidied = 0
        self.closed = 0
        self._go = threading.Semaphore(0)
        self._held = True

    def load(self) -> dict[bytes, bytes]:
        return {}

    def commit(self, changes: Changes) -> None:
        self.threads.add(threading.get_ident())
        self.at_once += 1
        self.most_at_once = max(self.most_at_once, self.at_once)
        self.begun.append(dict(changes))
        if self._held:
            assert self._go.acquire(timeout=PATIENCE_S), "the test forgot this commit"
        self.at_once -= 1
        if self.errors:
            raise self.errors.popleft()
        self.made.append(dict(changes))

    def tidy(self) -> None:
        self.threads.add(threading.get_ident())
        self.tidied += 1

    def close(self) -> None:
        self.threads.add(threading.get_ident())
        self.closed += 1

    def finish_one(self, error: BaseException | None = None) -> None:
        """Let the commit that waits (or the next one) end."""
        if error is not None:
            self.errors.append(error)
        self._go.release()

    def finish_all(self) -> None:
        self._held = False
        self._go.release()


class Bench:
    """A group commit, and a record of what it has released."""

    def __init__(self, disk: Disk | None) -> None:
        self.done: list[str] = []
        self.troubles: list[str] = []
        self.took: list[float] = []
        self.on: dict[str, Callable[[], object]] = {}
        """Callbacks for effects and storage problems, keyed by their text."""
        self.raised: list[str] = []
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: self.raised.append(str(context["exception"])))
        self.commits = GroupCommit(disk, self._execute, self._trouble, self.took.append)

    def _execute(self, effects: list[Effect]) -> None:
        for effect in effects:
            assert isinstance(effect, Report)
            self.done.append(effect.event)
            self.on.get(effect.event, lambda: None)()

    def _trouble(self, why: str) -> None:
        self.troubles.append(why)
        self.on.get(why, lambda: None)()

    def take(self, *events: str, **changes: bytes | None) -> None:
        effects: list[Effect] = [Report(event) for event in events]
        if changes:
            effects.insert(0, Persist({k.encode(): v for k, v in changes.items()}))
        self.commits.take(effects)


@pytest.fixture
def disk() -> Disk:
    return Disk()


@pytest.fixture(autouse=True)
def timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_commit, "RETRY_S", 0.02)
    monkeypatch.setattr(group_commit, "HANG_S", 3600.0)  # these tests hold commits on purpose


@pytest.fixture
async def bench(disk: Disk) -> AsyncIterator[Bench]:
    made = Bench(disk)
    yield made
    disk.finish_all()
    if not made.commits._closed:
        await made.commits.close()
    assert not made.raised


async def begun(disk: Disk, count: int) -> None:
    await until(lambda: len(disk.begun) >= count)


# --- waiting ----------------------------------------------------------------------------------


@pytest.mark.parametrize("error", [None, FULL])
async def test_a_trial_shows_a_failure_that_no_change_has_met(
    bench: Bench, disk: Disk, error: StorageError | None
) -> None:
    disk.finish_one(error)
    await bench.commits.try_storing()
    await until(lambda: bool(bench.troubles) if error else bench.commits.clean)
    assert disk.begun[0] == {}
    assert bench.troubles == ([str(error)] if error else [])


async def test_effects_wait_for_their_commit(bench: Bench, disk: Disk) -> None:
    bench.take("reply", a=b"1")
    await begun(disk, 1)
    await pause(0.05)
    assert (bench.done, bench.commits.clean) == ([], False)
    disk.finish_one()
    await until(lambda: bench.done == ["reply"])
    assert bench.commits.clean
    assert disk.made == [{b"a": b"1"}]
    (took_s,) = bench.took
    assert 0.04 < took_s < PATIENCE_S


async def test_without_anything_to_write_effects_are_done_at_once(bench: Bench, disk: Disk) -> None:
    bench.take("one")
    bench.take()
    bench.take("two")
    assert bench.done == ["one", "two"]
    await pause(0.02)
    assert disk.begun == []


async def test_an_earlier_servers_bundle_is_moved_without_a_write(bench: Bench, disk: Disk) -> None:
    many = {b"%d" % number: b"v" for number in range(bundle.RECORDS_MIN)}
    disk.finish_all()
    bench.commits.resume(restoring.changed({}, dict(bundle.Bundles(1).next_commit(many))))
    await until(lambda: disk.made)
    assert disk.made == [many | dict.fromkeys(bundle.keys(0))]


async def test_records_alone_are_written_too(bench: Bench, disk: Disk) -> None:
    disk.finish_all()
    bench.take(a=b"1")
    await until(lambda: bench.commits.clean)
    assert disk.made == [{b"a": b"1"}]
    assert bench.done == []


async def test_effects_without_records_wait_behind_an_earlier_commit(
    bench: Bench, disk: Disk
) -> None:
    """They could reveal changes that are not stored yet."""
    bench.take("first", a=b"1")
    bench.take("second")
    await begun(disk, 1)
    bench.take("third")
    assert bench.done == []
    disk.finish_one()
    await until(lambda: len(bench.done) == 3)
    assert bench.done == ["first", "second", "third"]
    assert len(disk.begun) == 1


async def test_effects_without_records_wait_for_no_later_commit_than_they_must(
    bench: Bench, disk: Disk
) -> None:
    bench.take("first", a=b"1")
    await begun(disk, 1)
    bench.take("between")
    bench.take("second", b=b"2")
    bench.take("after")
    disk.finish_one()
    await until(lambda: bench.done == ["first", "between"])
    await begun(disk, 2)
    await pause(0.02)
    assert bench.done == ["first", "between"]
    disk.finish_one()
    await until(lambda: len(bench.done) == 4)
    assert bench.done[2:] == ["second", "after"]


# --- group commit -----------------------------------------------------------------------------


async def test_changes_of_one_turn_share_a_commit(bench: Bench, disk: Disk) -> None:
    disk.finish_all()
    for n in range(50):
        bench.take(f"e{n}", **{f"k{n}": b"v"})
    await until(lambda: bench.commits.clean)
    assert [len(c) for c in disk.made] == [50]
    assert bench.done == [f"e{n}" for n in range(50)]


async def test_changes_during_a_commit_share_the_next_one(bench: Bench, disk: Disk) -> None:
    bench.take("e0", k0=b"v")
    await begun(disk, 1)
    for n in range(1, 20):
        bench.take(f"e{n}", **{f"k{n}": b"v"})
        await pause(0)
    disk.finish_one()
    await begun(disk, 2)
    disk.finish_one()
    await until(lambda: bench.commits.clean)
    assert [len(c) for c in disk.made] == [1, 19]
    assert bench.done == [f"e{n}" for n in range(20)]


async def test_only_the_newest_state_of_a_record_is_written(bench: Bench, disk: Disk) -> None:
    bench.take("e0", z=b"0")
    await begun(disk, 1)
    bench.take("e1", a=b"1", b=b"1")
    bench.take("e2", a=b"2", b=None)
    disk.finish_all()
    await until(lambda: bench.commits.clean)
    assert disk.made[1:] == [{b"a": b"2", b"b": None}]


async def test_one_commit_at_a_time_by_one_thread(bench: Bench, disk: Disk) -> None:
    for n in range(10):
        bench.take(f"e{n}", a=b"%d" % n)
        await begun(disk, n + 1)
        disk.finish_one()
        await until(lambda n=n: len(bench.done) == n + 1)  # type: ignore[misc]
    assert disk.most_at_once == 1
    assert len(disk.threads) == 1
    assert threading.get_ident() not in disk.threads


async def test_effects_caused_by_effects_keep_their_order(bench: Bench, disk: Disk) -> None:
    """Opening a listener, for example, forms a generation."""
    bench.on["listen"] = lambda: bench.take("formed", generation=b"1")
    bench.on["log"] = lambda: bench.take("logged")
    bench.take("listen", "log", a=b"1")
    bench.take("later")
    disk.finish_one()
    await begun(disk, 2)
    assert bench.done == ["listen", "log", "later"]
    disk.finish_one()
    await until(lambda: bench.done[3:] == ["formed", "logged"])


async def test_effects_caused_by_the_last_release_do_not_get_stuck(
    bench: Bench, disk: Disk
) -> None:
    bench.on["first"] = lambda: bench.take("answer")
    disk.finish_all()
    bench.take("first", a=b"1")
    await until(lambda: bench.commits.clean)
    assert bench.done == ["first", "answer"]
    bench.take("at once")
    assert bench.done[-1] == "at once"


async def test_order_is_kept_after_an_effect_raises(bench: Bench, disk: Disk) -> None:
    bench.on["a bug"] = lambda: 1 / 0
    disk.finish_all()
    bench.take("a bug", a=b"1")
    bench.take("behind")
    await until(lambda: bench.raised)
    assert bench.raised.pop() == "division by zero"
    bench.take("later")
    assert (bench.done, bench.commits.clean) == (["a bug"], False)
    bench.take("last", b=b"2")
    await until(lambda: bench.commits.clean)
    assert bench.done[1:] == ["behind", "later", "last"]


async def test_the_store_is_tidied_when_idle(bench: Bench, disk: Disk) -> None:
    bench.take("e0", a=b"1")
    await begun(disk, 1)
    bench.take("e1", a=b"2")
    disk.finish_one()
    await begun(disk, 2)
    assert disk.tidied == 0
    disk.finish_one()
    await until(lambda: disk.tidied == 1)


# --- failure ----------------------------------------------------------------------------------


async def test_effects_wait_until_a_failed_commit_succeeds(bench: Bench, disk: Disk) -> None:
    bench.take("first", a=b"1")
    await begun(disk, 1)
    bench.take("behind")
    disk.finish_one(FULL)
    await until(lambda: bench.troubles == ["no space left"])
    bench.take("meanwhile")
    bench.take("second", b=b"2")
    await begun(disk, 2)
    disk.finish_one(FULL)
    await begun(disk, 3)
    assert bench.done == []
    assert not bench.commits.clean
    disk.finish_one()
    await until(lambda: bench.commits.clean)
    assert bench.done == ["first", "behind", "meanwhile", "second"]
    assert disk.made == [{b"a": b"1", b"b": b"2"}]


async def test_a_failed_commit_leaves_no_garbage(bench: Bench, disk: Disk) -> None:
    with no_garbage():
        bench.take("reply", a=b"1")
        disk.finish_one(StorageError("no space left", "full"))
        await begun(disk, 2)


async def test_failure_and_recovery_are_reported_once_each(bench: Bench, disk: Disk) -> None:
    bench.take("e", a=b"1")
    for n in range(4):
        await begun(disk, n + 1)
        disk.finish_one(FULL)
    await begun(disk, 5)
    assert bench.troubles == ["no space left"]
    disk.finish_one()
    await until(lambda: bench.commits.clean)
    assert bench.troubles == ["no space left", ""]
    bench.take("f", a=b"2")
    await begun(disk, 6)
    disk.finish_one(StorageError("device gone", "io"))
    await begun(disk, 7)
    disk.finish_one()
    await until(lambda: bench.commits.clean)
    assert bench.troubles == ["no space left", "", "device gone", ""]


@pytest.mark.parametrize("is_due", [True, False])
async def test_a_new_reason_is_reported_after_a_while(
    bench: Bench, disk: Disk, monkeypatch: pytest.MonkeyPatch, is_due: bool
) -> None:
    monkeypatch.setattr(group_commit, "RETELL_S", 0 if is_due else 3_600)
    bench.take("e", a=b"1")
    for error in (FULL, FULL, StorageError("device gone", "io")):
        disk.finish_one(error)
    await begun(disk, 4)
    assert bench.troubles == ["no space left", *["device gone"] * is_due]
    disk.finish_all()


@pytest.mark.parametrize("error", [None, FULL])
async def test_a_hanging_commit_and_its_outcome_are_reported(
    bench: Bench, disk: Disk, monkeypatch: pytest.MonkeyPatch, error: StorageError | None
) -> None:
    monkeypatch.setattr(group_commit, "HANG_S", 0.02)
    bench.take("e", a=b"1")
    await until(lambda: bench.troubles)
    assert "a commit to fake has been hanging since" in bench.troubles[0]
    assert not bench.done
    disk.finish_one(error)
    disk.finish_all()
    await until(lambda: bench.commits.clean)
    assert bench.troubles[1:] == (["no space left", ""] if error else [""])
    assert (bench.done, disk.most_at_once) == (["e"], 1)


async def test_recovery_is_reported_before_effects_are_released(bench: Bench, disk: Disk) -> None:
    """A client that gets its reply may ask at once if the server is read-only."""
    bench.on[""] = lambda: bench.done.append("recovery")
    bench.take("e", a=b"1")
    disk.finish_one(FULL)
    disk.finish_all()
    await until(lambda: bench.done == ["recovery", "e"])


async def test_newer_changes_override_those_of_a_failed_commit(bench: Bench, disk: Disk) -> None:
    bench.take("old", a=b"old", b=b"old", c=b"old")
    await begun(disk, 1)
    bench.take("new", a=b"new", b=None)
    disk.finish_one(FULL)
    await begun(disk, 2)
    assert disk.begun[1] == {b"a": b"new", b"b": None, b"c": b"old"}
    disk.finish_one()
    await until(lambda: bench.commits.clean)
    assert bench.done == ["old", "new"]


async def test_a_retry_includes_newer_changes(
    bench: Bench, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "RETRY_S", 0.2)
    bench.take("e0", a=b"1")
    await begun(disk, 1)
    disk.finish_one(FULL)
    await until(lambda: bench.troubles)
    for n in range(1, 5):
        bench.take(f"e{n}", **{f"k{n}": b"v"})
        await pause(0)
    assert len(disk.begun) == 1
    disk.finish_all()
    await until(lambda: bench.commits.clean)
    assert [len(c) for c in disk.made] == [5]
    assert bench.done == [f"e{n}" for n in range(5)]


async def test_a_retry_is_not_a_hot_loop(
    bench: Bench, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "RETRY_S", 0.1)
    disk.errors.extend([FULL] * 1000)
    disk.finish_all()
    began = time.monotonic()
    bench.take("e", a=b"1")
    await begun(disk, 3)
    assert time.monotonic() - began > 0.19
    disk.errors.clear()
    await until(lambda: bench.commits.clean)


async def test_an_error_that_no_store_should_raise_counts_as_a_failure_too(
    bench: Bench, disk: Disk
) -> None:
    bench.take("e", a=b"1")
    await begun(disk, 1)
    disk.finish_one(ValueError("a bug"))
    await until(lambda: bench.troubles == ["ValueError('a bug')"])
    assert bench.done == []
    disk.finish_all()
    await until(lambda: bench.done == ["e"])


async def test_changes_caused_by_a_failure_or_a_recovery_are_stored(
    bench: Bench, disk: Disk
) -> None:
    bench.on["no space left"] = lambda: bench.take("failed", why=b"full")
    bench.on[""] = lambda: bench.take("recovered", why=b"")
    bench.take("e", a=b"1")
    disk.finish_one(FULL)
    disk.finish_all()
    await until(lambda: bench.commits.clean)
    assert bench.done == ["e", "failed", "recovered"]
    assert disk.made == [{b"a": b"1", b"why": b"full"}, {b"why": b""}]


# --- the end ----------------------------------------------------------------------------------


async def test_closing_stores_the_remaining_changes(bench: Bench, disk: Disk) -> None:
    bench.take("e0", a=b"1")
    await begun(disk, 1)
    bench.take("e1", b=b"2")
    closing = asyncio.ensure_future(bench.commits.close())
    await pause(0.02)
    assert disk.closed == 0
    disk.finish_all()
    await asyncio.wait_for(closing, PATIENCE_S)
    assert disk.made == [{b"a": b"1"}, {b"b": b"2"}]
    assert bench.done == ["e0", "e1"]
    assert disk.closed == 1
    assert len(disk.threads) == 1


async def test_closing_is_immediate_when_idle(bench: Bench, disk: Disk) -> None:
    began = time.monotonic()
    await bench.commits.close()
    assert time.monotonic() - began < group_commit.CLOSE_S / 2
    assert disk.closed == 1


async def test_a_failing_store_delays_closing_for_a_limited_time(
    bench: Bench, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "CLOSE_S", 0.1)
    monkeypatch.setattr(group_commit, "RETRY_S", 0.03)
    disk.errors.extend([FULL] * 1000)
    disk.finish_all()
    bench.take("never", a=b"1")
    await until(lambda: bench.troubles)
    await asyncio.wait_for(bench.commits.close(), PATIENCE_S)
    assert bench.done == []
    assert disk.closed == 1


async def test_a_failed_commit_is_not_retried_after_closing(
    bench: Bench, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server runs for up to two more seconds while clients read their goodbye."""
    monkeypatch.setattr(group_commit, "CLOSE_S", 0.05)
    monkeypatch.setattr(group_commit, "RETRY_S", 0.15)
    disk.errors.append(FULL)
    disk.finish_all()
    bench.take("never", a=b"1")
    await until(lambda: bench.troubles)
    await bench.commits.close()
    tried = len(disk.begun)
    await pause(0.3)
    assert len(disk.begun) == tried


async def test_changes_after_closing_are_dropped(bench: Bench, disk: Disk) -> None:
    await bench.commits.close()
    bench.take("late", a=b"1")
    await pause(0.05)
    assert disk.begun == []
    assert bench.done == []


async def test_a_hanging_disk_does_not_block_closing(
    bench: Bench, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A dead NFS server or a failing device must not prevent shutdown (L12)."""
    monkeypatch.setattr(group_commit, "CLOSE_S", 0.1)
    bench.take("never", a=b"1")
    await begun(disk, 1)
    closing = asyncio.ensure_future(bench.commits.close())
    done, _ = await asyncio.wait([closing], timeout=PATIENCE_S / 2)  # The disk hangs longer.
    disk.finish_all()
    await asyncio.wait_for(closing, PATIENCE_S)
    assert done, "it waited for the disk"


# --- no store ---------------------------------------------------------------------------------


async def test_without_a_store_everything_is_immediate() -> None:
    before = set(threading.enumerate())
    bench = Bench(None)
    assert set(threading.enumerate()) <= before
    for n in range(5):
        bench.take(f"e{n}")
        assert bench.done[-1] == f"e{n}"
        assert bench.commits.clean
    await asyncio.wait_for(bench.commits.close(), PATIENCE_S)
    assert bench.troubles == []


# --- another server leads -----------------------------------------------------------------------


async def test_s30_abandoned_effects_are_never_executed(bench: Bench, disk: Disk) -> None:
    bench.take("reply", a=b"1")
    await begun(disk, 1)
    bench.take("behind", b=b"2")
    bench.commits.abandon()
    disk.finish_one()
    await until(lambda: disk.made == [{b"a": b"1"}])
    await pause(0.05)
    assert bench.done == []
    assert disk.begun == [{b"a": b"1"}], "nothing more is written"
    bench.take("late", c=b"3")
    assert bench.done == []


async def test_the_steps_of_one_commit_are_flushed_together(disk: Disk) -> None:
    calls: list[object] = []
    commits: GroupCommit = GroupCommit(
        disk, lambda _: calls.append(commits.releasing), calls.append,
        released=lambda: calls.append("flush"),
    )  # fmt: skip
    for key in (b"a", b"b"):
        commits.take([Persist({key: b""}), Report("step")])
    disk.finish_all()
    await until(lambda: commits.clean)
    commits.take([Report("later")])
    await commits.close()
    assert calls == [True, True, "flush", False]


async def test_effects_that_take_long_leave_turns_to_others_and_keep_their_order(
    bench: Bench, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "RELEASE_S", 0)

    def between() -> None:
        bench.done.append("heartbeat")
        bench.take("read")
        bench.take("write", b=b"2")

    bench.on["one"] = lambda: asyncio.get_running_loop().call_soon(between)
    bench.take("one", a=b"1")
    bench.take("two")
    disk.finish_all()
    await until(lambda: bench.done[1:] and bench.commits.clean)
    assert bench.done == ["one", "heartbeat", "two", "read", "write"]
    assert disk.made == [{b"a": b"1"}, {b"b": b"2"}]
