"""The steps by which a rank gets the ids of a communicator.

The blocking and the asyncio client drive the same generator. It yields steps and receives their
results. A minting failure is reported to the server before it is raised, because all other ranks
are waiting for this one.
"""

import time
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, Literal

from rdzv import arguments, options
from rdzv.errors import DuplicateId, MintFailed, RdzvError, UnroutableRoot
from rdzv.nccl import library
from rdzv.nccl.library import Source
from rdzv.operations import OPERATION_S, SLACK_S, printable
from rdzv_proto import messages as msg

RANKS_PER_ROOT = 128
"""`n_ids="auto"` uses as many ranks per root as torch does."""

GET_S = 120.0
"""The default timeout for getting the ids."""

INIT_S = 300.0
"""The default time from when the ids exist until all ranks must be ready."""


@dataclass(frozen=True, kw_only=True)
class IdRequest:
    """The validated arguments of `Generation.nccl_unique_id`."""

    group: str
    rank: int
    nranks: int
    n_ids: int | Literal["auto"] = 1
    minter: int | None = None
    mint: Callable[[], object] | None = None
    attempt: int | None = None
    timeout: float = GET_S
    init_timeout: float = INIT_S
    nccl_library: str | None = None
    allow_comm_id: bool = False

    def __post_init__(self) -> None:
        options.checked(self.group, "group")
        checks: dict[str, Callable[[Any, str], object]] = {
            "rank": arguments.integer,
            "nranks": arguments.integer,
            "minter": arguments.optional_count,
            "attempt": arguments.optional_count,
            "timeout": arguments.seconds,
            "init_timeout": arguments.seconds,
        }
        if self.n_ids != "auto":
            checks["n_ids"] = arguments.integer
        for name, check in checks.items():
            object.__setattr__(self, name, check(getattr(self, name), name))
        arguments.instance(self.allow_comm_id, bool, "allow_comm_id")
        if self.mint is not None:
            arguments.function(self.mint, "mint")
        if self.nranks < 1 or not 0 <= self.rank < self.nranks:
            raise ValueError(f"rank {self.rank} is not among {self.nranks} ranks")
        if not 1 <= self.count <= self.nranks:
            raise ValueError(f"n_ids is {self.n_ids}; {self.nranks} ranks take 1 to {self.nranks}")

    @property
    def count(self) -> int:
        """The number of ids."""
        return -(-self.nranks // RANKS_PER_ROOT) if self.n_ids == "auto" else self.n_ids

    @property
    def elected(self) -> bool:
        """True if this rank will mint: it is the `minter`, or the first in a root's block."""
        if self.minter is not None:
            return self.rank == self.minter
        size, larger = divmod(self.nranks, self.count)
        return any(self.rank == i * size + min(i, larger) for i in range(self.count))


@dataclass(frozen=True)
class Ask:
    """Send a request and wait for its reply."""

    message: msg.AnyRequest
    kind: type[Any]
    timeout_s: float
    slack_s: float = 0.0


@dataclass(frozen=True)
class Notify:
    """Send a request without waiting for its reply."""

    message: msg.AnyRequest


@dataclass(frozen=True)
class Mint:
    """Call a function that may block."""

    call: Callable[[], object]


Step = Ask | Notify | Mint
Flow = Generator[Step, Any, msg.NcclIds]


def obtain(request: IdRequest, fence: msg.Fence) -> Flow:
    """Get the ids, and mint some of them if the server asks this rank to."""
    if not request.elected and not request.allow_comm_id and library.comm_id_set():
        raise _comm_id(request)
    ends_at = time.monotonic() + request.timeout
    source, problem = _source(request) if request.elected else (None, None)
    version = library.version_here() if source is None else source.version
    attempt = request.attempt
    while True:
        left_s = max(0.0, ends_at - time.monotonic())
        ask = _get(request, fence, attempt, version, left_s)
        reply: msg.AnyReply = yield Ask(ask, msg.NcclIds, left_s, SLACK_S)
        assert isinstance(reply, msg.NcclIds), "the driver checks the kind of a reply"
        if reply.ids:
            return reply
        attempt = reply.attempt
        if source is None and problem is None:
            source, problem = _source(request)
        for index in reply.mint:
            yield from _mint(request, fence, attempt, index, source, problem)


def failure(
    request: IdRequest, fence: msg.Fence, attempt: int, why: BaseException | str
) -> msg.NcclFail:
    """Build the request that reports this rank's failure to the others."""
    text = why if isinstance(why, str) else f"{type(why).__name__}: {why}"
    return msg.NcclFail(
        fence=fence,
        group=request.group,
        attempt=attempt,
        rank=request.rank,
        reason=printable(text),
    )


def _mint(
    request: IdRequest,
    fence: msg.Fence,
    attempt: int,
    index: int,
    source: Source | None,
    problem: RdzvError | None,
) -> Generator[Step, Any]:
    try:
        if problem is not None or source is None:
            raise problem or MintFailed("nothing to mint with")
        raw = library.to_raw((yield Mint(source.mint)))
    except RdzvError as error:
        yield Notify(failure(request, fence, attempt, error.message))
        raise
    except Exception as error:
        yield Notify(failure(request, fence, attempt, error))
        raise MintFailed(
            f"rank {request.rank} could not mint an id of communicator {request.group!r}: "
            f"{type(error).__name__}: {error}"
        ) from error
    except BaseException as error:
        yield Notify(failure(request, fence, attempt, error))
        raise
    put = msg.NcclPut(
        fence=fence, group=request.group, attempt=attempt, rank=request.rank, index=index, id=raw
    )
    try:
        yield Ask(put, msg.Done, OPERATION_S)
    except DuplicateId as error:
        # If the slot already holds another id, the other ranks can still use that one.
        again = yield Ask(_get(request, fence, attempt, 0, 0.0), msg.NcclIds, OPERATION_S)
        if index in again.mint:
            yield Notify(failure(request, fence, attempt, error.message))
        raise
    except BaseException as error:
        yield Notify(failure(request, fence, attempt, getattr(error, "message", error)))
        raise


def _get(
    request: IdRequest, fence: msg.Fence, attempt: int | None, version: int, timeout_s: float
) -> msg.NcclGet:
    return msg.NcclGet(
        fence=fence,
        group=request.group,
        rank=request.rank,
        nranks=request.nranks,
        n_ids=request.count,
        minter=request.minter,
        attempt=attempt,
        version=version,
        timeout_ms=round(timeout_s * 1000),
        init_timeout_ms=round(request.init_timeout * 1000),
    )


def _source(request: IdRequest) -> tuple[Source | None, RdzvError | None]:
    """Return a source of ids, or the error to report once the server asks for an id."""
    if not request.allow_comm_id and library.comm_id_set():
        return None, _comm_id(request)
    if request.mint is not None:
        return Source(_as_bytes(request.mint), library.version_here(), "mint="), None
    try:
        return library.find(request.nccl_library), None
    except MintFailed as error:
        return None, error


def _as_bytes(mint: Callable[[], object]) -> Callable[[], bytes]:
    return lambda: library.to_raw(mint())


def _comm_id(request: IdRequest) -> UnroutableRoot:
    return UnroutableRoot(
        f"NCCL_COMM_ID is set for rank {request.rank} of communicator {request.group!r}: "
        "NCCL would use that address instead of the id that the ranks agree on",
        "Unset NCCL_COMM_ID (also in nccl.conf), or pass allow_comm_id=True if it is intended.",
    )
