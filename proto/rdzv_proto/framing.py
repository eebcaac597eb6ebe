"""Splits the bytes of a connection into frames.

The client starts with a preamble of eight bytes: `RDZV`, its oldest protocol version, and three
zeros. Frames follow in both directions. Each has a big-endian u32 length and a body of that size.
The length is checked before the body is buffered, and input may arrive in pieces of any size.
"""

import enum
import struct
from collections.abc import Generator

from rdzv_proto import PROTOCOL_VERSION

MAGIC = b"RDZV"


def preamble(version: int) -> bytes:
    """Return the first bytes of a connection for a client whose oldest version is `version`."""
    return MAGIC + bytes((version, 0, 0, 0))


PREAMBLE = preamble(PROTOCOL_VERSION)
PREAMBLE_BYTES = len(PREAMBLE)
_LENGTH = struct.Struct(">I")
LENGTH_BYTES = _LENGTH.size
_length_at = _LENGTH.unpack_from

CONSUMED_BYTES_MAX = 16 << 10
"""A buffer keeps at most this much of what it has returned, since no quota counts that."""


class Opening(enum.Enum):
    """The protocol that a connection's first bytes belong to."""

    INCOMPLETE = "incomplete"
    RDZV = "rdzv"
    HTTP = "an HTTP request"
    TLS = "a TLS handshake"
    TCPSTORE = "a torch TCPStore client"
    SSH = "an SSH client"
    PROXY = "a header of the PROXY protocol (send-proxy)"
    UNKNOWN = "an unknown protocol"


_FOREIGN = (
    (b"GET ", Opening.HTTP),
    (b"HEAD", Opening.HTTP),
    (b"POST", Opening.HTTP),
    (b"\x16\x03", Opening.TLS),
    (b"\x00\xce\xf7\x85\x3c", Opening.TCPSTORE),
    (b"SSH-", Opening.SSH),
    (b"PROXY", Opening.PROXY),
    (b"\r\n\r\n\0", Opening.PROXY),
)


def sniff(data: bytes) -> Opening:
    """Recognise the protocol from all bytes received so far, as early as possible."""
    if data[: len(MAGIC)] == MAGIC[: len(data)]:
        return Opening.RDZV if len(data) >= PREAMBLE_BYTES else Opening.INCOMPLETE
    for start, kind in _FOREIGN:
        if data[: len(start)] == start:
            return kind
        if start[: len(data)] == data:
            return Opening.INCOMPLETE
    return Opening.UNKNOWN


class FrameTooLargeError(Exception):
    """A length prefix exceeds the limit. The rest of the stream cannot be read."""

    def __init__(self, frame_bytes: int, frame_bytes_max: int) -> None:
        super().__init__(
            f"a frame of {frame_bytes} bytes exceeds the limit of {frame_bytes_max} bytes"
        )
        self.frame_bytes = frame_bytes
        self.frame_bytes_max = frame_bytes_max


class FrameBuffer:
    """Collects bytes and returns frame bodies.

    `frame_bytes_max` may change between frames, since a connection's limit rises after its hello.
    """

    __slots__ = ("_buffer", "_start", "frame_bytes_max")

    def __init__(self, frame_bytes_max: int) -> None:
        self._buffer = bytearray()
        self._start = 0
        self.frame_bytes_max = frame_bytes_max

    def __len__(self) -> int:
        """Count the bytes that were received but not yet returned."""
        return len(self._buffer) - self._start

    def feed(self, data: bytes) -> None:
        """Add received bytes. The cost stays linear even if they arrive one at a time."""
        self._buffer += data

    def single(self, data: bytes) -> bytes | None:
        """Return the body if `data` is exactly one frame and nothing is buffered.

        This is the usual case. If the result is None, call `split`.
        """
        body_bytes = len(data) - LENGTH_BYTES
        if self._buffer or not 0 <= body_bytes <= self.frame_bytes_max:
            return None
        return data[LENGTH_BYTES:] if _length_at(data)[0] == body_bytes else None

    def split(self, data: bytes) -> Generator[bytes]:
        """Add received bytes and yield the complete bodies. Whole frames bypass the buffer.

        If the caller starts the generator and closes it early, the remaining bytes are kept.
        """
        if self._buffer:
            self.feed(data)
            while (body := self.pop()) is not None:
                yield body
            return
        start, end = 0, len(data)
        try:
            while end - start >= LENGTH_BYTES:
                at = start + LENGTH_BYTES
                (frame_bytes,) = _length_at(data, start)
                if frame_bytes > self.frame_bytes_max:
                    start = end  # discard the rest
                    raise FrameTooLargeError(frame_bytes, self.frame_bytes_max)
                if at + frame_bytes > end:
                    break
                start = at + frame_bytes
                yield data[at:start]
        finally:
            if start < end:
                self.feed(data[start:])

    def pop(self) -> bytes | None:
        """Return the next complete body, if any. Raise FrameTooLargeError if it is too long."""
        start = self._start
        body = start + LENGTH_BYTES
        available = len(self._buffer)
        if available < body:
            self._compact()
            return None
        (frame_bytes,) = _length_at(self._buffer, start)
        if frame_bytes > self.frame_bytes_max:
            raise FrameTooLargeError(frame_bytes, self.frame_bytes_max)
        end = body + frame_bytes
        if available < end:
            self._compact()
            return None
        self._start, found = end, bytes(memoryview(self._buffer)[body:end])
        if end == available or end > CONSUMED_BYTES_MAX:  # The caller may not come back soon.
            self._compact()
        return found

    def _compact(self) -> None:
        """Drop the consumed bytes. For small frames, this runs once per batch of input."""
        if self._start:
            del self._buffer[: self._start]
            self._start = 0
