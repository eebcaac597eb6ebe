"""A connection's way from its first frame to the core: version, proof, shard, and room to store.

The core therefore sees only the hellos of authenticated clients whose runs it serves.
"""

import ssl
from typing import Protocol

from msgspec.structs import replace

from rdzv_proto import codec
from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING, PASS_TLS_THROUGH
from rdzv_proto.codec import Codec
from rdzv_proto.errors import ErrorCode
from rdzv_server import tls
from rdzv_server.core import events
from rdzv_server.core.coordinator import Coordinator
from rdzv_server.net import read_only
from rdzv_server.net.admission import Admission, Stage
from rdzv_server.net.auth import NO_PROOF, Challenge, Gate, Hello, holder
from rdzv_server.net.backlog import Backlogs
from rdzv_server.net.standby import Redirector

OPENING_FRAMES_MAX = 8
"""A client needs up to four frames to get in: hello and proof, and both again if its session is
lost. New connections share their time, so more frames would delay members that reconnect.
"""

UNPROVED_FRAMES_MAX = 2
"""If tokens are required, the second frame must be the proof. A flood would cost more otherwise."""

_NO_TOKENS = "this server runs without --token-file"


class Entrance(Protocol):
    """The part of the server that a greeting uses."""

    backlogs: Backlogs
    admission: Admission
    gate: Gate | None
    redirector: Redirector | None
    core: Coordinator
    """Connections only query the core. All input goes through the server."""

    def handle(self, event: events.Event) -> None: ...


class Caller(Protocol):
    """The part of a `Connection` that its greeting uses."""

    conn: int
    peer_host: str
    codec: Codec
    resumes: msg.Resume | None

    @property
    def ssl_object(self) -> ssl.SSLObject | None: ...
    def send(self, data: bytes) -> None: ...
    def finish(self) -> None: ...
    def warn(self, event: str, text: str) -> None: ...
    def reject(self, event: str, code: ErrorCode, text: str) -> None: ...
    def deny(self, request_id: int, error: msg.Error) -> None: ...
    def hand_to(self, redirector: Redirector, hello: Hello) -> None: ...
    def pass_on(self, request_id: int, message: msg.AnyRequest) -> None: ...
    def pass_on_in_time_of(self, run: str, request_id: int, hello: Hello) -> None: ...


def no_version(theirs: str, core: Coordinator) -> str:
    ours = f"{codec.SUPPORTED} ({core.tables.identity.version})"
    return f"the client speaks protocol {theirs}, this server {ours}"


