"""The logic that the blocking and the asyncio client share."""

import asyncio
import contextlib
import logging
import sys
from collections.abc import Iterator
from typing import Any

from rdzv import endpoint, operations
from rdzv.credentials import Credentials
from rdzv.engine.access import ClientAccess
from rdzv.engine.engine import Engine
from rdzv.errors import ConnectionLost, JoinTimeout, RdzvError, RequestTimeout
from rdzv.exits import is_success
from rdzv.generation import GenerationState, ViewRouter
from rdzv.operations import OPERATION_S, SLACK_S, LeaveKind
from rdzv.options import NodeOptions
from rdzv_proto import messages as msg
from rdzv_proto.auth import Grant, Scope

log = logging.getLogger("rdzv")

Departure = tuple[LeaveKind, str, float]
"""The kind, detail and timeout of a leave."""


class BaseClient:
    """A node of a run. Subclasses decide how to wait for replies."""

    def __init__(self, server: str | None, run: str, options: dict[str, Any]) -> None:
        self.credentials = Credentials.take(options)
        self.options = NodeOptions(run=run, **options)
        self._router = ViewRouter()
        self._is_member = False
        self._engine = Engine(
            self.options.hello(),
            endpoint.find(server),
            ClientAccess(self.credentials, Grant(Scope.JOIN, run)),
            connect_timeout_s=self.options.connect_timeout_s,
            reconnect_timeout_s=self.options.reconnect_s,
            on_view=self._router.apply,
        )

    def _join_request(self, timeout_s: float | None, address: msg.Address | None) -> msg.Join:
        return self.options.join(self._engine.view.fence, address or msg.Address(), timeout_s)

    @contextlib.contextmanager
    def _joining(self, request: msg.Join, timeout_s: float | None) -> Iterator[None]:
        """Withdraw the join if the caller stops waiting for its reply."""
        self._engine.begin_join(request, timeout_s)
        try:
            yield
        except RequestTimeout as error:
            self._withdraw("its join timed out")
            raise JoinTimeout(error.message, error.action) from None
        except RdzvError as error:
            raise self._with_server(error) from None
        except asyncio.CancelledError:
            self._withdraw("cancelled")
            raise
        except KeyboardInterrupt:
            self._withdraw("interrupted")
            raise
        except (Exception, SystemExit) as error:  # A signal handler raised.
            self._withdraw(f"{type(error).__name__}: {error}")
            raise
        finally:
            self._engine.end_join()

    def _withdraw(self, detail: str) -> None:
        self._engine.notify(operations.leave("drained", detail))

    def _with_server(self, error: RdzvError) -> RdzvError:
        """Name the server in an error. This reveals nodes that wait at different servers."""
        welcome = self._engine.welcome
        instance = "" if welcome is None else f", instance {welcome.instance}"
        copy = type(error)(f"{error.message} (server {self._engine.where}{instance})", error.action)
        vars(copy).update(vars(error), message=copy.message)
        return copy

    def _track(self, generation: GenerationState, calls: object) -> None:
        self._router.lifetime = generation.lifetime
        self._router.keep_open = calls
        self._is_member = True
        self._engine.replay_view()

    def _untrack(self) -> None:
        self._router.keep_open = None
        self._is_member = False

    @property
    def _finish_timeout_s(self) -> float:
        """Spares wait this long for a server that is down, and rerun a job that did not report."""
        return max(OPERATION_S, self.options.reconnect_s)

    @contextlib.contextmanager
    def _leaving(self, error: BaseException | None) -> Iterator[Departure | None]:
        """Yield the leave that ends a `with` block, and only warn if it cannot be delivered."""
        error = None if is_success(error) else error
        # Giving up on the server sets `ended`, so the block may have stopped before it was done.
        gave_up = self._engine.failure is not None
        try:
            yield self._departure(error)
        except (ConnectionLost, RequestTimeout) as lost:
            if error is None and gave_up:
                raise
            run = self.options.run
            log.warning("rdzv[%s] left without telling the server: %s", run, lost.message)

    def _departure(self, error: BaseException | None) -> Departure | None:
        if self._engine.welcome is None or self._engine.closed or sys.is_finalizing():
            return None
        if error is None:
            return "finished", "", self._finish_timeout_s if self._is_member else SLACK_S
        if isinstance(error, asyncio.CancelledError | KeyboardInterrupt | SystemExit):
            return "drained", type(error).__name__, SLACK_S
        return "failed", f"{type(error).__name__}: {error}", SLACK_S
