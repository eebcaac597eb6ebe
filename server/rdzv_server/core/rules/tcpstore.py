"""The ports and clients of the workers' stores (`worker_store=server`).

Each generation has its own store, so it never sees the keys of another. It forms only after its
port is open, and the port closes when it ends. Open connections last a few seconds longer, so that
a worker does not fail on its store just before its agent stops it.

A client that sends a bad request is closed without an answer, as in torch's own server. The reason
goes to the log.
"""

from rdzv_proto import limits, tcpstore
from rdzv_proto.messages import Fence, Notice
from rdzv_proto.tcpstore import AnyRequest, BadRequestError, ListKeys, MultiSet, Ping, Set
from rdzv_server.core import events
from rdzv_server.core.rules import descriptors
from rdzv_server.core.state.quotas import Quota
from rdzv_server.core.state.runs import Generation, Run
from rdzv_server.core.state.tables import Tables
from rdzv_server.core.state.tcpstore import (
    SHARED,
    TICKED_PER_STEP,
    Store,
    StoreClient,
    StoreFullError,
    StoreKeys,
    StoreStage,
    rank_in_key,
)

LINGER_S = 5.0
"""Agents learn of the end at once and poll ten times a second, but overloaded ones take longer."""

RETRY_S = 1.0
"""The pause after a port could not be opened. Ports become free when other generations end."""

WAKE_PAUSE_S = 0.001
"""The pause between two portions of waits lets the deadlines of other runs go first."""

WORKER_STORES = ("rank0", "server")
"""The valid values of `Policy.worker_store`."""

REFUSAL_LOG_INTERVAL_S = 1.0
"""A store logs at most one refusal in this time, so that a port scan cannot fill the disk."""

HELD_FREE_BYTES = 64 * 1024
"""An incomplete request of up to this size counts as the run's input, and not against the quota. So
a full store can still be read.
"""

REQUESTS_PER_STEP = 512
"""This many take about 2 ms. A listing ends its step too, because it walks the whole store."""

KEYS_PER_MIB = 1_600
"""The key limit for each MiB of quota. A key costs about 100 bytes besides its name and value."""


# --- ports --------------------------------------------------------------------------------------


def obstacle(tables: Tables, run: Run) -> str:
    """Request the port of the next generation. Return why it cannot form yet, or ""."""
    if run.policy is None or run.policy.worker_store != "server":
        return ""
    store = run.store
    if store is None:
        tables.listener_last += 1
        quota = run.store_quota = run.store_quota or _new_quota(tables)
        store = Store(tables.listener_last, run.id, StoreKeys(quota), quota)
        run.store = tables.stores[store.listener] = store
        _open_port(tables, run, store)
    elif store.stage is StoreStage.FAILED and tables.t >= store.retry_at:
        store.stage = StoreStage.OPENING
        _open_port(tables, run, store)
    if store.stage is StoreStage.OPEN:
        return ""
    if store.stage is StoreStage.OPENING:
        return "opening a port for the workers' store"
    return (
        f"enough nodes joined, but the server cannot open a port for the workers' store: "
        f"{store.reason}; it keeps trying"
    )


def _open_port(tables: Tables, run: Run, store: Store) -> None:
    held = {_held_port(one) for one in tables.runs.values() if one is not run} - {0}
    tables.effects.append(events.OpenListener(store.listener, _lost_ports(tables) | held))


def _held_port(run: Run) -> int:
    """A job keeps its last port until it has the next, or a queued one could take its place."""
    has_next = run.store is not None and run.store.stage is StoreStage.OPEN
    if run.forming and run.formed and run.generation is not None and not has_next:
        return run.generation.store_port or 0
    return 0


def _lost_ports(tables: Tables) -> frozenset[int]:
    """Return the ports of the live generations whose stores ended with an earlier server."""
    live = filter(None, (run.live for run in tables.runs.values()))
    return frozenset(one.store_port for one in live if one.store is None and one.store_port)


