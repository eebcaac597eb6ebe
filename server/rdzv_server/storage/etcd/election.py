"""Leader election with a key under an etcd lease. The key's create_revision fences every write.

The leader times its lease on its own clock, from the moment it sent the request and with a margin.
When that time is up it stops leading, whatever etcd answers later.

Each shard has a key of its own. A server takes any vacant one, and never a second.
"""

import asyncio
import contextlib
import itertools
import math
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from rdzv_server.first_of import first_of
from rdzv_server.storage.base import Lead, StorageError
from rdzv_server.storage.etcd.gateway import (
    Body,
    Gateway,
    absent,
    decoded,
    encoded,
    first,
    pause,
    value_of,
)
from rdzv_server.storage.etcd.owner import TIMEOUT_S
from rdzv_server.storage.etcd.place import Place

POLL_S = 0.1
"""A standby polls the leader key this often. A failover may take one second longer than the lease.
etcd needs half of that to notice the expiry, and the new leader must still load the state.
"""

MARGIN = 0.1
"""This share of the lease covers clock drift and the time between a check and a send."""

EXPIRED_S_MAX = 10.0
"""etcd removes an expired key within a second, unless it takes no writes. An older one counts as
gone, so that a takeover is tried and shows the reason.
"""

HOLD_BACK_S, HOLD_BACK_FADES_S = 2.0, 300.0
"""A server that has stepped down gives the others a head start, which shrinks until clients would
have given up. So all get their turn. Otherwise the two nearest to etcd would take turns forever.
"""

Leaders = list[tuple[str, bool]]
"""For each shard: its leader's address, if any, and whether that is renewing its lease."""

LeaderCallback = Callable[[Leaders], None]


@dataclass(frozen=True, slots=True)
class Claim:
    """Identifies an election that this server won in etcd."""

    fence: int
    """The create_revision of the leader key, which is unique."""
    lease: str
    shard: int
    lease_s: float
    """The length of the lease that etcd has granted."""

    def holds(self, answer: Body) -> bool:
        """Return True if this read of the leader key shows the one that was won."""
        found = first(answer)
        return found is not None and int(found["create_revision"]) == self.fence


def _is_renewed(answer: Body) -> bool:
    return int(answer.get("result", {}).get("TTL", 0)) > 0


def _copied(key: bytes) -> str:
    """A server that removed the key itself might lead beside the leader of the original."""
    return (
        "the leader key has no lease and never expires, as after `etcdctl make-mirror`; stop the "
        f"mirror and all servers of the original, then run: etcdctl del {key.decode()}"
    )


