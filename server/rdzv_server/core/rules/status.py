"""Read-only views for tools: the server, its runs, their members and their generations."""

from collections import defaultdict
from contextlib import suppress
from itertools import islice

import msgspec

from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import Grant
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.rules import (
    barriers,
    communicator_ends,
    diagnosis,
    launches,
    probes,
    refused_nodes,
    rights,
    silence,
    waits,
    words,
)
from rdzv_server.core.rules.views import missing_names, reason_of
from rdzv_server.core.state.barriers import BarrierRounds
from rdzv_server.core.state.int_map import IntMap
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Run
from rdzv_server.core.state.sessions import Kind, Member
from rdzv_server.core.state.tables import Tables
from rdzv_server.core.state.tcpstore import Store

BARRIERS_SHOWN_MAX = 64
"""A reply lists at most this many open rounds, the oldest first."""

ASSIGNED_RANKS = "torchelastic/assigned_ranks/0"
"""torch's agents publish `[first rank, world size, …]` for the first node under this key."""


def server_status(tables: Tables, grant: Grant) -> msg.ServerStatus:
    started = tables.t if tables.started_at is None else tables.started_at
    supported = codec.SUPPORTED
    return msg.ServerStatus(
        server=tables.identity.version,
        protocol=supported.newest.version,
        protocol_min=supported.oldest.version if supported.protocol_max else 0,
        instance=tables.identity.instance,
        epoch=tables.identity.epoch,
        state=tables.settings.state,
        leader=tables.settings.leader,
        read_only=tables.read_only,
        uptime_ms=_ms(tables.t - started + tables.clock.stalled_s),
        stalls=tables.clock.stalls,
        stalled_ms=_ms(tables.clock.stalled_s),
        connections=len(tables.connections),
        sessions=len(tables.sessions),
        runs=sum(grant.covers(name) for name in tables.runs),
        denied=tables.denied,
        log_lost=tables.health.log_lost,
        log_trouble=tables.health.log_trouble,
        starved=tables.health.starved,
        damaged=tables.health.damaged,
        reload_failing=tables.health.reload_failing,
        cut_off_ms=_ms(silence.cut_off_s(tables)),
        now_ms=tables.clock.wall_ms(tables.t),
        refused=refused_nodes.without_run(tables, grant),
    )


def list_runs(tables: Tables, grant: Grant, ask: msg.ListRuns) -> msg.Runs:
    """Return one page of the runs that the grant covers, or the one run that was asked for."""
    if ask.only and not grant.covers(ask.only):
        raise rights.unknown_run(ask.only)
    known = tables.runs.keys() | _forgotten(tables, ask) if ask.past_ms else tables.runs.keys()
    if ask.only:
        if ask.only not in known:
            raise rights.unknown_run(ask.only)
        return msg.Runs(runs=[_diagnosed(tables, grant, ask.only, whole=True)])
    # Rights come first. Otherwise the time would show how many other runs sort after a name.
    names = sorted(name for name in filter(grant.covers, known) if name > ask.after)
    page = names[: limits.RUNS_PER_PAGE_MAX]
    return msg.Runs(
        runs=[_diagnosed(tables, grant, name, whole=False) for name in page],
        more=len(names) > len(page),
    )


def _forgotten(tables: Tables, ask: msg.ListRuns) -> list[str]:
    histories, from_ms = tables.histories.of_run, tables.wall_ms - ask.past_ms
    names = histories.keys() & {ask.only} if ask.only else histories
    return [name for name in names if histories[name].newest.at_ms >= from_ms]


def _diagnosed(tables: Tables, grant: Grant, run_id: str, *, whole: bool) -> msg.RunStatus:
    run, found = tables.runs.get(run_id), diagnosis.diagnose(tables, grant, run_id, whole=whole)
    row = msg.RunStatus(run=run_id, phase="ended") if run is None else _run_status(tables, run)
    if row.phase == "ended" and found.change is not None:  # These survive a server restart.
        reason = row.reason or found.change.reason
        row = msgspec.structs.replace(row, phase_age_ms=found.age_ms, reason=reason)
    return msgspec.structs.replace(row, diagnosis=found)


