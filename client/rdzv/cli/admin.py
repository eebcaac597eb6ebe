"""The admin connection behind the commands that inspect or manage runs."""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Any
lazy from concurrent.futures import ThreadPoolExecutor

from rdzv import arguments, endpoint, operations, options
from rdzv.credentials import Credentials
from rdzv.engine.access import ClientAccess
from rdzv.engine.calls import Calls
from rdzv.engine.engine import Engine
from rdzv.errors import RdzvError, RequestTimeout, Unsupported, from_reply
from rdzv_proto import bounds, limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import Grant, Scope

RUNS_AT_ONCE = 8
"""Each answer waits for the server's current commit, which a busy tenant makes long. Questions that
are asked together wait only once.
"""

SMALL_RUN_MAX = limits.MEMBERS_PER_PAGE_MAX // RUNS_AT_ONCE
"""They also share one timeout. So on a slow link, all their members must fit into one page."""


def each_run[R, T](
    ask: Callable[[R], T], runs: Sequence[R], members: Callable[[R], int]
) -> Iterator[T]:
    """Ask about small runs side by side, and yield all answers in order."""
    for are_small, some in groupby(runs, lambda run: members(run) <= SMALL_RUN_MAX):
        if not are_small or len(runs) == 1:
            yield from map(ask, some)
            continue
        pool = ThreadPoolExecutor(RUNS_AT_ONCE, "rdzv-ask")
        try:
            yield from pool.map(ask, some, buffersize=RUNS_AT_ONCE)
        except BaseException:  # The open questions end when the caller closes its connection.
            pool.shutdown(wait=False, cancel_futures=True)
            raise
        pool.shutdown()


class Admin:
    """A connection that inspects or manages runs without joining one.

    `scope` and `run` select the token to use. `timeout_s` applies to connecting and to each
    request. The other arguments are the same as for `Client`.

    In a cluster with shards, it sees only the shard of `run`, or else `shard`.
    """

    def __init__(
        self,
        server: str | None = None,
        timeout_s: float = 3.0,
        *,
        scope: Scope = Scope.READ,
        run: str = "",
        shard: int = msg.ANY_SHARD,
        address: str = "",
        **files: Any,
    ) -> None:
        credentials = Credentials.take(files)
        if files:
            raise TypeError(f"Admin takes no {', '.join(files)}")
        self.timeout_s = timeout_s = arguments.seconds(timeout_s, "timeout_s")
        self.endpoints = [to._replace(address=address) for to in endpoint.find(server)]
        user = f"{options.user_name()}@{options.host_name()}" if scope is Scope.ADMIN else ""
        user = bounds.cut(user, limits.NAME_CHARS_MAX)
        self._engine = Engine(
            msg.HelloAdmin(client=options.CLIENT, user=user, run=run, shard=shard),
            self.endpoints,
            ClientAccess(credentials, Grant(scope, run)),
            connect_timeout_s=timeout_s,
            reconnect_timeout_s=timeout_s,
        )
        self._calls = Calls(self._engine)
        self._engine.stop_with(self._calls)
        self._engine.wait_connected(None)
        failure = self._engine.failure
        if failure is not None:
            self.close()
            raise from_reply(failure)

    @property
    def welcome(self) -> msg.Welcome:
        welcome = self._engine.welcome
        assert welcome is not None, "connected without a welcome"
        return welcome

    @property
    def protocol(self) -> int:
        """The protocol version agreed with the server."""
        return self._engine.protocol_version

    @property
    def local_host(self) -> str:
        """This machine's address on the connection."""
        return self._engine.local_host

    def status(self) -> tuple[msg.ServerStatus, float]:
        """Return the server's status and the round-trip time in seconds."""
        began = time.perf_counter()
        status = self._calls.ask(msg.Status(), msg.ServerStatus, self.timeout_s)
        return status, time.perf_counter() - began

    def runs(self, only: str = "", past_ms: int = 0) -> list[msg.RunStatus]:
        """List all runs, or `only` one. Raises UnknownRun if that one does not exist.

        Runs that the server has forgotten are included if they ended within `past_ms`.
        """
        rows: list[msg.RunStatus] = []
        more = True
        while more:
            ask = msg.ListRuns(after=rows[-1].run if rows else "", only=only, past_ms=past_ms)
            page = self._calls.ask(ask, msg.Runs, self.timeout_s)
            rows += page.runs
            more = page.more
        return rows

    def members(self, run: str, fence: msg.Fence | None = None) -> list[msg.MemberStatus]:
        """List a run's members, participants first, or the nodes that formed generation `fence`."""
        rows: list[msg.MemberStatus] = []
        total = 1
        while len(rows) < total:
            ask = msg.Members(run=run, offset=len(rows), fence=fence)
            page = self._calls.ask(ask, msg.MemberPage, self.timeout_s)
            if not page.members:
                break
            rows += page.members
            total = page.total
        return rows

    def generation(self, run: str) -> msg.GenerationStatus | None:
        """Return the details of a run's generation, or None if the server is too old."""
        try:
            return self._calls.ask(
                msg.ShowGeneration(run=run), msg.GenerationStatus, self.timeout_s
            )
        except Unsupported:
            return None

    def history(self, run: str) -> msg.HistoryPage:
        """Return all pages of a run's history as one. It is empty if the server is too old."""
        try:
            page = self._calls.ask(msg.ShowHistory(run=run), msg.HistoryPage, self.timeout_s)
        except Unsupported:
            return msg.HistoryPage()
        entries = list(page.entries)
        while page.more and page.entries:
            ask = msg.ShowHistory(run=run, before=entries[-1].number)
            page = self._calls.ask(ask, msg.HistoryPage, self.timeout_s)
            entries += page.entries
        return msg.HistoryPage(entries=entries, now_ms=page.now_ms)

    def close_run(self, run: str, detail: str) -> None:
        with self._storing():
            self._calls.ask(operations.close_run(run, detail), msg.Done, self.timeout_s)

    def act(self, ask: msg.Drain | msg.Undrain | msg.ReopenRun) -> str:
        """Send an action, and return a sentence about its effect."""
        with self._storing():
            return self._calls.ask(ask, msg.Acted, self.timeout_s).effect

    @contextlib.contextmanager
    def _storing(self) -> Iterator[None]:
        """Explain a timeout that the server's storage has caused."""
        try:
            yield
        except RequestTimeout as error:
            why = ""
            with contextlib.suppress(RdzvError):
                why = self.status()[0].read_only
            if not why:
                raise
            raise RequestTimeout(
                f"{error.message}: the server cannot store its state: {why}",
                "Give the command again when the storage works. It may or may not have counted.",
            ) from None

    def close(self) -> None:
        self._engine.stop()
