"""A model of an agent whose workers write a checkpoint when it gets a stop signal."""

from rdzv_proto import messages as msg
from rdzv_proto.limits import REJOIN_S
from tests.sim.agent import LEASE_S, Agent, Stage

SHUTDOWN_S = REJOIN_S + 10.0
"""Workers are killed after this time. It outlasts the wait for a survivor that says nothing."""


class SignalledAgent(Agent):
    def terminate(self) -> None:
        if self.stage is not Stage.RUNNING or self.leaving:
            return
        self.stage = Stage.SAVING
        report = msg.Saving(for_ms=round(1000 * SHUTDOWN_S), leaves=True)
        self.ask(report, self._reported)
        save_s = SHUTDOWN_S if self.rng.random() < 0.2 else self.rng.uniform(0, 2 * LEASE_S)
        self.saves_until = self._clock.now + save_s
        self._clock.after(save_s, lambda: self.client.when_running(self._saved))

    def _reported(self, reply: msg.AnyReply) -> None:
        if isinstance(reply, msg.Done):
            self.world.rules.saves(self)

    def _saved(self) -> None:
        if self.alive:
            self._leave(msg.Leave(kind="drained", saved=True), "drained")