def retry_at(run: Run) -> float | None:
    """Return the time of the next try if the port could not be opened."""
    store = run.store
    return store.retry_at if store is not None and store.stage is StoreStage.FAILED else None


def being_opened(run: Run) -> bool:
    """True if a port was requested. The result arrives in the same batch of events."""
    return run.store is not None and run.store.stage is StoreStage.OPENING


def listener_opened(tables: Tables, event: events.ListenerOpened) -> None:
    store = tables.stores.get(event.listener)
    if store is None:
        tables.effects.append(events.CloseListener(event.listener))  # no longer needed
        return
    store.stage, store.port, store.reason = StoreStage.OPEN, event.port, ""
    _touch(tables, store)


def listener_failed(tables: Tables, event: events.ListenerFailed) -> None:
    """Schedule another try, and log the reason if it is new."""
    store = tables.stores.get(event.listener)
    if store is None:
        return
    if event.reason != store.reason:
        tables.report(
            "store_not_opened", level="error", run=store.run_id, reason=event.reason,
            text="the next generation waits for this",
        )  # fmt: skip
    store.stage, store.reason, store.retry_at = StoreStage.FAILED, event.reason, tables.t + RETRY_S
    _touch(tables, store)


def adopt(tables: Tables, run: Run, fence: Fence) -> Store | None:
    """Give the waiting store to the generation that forms now."""
    store, run.store = run.store, None
    if store is not None:
        store.fence, store.hosts = fence, None
        tables.report("store_opened", run=run.id, fence=fence, port=store.port)
    return store


def retire(tables: Tables, generation: Generation) -> None:
    """Close the port of an ended generation now, and its clients after `LINGER_S`."""
    store = generation.store
    if store is None or store.stage is not StoreStage.OPEN:
        return
    store.stage = StoreStage.CLOSING
    tables.effects.append(events.CloseListener(store.listener))
    tables.report(
        "store_closing", run=store.run_id, fence=store.fence, port=store.port,
        clients=len(store.clients), accepted=store.accepted, keys=len(store.keys),
    )  # fmt: skip
    if store.clients:
        tables.deadlines.set(("store", store.listener, 0), tables.t + LINGER_S)
    else:
        discard(tables, store)


def close_unused(tables: Tables, run: Run) -> None:
    """Close the port of a generation that will not form."""
    store, run.store = run.store, None
    if store is None:
        return
    if store.stage is not StoreStage.FAILED:
        tables.effects.append(events.CloseListener(store.listener))
    discard(tables, store)


def linger_over(tables: Tables, listener: int) -> None:
    """Close the last connections of an ended generation."""
    discard(tables, tables.stores[listener])


def _new_quota(tables: Tables) -> Quota:
    """Create the quota for a run's stores.

    It is separate from that of the run's keys, because a store grows with the square of the world
    size and is never written to disk.
    """
    mib = tables.settings.store_mib
    return Quota(mib << 20, mib * KEYS_PER_MIB)


def _touch(tables: Tables, store: Store) -> None:
    run = tables.runs.get(store.run_id)
    if run is not None and run.store is store:
        tables.touch(run)


# --- clients ------------------------------------------------------------------------------------


def opened(tables: Tables, event: events.StoreOpened) -> None:
    """Accept a client of a store's port, or one that sent a TCPStore hello to the main port."""
    store = tables.stores.get(event.listener)
    if store is None and event.listener == SHARED:
        store = _open_shared(tables)
    if store is None or store.stage is not StoreStage.OPEN:
        tables.effects.append(events.StoreClose(event.conn))  # came just before the listener closed
        return
    if shut_out(tables, event.listener, event.peer_host):
        tables.effects.append(events.StoreClose(event.conn, refused=True))
        return
    client = StoreClient(event.conn, event.peer_host, store)
    if why := descriptors.shortage(tables, store.run_id):
        _notify_agents(tables, store, why)
        _refuse(tables, client, why)
        return
    store.clients[event.conn] = tables.store_clients[event.conn] = client
    store.accepted += 1
    tables.deadlines.set(("greet", event.conn, 0), tables.t + tables.settings.hello_timeout_s)


