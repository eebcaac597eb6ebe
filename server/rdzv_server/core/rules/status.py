"""Read-only views for tools: the server, its runs, their members and their generations."""

from collections.abc import Iterable

import msgspec

from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import Grant
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.rules import (
    barriers,
    communicator_ends,
    launches,
    probes,
    rights,
    waits,
    words,
)
from rdzv_server.core.rules.views import missing_names, reason_of
from rdzv_server.core.state.barriers import BarrierRounds
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Run
from rdzv_server.core.state.sessions import Member
from rdzv_server.core.state.tables import Tables
from rdzv_server.core.state.tcpstore import Exchange, StoreClient


def server_status(tables: Tables, grant: Grant) -> msg.ServerStatus:
    started = tables.t if tables.started_at is None else tables.started_at
    spoken = codec.SUPPORTED
    return msg.ServerStatus(
        server=tables.identity.version,
        protocol=spoken.newest.version,
        protocol_min=spoken.oldest.version if spoken.protocol_max else 0,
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
        log_lost=tables.condition.log_lost,
        log_trouble=tables.condition.log_trouble,
        starved=tables.condition.starved,
    )


def list_runs(tables: Tables, grant: Grant, ask: msg.ListRuns) -> msg.Runs:
    """Return one page of the runs that the grant covers, or the one run that was asked for."""
    if ask.only:
        return msg.Runs(runs=[_run_status(tables, rights.visible_run(tables, grant, ask.only))])
    names = sorted(name for name in tables.runs if name > ask.after and grant.covers(name))
    page = names[: limits.RUNS_PER_PAGE_MAX]
    return msg.Runs(
        runs=[_run_status(tables, tables.runs[name]) for name in page],
        more=len(names) > len(page),
    )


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
    )


def _participants(run: Run, fence: msg.Fence, offset: int) -> msg.MemberPage:
    generation = run.generation
    if generation is None or generation.fence != fence:
        raise Refused(ErrorCode.STALE_GENERATION, waits.stale_text(run, fence))
    page = generation.participants[offset : offset + limits.MEMBERS_PER_PAGE_MAX]
    rows = [
        msg.MemberStatus(
            node_id=p.node_id, name=p.name, state="participant", group_rank=rank, address=p.address
        )
        for rank, p in enumerate(page, offset)
    ]
    return msg.MemberPage(fence=fence, members=rows, total=len(generation.participants))


def _run_status(tables: Tables, run: Run) -> msg.RunStatus:
    live = run.live
    participants = 0 if live is None else len(live.participants)
    mixture = "" if live is None else launches.mixture(live)
    return msg.RunStatus(
        run=run.id,
        phase="idle" if run.policy is None else run.phase.value,
        phase_age_ms=_ms(tables.t - run.phase_at),
        fence=run.fence,
        policy=run.policy,
        members=len(run.members),
        participants=participants,
        standbys=len(run.joins) if live is not None else 0,
        finished=sum(m.finished for m in run.members.values()),
        waiting_for=missing_names(run)[: words.NAMES_SHOWN_MAX] if run.forming else [],
        reason="; ".join(filter(None, (reason_of(tables, run), mixture))),
        ended=run.last_ended,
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
    )


def _state(live: Generation | None, member: Member, rank: int | None) -> str:
    if member.session.suspect:
        return "suspect"
    if member.finished:
        return "finished"
    if member.join is not None:
        return "joining" if live is None else "standby"
    return "idle" if rank is None else "participant"


def _ms(duration_s: float) -> int:
    return max(0, round(duration_s * 1000))


BARRIERS_SHOWN_MAX = 64
"""A reply lists at most this many open rounds, the oldest first."""


