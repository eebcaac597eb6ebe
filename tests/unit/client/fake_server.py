"""A small server on a loopback socket, in threads of this process, with the real codec.

By default it answers like a healthy server. A test overrides the replies that it cares about:

    with FakeServer() as server:
        server.on(KvGet, lambda request: KvValue(value=b"v"))
        server.on(Join, None)  # is not answered
"""

import contextlib
import os
import select
import socket
import ssl
import struct
import threading
from collections.abc import Callable
from typing import Any, Self, cast

from msgspec.structs import replace

from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import Grant, Scope, Token, Transcript
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import PREAMBLE, FrameBuffer
from tests.kit.wait import until

Answer = Callable[[Any], msg.AnyReply | None]

FENCE = msg.Fence(7, 1)
PATIENCE_S = 10.0
"""A generous deadline for anything that a test waits for."""


class Peer:
    """One connection."""

    def __init__(self, server: FakeServer, sock: socket.socket) -> None:
        self.server, self.sock = server, sock
        self.gone = threading.Event()
        """The other side ended the connection."""
        self.local_port = sock.getpeername()[1]
        self._thread = threading.Thread(target=self._serve, name="fake-peer", daemon=True)
        self.asked: tuple[bytes, msg.AnyRequest, bytes] | None = None
        """The bytes and content of a challenged hello, and the challenge."""

    def start(self) -> None:
        self._thread.start()

    @property
    def is_open(self) -> bool:
        """True unless the kernel knows of a close. The thread sets `gone` only afterward."""
        poller = select.poll()
        poller.register(self.sock, select.POLLRDHUP)
        return not poller.poll(0)

    def send(self, request_id: int, message: msg.AnyReply | msg.AnyPush) -> None:
        with contextlib.suppress(OSError):
            self.sock.sendall(codec.encode(request_id, message))

    def cut(self) -> None:
        """End the connection from the server's side."""
        with contextlib.suppress(OSError):
            self._shut(socket.SHUT_RDWR)

    def reset(self) -> None:
        """End it with a reset, as the kernel does for a process that left bytes unread."""
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._shut(socket.SHUT_RD)  # This wakes the thread and sends nothing.
        self._thread.join(PATIENCE_S)
        self.sock.close()

    def close(self) -> None:
        self.cut()
        self._thread.join(PATIENCE_S)
        self.sock.close()

    def _shut(self, how: int) -> None:
        """Bypass `SSLSocket.shutdown`, after which the thread would read ciphertext as frames."""
        socket.socket.shutdown(self.sock, how)

    def _serve(self) -> None:
        greeting, frames = b"", FrameBuffer(limits.FRAME_BYTES_MAX)
        with contextlib.suppress(OSError):
            if self.server.tls is not None:
                self.sock = self.server.tls.wrap_socket(self.sock, server_side=True)
            while data := self.sock.recv(65536):
                if len(greeting) < len(PREAMBLE):
                    greeting += data
                    if len(greeting) < len(PREAMBLE):
                        continue
                    assert greeting[: len(PREAMBLE)] == PREAMBLE, greeting
                    data = greeting[len(PREAMBLE) :]
                frames.feed(data)
                while (body := frames.pop()) is not None:
                    self._take(body)
        self.gone.set()

    def _take(self, body: bytes) -> None:
        try:
            request = codec.decode_request(body)
        except codec.MalformedError as error:
            self.send(error.request_id, msg.Error(code=ErrorCode.MALFORMED, message=str(error)))
        else:
            self.server.take(self, *request, body)