def shut_out(tables: Tables, listener: int, host: str) -> bool:
    """Return True if this host may not use the store, and count its connection as refused.

    The network layer asks before it sets a connection up, so that a flood holds up no worker.
    """
    store = tables.stores.get(listener)
    if store is None or not tables.settings.guarded or _is_node_address(tables, store, host):
        return False
    tables.denied += 1
    _count_refusal(tables, store, host, "no node of this generation has its address")
    return True


def received(tables: Tables, event: events.StoreReceived) -> None:
    """Execute the complete requests and send their answers together. See `StoreClient.paused`."""
    client = tables.store_clients.get(event.conn)
    if client is None:
        return  # closed earlier in this batch
    greeted = client.parser.greeted
    if client.held_bytes:
        _hold(client, 0)
    client.parser.feed(event.data)
    answers: list[bytes] = []
    error = _execute(tables, client, answers)
    if answers:
        tables.effects.append(events.StoreSend(client.conn, b"".join(answers)))
    if client.store.keys.due:
        tables.deadlines.set_default(("wake", client.store.listener, 0), tables.t)
    if error:
        _refuse(tables, client, error)
        _forget(tables, client)
    elif client.parser.greeted and not greeted:
        tables.deadlines.cancel(("greet", client.conn, 0))


def wake_more(tables: Tables, store: Store) -> None:
    """Continue with the waits that were too many for the step of a write."""
    store.keys.tick_off()
    tables.cleaned_up += TICKED_PER_STEP  # One portion is enough for a tick.
    tables.effects += [events.StoreSend(one.conn, tcpstore.YES) for one in store.keys.woken()]
    if store.keys.due:
        tables.deadlines.set(("wake", store.listener, 0), tables.t + WAKE_PAUSE_S)


def lost(tables: Tables, event: events.StoreLost) -> None:
    client = tables.store_clients.get(event.conn)
    if client is not None:
        _forget(tables, client)


def hello_timed_out(tables: Tables, conn: int) -> None:
    client = tables.store_clients[conn]
    _refuse(tables, client, f"no hello within {tables.settings.hello_timeout_s:g} s")
    _forget(tables, client)


def discard(tables: Tables, store: Store) -> None:
    """Close the clients of a store and delete its keys."""
    store.keys.clear()  # This comes first, or each wait would be cancelled key by key.
    for client in list(store.clients.values()):
        tables.effects.append(events.StoreClose(client.conn))
        _drop(tables, client)
    tables.stores.pop(store.listener, None)
    tables.deadlines.cancel(("store", store.listener, 0))
    tables.deadlines.cancel(("wake", store.listener, 0))


def _open_shared(tables: Tables) -> Store:
    """Open the store at the main port. It ends with its last client, so no job finds old keys."""
    quota = _new_quota(tables)
    store = Store(SHARED, "-", StoreKeys(quota), quota, stage=StoreStage.OPEN)
    tables.stores[SHARED] = store
    tables.report("tcpstore_opened", text="first TCPStore client at the main port")
    return store


