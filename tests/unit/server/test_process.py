"""A term that follows an earlier one, while etcd does not answer."""

import asyncio
import contextlib

import pytest

from rdzv_server.config import Config
from rdzv_server.process import Process, Term
from rdzv_server.startup import Resources, ServerAccess
from rdzv_server.systemd import Notifier
from tests.ports import free_port
from tests.unit.server.net.waiting import PATIENCE_S


async def test_a_deposed_leader_pings_the_watchdog_before_etcd_has_answered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pinged = asyncio.Event()
    monkeypatch.setattr(Notifier, "start_watchdog", lambda _: pinged.set())
    monkeypatch.setattr(Term, "_stand_by", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr("rdzv_server.process._on_signals", lambda *_: None)
    monkeypatch.setattr("rdzv_server.startup._raise_nofile", lambda: 128)
    config = Config(port=free_port(), http_port="off", state="etcd://127.0.0.1:1/rdzv")
    process = Process(config, ServerAccess(config), [], announced=True)
    term = asyncio.create_task(Term(process, Resources(config, again=True)).run())
    try:
        await asyncio.wait_for(pinged.wait(), PATIENCE_S)
    finally:
        term.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await term
