"""Answers that must go out while storage is down.

A client whose hello gets no answer would consider the server dead and end its job.
"""

from collections.abc import Callable

from msgspec.structs import replace

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import (
    AnyRequest,
    Error,
    Heartbeat,
    Notice,
    ServerStatus,
    ViewChanged,
    Welcome,
)
from rdzv_server.core.events import Close, Effect, Send, StoreClose, StoreSend
from rdzv_server.net.auth import Hello
from rdzv_server.storage import group_commit

NOTICE_AFTER_S = 10.0
"""All nodes log an outage that lasts this long. A disk that only stutters would fill their logs."""

_GONE = (ErrorCode.SESSION_LOST, ErrorCode.UNKNOWN_EPOCH)


def refusal(why: str) -> Error:
    """Refuse a new client, whose session would have to be stored. It retries by itself."""
    return Error(
        code=ErrorCode.SERVER_BUSY,
        message=f"the server takes no new clients until it can store its state: {why}",
        action="Contact the server's operator.",
        retry_after_ms=round(group_commit.RETRY_S * 1000),
    )


def notice(why: str) -> Notice:
    return Notice(
        message="the server cannot store its state. Running workers go on, but a start, a restart "
        f"or a write waits until it can. Contact the server's operator: {why}"
    )


def is_mere_refusal(has_payer: bool, request: AnyRequest, effects: list[Effect]) -> bool:
    """True if a step only refuses a request that no limit holds back, and reveals no state.

    Behind a commit that hangs, such answers would pile up without end.
    """
    unlimited = isinstance(request, Heartbeat) or not (has_payer or isinstance(request, Hello))
    return unlimited and all(
        isinstance(one, Send) and isinstance(one.message, Error) for one in effects
    )


def take_idle_closes(effects: list[Effect]) -> list[Effect]:
    """Remove and return the ends of connections that no quota counts while nothing is stored.

    Those are clients without a session, and TCPStore clients that were refused.
    """
    idle: list[Effect] = []
    kept: list[Effect] = []
    for effect in effects:
        sessionless = isinstance(effect, Close) and not effect.had_session
        refused = isinstance(effect, StoreClose) and effect.refused
        (idle if sessionless or refused else kept).append(effect)
    effects[:] = kept
    return idle


def take_store_answers(effects: list[Effect]) -> list[Effect]:
    """Remove and return the answers to TCPStore clients. A store is never written to disk.

    torch asks one thing at a time, so each wait for another run's commit would add up.
    """
    answers: list[Effect] = [one for one in effects if type(one) is StoreSend]
    if answers:
        effects[:] = [one for one in effects if type(one) is not StoreSend]
    return answers


def take_answers(
    effects: list[Effect],
    resuming: Callable[[int], bool],
    is_loss_stored: Callable[[int], bool],
    for_tool: Callable[[Send], bool],
    why: str,
) -> list[Effect]:
    """Remove the answers that need not wait for a commit from `effects`, and return them.

    A resumed session was stored before its first welcome. But its view may show a generation that
    is not stored yet, so the view stays behind as a push. Until the loss of a session is stored,
    its client is refused like a new one.

    Args:
        resuming: tests if a connection awaits the answer to a hello that named its session.
        is_loss_stored: tests if the storage lacks that session too. While slow commits follow each
            other, its client would otherwise never learn that it needs a new one.
        for_tool: tests if an answer goes to a tool that only reads.
        why: the reason why nothing can be stored.
    """
    answers: list[Effect] = []
    kept: list[Effect] = []
    for effect in effects:
        match effect:
            case Send(conn, request_id, message) if for_tool(effect):
                if isinstance(message, ServerStatus):
                    message = replace(message, read_only=why)
                answers.append(Send(conn, request_id, message))
            case Send(conn, request_id, Welcome() as welcome) if resuming(conn):
                if welcome.view is not None and welcome.view.fence is not None:
                    kept.append(Send(conn, 0, ViewChanged(view=welcome.view)))
                    welcome = replace(welcome, view=None)
                answers.append(Send(conn, request_id, welcome))
            case Send(conn, request_id, Error(code=code)) if code in _GONE and resuming(conn):
                is_final = is_loss_stored(conn)
                answers.append(effect if is_final else Send(conn, request_id, refusal(why)))
            case _:
                kept.append(effect)
    effects[:] = kept
    return answers


def writes_too_fast(run: str) -> Error:
    """Return the refusal for a new session whose record would wait behind its run's writes."""
    text = f"run {run!r} writes faster than the server may store it, so new clients wait"
    action = "Keep large data elsewhere, and reuse clients."
    return replace(refusal(text), message=text, action=action)