def members(tables: Tables, grant: Grant, ask: msg.Members) -> msg.MemberPage:
    """Return one page of the members: participants by rank, then the others by arrival."""
    run = rights.visible_run(tables, grant, ask.run)
    if ask.fence is not None:
        return _participants(run, ask.fence, ask.offset)
    live = run.live
    rank_of = live.rank_of if live is not None else {}
    rows = sorted(
        run.members.values(),
        key=lambda m: (rank_of.get(m.session.id, limits.MEMBERS_PER_RUN_MAX), m.order),
    )
    page = rows[ask.offset : ask.offset + limits.MEMBERS_PER_PAGE_MAX]
    return msg.MemberPage(
        fence=run.fence,
        members=[_member_status(tables, live, m) for m in page],
        total=len(rows),
        last_generation=run.number if run.generation is None else 0,
    )


def _participants(run: Run, fence: msg.Fence, offset: int) -> msg.MemberPage:
    generation = run.generation
    if generation is None or generation.fence != fence:
        raise Refused(ErrorCode.STALE_GENERATION, waits.stale_text(run, fence))
    page = generation.participants[offset : offset + limits.MEMBERS_PER_PAGE_MAX]
    rows = [
        msg.MemberStatus(
            node_id=p.node_id,
            name=p.name,
            state="participant",
            group_rank=rank,
            address=p.address,
            domain=p.domain,
        )
        for rank, p in enumerate(page, offset)
    ]
    return msg.MemberPage(fence=fence, members=rows, total=len(generation.participants))


def _run_status(tables: Tables, run: Run) -> msg.RunStatus:
    live = run.live
    participants = 0 if live is None else len(live.participants)
    is_due = run.drains_announced > 0 or run.newcomer_at is not None
    mixture = "" if live is None else launches.mixture(live)
    reason = reason_of(tables, run)
    if live is not None and run.loses_a_node:
        leaver = next(member for member in run.stopping.values() if member.is_working)
        reason = f"{words.node(leaver)} is stopping"
    return msg.RunStatus(
        run=run.id,
        phase=run.shown_phase,
        phase_age_ms=_ms(tables.t - run.phase_at),
        fence=run.fence,
        policy=run.policy,
        members=len(run.members),
        participants=participants,
        standbys=len(run.joins) if live is not None else 0,
        finished=sum(m.finished for m in run.members.values()),
        waiting_for=missing_names(run)[: words.NAMES_SHOWN_MAX] if run.forming else [],
        reason="; ".join(filter(None, (reason, mixture))),
        ended=run.last_ended,
        changing=live is not None and (is_due or run.loses_a_node),
        elastic=run.elastic,
    )


def _member_status(tables: Tables, live: Generation | None, member: Member) -> msg.MemberStatus:
    session = member.session
    rank = None if live is None else live.rank_of.get(session.id)
    address = msg.Address() if member.join is None else member.join.address
    if live is not None and rank is not None:
        address = live.participants[rank].address
    return msg.MemberStatus(
        node_id=session.node_id,
        name=session.name,
        state=_state(live, member, rank),
        group_rank=rank,
        incarnation_age_ms=_ms(tables.t - session.opened_at),
        heard_ms_ago=_ms(tables.t - session.heard_at),
        address=address,
        peer=session.peer_host,
        client=session.client,
        protocol=session.protocol,
        domain=session.domain,
        drained=member.drain is not None,
    )


def _state(live: Generation | None, member: Member, rank: int | None) -> str:
    if member.session.suspect:
        return "suspect"
    if member.finished:
        return "finished"
    if member.kind is Kind.WARMING:
        return "warming"
    if member.join is not None:
        return "joining" if live is None else "standby"
    return "idle" if rank is None else "participant"


def _ms(duration_s: float) -> int:
    return max(0, round(duration_s * 1000))


def show_generation(tables: Tables, grant: Grant, ask: msg.ShowGeneration) -> msg.GenerationStatus:
    """Describe the live or last generation of a run. The reply never contains a value or an id."""
    run = rights.visible_run(tables, grant, ask.run)
    generation = run.generation
    reply = msg.GenerationStatus(
        barriers=_barriers(tables, run),
        run_keys=len(run.kv),
        drains=list(run.drains.values()),
        value_bytes=run.quota.bytes_used + (run.store_quota.bytes_used if run.store_quota else 0),
    )
    if generation is None:
        return reply
    return msgspec.structs.replace(
        reply,
        fence=generation.fence,
        master=generation.master,
        master_reason=generation.master_reason,
        store=_store_status(tables, run),
        store_lost=generation.served and generation.store is None and generation is run.live,
        communicators=communicator_ends.show(tables, run),
        probes=probes.show(generation),
        keys=len(generation.kv),
    )


