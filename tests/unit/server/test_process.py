"""A term that follows an earlier one, and the reasons to end a term."""

import asyncio
import contextlib
import subprocess
import sys
from unittest.mock import Mock

import pytest

from rdzv_server.config import Config
from rdzv_server.net.admission import Admission
from rdzv_server.process import Process, Term, _is_cut_off
from rdzv_server.startup import Resources, ServerAccess
from rdzv_server.systemd import Notifier
from tests.lab import Lab
from tests.ports import free_port
from tests.unit.server.net.waiting import PATIENCE_S


async def test_a_deposed_leader_pings_the_watchdog_before_etcd_has_answered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pinged = asyncio.Event()
    monkeypatch.setattr(Notifier, "start_watchdog", lambda _: pinged.set())
    monkeypatch.setattr(Term, "_stand_by", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr("rdzv_server.startup._raise_nofile", lambda: 128)
    config = Config(port=free_port(), http_port="off", state="etcd://127.0.0.1:1/rdzv")
    process = Process(config, ServerAccess(config), [], announced=True)
    resources = Resources(config)
    term = asyncio.create_task(Term(process, resources).run())
    try:
        await asyncio.wait_for(pinged.wait(), PATIENCE_S)
    finally:
        term.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await term
        resources.close()


@pytest.mark.parametrize("meanwhile", ["a tool", "an expiry", "an eviction", "a node"])
async def test_a_hang_up_of_the_own_address_counts_unless_a_flood_or_a_node_came(
    meanwhile: str,
) -> None:
    lab, admission = Lab(), Admission(100)
    (node,) = lab.world("a")
    node.lose()

    async def refuses(address: str) -> bool:
        admission.opened("visitor", "host", 0.0, lambda: None)
        if meanwhile == "an eviction":
            admission.evict(60.0)
        elif meanwhile == "a node":
            node.resume()
        elif meanwhile == "an expiry":
            lab.advance(3)
        return True

    server = Mock(admission=admission, tables=lab.core.tables)
    counts = meanwhile in ("a tool", "an expiry")
    assert await _is_cut_off(server, Mock(refuses=refuses), "proxy:1") is counts


BETWEEN_TERMS = """
import asyncio, gc, os, signal, sys
from rdzv_server import process
from rdzv_server.cli import main

async def deposed(term, *_):
    process.Term._serve = serve

serve, process.Term._serve = process.Term._serve, deposed

def terminate(*_):
    os.kill(os.getpid(), signal.SIGTERM)

if sys.argv.pop() == "without a loop":
    gc.unfreeze = terminate
else:  # The loop has stopped, and is about to be closed.
    all_tasks = asyncio.all_tasks
    asyncio.all_tasks = asyncio.tasks.all_tasks = lambda loop: terminate() or all_tasks(loop)
main()
"""


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
@pytest.mark.parametrize("when", ["without a loop", "as the loop ends"])
def test_a_signal_between_two_terms_stops_the_server(loop: str, when: str) -> None:
    flags = ["--state", "memory", "--port", "0", "--http-port", "off", "--loop", loop]
    subprocess.run([sys.executable, "-c", BETWEEN_TERMS, *flags, when], check=True, timeout=60)
