"""The client's end of the wire: bytes to messages and back, in the version that both sides agreed on."""

import contextlib

from msgspec.structs import replace

from rdzv.errors import RequestTooLarge
from rdzv_proto import bounds, codec, limits
from rdzv_proto import codec as agreement
from rdzv_proto import messages as msg
from rdzv_proto.codec import MalformedError, SupportedVersions
from rdzv_proto.errors import ErrorCode, info
from rdzv_proto.framing import LENGTH_BYTES, FrameBuffer, preamble

Hello = msg.HelloNode | msg.HelloWorker | msg.HelloAdmin

TLS_ALERT = b"\x15\x03"
"""How a server that speaks TLS turns away a client that does not; no frame begins like this."""

FIRST_BYTES = 512
"""Kept of each connection, to say what answered instead of rdzv: enough for the head of an HTTP answer."""


class Wire:
    """One connection after the other.

    Args:
        spoken: versions that this client may speak; None: all that there are.
    """

    def __init__(self, spoken: SupportedVersions | None = None) -> None:
        self._spoken = spoken or agreement.SUPPORTED
        self._codec = self._spoken.oldest
        self._settled = False
        """The server has chosen a version."""
        self._frames = FrameBuffer(limits.FRAME_BYTES_MAX_CLIENT)
        self._first = b""
        """Bytes of this connection."""

    @property
    def version(self) -> int:
        """What is spoken on this connection, or was on the last one."""
        return self._codec.version

    def opened(self) -> bytes:
        """A connection stands; returns its first bytes."""
        self._codec, self._settled = self._spoken.oldest, False
        self._frames, self._first = FrameBuffer(limits.FRAME_BYTES_MAX_CLIENT), b""
        return preamble(self._codec.version)

    def hello(self, request_id: int, hello: Hello) -> bytes:
        """The frame of a hello: it says which versions are spoken."""
        hello = replace(hello, protocol_max=self._spoken.protocol_max)
        # No caller is here to raise to. The server refuses a bad hello and names the field.
        with contextlib.suppress(bounds.BoundsError):
            hello = bounds.fit(hello, request=True)
        return self._spoken.oldest.encode(request_id, hello)

    def encode(self, request_id: int, message: msg.AnyRequest) -> bytes:
        """A frame in the version of this connection; in the newest if this one is `lacking` the message.
        Free texts are cut to their limit.

        Raises:
            RequestTooLarge: a field or the frame is longer than a server takes.
            ValueError: a server would refuse a field for another reason.
        """
        return self.frame(request_id, self.fit(message))

    def frame(self, request_id: int, message: msg.AnyRequest) -> bytes:
        """Like `encode`, for a message that `fit` has returned."""
        codec = self._codec if self._codec.has(type(message)) else self._spoken.newest
        return codec.encode(request_id, message)

    def fit(self, message: msg.AnyRequest) -> msg.AnyRequest:
        """The message as a server takes it. Raises what `encode` raises."""
        try:
            message = bounds.fit(message, request=True)
            frame = self.frame(limits.GENERATION_MAX, message)  # No id is longer.
        except bounds.TooLargeError as error:
            raise RequestTooLarge(f"{message.op}: {error}") from None
        if (size := len(frame) - LENGTH_BYTES) > limits.FRAME_BYTES_MAX:
            raise RequestTooLarge(
                f"{message.op}: {size} bytes exceed the limit of {limits.FRAME_BYTES_MAX} for one request"
            )
        return message

    def lacking(self, message: msg.AnyRequest, where: str) -> msg.Error | None:
        """Why a request cannot be made; None if it can.

        Args:
            message: the request.
            where: the server, for texts.
        """
        if self._codec.has(type(message)):
            return None
        code = ErrorCode.UNSUPPORTED
        text = (
            f"{message.op} is not in protocol version {self.version}, which is spoken with {where}; this "
            f"client speaks {self._spoken}"
        )
        return msg.Error(code=code, message=text, action=info(code).action)

    def feed(self, data: bytes) -> None:
        """Bytes came."""
        self._first = self._first or data[:FIRST_BYTES]
        self._frames.feed(data)

    def pop(self) -> tuple[int, int, msg.AnyReply | msg.AnyPush] | None:
        """How many bytes the next message has, whose answer it is, and the message; None until more bytes come. Pushes
        that are newer than this client are passed over. A welcome settles the version.

        Raises:
            MalformedError: that is no message.
            FrameTooLargeError: it is longer than any.
        """
        while (body := self._frames.pop()) is not None:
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

    def strange(self, where: str, error: Exception) -> str:
        """What to say of a server that is none.

        Args:
            where: the server, for texts.
            error: why its bytes cannot be read.
        """
        if self._first.startswith(TLS_ALERT):
            return f"{where} speaks TLS; this client was not told to (tls_ca)"
        if self._first.startswith(b"HTTP") and b"\r\nServer: rdzv\r\n" in self._first:
            host, _, port = where.rpartition(":")
            text = f"{where} is the HTTP port of rdzv-server; the rendezvous port is one lower by default"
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
        elif (
            len(self._first) >= LENGTH_BYTES and self._first[:1].isalnum()
        ):  # no frame is that long
            why = f"another service answers with {self._first[:24].decode('latin-1')!a}; check the port"
        return f"{where} does not speak the rdzv protocol ({why})"

    def _settle(self, version: int) -> None:
        found = self._spoken.get(version)
        if found is None:
            raise MalformedError(
                f"it chose protocol version {version}; this client speaks {self._spoken}"
            )
        self._codec, self._settled = found, True
