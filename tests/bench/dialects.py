"""Builds the same loads for three servers: barriers, joins, keys and idle clients.

For TCPStore we use the barrier that torch builds on it: every client adds 1 to a counter, the last
one sets a key, and all wait for that key. The same pattern on fresh connections stands in for a
join, because a join replaces ranks that are taken from a counter.
"""

import itertools
from abc import ABC, abstractmethod
from collections.abc import Sequence

from rdzv_proto import codec
from rdzv_proto import messages as msg
from rdzv_proto.framing import LENGTH_BYTES, PREAMBLE
from tests.bench.load import Client, Load
from tests.bench.servers import Server

VALUE = b"x" * 32
"""This is the size of a typical value, such as an address or a pickled handle."""

ID = 1 << 31
"""A request id that takes four bytes; the generator writes the real one over it."""

ID_AT = LENGTH_BYTES + 3
"""The id follows the array header, the version and the marker of a four-byte integer."""

ACKNOWLEDGE_EVERY = 512
"""This is half the number of replies that the server keeps."""

KV_OPS = ("add", "set", "get")


class Dialect(ABC):
    """Builds loads in the protocol of one kind of server."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self._serial = itertools.count(1)

    @abstractmethod
    def barrier(self, n: int) -> Load:
        """All clients meet."""

    @abstractmethod
    def join(self, n: int) -> Load:
        """All clients get their ranks, once."""

    @abstractmethod
    def kv(self, op: str, n: int) -> Load:
        """Each client works on a key of its own."""

    @abstractmethod
    def idle(self, n: int, *, members: bool) -> Load:
        """Clients send only heartbeats. With `members`, they first join a world if they can."""


class Rdzv(Dialect):
    """Our protocol. Each load uses a new run, so its generation is always number 1."""

    def barrier(self, n: int) -> Load:
        request = msg.Barrier(fence=self._fence(), name="step", timeout_ms=60_000)
        return self._load(self._members(n), [request] * n, "released")

    def join(self, n: int) -> Load:
        return self._load(self._hellos(n), [_join(n)] * n, "joined")

    def kv(self, op: str, n: int) -> Load:
        setup = self._members(n)
        keys = [f"cnt{i:08d}" for i in range(n)]
        fence = self._fence()
        requests: list[msg.Message]
        match op:
            case "add":
                requests = [msg.KvAdd(fence=fence, key=key, delta=1) for key in keys]
                return self._load(setup, requests, "kv_number")
            case "set":
                requests = [msg.KvSet(fence=fence, key=key, value=VALUE) for key in keys]
                return self._load(setup, requests, "done")
            case _:
                puts = [msg.KvSet(fence=fence, key=key, value=VALUE) for key in keys]
                requests = [msg.KvGet(fence=fence, key=key) for key in keys]
                return self._load(setup, requests, "kv_value", puts)

    def idle(self, n: int, *, members: bool) -> Load:
        setup = self._members(n) if members else self._hellos(n)
        return self._load(setup, [msg.Heartbeat()] * n, "alive")

    def _hellos(self, n: int) -> list[list[bytes]]:
        run = f"bench{next(self._serial)}"
        hellos = (
            msg.HelloNode(run=run, node_id=name, name=name, incarnation=i.to_bytes(16, "big"))
            for i, name in enumerate(f"node{i:05d}" for i in range(n))
        )
        return [[codec.encode(1, hello)] for hello in hellos]

    def _members(self, n: int) -> list[list[bytes]]:
        setup = self._hellos(n)
        join = codec.encode(2, _join(n))
        for frames in setup:
            frames.append(join)
        return setup

    def _fence(self) -> msg.Fence:
        return msg.Fence(self.server.epoch, 1)

    def _load(
        self,
        setup: list[list[bytes]],
        requests: Sequence[msg.Message],
        answer: str,
        before: Sequence[msg.Message] = (),
    ) -> Load:
        acknowledge = codec.encode(ID, msg.Heartbeat(acknowledged=ID))
        at = acknowledge.rindex(ID.to_bytes(4, "big"))
        steps = [[(PREAMBLE + b"".join(frames), len(frames))] for frames in setup]
        for one, message in zip(steps, before, strict=False):
            one.append((codec.encode(3, message), 1))
        return Load(
            [
                Client(codec.encode(ID, request), tuple(one))
                for request, one in zip(requests, steps, strict=True)
            ],
            skip=codec.frame(0, b"")[LENGTH_BYTES:],
            expect=answer.encode(),
            id_at=ID_AT,
            acknowledge=(ACKNOWLEDGE_EVERY, at, acknowledge),
        )


def _join(n: int) -> msg.Join:
    return msg.Join(policy=msg.Policy(min_nodes=n, max_nodes=n))


class Store(Dialect):
    """torch's TCPStore: an operation byte, strings and values with u64 lengths, little endian."""

    _OPEN = b"\0" + (0x3C85F7CE).to_bytes(4, "little")
    _SET, _GET, _ADD, _WAIT = b"\1", b"\3", b"\4", b"\6"
    _PING = b"\x0d" + bytes(4)
    _PING_BYTES = 4

    def barrier(self, n: int) -> Load:
        serial = next(self._serial)
        counter, last = _long(b"/count%06d...." % serial), _long(b"/last%06d...." % serial)
        add = self._ADD + counter + (1).to_bytes(8, "little")
        set_last = self._SET + last + _long(b"<val/>")
        wait = self._WAIT + (1).to_bytes(8, "little") + last
        win = n.to_bytes(8, "little")
        return Load(
            [Client(add, ((self._OPEN + self._PING, self._PING_BYTES),))] * n,
            fixed_bytes=8,
            round_at=add.index(b"...."),
            then=(win, set_last, wait, wait.index(b"...."), set_last.index(b"....")),
        )

    def join(self, n: int) -> Load:
        return self.barrier(n)

    def kv(self, op: str, n: int) -> Load:
        """A set has no reply, so a ping follows it. A get omits the wait that torch sends first."""
        clients, fixed = [], {"add": 8, "set": self._PING_BYTES, "get": 8 + len(VALUE)}[op]
        for i in range(n):
            key = _long(b"/cnt%08d" % i)
            put = self._SET + _long(b"/key%08d" % i) + _long(VALUE)
            request = {
                "add": self._ADD + key + (1).to_bytes(8, "little"),
                "set": put + self._PING,
                "get": self._GET + _long(b"/key%08d" % i),
            }[op]
            setup = self._OPEN + (put if op == "get" else b"") + self._PING
            clients.append(Client(request, ((setup, self._PING_BYTES),)))
        return Load(clients, fixed_bytes=fixed)

    def idle(self, n: int, *, members: bool) -> Load:
        client = Client(self._PING, ((self._OPEN + self._PING, self._PING_BYTES),))
        return Load([client] * n, fixed_bytes=self._PING_BYTES)


