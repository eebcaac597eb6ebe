"""An elastic node's join. It waits in the background, and outlasts a restart of the workers."""

from collections.abc import Callable

from rdzv.blocking import Generation
from rdzv.errors import from_reply
from rdzv.operations import expect
from rdzv.torch.node import Node
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import AnyReply, Error, Join, Joined, WorkerStage


class BackgroundJoin:
    """Each `send` replaces the join before it. A refusal of any of them is final."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._request: Join | None = None
        self._saves = False
        self.reply: AnyReply | None = None
        self.on_reply: Callable[[], None] = lambda: None

    @property
    def stage(self) -> WorkerStage | None:
        return None if self._request is None else self._request.workers

    @property
    def needs_restart(self) -> bool:
        """True if the reply is a refusal, or a generation that needs new workers."""
        reply = self.reply
        return reply is not None and not (isinstance(reply, Joined) and reply.elastic)

    def send(self, workers: WorkerStage, reason: str = "") -> None:
        request = self._request = self._node.join_request(workers, reason)
        if not self.needs_restart:
            self.reply = None
            self._node.engine.submit(request, lambda reply: self._answered(request, reply))

    def announce_save(self, limit_s: float, *, leaves: bool = False) -> None:
        """If no other node has the state, a spare must load what the stopping workers save."""
        self._saves = True
        self._node.report_save(limit_s, leaves=leaves)

    def end_save(self) -> None:
        if self._saves:
            self._saves = False
            self._node.report_save(0)

    def time_out(self, limit_s: float) -> None:
        """Refuse the join on behalf of workers that never became ready."""
        self.reply = Error(
            code=ErrorCode.JOIN_TIMEOUT,
            message=f"the workers did not all call elastic() within {limit_s:g} s",
            action="Raise join_timeout, or set elastic=no if the script does not use it.",
        )

    def take(self) -> Generation:
        """Enter the generation in the reply, or raise its error."""
        reply, self.reply, self._request = self.reply, None, None
        assert reply is not None, "the join has no reply yet"
        if isinstance(reply, Error):
            raise self._node.client._with_server(from_reply(reply))
        return self._node.enter(expect(reply, Joined))

    def _answered(self, request: Join, reply: AnyReply) -> None:
        if isinstance(self.reply, Error):
            return
        if isinstance(reply, Error):
            if reply.code == ErrorCode.SUPERSEDED:
                return
        elif request is not self._request:  # The server repeats it for the newer join.
            return
        elif request.workers == "starting" and isinstance(reply, Joined) and reply.elastic:
            # The generation formed just before the workers failed. Another join ends it.
            self.send("starting", request.reason)
            return
        self._node.engine.end_join()
        self.reply = reply
        self.on_reply()
