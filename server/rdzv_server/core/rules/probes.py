"""Records what agents report: their probes of MASTER_ADDR:MASTER_PORT, and their workers.

Workers that cannot reach that address hang in `init_process_group` and never mention the network.
The probes make the cause visible in the log and in `rdzv status`. The workers' process ids map
store connections to ranks.
"""

from itertools import islice

from rdzv_proto import limits
from rdzv_proto.addresses import host_port
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Address, Done, MasterProbe, ProbeStatus, WorkersStarted, WorkersUp
from rdzv_proto.names import label
from rdzv_server.core.events import Level
from rdzv_server.core.rules import elastic, history, waits, words
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation
from rdzv_server.core.state.sessions import Session
from rdzv_server.core.state.tables import Tables

WARNINGS_MAX = 8
"""Warnings for each generation. A firewall that blocks every node must not flood the log. `rdzv
status` still lists the nodes.
"""


def show(generation: Generation) -> list[ProbeStatus]:
    """Return each node's latest probe, failures first and then by group rank."""
    rows = [
        (not probe.error, generation.rank_of[session_id], probe)
        for session_id, probe in generation.probes.items()
    ]
    rows.sort(key=lambda row: row[:2])
    return [
        ProbeStatus(
            node=label(generation.seats[rank]),
            error=probe.error,
            after_ms=probe.after_ms,
            refused=probe.refused,
        )
        for _, rank, probe in rows[: limits.MEMBERS_PER_PAGE_MAX]
    ]


def master_probed(tables: Tables, session: Session, probe: MasterProbe) -> Done:
    run, generation = waits.generation_of(tables, session, probe.fence)
    before = generation.probes.get(session.id)
    generation.probes[session.id] = probe
    changed = before is None or (before.error, before.master) != (probe.error, probe.master)
    level, event, text = _describe(session, probe)
    if changed and not (level == "warning" and _many_unreachable(generation)):
        tables.report(
            event, level=level, run=run.id, node=session.node_id, fence=generation.fence,
            after_s=round(probe.after_ms / 1000, 1), text=text,
        )  # fmt: skip
    return Done()


def _describe(session: Session, probe: MasterProbe) -> tuple[Level, str, str]:
    where = master_text(probe.master)
    if not probe.error:
        return "debug", "master_reached", f"{session.name} reached {where}"
    if probe.refused:
        return "info", "master_not_listening", f"{session.name} reached {where}, but {probe.error}"
    return "warning", "master_unreachable", f"{session.name} cannot reach {where} ({probe.error})"


def _many_unreachable(generation: Generation) -> bool:
    failed = (p for p in reversed(generation.probes.values()) if p.error and not p.refused)
    return next(islice(failed, WARNINGS_MAX, None), None) is not None


def workers_started(tables: Tables, session: Session, report: WorkersStarted) -> Done:
    _, generation = waits.generation_of(tables, session, report.fence)
    if len(report.ranks) != len(report.pids):
        raise Refused(
            ErrorCode.MALFORMED, f"{len(report.ranks)} ranks and {len(report.pids)} process ids"
        )
    workers = dict(zip(map(str, report.pids), report.ranks, strict=True))
    grown = len(workers) - len(generation.worker_pids.get(session.id, ()))
    if generation.workers_reported + grown > limits.RANKS_MAX:
        raise Refused(
            ErrorCode.LIMIT_EXCEEDED,
            f"the nodes of {words.place(session.run_id, generation.fence)} report more than "
            f"{limits.RANKS_MAX} workers",
        )
    if session.id not in generation.worker_pids and not generation.elastic:
        generation.starting.add(session.id)  # A restarted server has forgotten that.
    generation.workers_reported += grown
    generation.worker_pids[session.id] = workers
    generation.worker_world = max(generation.worker_world, report.world_size)
    return Done()


def workers_connected(tables: Tables, session: Session, report: WorkersUp) -> Done:
    run, generation = waits.generation_of(tables, session, report.fence)
    if report.elastic:
        elastic.note_training(tables, run, generation)
        if (member := session.member) is not None:
            if not member.has_state:
                tables.save("session", session.id)
            member.has_state, member.connecting, member.on_trial = True, False, False
    if report.elastic or not generation.elastic:  # Elastic workers connect before they get state.
        history.workers_up(tables, run, session)
    return Done()


def master_text(master: Address) -> str:
    return host_port(master.host, master.port)
