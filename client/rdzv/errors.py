"""The client's exceptions. Each row of the protocol's error table has its own class.

RdzvError
  MalformedRequest, Unsupported, UnknownRun, NotAMember, LimitExceeded, FrameTooLarge,
  NotANumber, DrainRefused, WarmUpFirst, InternalServerError
    RequestTooLarge (a LimitExceeded and a ValueError)
  BarrierBroken, BarrierMismatch, BadRound
  NcclError
    IdMismatch, NcclVersionMismatch, DuplicateId, MinterLost, MintFailed, IdFailed, AlreadyUsed,
    UnroutableRoot, IdTimeout
  Final: no retry can help
    Fenced, Unauthenticated, NotPermitted, RunClosed, RunFinished, RunFailed, PolicyMismatch,
    DuplicateRank
  GenerationEnded: join again
    SessionLost, UnknownEpoch
  Timeout
    JoinTimeout, WaitTimeout, RequestTimeout, BarrierTimeout, IdTimeout, NodeIdBusy
  Unreachable
    ConnectionLost, ShuttingDown, ServerBusy, NotLeader, Superseded
"""

from typing import ClassVar

from rdzv_proto.errors import ERRORS, ErrorCode, ErrorInfo, info
from rdzv_proto.messages import Error
from rdzv_proto.text import visible

_CLASSES: dict[ErrorCode, type[RdzvError]] = {}


class RdzvError(Exception):
    """The base class of all errors of this library.

    Attributes:
        message: What happened.
        action: What the user can do about it.
    """

    code: ClassVar[ErrorCode] = ErrorCode.INTERNAL

    def __init__(self, message: str, action: str = "") -> None:
        self.message = message
        self.action = action or self.info.action
        text = f"{message}. {self.action} [{self.info.label}]"
        super().__init__(text.replace(".. ", ". ").replace("?. ", "? "))

    def __init_subclass__(cls) -> None:
        if "code" in cls.__dict__:
            _CLASSES[cls.code] = cls

    @property
    def info(self) -> ErrorInfo:
        """The row of the error table."""
        return ERRORS[self.code]

    def __reduce__(self) -> tuple[type[RdzvError], tuple[str, str], dict[str, object]]:
        return type(self), (self.message, self.action), vars(self)


class Final(RdzvError):
    """Retrying will not help."""


class GenerationEnded(RdzvError):
    """The generation is over. Join again."""

    code = ErrorCode.STALE_GENERATION


class Timeout(RdzvError, TimeoutError):
    """Something did not happen in time."""


class Unreachable(RdzvError, ConnectionError):
    """The server cannot be reached."""


class MalformedRequest(RdzvError):
    """The server could not read a request."""

    code = ErrorCode.MALFORMED


class Unsupported(RdzvError):
    """The versions of the client and the server are incompatible."""

    code = ErrorCode.UNSUPPORTED


class UnknownRun(RdzvError):
    """There is no such run."""

    code = ErrorCode.UNKNOWN_RUN


class SessionLost(GenerationEnded):
    """The server has dropped this session. For a node, this ends the generation.

    A training process (`Client.from_env()`) may retry unless `g.ended` is set. Its failed request
    may still have been applied.
    """

    code = ErrorCode.SESSION_LOST


class UnknownEpoch(GenerationEnded):
    """The server restarted and lost its state."""

    code = ErrorCode.UNKNOWN_EPOCH


class Fenced(Final):
    """A newer process took over this node id."""

    code = ErrorCode.FENCED


class RunClosed(Final):
    """The run was closed on purpose."""

    code = ErrorCode.RUN_CLOSED


class JoinTimeout(Timeout):
    """Too few nodes joined in time."""

    code = ErrorCode.JOIN_TIMEOUT


class LimitExceeded(RdzvError):
    """The request would exceed a limit of the server."""

    code = ErrorCode.LIMIT_EXCEEDED


class RequestTooLarge(LimitExceeded, ValueError):
    """A value or request is larger than any server accepts. Nothing was sent."""


class ShuttingDown(Unreachable):
    """The server is shutting down."""

    code = ErrorCode.SHUTTING_DOWN


class ServerBusy(Unreachable):
    """The server has no room for another connection."""

    code = ErrorCode.SERVER_BUSY


class NotLeader(Unreachable):
    """The server is a standby, and no leader could be reached."""

    code = ErrorCode.NOT_LEADER


class InternalServerError(RdzvError):
    """The server has hit a bug."""

    code = ErrorCode.INTERNAL


