"""The messages between a torchrun agent and its elastic workers, and their local socket.

`world` numbers the worlds of one group of workers, so that a late message cannot affect the next.

After an upgrade in place, a restarted worker is newer than its agent. So each side skips the kinds
and the fields that it does not know, and a new message must not be needed to train.
"""

import contextlib
import enum
import os
import socket
import struct

import msgspec

from rdzv_proto import bounds

VARIABLE = "RDZV_AGENT_SOCKET"
"""The agent's name in Linux's abstract socket namespace, which no cleaner of /tmp can remove."""

SHOW_STACKS = 61
"""A real-time signal that makes a worker print its stacks. Unlike an order, it needs no GIL."""

PACKET_BYTES_MAX = 65_536
"""A message has a few numbers and one sentence."""


Tally = dict[int, int]
"""The number of collectives that a worker has begun in each of its process groups."""


class _Kind(enum.Enum):
    @classmethod
    def _missing_(cls, value: object) -> _Kind:
        return cls["UNKNOWN"]


class Do(_Kind):
    """What the agent wants from a worker."""

    NUMBER = "number"
    """Take `local_rank`. With `--virtual-local-rank`, each worker would believe that it is 0."""
    ENTER = "enter"
    """Abort the old world, and enter the one in `environment`."""
    HOLD = "hold"
    """Report the number of steps, and begin no further one yet."""
    STOP_AFTER = "stop_after"
    """Leave the world after `steps` steps."""
    SHUT = "shut"
    """Let no further step change the weights."""
    REPORT_STEP = "report_step"
    """Report the next step. Without a server, only that shows that the world is still there."""
    REPORT_SAVE = "report_save"
    """Say so if the ranks are writing a distributed checkpoint."""
    COMPARE = "compare"
    """The node in `text` has left the loop. Break the world on getting beyond its `tally`."""
    STAND_BY = "stand_by"
    """The job goes on without this node."""
    FINISH = "finish"
    """All workers have completed the loop."""
    CLEAN_UP = "clean_up"
    """The script may save after its EXIT."""
    STOP = "stop"
    """torchrun passes a signal on now, and will kill the workers that outlast its timeout."""
    RELEASE = "release"
    """No further world will come, so exit on SIGTERM."""
    REFUSE = "refuse"
    """Another process has attached in this worker's place."""
    UNKNOWN = "unknown"


class Did(_Kind):
    """What a worker tells the agent."""

    ATTACH = "attach"
    ENTER = "enter"
    """It is free of the old world."""
    CONNECT = "connect"
    """It has the new process group. The state may take much longer."""
    RESTORE = "restore"
    """It has the training state. If that is a shard with a replica, the text names it."""
    PROGRESS = "progress"
    """It has begun a step, or its world has returned to the checkpoint."""
    OWN_STEP = "own_step"
    """A script without state has begun a step. It repeats all work since its checkpoint."""
    STEP = "step"
    """It has begun a step since REPORT_STEP."""
    SAVE = "save"
    """REPORT_SAVE has found it in a distributed save."""
    HOLD = "hold"
    SHUT = "shut"
    PAUSE = "pause"
    """It waits for the next world."""
    BREAK = "break"
    """A collective failed."""
    COMPLETE = "complete"
    """It has reached the end of the loop's body."""
    TALLY = "tally"
    """It may have left the block too early. The others compare its `tally` with their own."""
    EXIT = "exit"
    """It has left the loop on purpose, and does not wait for the others. It has a text only if a
    signal was the cause. The agent answers with CLEAN_UP or STAND_BY.
    """
    LEAVE = "leave"
    """It wants its node to leave the job."""
    SIGTERM = "sigterm"
    SET_HANDLER = "set_handler"
    """The script has its own handler for SIGTERM."""
    GIVE_UP = "give_up"
    """It needs a restart, through no fault of the script."""
    FAIL = "fail"
    DETACH = "detach"
    """It continues as an ordinary worker."""
    UNKNOWN = "unknown"


class Order(msgspec.Struct, frozen=True, omit_defaults=True):
    """A message from the agent."""

    what: Do
    world: int
    text: str = ""
    steps: int = 0
    environment: dict[str, str] = {}
    outdated: bool = False
    """The job has gone on without this worker."""
    retries: int = 0
    """The number of worlds in a row that a failed collective has ended, with no node to blame."""
    leaves: bool = False
    """The worker ends after its last step, and does not go on in another world."""
    shutdown_s: float = 0.0
    """With RELEASE. torchrun kills its workers this long after it has signalled them."""
    in_touch: bool = False
    """With RELEASE. The job cannot have gone on without the agent hearing of it."""
    has_lost_worker: bool = False
    """With RELEASE. A worker of this node has exited, so nothing that needs all ranks can end."""
    local_rank: int = 0
    tally: Tally = {}


class Attachment(msgspec.Struct, frozen=True):
    """A worker's place on its node."""

    first_rank: int
    """Its rank at the start. With `--virtual-local-rank`, LOCAL_RANK is 0 for all workers."""
    local_size: int
    role: str
    interfaces: dict[str, str] = {}
    """The `*_SOCKET_IFNAME` variables of its backends, empty if unset. A script may set them."""


class Update(msgspec.Struct, frozen=True, omit_defaults=True):
    """A message from a worker."""

    what: Did
    world: int
    text: str = ""
    steps: int | None = None
    """With HOLD and BREAK. It is None if the worker has no optimizer, and so cannot stop at one.

    PROGRESS and OWN_STEP are repeated with it once a world has reached `PROGRESS_STEPS`.
    """
    attachment: Attachment | None = None
    tally: Tally = {}


def new_socket() -> socket.socket:
    """Packets keep their boundaries, so threads and signal handlers can send without a lock."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    sock.settimeout(None)  # With a script's default timeout, a full backlog would refuse it.
    return sock


def own_peer(sock: socket.socket) -> int | None:
    """Return the pid at the other end, or None if it is another user's.

    Every user of the host can connect to an abstract socket, or take its name once it is free.
    """
    credentials = struct.Struct("iII")
    peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size)
    pid, uid, _ = credentials.unpack(peer)
    return int(pid) if uid == os.geteuid() else None


_DECODERS = {kind: bounds.decoder(kind) for kind in (Order, Update)}


class Channel[T: (Order, Update)]:
    """One end of the socket. It receives messages of type `T`."""

    def __init__(self, sock: socket.socket, kind: type[T]) -> None:
        self.sock = sock
        self._decoder: msgspec.msgpack.Decoder[T] = _DECODERS[kind]

    def send(self, message: Order | Update) -> None:
        """Never block or raise. A dead or frozen peer shows in its answers."""
        with contextlib.suppress(OSError):
            flags = socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL
            self.sock.send(msgspec.msgpack.encode(message), flags)

    def receive(self) -> T | None:
        """Return the next message, or None if the peer is gone or makes no sense."""
        try:
            return self._decoder.decode(self._packet())
        except OSError, ValueError, msgspec.DecodeError:
            return None

    def _packet(self) -> bytes:
        """If the peer has left a message unread, Linux reports a reset before its last packets."""
        try:
            return self.sock.recv(PACKET_BYTES_MAX)
        except ConnectionResetError:
            return self.sock.recv(PACKET_BYTES_MAX)
