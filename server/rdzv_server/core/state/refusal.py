"""The exception that a rule raises to answer a request with an error."""

from rdzv_proto.errors import ERRORS, ErrorCode
from rdzv_proto.messages import Error


class Refused(Exception):  # noqa: N818  (a refusal is an answer, not a fault)
    """A request cannot be carried out, and nothing was changed.

    `message` explains what happened, to whom and when. `action` advises what to do, and defaults to
    the advice in the error table.
    """

    def __init__(
        self, code: ErrorCode, message: str, action: str = "", retry_after_ms: int = 0
    ) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.action = action or ERRORS[code].action
        self.retry_after_ms = retry_after_ms

    recorded = True
    """The reply is kept for a retry if the type of the request asks for that."""

    def reply(self) -> Error:
        """Return the answer, and let go of the frames through which this was raised.

        One of them may refer to it. That cycle would keep the request in memory, beyond any quota.
        """
        self.__traceback__ = self.__context__ = None
        return Error(
            code=self.code,
            message=self.message,
            action=self.action,
            retry_after_ms=self.retry_after_ms,
        )


class RefusedUnread(Refused):
    """A refusal before execution. It is not recorded, because a client can cause any number."""

    recorded = False
