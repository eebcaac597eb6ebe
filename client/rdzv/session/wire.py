"""Converts between bytes and messages in the negotiated protocol version."""

import contextlib

from msgspec.structs import replace

from rdzv.errors import RequestTooLarge
from rdzv_proto import bounds, codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.codec import MalformedError, SupportedVersions
from rdzv_proto.errors import ErrorCode, info
from rdzv_proto.framing import LENGTH_BYTES, FrameBuffer, preamble

Hello = msg.HelloNode | msg.HelloWorker | msg.HelloAdmin

TLS_ALERT = b"\x15\x03"
"""A TLS server rejects a plain client with these bytes. No frame starts like this."""

ENVELOPE_BYTES = 12
"""The array header, the version, the longest request id and the header of the operation's name."""

FIRST_BYTES = 512
"""This much of each connection is kept to identify other services. It covers an HTTP header."""

UNPROVEN_BYTES_MAX = limits.FRAME_BYTES_MAX_CONTROL
"""All frames up to the welcome share this. Decoding holds the GIL, so an impostor could otherwise
stop the whole process for seconds with each large frame.
"""


class Wire:
    """The framing and protocol version of a client's current connection."""

    def __init__(self, supported: SupportedVersions | None = None) -> None:
        self._supported = supported or codec.SUPPORTED
        self._codec = self._supported.oldest
        self._settled = False
        """The server has chosen a version."""
        self._frames = FrameBuffer(UNPROVEN_BYTES_MAX)
        self._proven = False
        self._first = b""

    @property
    def version(self) -> int:
        """The version of the current or most recent connection."""
        return self._codec.version

    def opened(self) -> bytes:
        """Reset for a new connection, and return the preamble."""
        self._codec, self._settled = self._supported.oldest, False
        self._frames, self._first = FrameBuffer(UNPROVEN_BYTES_MAX), b""
        self._proven = False
        return preamble(self._codec.version)

    def welcomed(self) -> None:
        """Take frames of any size from now on."""
        self._proven, self._frames.frame_bytes_max = True, limits.FRAME_BYTES_MAX_CLIENT

    def hello(self, request_id: int, hello: Hello) -> bytes:
        """Encode a hello that announces the supported versions."""
        hello = replace(hello, protocol_max=self._supported.protocol_max)
        # No caller is here to raise to. The server refuses a bad hello and names the field.
        with contextlib.suppress(bounds.BoundsError):
            hello = bounds.fit(hello, request=True)
        return self._supported.oldest.encode(request_id, hello)

    def prepare(self, message: msg.AnyRequest) -> tuple[msg.AnyRequest, bytes]:
        """Validate a request and cut its free texts. Return it with its encoded payload.

        The result does not depend on the connection, so any thread may call this.

        Raises:
            RequestTooLarge: A field or the frame is longer than a server accepts.
            ValueError: A server would refuse a field for another reason.
        """
        try:
            message, payload = bounds.encode_request(message)
        except bounds.TooLargeError as error:
            raise RequestTooLarge(f"{message.op}: {error}") from None
        if (size := ENVELOPE_BYTES + len(message.op) + len(payload)) > limits.FRAME_BYTES_MAX:
            text = f"{size} bytes exceed the limit of {limits.FRAME_BYTES_MAX} for one request"
            raise RequestTooLarge(f"{message.op}: {text}")
        return message, payload

    def frame(self, request_id: int, message: msg.AnyRequest, payload: bytes = b"") -> bytes:
        """Frame a prepared request that this version supports. `payload` saves encoding it."""
        if payload:
            return self._codec.wrap(request_id, message, payload)
        return self._codec.encode(request_id, message)

    def encode(self, request_id: int, message: msg.AnyRequest) -> bytes:
        return self.frame(request_id, *self.prepare(message))

    def unsupported(self, message: msg.AnyRequest, where: str) -> msg.Error | None:
        """Return an error if the negotiated version does not have this request."""
        if self._codec.has(type(message)):
            return None
        code = ErrorCode.UNSUPPORTED
        text = (
            f"{message.op} is not in protocol version {self.version}, which {where} uses; "
            f"this client speaks {self._supported}"
        )
        return msg.Error(code=code, message=text, action=info(code).action)

    def feed(self, data: bytes) -> None:
        self._first = self._first or data[:FIRST_BYTES]
        self._frames.feed(data)

    @property
    def is_mid_frame(self) -> bool:
        """True if `pop` has left the beginning of a message."""
        return len(self._frames) > 0

    def pop(self) -> tuple[int, int, msg.AnyReply | msg.AnyPush] | None:
        """Return the size, request id and content of the next complete message, if any.

        Unknown pushes are skipped. A welcome settles the version. Invalid input raises
        MalformedError or FrameTooLargeError.
        """
        while (body := self._frames.pop()) is not None:
            if not self._proven:
                self._frames.frame_bytes_max -= LENGTH_BYTES + len(body)
            try:
                request_id, message = self._codec.decode_answer(body, agreed=self._settled)
            except MalformedError as error:
                if error.op_known or error.request_id:
                    raise
                continue
            if not self._settled and isinstance(message, msg.Welcome):
                self._settle(codec.version_of(body))
            return len(body), request_id, message
        return None

    def describe_peer(self, where: str, error: Exception) -> str:
        """Guess what kind of service sent the bytes that caused `error`."""
        if self._first.startswith(TLS_ALERT):
            return f"{where} speaks TLS; this client has TLS turned off (tls_ca)"
        if self._first.startswith(b"HTTP") and b"\r\nServer: rdzv\r\n" in self._first:
            host, _, port = where.rpartition(":")
            text = (
                f"{where} is the HTTP port of rdzv-server; "
                "the rendezvous port is one lower by default"
            )
            return (
                f"{text}: try {host}:{int(port) - 1}"
                if port.isdecimal() and "," not in host
                else text
            )
        why = str(error)
        if self._first.startswith(b"HTTP"):
            why = (
                "a web server or an HTTP proxy answers; check the port, and use a TCP proxy if any"
            )
        elif len(self._first) >= LENGTH_BYTES and self._first[:1].isalnum():
            # Read as a length, a letter or digit would exceed any frame.
            start = self._first[:24].decode("latin-1")
            why = f"another service answers with {start!a}; check the port"
        return f"{where} does not speak the rdzv protocol ({why})"

    def _settle(self, version: int) -> None:
        found = self._supported.get(version)
        if found is None:
            raise MalformedError(
                f"it chose protocol version {version}; this client speaks {self._supported}"
            )
        self._codec, self._settled = found, True
