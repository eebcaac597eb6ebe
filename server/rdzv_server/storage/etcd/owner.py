"""Records which cluster owns a prefix, and how many shards it has.

Servers that disagreed about that number would give one run two leaders. So it is part of the key
`cluster`, which every version of the server compares with its own name before it leads.
"""

from rdzv_proto import limits
from rdzv_server.storage.base import StorageError
from rdzv_server.storage.etcd.gateway import (
    Gateway,
    absent,
    decoded,
    encoded,
    first,
    range_end,
    value_of,
)
from rdzv_server.storage.etcd.place import Place

TIMEOUT_S = 10.0
"""The longest wait for one read or write."""

SHARDS = "\n--shards "
"""This separates the name from the number. No --cluster-id can contain it."""


def signature(place: Place, cluster: str) -> bytes:
    return (cluster if place.shards == 1 else f"{cluster}{SHARDS}{place.shards}").encode()


async def check_cluster(gateway: Gateway, place: Place, cluster: str) -> bool:
    """Return whether the prefix is ours already. Raise `StorageError` if something else uses it."""
    if await _signed(gateway, place, cluster):
        return True
    base = place.key(b"")
    request = {
        "key": encoded(base),
        "range_end": encoded(range_end(base)),
        "limit": str(limits.SHARDS_MAX + 2),  # one more than all leader keys
        "keys_only": True,
    }
    answer = await gateway.call("kv/range", request, TIMEOUT_S)
    keys = (decoded(row["key"]) for row in answer.get("kvs") or [])
    foreign = [key for key in keys if key not in (place.key(b"leader"), *place.leader_keys)]
    if not foreign:
        return False
    if await _signed(gateway, place, cluster):  # Another server has started in the meantime.
        return True
    raise StorageError(
        f"{place.name}: there are keys of another program under this prefix ({foreign[0]!r}): "
        "give this cluster a prefix of its own",
        "owned",
    )


async def register(gateway: Gateway, place: Place, cluster: str) -> None:
    """Check the prefix, and sign an unused one if there are shards.

    Without shards, the first leader checks and signs while it holds the key `leader`. So only one
    of the two kinds can succeed.
    """
    if await check_cluster(gateway, place, cluster) or place.shards == 1:
        return
    key = place.key(b"cluster")
    put = {"key": encoded(key), "value": encoded(signature(place, cluster))}
    body = {
        "compare": [absent(key), absent(place.key(b"leader"))],
        "success": [{"request_put": put}],
        "failure": [],
    }
    await gateway.call("kv/txn", body, TIMEOUT_S)
    if not await _signed(gateway, place, cluster):
        raise _other_shards(place, "1")


async def _signed(gateway: Gateway, place: Place, cluster: str) -> bool:
    request = {"key": encoded(place.key(b"cluster"))}
    found = first(await gateway.call("kv/range", request, TIMEOUT_S))
    if found is None:
        return False
    if value_of(found) == signature(place, cluster):
        return True
    there, _, shards = value_of(found).decode(errors="replace").partition(SHARDS)
    if there == cluster:
        raise _other_shards(place, shards or "1")
    raise StorageError(
        f"{place.name}: this prefix belongs to cluster {there!r}, but this server is in "
        f"cluster {cluster!r}: give it a prefix of its own, or the right --cluster-id",
        "owned",
    )


def _other_shards(place: Place, there: str) -> StorageError:
    return StorageError(
        f"{place.name}: this prefix was set up with --shards {there}, but this server has --shards "
        f"{place.shards}: use the same number, or start a new cluster under another prefix",
        "owned",
    )
