"""Mutants of keys and recorded replies."""

from collections.abc import Iterable, Sequence
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from rdzv_proto import messages
from rdzv_proto.messages import KvAdd, KvCas, KvNumber, KvSwapped
from rdzv_server.core.rules import keys, replies
from rdzv_server.core.state.keys import KeySpace, KeyWait, keys_of
from rdzv_server.core.state.sessions import Session
from rdzv_server.core.state.tables import Tables
from tests.mutants.mutant import Patch, mutant


@mutant("S23", seed=0)
def replies_are_forgotten(patch: Patch) -> None:
    """No reply is recorded, so a repeated request is done again."""
    patch(Session, "record", lambda session, request_id, reply, **_: None)


@mutant("S23", seed=0)
def added_twice(patch: Patch) -> None:
    """A repeated addition is done again, though the reply is that of the first one."""
    outdated = replies.outdated

    def recounted(tables: Tables, session: Session, recorded: Any) -> bool:
        run = tables.runs.get(session.run_id)
        if recorded.op == "kv_number" and run is not None and run.kv.find("sum") is not None:
            run.kv.add("sum", 1)
        return outdated(tables, session, recorded)

    patch(replies, "outdated", recounted)


@mutant("S23", seed=0)
def acknowledged_too_far(patch: Patch) -> None:
    """One reply more is forgotten than the client has acknowledged."""
    acknowledge = replies.acknowledge
    patch(
        replies,
        "acknowledge",
        lambda tables, session, up_to: acknowledge(tables, session, up_to + 1),
    )


@mutant("S23", seed=0)
def change_under_an_old_revision(patch: Patch) -> None:
    """Some appends and additions report the previous revision."""

    def told(value: int, revision: int = 0) -> KvNumber:
        return KvNumber(value=value, revision=revision - (revision > 0 and revision % 8 == 0))

    patch(keys, "msg", SimpleNamespace(**{**vars(messages), "KvNumber": told}))


@mutant("S23", seed=0)
def failed_swap_has_old_revision(patch: Patch) -> None:
    """A failed swap reports the previous revision."""
    swap = keys._compare_and_set

    def swapping(space: KeySpace, ask: KvCas) -> tuple[KvSwapped, Sequence[KeyWait]]:
        reply, woken = swap(space, ask)
        wrong = not reply.swapped and reply.revision > 0
        return (replace(reply, revision=reply.revision - 1) if wrong else reply), woken

    patch(keys, "_compare_and_set", swapping)


@mutant("S23", seed=0)
def swap_without_compare(patch: Patch) -> None:
    """A swap succeeds from any revision."""
    swap = keys._compare_and_set

    def swapping(space: KeySpace, ask: Any) -> Any:
        entry = space.find(ask.key)
        return swap(space, replace(ask, revision=0 if entry is None else entry.revision))

    patch(keys, "_compare_and_set", swapping)


@mutant("S23", seed=0)
def append_overwrites(patch: Patch) -> None:
    """An append to a long value overwrites its end."""
    append = KeySpace.append

    def appending(space: KeySpace, key: str, value: bytes) -> Any:
        entry = space.find(key)
        if entry is not None and len(entry.value) > 64:
            space.set((key,), (entry.value[:-8],))
        return append(space, key, value)

    patch(KeySpace, "append", appending)


@mutant("S24", seed=4)
def wake_up_lost(patch: Patch) -> None:
    """Only the first waiter for a key is woken."""
    wake = KeySpace._wake

    def waking(space: KeySpace, names: Iterable[str]) -> list[KeyWait]:
        return wake(space, names)[:1]

    patch(KeySpace, "_wake", waking)


@mutant("S24", seed=0)
def multi_set_wakes_no_waiter(patch: Patch) -> None:
    """Setting several keys at once wakes no waiter."""
    put = KeySpace.set

    def setting(space: KeySpace, names: Any, values: Any) -> list[KeyWait]:
        woken = put(space, names, values)
        return [] if len(names) > 1 else woken

    patch(KeySpace, "set", setting)


@mutant("S25", seed=0)
def replies_leak_quota(patch: Patch) -> None:
    """Acknowledged replies still count against the run."""
    patch(Session, "release_forgotten", lambda session: None)


@mutant("S25", seed=0)
def waits_leak_quota(patch: Patch) -> None:
    """Waits that are over still count against the run."""
    drop = KeySpace.drop

    def dropping(space: KeySpace, waiter: Any) -> KeyWait | None:
        wait = drop(space, waiter)
        space._quota.wait_bytes += 0 if wait is None else wait.size
        return wait

    patch(KeySpace, "drop", dropping)


@mutant("S23", seed=0)
def addition_not_recorded(patch: Patch) -> None:
    """The reply to an addition is not recorded."""
    patch(KvAdd, "recorded", False)


@mutant("S23", scenario="counter")
def stale_counter(patch: Patch) -> None:
    """A counter keeps its cached number when the key is overwritten."""
    put = KeySpace.put

    def putting(space: KeySpace, key: str, value: bytes, number: int | None = None) -> Any:
        entry = space.find(key)
        return put(space, key, value, entry.number if entry and number is None else number)

    patch(KeySpace, "put", putting)


@mutant("S24", scenario="keys")
def wait_does_not_see_a_delete(patch: Patch) -> None:
    """A wait ends although its keys never existed at the same time."""
    watch = KeySpace._watch

    def watching(space: KeySpace, wait: KeyWait) -> bool:
        return bool(space.missing(keys_of(wait.ask)[wait.at :])) and watch(space, wait)

    patch(KeySpace, "_watch", watching)