class Unauthenticated(Final):
    """One side could not prove who it is."""

    code = ErrorCode.UNAUTHENTICATED


class NotPermitted(Final):
    """The token does not allow this."""

    code = ErrorCode.NOT_PERMITTED


class PolicyMismatch(Final):
    """This node's settings differ from those of the run's first node."""

    code = ErrorCode.POLICY_MISMATCH


class DuplicateRank(Final):
    """Another member already has that rank."""

    code = ErrorCode.DUPLICATE_RANK


class RunFinished(Final):
    """The run finished successfully while this node was a standby."""

    code = ErrorCode.RUN_FINISHED

    same_launch = False
    """True if this node is known to belong to the launch that finished."""


class RunFailed(Final):
    """Too few nodes are left, and those that are gone cannot come back."""

    code = ErrorCode.RUN_FAILED


class WaitTimeout(Timeout):
    """A key did not appear in time."""

    code = ErrorCode.WAIT_TIMEOUT


class NotAMember(RdzvError):
    """Only members may do this."""

    code = ErrorCode.NOT_A_MEMBER


class DrainRefused(RdzvError):
    """The run does not know that node, or cannot do without it."""

    code = ErrorCode.DRAIN_REFUSED


class Superseded(Unreachable):
    """A newer request or connection of this process replaced this one."""

    code = ErrorCode.SUPERSEDED


class FrameTooLarge(RdzvError):
    """A message is longer than the protocol allows."""

    code = ErrorCode.FRAME_TOO_LARGE


class NotANumber(RdzvError):
    """The key does not hold a counter."""

    code = ErrorCode.NOT_A_NUMBER


class BarrierTimeout(Timeout):
    """Some members did not reach the barrier in time."""

    code = ErrorCode.BARRIER_TIMEOUT


class BarrierBroken(RdzvError):
    """A member that the barrier needs can no longer arrive."""

    code = ErrorCode.BARRIER_BROKEN


class BarrierMismatch(RdzvError):
    """The members of a barrier passed conflicting arguments."""

    code = ErrorCode.BARRIER_MISMATCH


class BadRound(RdzvError):
    """The request names a barrier round that is neither open nor recent."""

    code = ErrorCode.BAD_ROUND


class NcclError(RdzvError):
    """The unique ids of a communicator are not available."""


class IdMismatch(NcclError):
    """The ranks of a communicator passed conflicting arguments."""

    code = ErrorCode.ID_MISMATCH


class NcclVersionMismatch(NcclError):
    """The ranks of a communicator use different NCCL versions."""

    code = ErrorCode.NCCL_VERSION_MISMATCH


class DuplicateId(NcclError):
    """A unique id was offered twice, or the communicator already has a different one."""

    code = ErrorCode.DUPLICATE_ID


class MinterLost(NcclError):
    """The rank chosen to mint a unique id was lost before it did so."""

    code = ErrorCode.MINTER_LOST


class MintFailed(NcclError):
    """The rank chosen to mint a unique id failed to do so."""

    code = ErrorCode.MINT_FAILED


class IdFailed(NcclError):
    """A rank of the communicator failed or was lost after ids were handed out."""

    code = ErrorCode.ID_FAILED


class IdTimeout(NcclError, Timeout):
    """Some ranks did not request the id, or did not become ready, in time."""

    code = ErrorCode.ID_TIMEOUT


class AlreadyUsed(NcclError):
    """The unique id of this attempt has already been used."""

    code = ErrorCode.ALREADY_USED


class UnroutableRoot(NcclError):
    """The other ranks cannot reach the unique id's root."""

    code = ErrorCode.UNROUTABLE_ROOT


class WarmUpFirst(RdzvError):
    """The job is elastic, so this torchrun agent starts its workers before it gets a rank."""

    code = ErrorCode.WARM_UP_FIRST


class NodeIdBusy(Timeout):
    """The last process with this node id was still saving when `connect_timeout` ran out."""

    code = ErrorCode.NODE_ID_BUSY


class ConnectionLost(Unreachable):
    """The server could not be reached for too long."""

    code = ErrorCode.CONNECTION_LOST


class RequestTimeout(Timeout):
    """No answer came in time."""

    code = ErrorCode.REQUEST_TIMEOUT


def from_reply(error: Error) -> RdzvError:
    """Convert an error reply to an exception. An unknown code becomes InternalServerError."""
    kind = _CLASSES[info(error.code).code]
    made = kind(visible(error.message), visible(error.action))
    if isinstance(made, RunFinished):
        made.same_launch = error.same_launch
    return made
