"""Finds the reason code for the state of a run, and the nodes that are to blame."""

from itertools import islice, takewhile
from typing import NamedTuple

from msgspec.structs import replace

from rdzv_proto import limits
from rdzv_proto.auth import Grant
from rdzv_proto.messages import Diagnosis, HistoryEntry
from rdzv_proto.names import label
from rdzv_proto.reasons import Reason
from rdzv_server.core.rules import generations, launches, missing, refused_nodes, roster
from rdzv_server.core.rules.quorum import ONLY_SPARES, SAVING, UNHEARD, natural_key, seats
from rdzv_server.core.state.runs import Generation, Phase, Run
from rdzv_server.core.state.sessions import STOPPING, Kind
from rdzv_server.core.state.tables import Tables

NAMES_LISTED_MAX, REFUSED_LISTED_MAX = 16, 2
"""A list of runs has only this many of each, so that a page always fits into a frame."""

RECENT_MS, RESTARTS_OFTEN = 600_000, 3
"""A job that fails three times in ten minutes hardly trains in between."""

RECENT_MAX = 100
"""Only this many entries are counted, because a list does that for each run."""

HANG_MS_MAX = 2_400_000
"""A world that lasts longer has trained. torch's timeout for a collective is at most 30 minutes."""

STARTING_S = 1_800.0
"""Agents watch their workers this long. A script that has no process group never reports."""


class _Missing(NamedTuple):
    names: list[str]
    source: str = ""
    """Who has named them."""
    keeps_order: bool = True


def diagnose(tables: Tables, grant: Grant, run_id: str, *, whole: bool) -> Diagnosis:
    """Diagnose a run, which may be forgotten already. Lists are cut unless it is to be `whole`."""
    run, change = tables.runs.get(run_id), tables.histories.current(run_id)
    refused = refused_nodes.of_run(tables, run_id)
    if whole:
        refused += refused_nodes.with_certificates(tables, run)
    found = Diagnosis(
        code=Reason.KEYS_ONLY.code,
        change=change,
        age_ms=0 if change is None else max(0, tables.wall_ms - change.at_ms),
        recent_restarts=_recent_restarts(tables, run_id),
        refused=refused[: None if whole else REFUSED_LISTED_MAX],
    )
    if run is None or not (run.forming or run.live):
        savers = _savers(tables, run)
        found = replace(found, late=savers[:NAMES_LISTED_MAX], late_count=len(savers))
        if change is not None:
            close = _close(tables, run) or change
            return replace(found, code=change.code, age_ms=max(0, tables.wall_ms - close.at_ms))
        return found if run is None or run.policy is None else replace(found, code="")
    if run.is_stopping:
        stopping = [member for member in run.stopping.values() if member.is_working]
        reason, late = Reason.STOPPING, [label(member) for member in stopping]
        found = replace(found, age_ms=round((tables.t - (stopping[0].stopping_since or 0)) * 1000))
    elif run.live is None:
        reason, late = _while_forming(tables, run)
    else:
        reason, late = _while_live(tables, run, run.live, found.recent_restarts)
    # The nodes have not heard of a generation that formed during the outage.
    untold = run.live is None or run.live.formed_at > tables.read_only_at
    changes = untold or reason in (Reason.STOPPING_WORKERS, Reason.NEWCOMERS_CONNECTING)
    if run.live is not None and reason is Reason.STOPPING_WORKERS:  # It has no entry yet.
        found = replace(found, age_ms=round((tables.t - run.announced_at) * 1000))
    if tables.read_only and changes and reason is not Reason.NODE_DISCONNECTED:
        reason, late = Reason.SERVER_READ_ONLY, []
    absent, source, keeps_order = _missing(run)
    absent = [name for name in absent if name not in run.drains]
    most = limits.MEMBERS_PER_RUN_MAX if whole else NAMES_LISTED_MAX
    similar = missing.similar_runs(tables, run) if whole else []
    return replace(
        found,
        code=reason.code,
        ready=run.counts.ready,
        left_ms=_left_ms(tables, run, reason),
        # Only the names that are shown get sorted. All of them could take 0.4 s for each run.
        late=sorted(late[:most], key=natural_key),
        late_count=len(late),
        missing=absent[:most] if keeps_order else sorted(absent[:most], key=natural_key),
        missing_count=len(absent),
        missing_from=source if absent else "",
        similar=[missing.hint(other) for other in similar if grant.covers(other.id)],
    )


