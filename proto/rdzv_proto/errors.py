"""The table of errors: each code on the wire, its meaning, and advice for the reader.

An error is `definite` if the operation certainly did not happen. Only then may a caller repeat it
under a new request id. Errors that end a session are not definite, because they also answer
requests that were in progress. The exceptions in `rdzv.errors` and docs/errors.md come from this
table. Codes are never reused.
"""

import enum
from typing import NamedTuple


class Retry(enum.Enum):
    """Tells the caller whether and how to try again."""

    NO = "no"
    """Final: the same request can never succeed."""
    SAME = "same"
    """Send the same request again, under the same request id."""
    LATER = "later"
    """Try again after a pause."""
    REJOIN = "rejoin"
    """The generation or the session is over; join again."""


class ErrorCode(enum.IntEnum):
    """Numbers of the errors on the wire. See `ERRORS` for what each one means."""

    MALFORMED = 1
    UNSUPPORTED = 2
    UNKNOWN_RUN = 3
    SESSION_LOST = 4
    STALE_GENERATION = 5
    FENCED = 6
    RUN_CLOSED = 7
    JOIN_TIMEOUT = 8
    BARRIER_TIMEOUT = 9
    BARRIER_MISMATCH = 10
    LIMIT_EXCEEDED = 11
    SHUTTING_DOWN = 12
    INTERNAL = 13
    UNAUTHENTICATED = 14
    UNKNOWN_EPOCH = 15
    BAD_ROUND = 16
    POLICY_MISMATCH = 17
    DUPLICATE_RANK = 18
    RUN_FINISHED = 19
    RUN_FAILED = 20
    WAIT_TIMEOUT = 21
    NOT_A_MEMBER = 22
    SUPERSEDED = 23
    FRAME_TOO_LARGE = 24
    NOT_A_NUMBER = 25
    BARRIER_BROKEN = 26
    ID_MISMATCH = 27
    NCCL_VERSION_MISMATCH = 28
    DUPLICATE_ID = 29
    MINTER_LOST = 30
    MINT_FAILED = 31
    ID_FAILED = 32
    ID_TIMEOUT = 33
    ALREADY_USED = 34
    UNROUTABLE_ROOT = 35
    SERVER_BUSY = 36
    NOT_PERMITTED = 37
    NOT_LEADER = 38
    DRAIN_REFUSED = 39
    WARM_UP_FIRST = 40
    NODE_ID_BUSY = 41
    CONNECTION_LOST = 101
    REQUEST_TIMEOUT = 102


class ErrorInfo(NamedTuple):
    """One row of the table."""

    code: ErrorCode
    definite: bool
    """The operation certainly did not happen."""
    retry: Retry
    meaning: str
    action: str
    """Advice for the person who reads the error."""
    torch: str
    """The exception of `torch.distributed.elastic.rendezvous` that torchrun users see."""

    @property
    def label(self) -> str:
        """The label at the end of an error text, such as `RDZV-E008`. People can search for it."""
        return f"RDZV-E{self.code.value:03d}"


_STATE, _CONNECTION = "RendezvousStateError", "RendezvousConnectionError"
_CLOSED, _TIMEOUT = "RendezvousClosedError", "RendezvousTimeoutError"
_C = ErrorCode

