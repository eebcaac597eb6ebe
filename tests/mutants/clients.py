"""Mutants of the client session."""

from typing import Any

from rdzv.session.inflight import InFlight
from rdzv.session.reconnect import Reconnect
from rdzv.session.session import ClientSession
from rdzv.session.view import ViewCache
from rdzv.session.wire import Wire
from rdzv_proto import codec
from rdzv_proto.messages import Error, View, Welcome
from tests.mutants.mutant import Patch, mutant
from tests.sim.world import Mode


@mutant("S23", seed=0)
def retried_under_a_new_id(patch: Patch) -> None:
    """After a reconnect a request is sent again with a new id."""
    welcomed = ClientSession._welcomed

    def welcome(session: ClientSession, now: float, message: Welcome) -> None:
        for request_id, ask in session._in_flight:
            if ask.op in ("kv_append", "kv_add"):
                session._in_flight.take(request_id)
                session._out.append(codec.encode(request_id + 1_000_000, ask))
                session._in_flight.add(request_id, ask)
        welcomed(session, now, message)

    patch(ClientSession, "_welcomed", welcome)


@mutant("S33", seed=75)
def pause_after_an_unanswered_hello(patch: Patch) -> None:
    """After an unanswered hello the client pauses for longer than the server's grace."""
    failed = Reconnect.failed
    patch(Reconnect, "failed", lambda plan, now, unanswered=False: failed(plan, now))


@mutant("S10", seed=10)
def older_view_believed(patch: Patch) -> None:
    """The view in a welcome is accepted, however old it is."""

    def take(watch: ViewCache, view: View) -> bool:
        changed, watch.view = view != watch.view, view
        return changed

    patch(ViewCache, "take", take)
    patch(ViewCache, "catch_up", take)


@mutant("S29", Mode.CRASHES, seed=0)
def end_not_noticed(patch: Patch) -> None:
    """A client that lost its session still considers its generation live."""
    patch(ViewCache, "end", lambda watch, kind, reason: False)


@mutant("L4", seed=6)
def join_given_up(patch: Patch) -> None:
    """A join ends with the session that it was made in."""
    gone = ClientSession._session_gone

    def ended(session: ClientSession, why: Error) -> None:
        for request_id, ask in session._in_flight:
            if ask.op == "join":
                session._settle(request_id, why)
        gone(session, why)

    patch(ClientSession, "_session_gone", ended)


@mutant("S23", seed=0)
def acknowledges_everything(patch: Patch) -> None:
    """A heartbeat acknowledges replies that have not come."""
    patch(InFlight, "acknowledge", lambda requests: requests._last)


@mutant("S23", seed=270)
def unknown_outcome_is_definite(patch: Patch) -> None:
    """An ended session reports its requests in flight as certainly not executed."""
    patch(InFlight, "without_answer", lambda requests, request_id, why: why)


@mutant("L6", seed=0)
def nothing_sent_again(patch: Patch) -> None:
    """Requests of a connection that broke are not sent again."""
    welcomed = ClientSession._welcomed

    def welcome(session: ClientSession, now: float, message: Any) -> None:
        welcomed(session, now, message)
        session._out.clear()

    patch(ClientSession, "_welcomed", welcome)


@mutant("S31", Mode.CRASHES, seed=6)
def epochs_are_compared(patch: Patch) -> None:
    """A generation from a server whose clock is behind is mistaken for an old one."""
    patch(ViewCache, "_older", lambda watch, fence, mine: fence < mine)


@mutant("S31", Mode.CRASHES, seed=63)
def new_epoch_only_when_refused(patch: Patch) -> None:
    """A session that was lost before the server restarted does not notice the new epoch."""
    new_epoch = ViewCache.new_epoch

    def noticed(watch: ViewCache, remembered: Any) -> None:
        ended = watch.view.ended
        if ended is not None and ended.kind == "server_restarted":
            new_epoch(watch, remembered)

    patch(ViewCache, "new_epoch", noticed)


@mutant("S34", seed=2)
def version_not_settled(patch: Patch) -> None:
    """A client goes on in the oldest version when the server has chosen a newer one."""
    patch(Wire, "_settle", lambda wire, version: None)