def _savers(tables: Tables, run: Run | None) -> list[str]:
    """An elastic node may leave before its workers have saved, and that can end the job."""
    saving = () if run is None else run.saving.items()
    sessions = (tables.sessions[one] for one, until in saving if tables.t < until)
    return [label(session) for session in sessions if session.may_still_save(tables.t)]


def _close(tables: Tables, run: Run | None) -> HistoryEntry | None:
    """Return the entry of a closed run's close. Its job may have ended long before."""
    if run is None or run.phase is not Phase.CLOSED:
        return None
    newest = islice(tables.histories.newest_first(run.id), RECENT_MAX)
    return next((entry for entry in newest if entry.code == Reason.CLOSED.code), None)


def _while_forming(tables: Tables, run: Run) -> tuple[Reason, list[str]]:
    awaited = [m for m in run.members.values() if m.kind in STOPPING]
    stopping = [label(member) for member in awaited if not member.session.suspect]
    if not run.joins and run.outcome is not None and run.outcome[0] is Reason.JOIN_TIMEOUT:
        return Reason.JOIN_TIMEOUT, []
    if run.reason == ONLY_SPARES:
        return Reason.ONLY_SPARES, []
    if run.reason == SAVING and run.saving:
        return Reason.SAVING, [label(tables.sessions[one]) for one in run.saving]
    if not generations.possible_world(run):
        return Reason.TOO_FEW_NODES, stopping
    if stopping:
        return Reason.STOPPING_WORKERS, stopping
    unheard = run.reason == UNHEARD
    if away := [label(m) for m in run.members.values() if m.session.suspect or unheard]:
        return Reason.NODE_DISCONNECTED, away
    if run.phase is Phase.FORMING or run.reason == SAVING:
        warming = [label(m) for m in run.joins.values() if m.kind is Kind.WARMING]
        return Reason.WARMING_UP if warming else Reason.TOO_FEW_NODES, warming
    if run.store is not None and not run.store.port:
        return Reason.NO_STORE_PORT, []
    return Reason.LAST_CALL, []


def _while_live(
    tables: Tables, run: Run, live: Generation, recent_restarts: int
) -> tuple[Reason, list[str]]:
    working = [m for m in run.members.values() if m.is_working]
    if away := [label(member) for member in working if member.session.suspect]:
        return Reason.NODE_DISCONNECTED, away
    if run.asked_to_rejoin and not live.elastic:
        return Reason.STOPPING_WORKERS, [label(member) for member in working]
    cut_off = {one for one, probe in live.probes.items() if probe.error and not probe.refused}
    if names := [label(member) for member in working if member.session.id in cut_off]:
        return Reason.MASTER_UNREACHABLE, names
    if names := [label(member) for member in working if member.connecting]:
        return Reason.NEWCOMERS_CONNECTING, names
    if failing := _failing_worlds(tables, run, live):
        return failing, []
    if names := _finished_early(tables, run, live):
        return Reason.FINISHED_EARLY, names
    if launches.mixture(live):
        return Reason.MIXED_LAUNCHES, []
    held = run.flaps.holds(tables.t) and launches.has_room(run, live)
    if recent_restarts >= RESTARTS_OFTEN:  # A hold begins after that many too.
        return Reason.NEWCOMERS_HELD if held and run.joins else Reason.RESTARTS_OFTEN, []
    if not live.finished and tables.t - live.formed_at < STARTING_S:
        watched = live.starting if live.elastic else live.starting & live.worker_pids.keys()
        if names := [label(member) for member in working if member.session.id in watched]:
            return Reason.WORKERS_LOADING if live.elastic else Reason.WORKERS_STARTING, names
    return Reason.NEWCOMERS_HELD if held else Reason.RUNNING, []