def show_generation(tables: Tables, grant: Grant, ask: msg.ShowGeneration) -> msg.GenerationStatus:
    """Describe the live or last generation of a run. The reply never contains a value or an id."""
    run = rights.visible_run(tables, grant, ask.run)
    generation = run.generation
    reply = msg.GenerationStatus(
        barriers=_barriers(tables, run),
        run_keys=len(run.kv),
        value_bytes=run.quota.bytes_used + (run.store_quota.bytes_used if run.store_quota else 0),
    )
    if generation is None:
        return reply
    return msg.GenerationStatus(
        fence=generation.fence,
        master=generation.master,
        master_reason=generation.master_reason,
        barriers=reply.barriers,
        store=show_store(tables, run),
        store_lost=generation.served and generation.store is None and generation is run.live,
        communicators=communicator_ends.show(tables, run) + communicators(tables, run),
        probes=probes.show(generation),
        keys=len(generation.kv),
        run_keys=reply.run_keys,
        value_bytes=reply.value_bytes,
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
    assert terms is not None, "a barrier that somebody waits at has terms"
    waited_s = tables.t - barrier.began_at
    return msg.BarrierStatus(
        name=barrier.name,
        of=terms.of,
        round=barrier.round,
        arrived=len(barrier.arrivals),
        needed=terms.needed,
        missing=barriers.missing_names(tables, run, generation, barrier),
        age_ms=max(0, round(waited_s * 1000)),
        left_ms=max(0, round((barrier.timeout_s - waited_s) * 1000)),
    )


COMMUNICATORS_SHOWN_MAX = 256
"""Those that somebody waits for come first."""

ASSIGNED_RANKS = "torchelastic/assigned_ranks/{}"
"""torch's agents publish `[first rank, world size, …]` for each node under this key."""

_ASSIGNED = msgspec.json.Decoder(list[int])


def show_store(tables: Tables, run: Run) -> msg.StoreStatus | None:
    """The store of the run's live generation; None if the server serves none."""
    generation = run.live
    store = None if generation is None else generation.store
    if generation is None or store is None:
        return None
    who = _Who(tables, generation)
    ranks = {who.rank(client) for client in store.clients.values()}
    known = sorted(rank for rank in ranks if rank is not None)
    world = who.world_size
    missing = []
    if None not in ranks:  # one that is not known may be any of the others
        missing = [who.shown(rank) for rank in _absent(world, set(known))]
    return msg.StoreStatus(
        port=store.port,
        clients=len(store.clients),
        world_size=world,
        ranks=known,
        missing=missing,
        keys=len(store.keys),
        value_bytes=store.keys.bytes_used,
    )


def communicators(tables: Tables, run: Run) -> list[msg.CommunicatorStatus]:
    """Unique ids that passed through the store of the live generation, unfinished ones first."""
    generation = run.live
    store = None if generation is None else generation.store
    if generation is None or store is None:
        return []
    who = _Who(tables, generation)
    rows = [_communicator(tables, who, exchange) for exchange in store.exchanges.by_key.values()]
    rows.sort(key=lambda row: row.state == "spent")
    return rows[:COMMUNICATORS_SHOWN_MAX]


def _communicator(
    tables: Tables, who: "_Who", exchange: Exchange[StoreClient]
) -> msg.CommunicatorStatus:
    needed = 2 if exchange.pair is not None else who.world_size if exchange.of_all else 0
    have = [exchange.minter, *exchange.fetched]
    ranks = {who.rank(client) for client in have}
    missing = []
    if exchange.of_all and None not in ranks:
        missing = [who.shown(rank) for rank in _absent(needed, {r for r in ranks if r is not None})]
    fetched = len({who.process(client) for client in exchange.fetched})
    return msg.CommunicatorStatus(
        name=_text(exchange.key),
        via="store",
        state="spent" if needed and fetched + 1 >= needed else "published",
        attempt=exchange.attempt,
        minter=who.of(exchange.minter),
        fetched=fetched,
        needed=needed,
        missing=missing,
        age_ms=max(0, round((tables.t - exchange.published_at) * 1000)),
    )


def _absent(world: int, here: set[int]) -> Iterable[int]:
    """The first ranks of a world that are not here, as many as are shown."""
    found = (rank for rank in range(world) if rank not in here)
    return [rank for rank, _ in zip(found, range(words.NAMES_SHOWN_MAX), strict=False)]


def _text(key: bytes) -> str:
    """A key for people, without what a terminal would obey."""
    text = key.decode("utf-8", "replace").removeprefix("/")
    return "".join(c if c.isprintable() else "?" for c in text)


class _Who:
    """Which rank a client is, and on which node a rank runs, as far as that can be told."""

    def __init__(self, tables: Tables, generation: Generation) -> None:
        self._generation = generation
        self._by_process: dict[tuple[str, int], set[int]] = {}
        self._node_of: dict[int, str] = {}
        for session_id, workers in generation.worker_pids.items():
            place = generation.participants[generation.rank_of[session_id]]
            session = tables.sessions.get(session_id)
            for pid, rank in workers.items():
                self._node_of[rank] = place.name
                if session is not None:
                    self._by_process.setdefault((session.peer_host, pid), set()).add(rank)
        clients = generation.store.clients.values() if generation.store is not None else ()
        for client in clients:
            if client.rank is not None and client.pid is not None:
                process = (client.peer_host, client.pid)
                self._by_process.setdefault(process, set()).add(client.rank)
        self.world_size = self._world_size()

    def rank(self, client: StoreClient) -> int | None:
        """Global rank, or None."""
        if client.rank is not None:
            return client.rank
        if client.pid is None:
            return None
        ranks = self._by_process.get((client.peer_host, client.pid), set())
        return next(iter(ranks)) if len(ranks) == 1 else None

    def process(self, client: StoreClient) -> object:
        """The same for all connections of one process."""
        rank = self.rank(client)
        if rank is not None:
            return rank
        return (client.peer_host, client.conn if client.pid is None else client.pid, None)

    def of(self, client: StoreClient) -> str:
        """A client for people."""
        rank = self.rank(client)
        if rank is not None:
            return self.shown(rank)
        pid = "" if client.pid is None else f"process {client.pid} at "
        return f"{pid}{client.peer_host}"

    def shown(self, rank: int) -> str:
        """`rank 3 on node-1`."""
        node = self._node_of.get(rank)
        return f"rank {rank}" if node is None else f"rank {rank} on {node}"

    def _world_size(self) -> int:
        """Workers of the generation; 0 if nobody has told yet."""
        generation = self._generation
        if generation.worker_world:
            return generation.worker_world
        value = generation.kv.get((ASSIGNED_RANKS.format(0),))
        if value:
            try:
                return max(0, min(_ASSIGNED.decode(value[0].value)[1], limits.RANKS_MAX))
            except (msgspec.DecodeError, IndexError):
                pass  # somebody else's key of that name
        if len(generation.worker_pids) < len(generation.participants):
            return 0
        return sum(len(workers) for workers in generation.worker_pids.values())
