"""Mutants of workers' sessions."""

from typing import Any

from rdzv.session.session import ClientSession
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Ended, Error, HelloWorker
from rdzv_server.core.rules import generations, rights, sessions
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Run
from rdzv_server.core.state.sessions import Role, Session
from rdzv_server.core.state.tables import Tables
from tests.mutants.mutant import Patch, mutant
from tests.sim.world import Mode


@mutant("S9", seed=177)
def session_ends_generation(patch: Patch) -> None:
    """A worker that lost its session assumes that its generation has ended."""
    gone = ClientSession._session_gone

    def ended(session: ClientSession, why: Error) -> None:
        gone(session, why)
        session._note(session.cache.end("session_lost", why.message))

    patch(ClientSession, "_session_gone", ended)


@mutant("S9", seed=11)
def worker_is_a_member(patch: Patch) -> None:
    """A generation ends when a worker's session is lost."""
    end_waits = generations.end_waits

    def ended(tables: Tables, run: Run | None, session: Session, why: str) -> None:
        end_waits(tables, run, session, why)
        if run is not None and session.role is Role.WORKER and session.fence == run.fence:
            generations.end(tables, run, Ended(kind="lost", reason=why, node_id=session.node_id))

    patch(generations, "end_waits", ended)


@mutant("S10", Mode.DURABLE, seed=130)
def token_before_generation(patch: Patch) -> None:
    """A worker that outlived its node fails authentication after a restart."""
    hello = sessions.hello_worker

    def checked(tables: Tables, connection: Any, ask: HelloWorker) -> Any:
        if ask.fence.epoch == tables.identity.epoch:
            try:
                rights.check_worker_token(tables, ask)
            except Refused as refused:
                raise Refused(ErrorCode.UNAUTHENTICATED, str(refused)) from None
        return hello(tables, connection, ask)

    patch(sessions, "hello_worker", checked)


@mutant("S31", Mode.DURABLE, seed=10)
def only_new_worker_tokens(patch: Patch) -> None:
    """Worker tokens from before a restart are refused."""
    check = rights.check_worker_token

    def checked(tables: Tables, hello: HelloWorker) -> None:
        agent = tables.nodes.get((hello.run, hello.node_id))
        kept = () if agent is None else agent.worker_hashes
        if agent is not None:
            agent.worker_hashes = ()
        try:
            check(tables, hello)
        finally:
            if agent is not None:
                agent.worker_hashes = kept

    patch(rights, "check_worker_token", checked)