def _finished_early(tables: Tables, run: Run, live: Generation) -> list[str]:
    """Name the nodes that skipped the process group of a job which is known to have one.

    This ends no generation, because an agent can miss a connection that lasts only a moment.
    """
    if live.elastic or not (early := live.finished & live.starting):
        return []
    changes = _last_changes(tables, run)
    was_up = len(changes) == 2 and changes[0].event == "restart" and changes[1].workers_up_ms
    if not (was_up or live.worker_pids.keys() - live.starting):
        return []
    return [label(live.participants[live.rank_of[one]]) for one in sorted(early)]


def _last_changes(tables: Tables, run: Run) -> list[HistoryEntry]:
    """Return up to two entries, the newest first."""
    entries = tables.histories.newest_first(run.id)
    return list(islice((one for one in entries if one.event != "action"), 2))


def _failing_worlds(tables: Tables, run: Run, live: Generation) -> Reason | None:
    """Notice that the last two worlds have failed without a loss, until one does better."""
    changes = _last_changes(tables, run)
    if [one.code for one in changes] != [Reason.REGROUPED.code] * 2:
        return None
    if live.starting and all(one.workers_up_ms is None for one in changes):
        return Reason.WORLDS_FAIL
    if changes[1].workers_up_ms is None and not live.starting:  # This one has got further.
        return None
    # The server sees no steps. A world that hangs as the last one did ends after about as long.
    lasted_ms, age_ms = changes[0].at_ms - changes[1].at_ms, tables.wall_ms - changes[0].at_ms
    return Reason.COLLECTIVES_FAIL if age_ms < 2 * lasted_ms <= 2 * HANG_MS_MAX else None


def _missing(run: Run) -> _Missing:
    """Return the nodes that the run has room for and that are not members."""
    policy, generation = run.policy, run.generation
    assert policy is not None, "an active run without a policy"
    finishing = run.formed and generation is not None and generation.finished
    usable = run.counts.possible - run.domains.leftovers.possible - roster.early_spares(run)
    if finishing or usable >= seats(policy, policy.max_nodes):
        return _Missing([])
    here = {name for m in run.members.values() for name in (m.node_id, m.name)}
    if run.expected and not run.formed:
        return _Missing([name for name in run.expected if name not in here], "expected_nodes")
    if run.allocation is not None and (absent := missing.absent(run)):
        source = run.allocation.source
        if missing.all_needed(run):
            return _Missing(absent, source)
        if not run.formed:
            source += f", but the run takes only {policy.max_nodes} of its nodes"
            return _Missing(absent, source)
    departed = [name for name in map(label, run.seats) if name not in here]
    return _Missing(departed, "the last nodes that ran", keeps_order=False)


def _left_ms(tables: Tables, run: Run, reason: Reason) -> int | None:
    ends_at, oldest = run.ends_at, next(iter(run.joins.values()), None)
    if reason is Reason.TOO_FEW_NODES and oldest is not None and oldest.join is not None:
        # A join that has a timeout of its own does not follow the run's.
        own = tables.deadlines.get(("wait", oldest.session.id, oldest.join.request_id))
        ends_at = ends_at if own is None else own
    return None if ends_at is None else max(0, round((ends_at - tables.t) * 1000))


def _recent_restarts(tables: Tables, run_id: str) -> int:
    """Count the unplanned restarts in the job's last minutes.

    A pause costs as much if it has to wait for a node's new workers.
    """
    if (current := tables.histories.current(run_id)) is None:
        return 0
    from_ms = (current.at_ms if current.event == "end" else tables.wall_ms) - RECENT_MS
    newest = islice(tables.histories.newest_first(run_id), RECENT_MAX)
    recent = takewhile(lambda entry: entry.event != "start" and entry.at_ms >= from_ms, newest)
    planned = (Reason.NODES_ADDED.code, Reason.NODE_LEFT.code, Reason.NODE_DRAINED.code)
    unplanned = (one for one in recent if one.event == "restart" and one.code not in planned)
    return sum(not one.pause or one.held_by == "arriving" for one in unplanned)
