"""Recounts everything that a quota covers and compares the result with the counters.

This runs after every step of the simulator, where plain loops are measurably faster.
"""

from typing import Any

from rdzv_server.core.state.barriers import Barriers, arrival_bytes
from rdzv_server.core.state.keys import wait_bytes
from rdzv_server.core.state.quotas import LARGE_REPLIES, bytes_of
from rdzv_server.core.state.runs import Run
from rdzv_server.core.state.sessions import Session
from rdzv_server.core.state.tables import Tables


def check_accounts(tables: Tables, only: str | None) -> None:
    """Check the sessions and recorded replies of one run id, or of all."""
    by_run: dict[str, list[Session]] = {}
    for session in tables.sessions.values():
        by_run.setdefault(session.run_id, []).append(session)
    assert by_run.keys() == tables.accounts.keys(), "S25: accounts and sessions disagree"
    for run_id, sessions in by_run.items():
        if only not in (None, run_id):
            continue
        account = tables.accounts[run_id]
        roles = dict.fromkeys(account.sessions, 0)
        large: dict[int, Any] = {}
        for session in sessions:
            role = session.role.value
            roles[role] = roles.get(role, 0) + 1
            for reply in session.replies.values():
                if type(reply) in LARGE_REPLIES:
                    large[id(reply)] = reply
        assert roles == account.sessions, f"S25: sessions are {roles}, not {account.sessions}"
        _same("waiting requests", account.parked, sum(len(one.parked) for one in sessions))
        _same("replies", account.replies, sum(one.counted_replies for one in sessions))
        _same("bytes of replies", account.reply_bytes, sum(map(bytes_of, large.values())))


def check_quotas(run: Run) -> None:
    """Check the keys, waits, barriers, communicators and reports of a run."""
    generation = run.generation
    keys = key_bytes = waits = 0
    for owner in (run,) if generation is None else (run, generation):
        keys += len(owner.kv)
        for key, entry in owner.kv.entries():
            key_bytes += len(key.encode()) + len(entry.value)
        for wait in owner.kv.waits():
            waits += wait_bytes(wait.ask)
        _check_barriers(owner.barriers)
    _same("keys", run.quota.keys_used, keys)
    _same("bytes of keys", run.quota.bytes_used, key_bytes)
    _same("bytes of waits", run.quota.wait_bytes, waits)
    assert not any(b.had for b in run.barriers.all()), "S25: a barrier remembers past sessions"
    if generation is not None:
        ids = generation.communicators
        _same("bytes of communicators", ids.bytes_used, sum(g.size() for g in ids.groups.values()))
        reported = sum(map(len, generation.worker_pids.values()))
        _same("reported workers", generation.workers_reported, reported)


def _check_barriers(barriers: Barriers) -> None:
    in_open = kept = 0
    for barrier in barriers.all():
        kept += barrier.history_size()
        if barrier.terms is not None:
            assert barrier.arrivals, "S25: a barrier keeps the terms of a refused arrival"
            in_open += barrier.terms.size() + sum(map(arrival_bytes, barrier.arrivals.values()))
    _same("bytes of open rounds", barriers.usage.open_bytes, in_open)
    _same("bytes of past rounds", barriers.usage.history_bytes, kept)


def _same(what: str, counted: int, found: int) -> None:
    assert counted == found, f"S25: {counted} {what} are counted, and there are {found}"