def _barriers(tables: Tables, run: Run) -> list[msg.BarrierStatus]:
    generation = run.generation
    rows: list[tuple[BarrierRounds, Generation | None]] = [
        (b, None) for b in run.barriers.waiting()
    ]
    if generation is not None:
        rows += [(barrier, generation) for barrier in generation.barriers.waiting()]
    rows.sort(key=lambda row: row[0].began_at)
    return [_barrier(tables, run, of, barrier) for barrier, of in rows[:BARRIERS_SHOWN_MAX]]


def _barrier(
    tables: Tables, run: Run, generation: Generation | None, barrier: BarrierRounds
) -> msg.BarrierStatus:
    terms = barrier.terms
    assert terms is not None, "an open round has terms"
    waited_s = tables.t - barrier.began_at
    return msg.BarrierStatus(
        name=barrier.name,
        of=terms.of,
        round=barrier.round,
        arrived=len(barrier.arrivals),
        needed=terms.needed,
        missing=barriers.missing_names(tables, run, generation, barrier),
        age_ms=_ms(waited_s),
        left_ms=_ms(barrier.timeout_s - waited_s),
    )


def _store_status(tables: Tables, run: Run) -> msg.StoreStatus | None:
    """Describe the store of the live generation, if the server provides one."""
    generation = run.live
    if generation is None or (store := generation.store) is None:
        return None
    found = _connected_ranks(tables, generation, store)
    ranks = IntMap[None]()
    ranks.update((rank, None) for rank in found if rank is not None)
    world = _world_size(generation)
    # An unidentified client could be any rank, so then none is known to be missing.
    absent = () if None in found else (rank for rank in range(world) if rank not in ranks)
    missing = set(islice(absent, words.NAMES_SHOWN_MAX))
    node_of = {
        rank: generation.participants[generation.rank_of[session_id]].name
        for session_id, workers in (generation.worker_pids.items() if missing else ())
        for rank in missing.intersection(workers.values())
    }
    return msg.StoreStatus(
        port=store.port,
        clients=len(store.clients),
        world_size=world,
        ranks=sorted(ranks),
        missing=[
            f"rank {rank} on {node_of[rank]}" if rank in node_of else f"rank {rank}"
            for rank in sorted(missing)
        ],
        keys=len(store.keys),
        value_bytes=store.keys.bytes_used,
    )


def _connected_ranks(tables: Tables, generation: Generation, store: Store) -> list[int | None]:
    """Return the ranks of a store's clients, with None for those that cannot be identified.

    A client is identified by its keys, or by a host and process id that only one rank claims.
    """
    unknown: defaultdict[str, dict[str, list[int]]] = defaultdict(dict)
    for client in store.clients.values():
        if client.rank is None:
            unknown[client.peer_host][str(client.pid)] = []
    # The work follows the clients, because the nodes may report a million workers.
    for session_id, workers in generation.worker_pids.items():
        session = tables.sessions.get(session_id)
        if session is not None and (claims := unknown.get(session.peer_host)):
            for pid in workers.keys() & claims.keys():
                claims[pid].append(workers[pid])
    found: list[int | None] = []
    for client in store.clients.values():
        if client.rank is not None:
            found.append(client.rank)
            if client.pid is not None and str(client.pid) in unknown[client.peer_host]:
                unknown[client.peer_host][str(client.pid)].append(client.rank)
    claimed = (ranks for claims in unknown.values() for ranks in claims.values())
    return found + [ranks[0] if ranks and min(ranks) == max(ranks) else None for ranks in claimed]


def _world_size(generation: Generation) -> int:
    """Return the number of workers, or 0 if it is not known yet."""
    if generation.worker_world:
        return generation.worker_world
    if (entry := generation.kv.find(ASSIGNED_RANKS)) is not None:
        with suppress(msgspec.DecodeError, IndexError):  # another program may use the same key
            world = msgspec.json.decode(entry.value, type=list[int])[1]
            return max(0, min(world, limits.RANKS_MAX))
    all_reported = len(generation.worker_pids) == len(generation.participants)
    return generation.workers_reported if all_reported else 0