class Election:
    """One server's part in the election.

    Args:
        address: the HOST:PORT that clients are redirected to.
        lease_s: the lease to request. etcd may grant another.
        owed: the leases that this process has not managed to revoke. Without this, a leader that
            lost etcd for a while would have to wait for its own old lease to expire.
    """

    def __init__(
        self, gateway: Gateway, place: Place, address: str, lease_s: int, owed: set[str]
    ) -> None:
        self._gateway, self.address, self._owed = gateway, address, owed
        self._keys = place.leader_keys
        self._turns = itertools.cycle(self._keys)
        self._silent: dict[bytes, str] = {}
        """The leases that were overdue at their last check, by leader key."""
        self._expired: dict[bytes, str] = {}
        """The same for leases that etcd should have ended long ago."""
        self._copied = ""
        """The reason why a leader key will never expire, if there is such a key."""
        self._lease_s = float(lease_s)
        self.leaderless = False
        """There is no leader, and the last attempt to take over failed, as on a full etcd."""
        self.preferred: int | None = None
        """The shard that this process has just lost. If servers are too few, its runs continue."""
        self.gave_up_at = -math.inf
        """When this process last stepped down."""

    async def leaders(self) -> Leaders:
        """Read all leaders. Their leases are checked in turn, so more shards cost no more requests.

        A healthy leader renews after a third of the lease, so it always has more than half left.
        """
        ask = {"key": encoded(min(self._keys)), "range_end": encoded(max(self._keys) + b"\0")}
        answer = await self._gateway.call("kv/range", ask, self._lease_s)
        rows = {decoded(row["key"]): row for row in answer.get("kvs") or []}
        leases = {key: str(row.get("lease", "0")) for key, row in rows.items()}
        self._copied = next((_copied(key) for key in self._keys if leases.get(key) == "0"), "")
        if (due := next(self._turns)) in rows:
            left = await self._gateway.call("lease/timetolive", {"ID": leases[due]}, self._lease_s)
            alive = float(left.get("TTL", -1)) >= float(left.get("grantedTTL", 0)) / 2
            self._silent[due] = "" if alive else leases[due]
            self._expired[due] = leases[due] if float(left.get("TTL", 0)) <= -EXPIRED_S_MAX else ""
        found = {
            key: (value_of(row).decode(errors="replace"), self._silent.get(key) != leases[key])
            for key, row in rows.items()
            if self._expired.get(key) != leases[key]
        }
        return [found.get(key, ("", False)) for key in self._keys]

    async def win(
        self, on_leader: LeaderCallback, on_trouble: Callable[[str], None]
    ) -> tuple[Claim, Lead]:
        """Wait until this server leads a shard.

        Args:
            on_leader: receives the result of `leaders` after every poll.
            on_trouble: receives the reason why etcd is unusable, or an empty text when it works. A
                failed takeover is cleared only when another server leads.
        """
        vacant_since = math.inf
        while True:
            vacant: list[int] = []
            try:
                for lease in list(self._owed):
                    await self._revoke(lease, self._lease_s)
                leaders = await self.leaders()
                vacant = [shard for shard, (leader, _) in enumerate(leaders) if not leader]
                self.leaderless &= bool(vacant)
                if not self.leaderless:
                    on_trouble(self._copied)
                on_leader(leaders)
                # By chance, so that a shard that cannot be loaded does not use up every candidate.
                choices = [shard for shard in vacant if shard == self.preferred] or vacant
                vacant_since = min(vacant_since, time.monotonic()) if vacant else math.inf
                is_due = time.monotonic() >= vacant_since + self._hold_back_s
                if is_due and (won := await self._campaign(secrets.choice(choices))) is not None:
                    self.preferred = None
                    return won
            except StorageError as error:
                self.leaderless = bool(vacant)
                on_trouble(str(error))
                on_leader(leaders if vacant else [("", False)] * len(self._keys))
            await pause(POLL_S)

    @property
    def _hold_back_s(self) -> float:
        return HOLD_BACK_S * max(0.0, 1 - (time.monotonic() - self.gave_up_at) / HOLD_BACK_FADES_S)

    async def _campaign(self, shard: int) -> tuple[Claim, Lead] | None:
        """Try to take the vacant leader key."""
        asked_at = time.monotonic()
        grant = await self._gateway.call("lease/grant", {"TTL": str(int(self._lease_s))}, TIMEOUT_S)
        lease = str(grant["ID"])
        self._lease_s = float(grant.get("TTL", self._lease_s))
        key = encoded(self._keys[shard])
        put = {"key": key, "value": encoded(self.address.encode()), "lease": lease}
        body = {
            "compare": [absent(self._keys[shard])],
            "success": [{"request_put": put}, {"request_range": {"key": key}}],
            "failure": [{"request_range": {"key": key}}],
        }
        lead = Lead(asked_at + self._safe_s)
        write = asyncio.create_task(self._gateway.call("kv/txn", body, TIMEOUT_S))
        await first_of(write, self._renew_meanwhile(lease, lead))
        answer = write.result()
        found = first(answer["responses"][-1].get("response_range", {}))
        # If the reply to a first attempt was lost, the retry finds our own key.
        if found is None or str(found.get("lease", "")) != lease:
            await self._revoke(lease)
            return None
        return Claim(int(found["create_revision"]), lease, shard, self._lease_s), lead

    async def _renew_meanwhile(self, lease: str, lead: Lead) -> None:
        """On a slow disk, a campaign's two writes outlast the lease. A renewal needs no write."""
        while True:
            await pause(max(POLL_S, lead.until - time.monotonic() - 2 * self._safe_s / 3))
            asked_at = time.monotonic()
            with contextlib.suppress(StorageError):
                answer = await self._gateway.call("lease/keepalive", {"ID": lease}, self._lease_s)
                if _is_renewed(answer):
                    lead.extend(asked_at + self._safe_s)

    async def keep(self, claim: Claim, lead: Lead) -> None:
        """Keep renewing the lease, and end the leadership if that fails.

        When etcd elects a leader of its own, it extends every lease by a second. We then renew at
        once, so that a failover does not take that much longer.
        """
        elected = self._gateway.elected
        while not lead.over.is_set():
            elected.clear()
            asked_at = time.monotonic()
            if lead.lapsed(asked_at):
                return
            until = lead.until
            try:
                answer = await self._renew(claim, max(0.1, until - asked_at))
            except StorageError as error:
                if lead.until > until:  # The loop was busy, and the backup has renewed.
                    continue
                lead.end(str(error))
                return
            if answer is None:
                continue
            if not _is_renewed(answer):
                lead.end("etcd ended its lease")
                return
            lead.extend(asked_at + self._safe_s)
            lead.renew_at = time.monotonic() + self._lease_s / 3
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._until_renewal(claim, lead), self._lease_s / 3)

    def renew_blocking(self, claim: Claim, lead: Lead) -> None:
        """Try once to renew from another thread, if the leader key is still ours."""
        asked_at, call = time.monotonic(), self._gateway.call_blocking
        is_ours = claim.holds(call("kv/range", {"key": encoded(self._keys[claim.shard])}))
        if is_ours and _is_renewed(call("lease/keepalive", {"ID": claim.lease})):
            lead.extend(asked_at + self._safe_s)

    async def _until_renewal(self, claim: Claim, lead: Lead) -> None:
        """Check that nobody has deleted our key, which its lease would survive. Then wait."""
        with contextlib.suppress(StorageError):  # The next renewal meets the same trouble.
            ask = {"key": encoded(self._keys[claim.shard])}
            if not claim.holds(await self._gateway.call("kv/range", ask, self._lease_s)):
                lead.end("its leader key was deleted in etcd")
                return
        await self._gateway.elected.wait()

    async def _renew(self, claim: Claim, deadline_s: float) -> dict[str, Any] | None:
        """Return None if etcd changes its leader, which can leave the request stuck."""
        call = self._gateway.call("lease/keepalive", {"ID": claim.lease}, deadline_s)
        renewal = asyncio.create_task(call)
        await first_of(renewal, self._gateway.elected.wait())
        return None if renewal.cancelled() else renewal.result()

    async def resign(self, claim: Claim) -> None:
        await self._revoke(claim.lease)

    async def _revoke(self, lease: str, deadline_s: float = 1.0) -> None:
        self._owed.add(lease)
        try:
            await self._gateway.call("lease/revoke", {"ID": lease}, deadline_s)
        except StorageError as error:
            if "not found" not in str(error):
                return  # try again later, unless it expires first
        self._owed.discard(lease)

    @property
    def _safe_s(self) -> float:
        return self._lease_s * (1 - MARGIN)