def _long(data: bytes) -> bytes:
    return len(data).to_bytes(8, "little") + data


class Reference(Dialect):
    """The C reference. It echoes frames, but holds barriers and joins until all have arrived."""

    _NOTHING = b"\0\0\0\1\xc0"

    def barrier(self, n: int) -> Load:
        return self._collective(n, b"\x94", b"\xa7barrier\xa4step")

    def join(self, n: int) -> Load:
        return self._collective(n, b"\x95", b"\xa4join\xa6bench0\xa9node00000")

    def kv(self, op: str, n: int) -> Load:
        load = Rdzv(self.server).kv(op, n)
        clients = [Client(client.request, ((self._NOTHING, 1),)) for client in load.clients]
        return Load(clients, id_at=ID_AT)

    def idle(self, n: int, *, members: bool) -> Load:
        return Load([Client(self._NOTHING, ((self._NOTHING, 1),))] * n)

    def _collective(self, n: int, head: bytes, what: bytes) -> Load:
        body = head + b"\xce" + ID.to_bytes(4, "big") + what + b"\xce" + n.to_bytes(4, "big")
        frame = len(body).to_bytes(LENGTH_BYTES, "big") + body
        return Load([Client(frame, ((self._NOTHING, 1),))] * n, id_at=LENGTH_BYTES + 2)
