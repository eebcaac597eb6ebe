"""Combines the election and the store for one server of a cluster."""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable

from rdzv_server import log
from rdzv_server.storage.base import Lead, StorageError
from rdzv_server.storage.etcd.backup_renewal import renew_while_busy
from rdzv_server.storage.etcd.election import POLL_S, Claim, Election, LeaderCallback
from rdzv_server.storage.etcd.gateway import Gateway, pause
from rdzv_server.storage.etcd.owner import register
from rdzv_server.storage.etcd.padding import Padding
from rdzv_server.storage.etcd.pages import LOST_S_MAX
from rdzv_server.storage.etcd.place import EtcdCredentials, Place
from rdzv_server.storage.etcd.store import EtcdStore

UNLOADABLE_S = 1.0
"""State that this server could not load is tried again after this long, so that another can win.
With shards, even damaged state must not make it exit, because the other shards need it.
"""


class Cluster:
    """This server's membership during one claim. See `Election` for the arguments."""

    def __init__(
        self,
        place: Place,
        credentials: EtcdCredentials,
        *,
        address: str,
        lease_s: float,
        name: str,
        owed: set[str],
    ) -> None:
        self.address, self._place, self._name = address, place, name
        self._gateway = Gateway(place, credentials, lease_s)
        self._election = Election(self._gateway, place, address, math.ceil(lease_s), owed)
        self.shards = place.shards
        self.shard = 0
        """The shard that `win` has won."""
        self._claim: Claim | None = None
        self._while_leading: list[asyncio.Task[None]] = []
        self._survey: asyncio.Task[None] | None = None

    @property
    def where(self) -> str:
        return self._place.of_shard(self.shard).name

    @property
    def leaderless(self) -> bool:
        return self._election.leaderless

    @property
    def etcd_id(self) -> str:
        """The next term must know this too, or it could adopt a reinstalled member."""
        return self._gateway.cluster_id

    @etcd_id.setter
    def etcd_id(self, known: str) -> None:
        self._gateway.cluster_id = known

    def recall(self, shard: int | None, gave_up_at: float) -> None:
        """Tell the election what this process did in its earlier terms."""
        self._election.preferred, self._election.gave_up_at = shard, gave_up_at

    async def check(self) -> None:
        """Raise `StorageError` unless etcd answers and the prefix is ours."""
        await register(self._gateway, self._place, self._name)

    def check_members(self) -> None:
        """Warn of members that do not answer. A wrong name would show only when the others stop."""

        async def check() -> None:
            for member, why in (await self._gateway.unreachable()).items():
                text = "check --state; this server cannot turn to that member if the others fail"
                log.event(
                    "etcd_member_unreachable", "warning", member=member, reason=why, text=text
                )

        self._survey = asyncio.create_task(check())

    async def win(
        self, on_leader: LeaderCallback, on_trouble: Callable[[str], None]
    ) -> tuple[EtcdStore, dict[bytes, bytes], Lead]:
        """Wait to become the leader, then load the records. See `Election.win`."""
        while True:
            claim, lead = await self._election.win(on_leader, on_trouble)
            self._claim, self.shard = claim, claim.shard
            padding = Padding(self._gateway, self._place)
            self._while_leading = [
                asyncio.create_task(self._election.keep(claim, lead)),
                asyncio.create_task(renew_while_busy(self._election, claim, lead)),
                asyncio.create_task(padding.run()),
                asyncio.create_task(self._gateway.avoid_slow_member()),
            ]
            store = EtcdStore(
                self._gateway, self._place, claim, lead, self._name, written=padding.written
            )
            began = time.monotonic()
            try:
                await self.check()  # etcd may have been emptied since the start
                records = await asyncio.to_thread(store.load)
            except StorageError as error:
                await self.resign()
                unloadable = error.cause in ("corrupt", "newer", "older")
                if error.cause == "owned" or (unloadable and self.shards == 1):
                    raise
                self._election.leaderless = True
                on_trouble(str(error))
                crawled = time.monotonic() - began > LOST_S_MAX
                await pause(UNLOADABLE_S if unloadable or crawled else POLL_S)
            else:
                self._election.leaderless = False
                on_trouble("")
                return store, records, lead

    async def follow(self, on_leader: LeaderCallback, on_trouble: Callable[[str], None]) -> None:
        """Report the leaders of all shards until this task is cancelled."""
        while True:
            try:
                on_leader(await self._election.leaders())
            except StorageError as error:
                on_trouble(str(error))
            await pause(POLL_S)

    async def resign(self) -> None:
        """Let another server lead at once."""
        claim, self._claim = self._claim, None
        while self._while_leading:
            (task := self._while_leading.pop()).cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
        if claim is not None:
            await self._election.resign(claim)

    async def close(self) -> None:
        await self.resign()
        if self._survey is not None:
            self._survey.cancel()
            await asyncio.wait([self._survey])
        await self._gateway.close()