class FakeServer:
    """Listens on a free loopback port until the `with` block ends.

    `got` lists all requests with their ids. With a master `token`, hellos are challenged. With
    `tls`, `certificate` is the digest of the server's certificate.
    """

    def __init__(
        self,
        *,
        lease_ms: int = 15_000,
        token: Token | None = None,
        tls: ssl.SSLContext | None = None,
        certificate: bytes = b"",
    ) -> None:
        self.lease_ms = lease_ms
        self.token, self.tls, self.certificate = token, tls, certificate
        self.prove: Callable[[Transcript, bytes], bytes | None] = Transcript.server_proof
        self.got: list[tuple[int, msg.AnyRequest]] = []
        self.peers: list[Peer] = []
        self.values: dict[str, bytes] = {}
        self.revisions: dict[str, int] = {}
        self.revision = 0
        self.status = msg.ServerStatus(
            server="fake 1", protocol=1, instance="fake", epoch=7, state="memory"
        )
        self.runs: dict[str, msg.RunStatus] = {}
        self.members: list[msg.MemberStatus] = []
        self.page_rows = 100
        self.inside = msg.GenerationStatus()
        self._answers: dict[type[Any], Answer | None] = {
            msg.HelloNode: self.welcome,
            msg.HelloWorker: self.welcome,
            msg.HelloAdmin: self.welcome,
            msg.Heartbeat: lambda m: msg.Alive(),
            msg.Join: lambda m: joined(),
            msg.Finished: lambda m: msg.Done(),
            msg.Leave: lambda m: msg.Done(),
            msg.Saving: lambda m: msg.Done(),
            msg.MasterProbe: lambda m: msg.Done(),
            msg.WorkersUp: lambda m: msg.Done(),
            msg.ShowHistory: lambda m: msg.HistoryPage(),
            msg.WorkersStarted: lambda m: msg.Done(),
            msg.CloseRun: lambda m: msg.Done(),
            msg.KvSet: lambda m: self._set([m.key], [m.value]),
            msg.KvMultiSet: lambda m: self._set(m.keys, m.values),
            msg.KvGet: lambda m: msg.KvValue(
                value=self.values[m.key], revision=self.revisions.get(m.key, 0)
            ),
            msg.KvMultiGet: lambda m: msg.KvValues(values=[self.values[key] for key in m.keys]),
            msg.KvWait: lambda m: msg.Done(),
            msg.KvAdd: self._add,
            msg.KvAppend: self._append,
            msg.KvCas: self._cas,
            msg.KvCheck: lambda m: msg.KvMissing(keys=[k for k in m.keys if k not in self.values]),
            msg.KvCount: lambda m: msg.KvNumber(value=len(self._named(m.prefix, ""))),
            msg.KvDelete: lambda m: msg.KvNumber(
                value=sum(self.values.pop(key, None) is not None for key in m.keys)
            ),
            msg.KvList: self._list_keys,
            msg.Barrier: lambda m: msg.Released(round=1),
            msg.Status: lambda m: self.status,
            msg.ListRuns: self._list_runs,
            msg.Members: self._list_members,
            msg.ShowGeneration: lambda m: self.inside,
        }
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=50)
        self.port: int = self._listener.getsockname()[1]
        self._thread = threading.Thread(target=self._accept, name="fake-accept", daemon=True)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.stop_listening()
        for peer in self.peers:
            peer.close()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    # --- setup --------------------------------------------------------------------------------

    def on[R: msg.AnyRequest](
        self, kind: type[R], answer: Callable[[R], msg.AnyReply | None] | None
    ) -> None:
        """Set the handler for a kind of request. None leaves them unanswered."""
        self._answers[kind] = cast("Answer | None", answer)

    def push(self, message: msg.AnyPush) -> None:
        """Push a message to the newest connection."""
        self.peers[-1].send(0, message)

    def stop_listening(self) -> None:
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join(PATIENCE_S)
        self._listener.close()

    # --- inspection ---------------------------------------------------------------------------

    def all[R: msg.AnyRequest](self, kind: type[R]) -> list[R]:
        return [m for _, m in list(self.got) if isinstance(m, kind)]

    def ids(self, kind: type[msg.AnyRequest]) -> list[int]:
        return [i for i, m in list(self.got) if isinstance(m, kind)]

    def wait_for[R: msg.AnyRequest](self, kind: type[R], count: int = 1) -> R:
        """The newest request of a kind, once `count` have arrived."""
        what = f"{count} x {kind.op} at the server"
        return until(lambda: self.all(kind)[count - 1 :], PATIENCE_S, what)[-1]

    # --- internals ----------------------------------------------------------------------------

    def take(self, peer: Peer, request_id: int, message: msg.AnyRequest, body: bytes) -> None:
        self.got.append((request_id, message))
        if isinstance(message, msg.Authenticate):
            peer.send(request_id, self._authenticated(peer, message))
            return
        if self.token is not None and isinstance(
            message, msg.HelloNode | msg.HelloWorker | msg.HelloAdmin
        ):
            peer.asked = (body, message, os.urandom(32))
            challenge = peer.asked[2]
            peer.send(
                request_id, msg.Welcome(server="rdzv", instance="", epoch=0, challenge=challenge)
            )
            return
        answer = self._answers[type(message)]
        reply = None if answer is None else answer(message)
        if reply is not None:
            peer.send(request_id, reply)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                sock, _ = self._listener.accept()
                self.peers.append(Peer(self, sock))
                self.peers[-1].start()

    def _authenticated(self, peer: Peer, answer: msg.Authenticate) -> msg.AnyReply:
        assert peer.asked is not None, "there was no challenge"
        assert self.token is not None
        body, hello, challenge = peer.asked
        grant = Grant(Scope(answer.scope), answer.run)
        transcript = Transcript(body, challenge, answer.nonce, grant, self.certificate)
        secret = self.token.derive(grant).secret
        good = answer.key.hex() == self.token.key
        if not good or answer.proof != transcript.client_proof(secret):
            return msg.Error(code=ErrorCode.UNAUTHENTICATED, message="the proof is wrong")
        welcome = self._answers[type(hello)]
        assert welcome is not None
        reply = welcome(hello)
        assert isinstance(reply, msg.Welcome)
        return replace(reply, proof=self.prove(transcript, secret))

    def welcome(self, hello: msg.HelloNode | msg.HelloWorker | msg.HelloAdmin) -> msg.Welcome:
        if isinstance(hello, msg.HelloAdmin):
            return msg.Welcome(server="fake 1", instance="fake", epoch=7)
        return msg.Welcome(
            server="fake 1",
            instance="fake",
            epoch=7,
            session=1,
            token=b"t" * 16,
            lease_ms=self.lease_ms,
            resumed=hello.resume is not None,
            observed_host="127.0.0.1",
        )

    def _set(self, keys: list[str], values: list[bytes]) -> msg.Done:
        self.revision += 1
        for key, value in zip(keys, values, strict=True):
            self.values[key], self.revisions[key] = value, self.revision
        return msg.Done(revision=self.revision)

    def _add(self, ask: msg.KvAdd) -> msg.KvNumber:
        total = int(self.values.get(ask.key, b"0")) + ask.delta
        self._set([ask.key], [b"%d" % total])
        return msg.KvNumber(value=total)

    def _append(self, ask: msg.KvAppend) -> msg.KvNumber:
        value = self.values.get(ask.key, b"") + ask.value
        self._set([ask.key], [value])
        return msg.KvNumber(value=len(value))

    def _cas(self, ask: msg.KvCas) -> msg.KvSwapped:
        value = self.values.get(ask.key)
        revision = 0 if value is None else self.revisions[ask.key]
        if ask.expected != value if ask.revision is None else ask.revision != revision:
            return msg.KvSwapped(value=value, revision=revision)
        self._set([ask.key], [ask.value])
        return msg.KvSwapped(swapped=True, value=ask.value, revision=self.revision)

    def _named(self, prefix: str, after: str) -> list[str]:
        return [key for key in sorted(self.values) if key.startswith(prefix) and key > after]

    def _list_keys(self, ask: msg.KvList) -> msg.KvPage:
        names = self._named(ask.prefix, ask.after)
        entries = [
            msg.KvEntry(
                key=key,
                revision=self.revisions[key],
                value_bytes=len(self.values[key]),
                value=self.values[key] if ask.values else None,
            )
            for key in names[: self.page_rows]
        ]
        return msg.KvPage(entries=entries, more=len(names) > len(entries), revision=self.revision)

    def _list_runs(self, ask: msg.ListRuns) -> msg.Runs:
        names = [n for n in sorted(self.runs) if n > ask.after and ask.only in ("", n)]
        page = names[: self.page_rows]
        return msg.Runs(runs=[self.runs[n] for n in page], more=len(names) > len(page))

    def _list_members(self, ask: msg.Members) -> msg.MemberPage:
        page = self.members[ask.offset : ask.offset + self.page_rows]
        return msg.MemberPage(members=page, total=len(self.members))


def joined(fence: msg.Fence = FENCE, rank: int = 0, world_size: int = 2) -> msg.Joined:
    return msg.Joined(
        fence=fence,
        group_rank=rank,
        world_size=world_size,
        digest=b"digest",
        reason="2 of 2 joined",
        worker_token=b"w" * 32,
    )
