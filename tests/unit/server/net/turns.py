"""A real `Pace` on a loop whose time and turns the test controls."""

from rdzv_server.net.pacing import Action, Pace


class Loop:
    def __init__(self) -> None:
        self.time = 100.0
        self.ready: list[Action] = []
        self.timers: list[tuple[float, Action]] = []
        self.pace = Pace(self.soon, self.later, lambda now: None, lambda: None)
        self.pace.now = self.pace.cpu = lambda: self.time

    def soon(self, action: Action) -> None:
        self.ready.append(action)

    def later(self, delay_s: float, action: Action) -> None:
        self.timers.append((self.time + delay_s, action))

    def turn(self, count: int = 1, after_s: float = 0.0001) -> None:
        for _ in range(count):
            self.time += after_s
            due = self.ready + [action for at, action in self.timers if at <= self.time]
            self.ready = []
            self.timers = [timer for timer in self.timers if timer[0] > self.time]
            for action in due:
                action()
