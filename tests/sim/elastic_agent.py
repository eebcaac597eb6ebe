"""A model of an agent whose workers are elastic."""

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.sim.agent import Agent, Stage

LAUNCH = msg.Launch(script="train.py")
WARM_UP_S = 2.0


class ElasticAgent(Agent):
    _workers: msg.WorkerStage = "stopped"
    _newest: msg.Join | None = None

    def worker_fails(self) -> None:
        if self.stage is Stage.RUNNING:
            self._workers = "starting"
            self._saves_for(WARM_UP_S)
            after_s = self.rng.uniform(0, 2 * WARM_UP_S)
            self._clock.after(after_s, lambda: self.client.when_running(self._saves_for))
        super().worker_fails()

    def _saves_for(self, limit_s: float = 0.0) -> None:
        self.ask(msg.Saving(for_ms=round(1000 * limit_s)), lambda _: None)

    def _join(self) -> None:
        self.stage, self.asked_at = Stage.JOINING, self._clock.now
        last = self.client.session.cache.view.fence
        ask = msg.Join(policy=self.policy, last=last, launch=LAUNCH, workers=self._workers)
        self._newest = ask
        self.ask(ask, lambda reply: self._answered(ask, reply))
        if self._workers == "starting":
            after_s = self.rng.uniform(0, WARM_UP_S)
            self._clock.after(after_s, lambda: self.client.when_running(self._warmed_up))

    def _warmed_up(self) -> None:
        if self.stage is Stage.JOINING:
            self._workers = "ready"
            self._join()

    def _answered(self, ask: msg.Join, reply: msg.AnyReply) -> None:
        code = reply.code if isinstance(reply, msg.Error) else None
        if isinstance(reply, msg.Joined):
            assert ask.workers != "starting", f"S37: {self.label} got a rank while it warms up"
            assert ask.workers == "ready" or not reply.elastic, f"S37: {self.label} has no workers"
        if code == ErrorCode.WARM_UP_FIRST:
            assert ask.workers == "stopped", f"S37: {self.label} has warmed up already"
            self._workers = "starting"
            self._join()
        elif code != ErrorCode.SUPERSEDED or ask is self._newest:
            self._join_answered(reply)

    def _start_workers(self, mine: msg.Joined, reply: msg.AnyReply) -> None:
        super()._start_workers(mine, reply)
        if self.runs(mine):
            self._workers = "ready"
            self.ask(msg.WorkersUp(fence=mine.fence, elastic=True), lambda _: None)
