"""Hellos while nothing can be stored. A client whose hello gets no answer takes the server for dead."""

from collections.abc import Callable

from msgspec.structs import replace

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Error, ViewChanged, Welcome
from rdzv_server.core.events import Effect, Send
from rdzv_server.storage import group_commit

_GONE = (ErrorCode.SESSION_LOST, ErrorCode.UNKNOWN_EPOCH)


def refusal(why: str) -> Error:
    """The answer to a new client, whose session would have to be stored. It tries again by itself."""
    return Error(
        code=ErrorCode.SERVER_BUSY,
        message=f"the server takes no new clients until it can store its state: {why}",
        action="Tell the operator of the server.",
        retry_after_ms=round(group_commit.RETRY_S * 1000),
    )


def take_answers(effects: list[Effect], resuming: Callable[[int], bool], why: str) -> list[Effect]:
    """Remove the answers to hellos that need not wait for a commit, and return them.

    A session that a client resumes was stored before its first welcome. But the view may tell of a generation that is
    not stored yet, so it stays behind as a push. The loss of a session may not be stored either, so its client is
    refused like a new one.

    Args:
        effects: of one step; changed in place.
        resuming: whether a connection waits for the answer to a hello that named its session.
        why: nothing can be stored.
    """
    answers: list[Effect] = []
    kept: list[Effect] = []
    for effect in effects:
        match effect:
            case Send(conn, request_id, Welcome() as welcome) if resuming(conn):
                if welcome.view is not None and welcome.view.fence is not None:
                    kept.append(Send(conn, 0, ViewChanged(view=welcome.view)))
                    welcome = replace(welcome, view=None)
                answers.append(Send(conn, request_id, welcome))
            case Send(conn, request_id, Error(code=code)) if code in _GONE and resuming(conn):
                answers.append(Send(conn, request_id, refusal(why)))
            case _:
                kept.append(effect)
    effects[:] = kept
    return answers
