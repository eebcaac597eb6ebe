"""The server's end of a simulated connection."""

from collections.abc import Iterator

from rdzv_proto import limits
from rdzv_proto.codec import Codec, MalformedError, SupportedVersions, announced
from rdzv_proto.framing import LENGTH_BYTES, PREAMBLE_BYTES, FrameBuffer
from rdzv_proto.messages import AnyPush, AnyReply, AnyRequest, Welcome
from rdzv_server.net.auth import Hello
from tests.sim.net import Link


class Peer:
    """Decodes and encodes frames in the agreed version. Admin tools have no `incarnation`."""

    def __init__(self, link: Link, incarnation: bytes, spoken: SupportedVersions) -> None:
        self.link, self.incarnation, self._spoken = link, incarnation, spoken
        self.codec: Codec = spoken.oldest
        self._agreed = False
        """The hello was accepted. After a refusal the next hello uses the oldest version again."""
        self._frames = FrameBuffer(limits.FRAME_BYTES_MAX)
        self._greeted = 0
        """How many bytes of the preamble have arrived."""

    def requests(self, data: bytes) -> Iterator[tuple[int, AnyRequest, bytes]]:
        """Yield the id, message and body of each request that these bytes complete."""
        skip = min(PREAMBLE_BYTES - self._greeted, len(data))
        if skip:
            self._greeted += skip
            data = data[skip:]
        one = self._frames.single(data)
        for body in self._frames.split(data) if one is None else (one,):
            request_id, message = self.codec.decode_request(body, agreed=self._agreed)
            yield request_id, message, body

    def agree(self, hello: Hello, body: bytes) -> int:
        """Choose the protocol version for the rest of the connection and return it."""
        found = self._spoken.agree(*announced(hello, body))
        assert found is not None, "client and server share no version"
        self.codec = found
        return found.version

    def say(self, request_id: int, message: AnyReply | AnyPush) -> None:
        """Send a reply, or a push (id 0) if the agreed version knows it."""
        self._agreed |= isinstance(message, Welcome) and not message.challenge
        if request_id or self.codec.has(type(message)):
            frame = self.codec.encode(request_id, message)
            try:
                _, heard = self.codec.decode_answer(frame[LENGTH_BYTES:])
            except MalformedError as error:
                raise AssertionError(f"S25: no client can read this: {error}") from None
            assert heard.op == message.op, f"S25: a message is outside its bounds: {heard}"
            self.link.down.send(frame)