def _execute(tables: Tables, client: StoreClient, answers: list[bytes]) -> str:
    """Collect answers up to the first bad request. Returns the error, or an empty string."""
    store, parser = client.store, client.parser
    size, done, client.paused = 0, 0, False
    ticked_max = store.keys.ticked + TICKED_PER_STEP // 2
    try:
        while not client.paused and (ask := parser.next()) is not None:
            done += REQUESTS_PER_STEP if type(ask) is ListKeys else 1
            answer = store.keys.do(client, ask)
            enough = done >= REQUESTS_PER_STEP or store.keys.ticked >= ticked_max
            client.paused = enough and len(parser) > 0
            _identify(client, ask)
            for other in store.keys.woken():
                if other is client:  # It woke itself, and torch's server sends that first.
                    answers.append(tcpstore.YES)
                else:
                    tables.effects.append(events.StoreSend(other.conn, tcpstore.YES))
            if answer:
                answers.append(answer)
                size += len(answer)
                if size > limits.STORE_ANSWER_BYTES_MAX:
                    return f"answers exceed {limits.STORE_ANSWER_BYTES_MAX} bytes"
        if (held_bytes := parser.memory) > HELD_FREE_BYTES:
            _hold(client, held_bytes)
    except BadRequestError as error:
        if isinstance(error, StoreFullError):
            _notify_agents(tables, store, str(error))
        return str(error)
    return ""


def _notify_agents(tables: Tables, store: Store, limit: str) -> None:
    """Tell the agents of a limit once, since the worker sees only a connection reset."""
    run = tables.runs.get(store.run_id)
    if run is not None and run.store_quota is store.quota and not store.notified:
        store.notified = True
        notice = Notice(message=f"a worker of run {run.id!r} was cut off from its store: {limit}")
        tables.broadcast([member.session for member in run.members.values()], notice)


def _identify(client: StoreClient, ask: AnyRequest) -> None:
    """Learn a client's process id or rank, so that `rdzv status` can name missing ranks."""
    match ask:
        case Set() if client.rank is None:
            client.rank = rank_in_key(ask.key)
        case MultiSet() if client.rank is None:
            client.rank = next((r for r in map(rank_in_key, ask.keys) if r is not None), None)
        case Ping() if client.pid is None:
            client.pid = ask.nonce


def _hold(client: StoreClient, held_bytes: int) -> None:
    """Charge an incomplete request to the quota, or raise `StoreFullError`."""
    quota = client.store.quota
    grown = held_bytes - client.held_bytes
    if not quota.allows(grown, 0):
        raise StoreFullError(quota)
    quota.take(grown, 0)
    client.held_bytes = held_bytes


def _is_node_address(tables: Tables, store: Store, host: str) -> bool:
    """True if a node of the store's generation has this address.

    The addresses are cached until a node moves or goes, because anybody can connect at any rate.
    """
    if store.hosts is None:
        run = tables.runs.get(store.run_id)
        generation = None if run is None else run.generation
        ids = generation.rank_of if generation is not None and generation.store is store else ()
        nodes = (tables.sessions.get(id) for id in ids)
        store.hosts = frozenset(node.peer_host for node in nodes if node is not None)
    return host in store.hosts


def _refuse(tables: Tables, client: StoreClient, reason: str) -> None:
    _count_refusal(tables, client.store, client.peer_host, reason)
    tables.effects.append(events.StoreClose(client.conn, refused=True))


def _count_refusal(tables: Tables, store: Store, host: str, reason: str) -> None:
    store.refusals += 1
    logged_at = store.refusal_logged_at
    if logged_at is None or tables.t - logged_at >= REFUSAL_LOG_INTERVAL_S:
        tables.report(
            "store_client_closed", level="warning", run=store.run_id, fence=store.fence,
            peer=host, reason=reason, suppressed=store.refusals - 1,
        )  # fmt: skip
        store.refusals, store.refusal_logged_at = 0, tables.t


def _forget(tables: Tables, client: StoreClient) -> None:
    _drop(tables, client)
    store = client.store
    if store.clients:
        return
    if store.stage is StoreStage.CLOSING:
        discard(tables, store)
    elif store.listener == SHARED:
        tables.report("tcpstore_closed", keys=len(store.keys), text="its last client left")
        discard(tables, store)


def _drop(tables: Tables, client: StoreClient) -> None:
    _hold(client, 0)
    client.store.keys.drop(client)
    del client.store.clients[client.conn], tables.store_clients[client.conn]
    tables.deadlines.cancel(("greet", client.conn, 0))
