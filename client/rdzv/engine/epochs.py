"""Checks that the listed servers share their state before a node opens a session.

Servers that share state have the same epoch and the same leader. With unrelated servers or copies,
each node would use the first one it reaches, and the job would split into several worlds. Each
shard has an epoch of its own, so a node's question names its run. The same question finds the
successor of a silent leader.
"""

import contextlib
import functools
import random
import time
from collections.abc import Iterable, Iterator, Sequence

from rdzv import endpoint, options
from rdzv.endpoint import Endpoint
from rdzv.engine import transport
from rdzv.engine.access import ClientAccess
from rdzv.engine.resolver import Resolver
from rdzv.engine.transport import READ_BYTES
from rdzv.session.session import ClientSession
from rdzv_proto.messages import ANY_SHARD, HelloAdmin, Welcome

TIMEOUT_S = 1.0
"""The timeout per server. One of them may be down, and it must not delay the start for long."""

ACTION = (
    "Name only one of them, or start all of them with the same --state etcd://HOST:PORT/PREFIX."
)


def fetch(
    endpoints: Sequence[Endpoint], access: ClientAccess, run: str, resolver: Resolver | None = None
) -> tuple[dict[Endpoint, int], str]:
    """Return the epoch of each server that answers, and their `conflict`.

    Servers that redirect have their leader's epoch.
    """
    found = dict(_welcomes(endpoints, access, run, resolver))
    # A failover between two greetings looks like a copy, but only once.
    if any(map(_are_copies, _by_shard(found))):
        found = dict(_welcomes(found, access, run, resolver))
    return {one: welcome.epoch for one, welcome in found.items()}, conflict(found)


def leader(
    endpoints: Sequence[Endpoint], access: ClientAccess, run: str, resolver: Resolver
) -> Welcome | None:
    """Return the welcome of the server that leads now, if any address of a name leads to it."""
    found = _welcomes(_each_address(endpoints, resolver), access, run, resolver)
    return next((welcome for _, welcome in found), None)


def _each_address(endpoints: Sequence[Endpoint], resolver: Resolver) -> Iterator[Endpoint]:
    """A frozen server and one without etcd still accept connections, and would hide the rest."""
    for one in endpoints:
        with contextlib.suppress(OSError, ValueError):
            yield from (one._replace(address=row[4][0]) for row in resolver.addresses(one))


def _welcomes(
    endpoints: Iterable[Endpoint], access: ClientAccess, run: str, resolver: Resolver | None
) -> Iterator[tuple[Endpoint, Welcome]]:
    greet = functools.cache(lambda to: _greet(to, access, run, resolver))
    for one in endpoints:
        session = greet(one)
        if named := session.reconnect.leader:
            with contextlib.suppress(ValueError):
                session = greet(endpoint.parse(named)[0])
        if session.welcome is not None:
            yield one, session.welcome


def conflict(found: dict[Endpoint, Welcome]) -> str:
    """Return an error message if a shard has several leaders, or else an empty string."""
    return next(filter(None, map(_conflict_in_shard, _by_shard(found))), "")


def _by_shard(found: dict[Endpoint, Welcome]) -> Iterable[dict[Endpoint, Welcome]]:
    same_count = len({welcome.shards for welcome in found.values()}) == 1
    shards: dict[int, dict[Endpoint, Welcome]] = {}
    for one, welcome in found.items():
        shards.setdefault(welcome.shard if same_count else 0, {})[one] = welcome
    return shards.values()


def _are_copies(found: dict[Endpoint, Welcome]) -> bool:
    epochs = {welcome.epoch for welcome in found.values()}
    return len(epochs) == 1 and len({welcome.instance for welcome in found.values()}) > 1


def _conflict_in_shard(found: dict[Endpoint, Welcome]) -> str:
    if _are_copies(found):
        fault = "lead on separate copies of one state"
        marks = [f"instance {one.instance}" for one in found.values()]
    elif len({welcome.epoch for welcome in found.values()}) > 1:
        fault, marks = "share no state", [f"epoch {one.epoch}" for one in found.values()]
    else:
        return ""
    names = [f"{one} at {one.address}" if one.address else str(one) for one in found]
    servers = " and ".join(f"{name} ({mark})" for name, mark in zip(names, marks, strict=True))
    return f"the servers {servers} {fault}, so the job could split into two worlds"


def _greet(
    to: Endpoint, access: ClientAccess, run: str, resolver: Resolver | None
) -> ClientSession:
    began = time.monotonic()
    rng = random.Random(0)  # nosec B311 (no retries)
    hello = HelloAdmin(client=options.CLIENT, run=run, shard=None if run else ANY_SHARD)
    session = ClientSession(hello, rng, began)
    # The real attempt meets the same errors, and reports them.
    with (
        contextlib.suppress(OSError, ValueError),
        transport.connect(to, TIMEOUT_S, access.tls, TIMEOUT_S, resolver=resolver) as sock,
    ):
        began = time.monotonic()  # The lookup may have been slow.
        session.connected(began, access.prover(access.token(), sock))
        while session.welcome is None and not session.wants_disconnect:
            left_s = began + TIMEOUT_S - time.monotonic()
            if left_s <= 0:
                break
            sock.settimeout(left_s)
            sock.sendall(session.data_to_send())
            if not (data := sock.recv(READ_BYTES)):
                break
            session.received(time.monotonic(), data)
    return session