class Greeting:
    """Takes a connection's requests until the core has accepted a hello.

    It does not keep its caller, since a cycle would leave connections to the garbage collector.
    """

    def __init__(self, server: Entrance) -> None:
        self._server = server
        self.frames = 0
        self._frames_max = OPENING_FRAMES_MAX if server.gate is None else UNPROVED_FRAMES_MAX
        self._challenge: Challenge | None = None
        self._proof: bytes | None = None
        """The server's proof, which goes into the answer to the hello."""

    def count(self, body: bytes) -> str:
        """Count a stranger's frame, and return why it is not worth decoding, if it is not."""
        self.frames += 1
        if self.frames > self._frames_max:
            return "too many frames arrived without an accepted hello"
        try:
            codec.check_opening(body, challenged=self._challenge is not None)
        except codec.MalformedError as error:
            return str(error)
        return ""

    def wasted(self, body: bytes) -> None:
        """Note a frame that could not be decoded. A stranger may send only one large one."""
        if len(body) > codec.CHEAP_BYTES_MAX:
            self.frames = OPENING_FRAMES_MAX

    def take(self, caller: Caller, request_id: int, message: msg.AnyRequest, body: bytes) -> None:
        gate, asked = self._server.gate, self._challenge
        if isinstance(message, Hello):
            self._hello(caller, request_id, message, body)
        elif isinstance(message, msg.Authenticate) and gate is not None and asked is not None:
            self._challenge = None
            self._check_proof(caller, request_id, message, gate, asked)
        else:  # The core refuses it.
            caller.pass_on(request_id, message)

    def with_proof[Answer: msg.Welcome | msg.Error | msg.Goodbye](self, answer: Answer) -> Answer:
        """Add the server's proof to the answer to a hello, if the client has given its own."""
        proof, self._proof = self._proof, None
        return answer if proof is None else replace(answer, proof=proof)

    def closed(self, caller: Caller) -> None:
        hello = None if self._challenge is None else self._challenge.hello
        if isinstance(hello, msg.HelloNode) and hello.ticket is None:
            caller.warn("auth_failed", "a node left when it was asked for a token")
            self._auth_failed(caller, hello, "no token")

    def _hello(self, caller: Caller, request_id: int, hello: Hello, body: bytes) -> None:
        server = self._server
        if hello.ticket and server.gate is None:
            caller.warn("auth_failed", f"a client has a token, but {_NO_TOKENS}")
        if self._challenge is not None:
            text = "a second hello arrived in place of the proof"
            caller.reject("malformed_request", ErrorCode.MALFORMED, text)
        elif not self._agree(caller, hello, body):
            return
        elif (gate := server.gate) is not None:
            self._challenge = gate.challenge(hello, body)
            server.admission.advanced(caller, gate.stage(hello), holder(hello.ticket))
            self._answer(caller, request_id, self._challenge.message())
        elif hello.ticket and server.core.tables.settings.leader:
            # A client with a token will hang up. A leader that heard it would never step down.
            self._auth_failed(caller, hello, _NO_TOKENS)
            self._answer(caller, request_id, NO_PROOF)
            caller.finish()
        else:
            server.admission.advanced(caller, Stage.CREDIBLE)
            if (names := tls.peer_names(caller.ssl_object)) is not None:
                server.handle(events.Authenticated(caller.conn, EVERYTHING, names))
            self._enter(caller, request_id, hello)

    def _agree(self, caller: Caller, hello: Hello, body: bytes) -> bool:
        """Agree on a protocol version. Returns False if there is none in common."""
        oldest, newest = codec.announced(hello, body)
        found = codec.SUPPORTED.agree(oldest, newest)
        if found is None:
            client = f" ({hello.client})" if hello.client else ""
            text = no_version(codec.versions(oldest, newest) + client, self._server.core)
            caller.reject("version_refused", ErrorCode.UNSUPPORTED, text)
            return False
        caller.codec = found
        self._server.handle(events.VersionAgreed(caller.conn, found.version))
        return True

    def _check_proof(
        self, caller: Caller, request_id: int, proof: msg.Authenticate, gate: Gate, asked: Challenge
    ) -> None:
        server = self._server
        passed = gate.check(asked, proof, tls.own_digest(caller.ssl_object))
        if passed is None:
            error = gate.wrong_proof(asked, proof)
            proxy = error.action == PASS_TLS_THROUGH
            self._auth_failed(
                caller, asked.hello, "a proxy ends its TLS" if proxy else "wrong token"
            )
            caller.deny(request_id, error)
            return
        self._proof, self._frames_max = passed.proof, OPENING_FRAMES_MAX
        # Its hello may still be refused, so a proof protects no more places than a ticket.
        server.admission.advanced(caller, Stage.CREDIBLE, holder(proof))
        names = tls.peer_names(caller.ssl_object)
        server.handle(events.Authenticated(caller.conn, passed.grant, names, proof.key.hex()))
        self._enter(caller, request_id, passed.hello)

    def _enter(self, caller: Caller, request_id: int, hello: Hello) -> None:
        """Pass on the hello of an authenticated client."""
        redirector = self._server.redirector
        tls.mark_authenticated(caller.ssl_object)
        if redirector is not None and not redirector.serves(hello):
            caller.hand_to(redirector, hello)
        elif isinstance(hello, msg.HelloAdmin):
            caller.pass_on(request_id, hello)
        else:
            caller.resumes = hello.resume
            if hello.resume is None and (refusal := self._cannot_store(caller, hello.run)):
                self._answer(caller, request_id, self.with_proof(refusal))
            elif self._may_enter(caller, hello.run):
                caller.pass_on_in_time_of(hello.run, request_id, hello)
            else:  # The core refuses it, and the run does not pay for that.
                caller.pass_on(request_id, hello)

    def _cannot_store(self, caller: Caller, run: str) -> msg.Error | None:
        """Return the refusal for a new session of this run, if its record would have to wait."""
        tables = self._server.core.tables
        if tables.read_only:
            return read_only.refusal(tables.read_only)
        if not self._server.backlogs.takes_sessions(run) and self._may_enter(caller, run):
            return read_only.writes_too_fast(run)
        return None

    def _may_enter(self, caller: Caller, run: str) -> bool:
        state = self._server.core.tables.connections.get(caller.conn)
        return state is not None and state.grant.covers(run)

    def _answer(self, caller: Caller, request_id: int, message: msg.Welcome | msg.Error) -> None:
        caller.send(caller.codec.encode(request_id, message))

    def _auth_failed(self, caller: Caller, hello: Hello, reason: str) -> None:
        node = hello if isinstance(hello, msg.HelloNode) else None
        self._server.handle(events.AuthFailed(node, caller.peer_host, reason))
