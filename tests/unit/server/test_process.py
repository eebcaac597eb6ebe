"""A term that follows an earlier one, and the reasons to end a term."""

import asyncio
import contextlib
import math
import subprocess
import sys
import time
from unittest.mock import AsyncMock, Mock

import pytest

from rdzv_server.config import Config
from rdzv_server.net.admission import Admission
from rdzv_server.net.own_address import OwnAddress
from rdzv_server.process import STEP_DOWNS_PER_HOUR, Process, Term, _is_cut_off
from rdzv_server.startup import Resources, ServerAccess
from rdzv_server.storage.base import Cause, Lead, StorageError
from rdzv_server.storage.etcd.store import EtcdStore
from rdzv_server.systemd import Notifier
from tests.lab import Lab, beat_all
from tests.ports import free_port
from tests.unit.server.net.waiting import PATIENCE_S


async def test_a_deposed_leader_tells_systemd_and_pings_its_watchdog_before_etcd_has_answered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pinged, said = asyncio.Event(), list[str]()
    monkeypatch.setattr(Notifier, "status", lambda _, text: said.append(text))
    monkeypatch.setattr(Notifier, "start_watchdog", lambda _: pinged.set())
    monkeypatch.setattr(Term, "_stand_by", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr("rdzv_server.startup._raise_nofile", lambda: 128)
    config = Config(port=free_port(), http_port="off", state="etcd://127.0.0.1:1/rdzv")
    process = Process(config, ServerAccess(config), [], OwnAddress(tls=False), announced=True)
    resources = Resources(config)
    term = asyncio.create_task(Term(process, resources).run())
    try:
        await asyncio.wait_for(pinged.wait(), PATIENCE_S)
        assert said == ["standby: no leader is known"]
    finally:
        term.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await term
        resources.close()


@pytest.mark.parametrize("meanwhile", ["a tool", "an expiry", "an eviction", "a node"])
@pytest.mark.parametrize("answers", [True, False])
async def test_a_hang_up_of_the_own_address_counts_unless_a_flood_or_a_node_came(
    meanwhile: str, answers: bool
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
    own = Mock(refuses=refuses, refuses_to_answer=AsyncMock(return_value=not answers))
    counts = meanwhile in ("a tool", "an expiry") or (meanwhile == "an eviction" and not answers)
    assert await _is_cut_off(server, own, "proxy:1") is counts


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


@pytest.mark.parametrize(("served_s", "steps_down"), [(5, False), (65, True)])
async def test_used_up_step_downs_do_not_hold_a_leader_that_has_served_nodes(
    served_s: float, steps_down: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    config, lead, lab = Config(), Lead(), Lab()
    process = Process(config, ServerAccess(config), [], OwnAddress(tls=False))
    process.stepped_down_at = [time.monotonic()] * STEP_DOWNS_PER_HOUR
    term = Term(process, Mock(connections_max=100, port=1))
    beat_all(lab, [lab.node("a")], served_s)
    for _ in range(2):
        term._step_down(lab.core.tables, lead, "its network")
    assert lead.stepped_down == steps_down
    assert capsys.readouterr().err.count("event=stays_leader") == (not steps_down)


@pytest.mark.parametrize(
    ("is_full", "every_s", "steps_down_at"), [(False, 5, 0), (True, 5, 30), (True, 20, None)]
)
async def test_the_leader_of_a_full_etcd_steps_down_only_for_a_reason_that_lasts(
    monkeypatch: pytest.MonkeyPatch, is_full: bool, every_s: int, steps_down_at: int | None
) -> None:
    term, lead = Mock(_process=Mock(stepped_down_at=[]), _unreached_at=-math.inf), Lead()
    lead.has_no_successor = is_full
    for now in range(0, 100, every_s):
        monkeypatch.setattr("rdzv_server.process.time", Mock(monotonic=Mock(return_value=now)))
        Term._step_down(term, Mock(read_only="a commit fails or hangs"), lead, "its proxy")
    assert term._process.stepped_down_at == ([] if steps_down_at is None else [steps_down_at])


@pytest.mark.parametrize("cause", ["full", "alarm", "access", "io"])
async def test_only_a_refusal_of_etcd_rules_a_successor_out_until_the_next_commit(
    cause: Cause,
) -> None:
    lead, commit = Lead(), Mock(side_effect=[StorageError("refused", cause), None])
    store = Mock(_lead=lead, _failing_since=None, _commit=commit)
    with pytest.raises(StorageError):
        EtcdStore.commit(store, Mock())
    before = lead.has_no_successor
    EtcdStore.commit(store, Mock())
    assert (before, lead.has_no_successor) == (cause != "io", False)