ERRORS: dict[ErrorCode, ErrorInfo] = {
    row.code: row
    for row in (
        ErrorInfo(
            _C.MALFORMED,
            True,
            Retry.NO,
            "The bytes are not a valid message, or a field is out of range.",
            "Report it: a client library never sends such a request.",
            _STATE,
        ),
        ErrorInfo(
            _C.UNSUPPORTED,
            True,
            Retry.NO,
            "The protocol version or the operation is not known to the server.",
            "Upgrade the older side; both versions are in the message.",
            _CONNECTION,
        ),
        ErrorInfo(
            _C.UNKNOWN_RUN,
            True,
            Retry.NO,
            "The server has no run of that name. It never started, or it ended a while ago.",
            "Check the run id against `rdzv status`.",
            _STATE,
        ),
        ErrorInfo(
            _C.SESSION_LOST,
            False,
            Retry.REJOIN,
            "The session has ended: the node was silent for its whole lease, or its connection was "
            "gone for longer than the reconnect grace.",
            "Join again; the client library does so automatically.",
            _STATE,
        ),
        ErrorInfo(
            _C.STALE_GENERATION,
            True,
            Retry.REJOIN,
            "The request names a generation that is not the live one.",
            "Join again and use the new generation.",
            _STATE,
        ),
        ErrorInfo(
            _C.FENCED,
            False,
            Retry.NO,
            "A newer process took over this node id; this one can no longer use it.",
            "Stop this process, or give the two processes different node ids.",
            _STATE,
        ),
        ErrorInfo(
            _C.RUN_CLOSED,
            True,
            Retry.NO,
            "The run was closed on purpose. It refuses joins until the server forgets it.",
            "Use another run id, or reopen this one with `rdzv close RUN --undo`.",
            _CLOSED,
        ),
        ErrorInfo(
            _C.JOIN_TIMEOUT,
            True,
            Retry.LATER,
            "Too few nodes joined within `join_timeout`.",
            "Start the missing nodes, raise join_timeout, or allow fewer nodes.",
            _TIMEOUT,
        ),
        ErrorInfo(
            _C.LIMIT_EXCEEDED,
            True,
            Retry.NO,
            "The request would exceed a limit on runs, members, keys, bytes or waiting requests.",
            "Ask for less; the limit and its value are in the message.",
            _STATE,
        ),
        ErrorInfo(
            _C.SHUTTING_DOWN,
            True,
            Retry.LATER,
            "The server is shutting down. Requests of open sessions wait for the next server.",
            "Reconnect after the time given; the client library does so automatically.",
            _CONNECTION,
        ),
        ErrorInfo(
            _C.INTERNAL,
            False,
            Retry.SAME,
            "The server has hit a bug.",
            "Report it with the server's log.",
            _STATE,
        ),
        ErrorInfo(
            _C.UNAUTHENTICATED,
            False,
            Retry.NO,
            "One side could not authenticate. A token or certificate is missing, wrong, "
            "expired or not valid for this run or node, or the server does not know the token.",
            "Give the client the server's token (--token-file, RDZV_TOKEN_FILE, "
            "--rdzv-conf=token_file=FILE), and a certificate for its node id if the "
            "server requires one.",
            _CONNECTION,
        ),
        ErrorInfo(
            _C.UNKNOWN_EPOCH,
            False,
            Retry.REJOIN,
            "The server restarted without its state, so all earlier sessions and "
            "generations ended.",
            "Join again; the client library does so automatically.",
            _STATE,
        ),
        ErrorInfo(
            _C.POLICY_MISMATCH,
            True,
            Retry.NO,
            "The join disagrees with the settings of the run's first node (min, max, node unit, "
            "worker store), or another launch uses the run id.",
            "Start all nodes of a run with the same --nnodes and --rdzv-conf.",
            _STATE,
        ),
        ErrorInfo(
            _C.DUPLICATE_RANK,
            True,
            Retry.NO,
            "A rank is claimed twice or is out of range. This applies to rank hints, to workers "
            "at a barrier, and to the ranks of a communicator.",
            "Give each process its own rank. For nodes, change or omit --rdzv-conf=rank=K.",
            _STATE,
        ),
        ErrorInfo(
            _C.RUN_FINISHED,
            True,
            Retry.NO,
            "The run finished successfully while this node was waiting as a standby.",
            "Nothing, if this node was a spare of that job. Otherwise use another run id.",
            _CLOSED,
        ),
        ErrorInfo(
            _C.RUN_FAILED,
            True,
            Retry.NO,
            "Nodes that cannot come back (failed or finished) leave fewer than the minimum.",
            "Check the node that failed, fix it, and restart the job.",
            _CLOSED,
        ),
        ErrorInfo(
            _C.WAIT_TIMEOUT,
            True,
            Retry.LATER,
            "A key did not appear in time.",
            "Look at the node that should have set it; the missing keys are named.",
            _TIMEOUT,
        ),
        ErrorInfo(
            _C.NOT_A_MEMBER,
            True,
            Retry.NO,
            "Only members of the run or generation may do this, and this session is not one.",
            "Join first.",
            _STATE,
        ),
        ErrorInfo(
            _C.SUPERSEDED,
            True,
            Retry.NO,
            "A newer connection or a newer request of the same process took this one's place.",
            "No action is needed; the newer one continues.",
            _CONNECTION,
        ),
        ErrorInfo(
            _C.FRAME_TOO_LARGE,
            True,
            Retry.NO,
            "A frame is longer than the limit; the connection is closed without reading it.",
            "Send smaller values; the limit is in the message.",
            _STATE,
        ),
        ErrorInfo(
            _C.NOT_A_NUMBER,
            True,
            Retry.NO,
            "`kv_add` found a value that is not a 64-bit decimal number.",
            "Use another key for the counter.",
            _STATE,
        ),
        ErrorInfo(
            _C.BARRIER_TIMEOUT,
            True,
            Retry.LATER,
            "A barrier round timed out. Every member gets this error, which names "
            "the missing ones.",
            "Look at the members that are named; the next call begins a new round.",
            _TIMEOUT,
        ),
        ErrorInfo(
            _C.BARRIER_BROKEN,
            True,
            Retry.LATER,
            "A barrier round can no longer complete, because a member was lost or has "
            "finished. Every member gets this error.",
            "Leave out the member that is named, or wait for the generation to end and join again.",
            _STATE,
        ),
        ErrorInfo(
            _C.BARRIER_MISMATCH,
            True,
            Retry.NO,
            "The members of a barrier round disagree on its members or its kind; the round "
            "fails for all of them.",
            "Call the barrier with the same arguments everywhere, or use another name.",
            _STATE,
        ),
        ErrorInfo(
            _C.BAD_ROUND,
            True,
            Retry.NO,
            "The request names a barrier round that is neither open nor recent.",
            "Omit the round number, so that the server chooses it.",
            _STATE,
        ),
        ErrorInfo(
            _C.ID_MISMATCH,
            True,
            Retry.NO,
            "The ranks of a communicator disagree on its size, its number of ids or its minter. "
            "NCCL itself would hang.",
            "Pass the same arguments on all ranks.",
            _STATE,
        ),
        ErrorInfo(
            _C.NCCL_VERSION_MISMATCH,
            True,
            Retry.NO,
            "The ranks of a communicator use different NCCL versions.",
            "Install the same NCCL on all nodes; both versions are in the message.",
            _STATE,
        ),
        ErrorInfo(
            _C.DUPLICATE_ID,
            True,
            Retry.NO,
            "A unique id was submitted twice, or the server already has one. An id works for one "
            "communicator only.",
            "Mint a new id for each communicator.",
            _STATE,
        ),
        ErrorInfo(
            _C.MINTER_LOST,
            True,
            Retry.LATER,
            "The rank chosen to mint a unique id was lost before it did so.",
            "Wait for the generation to end and join again; the new one has its own ids.",
            _STATE,
        ),
        ErrorInfo(
            _C.MINT_FAILED,
            True,
            Retry.LATER,
            "The rank chosen to mint a unique id failed to do so.",
            "Fix the library or interface that the message names, then ask again "
            "for a new attempt.",
            _STATE,
        ),
        ErrorInfo(
            _C.ID_FAILED,
            True,
            Retry.LATER,
            "The communicator was not created: one of its ranks failed or was lost after ids were "
            "handed out.",
            "Abort the communicator's init; ask again (a new attempt), or join again.",
            _STATE,
        ),
        ErrorInfo(
            _C.ID_TIMEOUT,
            True,
            Retry.LATER,
            "Some ranks of a communicator did not ask for its id or become ready in time. "
            "The message lists them.",
            "Look at the ranks that are named.",
            _TIMEOUT,
        ),
        ErrorInfo(
            _C.ALREADY_USED,
            True,
            Retry.NO,
            "The unique id of this attempt has already been used; a second use would hang.",
            "Ask for the next attempt.",
            _STATE,
        ),
        ErrorInfo(
            _C.UNROUTABLE_ROOT,
            True,
            Retry.NO,
            "The unique id's root cannot be reached by the other ranks: NCCL_COMM_ID is set on the "
            "minter, or NCCL chose a loopback interface.",
            "Unset NCCL_COMM_ID; set NCCL_SOCKET_IFNAME on the minter to the right interface.",
            _STATE,
        ),
        ErrorInfo(
            _C.SERVER_BUSY,
            True,
            Retry.LATER,
            "The server has as many connections as its limit of open files allows.",
            "Raise the limit of open files of rdzv-server (`ulimit -n`, LimitNOFILE); the client "
            "library retries automatically.",
            _CONNECTION,
        ),
        ErrorInfo(
            _C.NOT_PERMITTED,
            True,
            Retry.NO,
            "The token does not allow this operation.",
            "Use a token whose scope (read, join, admin) includes it.",
            _CONNECTION,
        ),
        ErrorInfo(
            _C.NOT_LEADER,
            True,
            Retry.LATER,
            "This server does not lead the run. Another server does, or there is no leader yet.",
            "The client library finds the leader automatically. If there is none for a long time, "
            "check etcd and the servers' logs.",
            _CONNECTION,
        ),
        ErrorInfo(
            _C.DRAIN_REFUSED,
            True,
            Retry.NO,
            "The run does not know that node, or would have too few nodes without it.",
            "Check the nodes with `rdzv status RUN`. `--force` drains the node anyway.",
            _STATE,
        ),
        ErrorInfo(
            _C.WARM_UP_FIRST,
            True,
            Retry.LATER,
            "The job is elastic, so a node starts its workers before it gets a rank.",
            "The torchrun backend does this automatically.",
            _STATE,
        ),
        ErrorInfo(
            _C.NODE_ID_BUSY,
            True,
            Retry.LATER,
            "The last process with this node id is stopping, and its workers may still be saving.",
            "The client waits for its exit. If that takes longer than connect_timeout, raise that.",
            _TIMEOUT,
        ),
        ErrorInfo(
            _C.CONNECTION_LOST,
            False,
            Retry.SAME,
            "Client side: the server could not be reached for `connect_timeout` or "
            "`reconnect_timeout`.",
            "Check that rdzv-server runs at the endpoint and can be reached from here.",
            _CONNECTION,
        ),
        ErrorInfo(
            _C.REQUEST_TIMEOUT,
            False,
            Retry.SAME,
            "Client side: no answer came in time.",
            "Check the server's load and log.",
            _TIMEOUT,
        ),
    )
}


def info(code: int) -> ErrorInfo:
    """Look up a code from the wire. An unknown code from a newer peer counts as `INTERNAL`."""
    try:
        return ERRORS[ErrorCode(code)]
    except ValueError, KeyError:
        return ERRORS[ErrorCode.INTERNAL]
