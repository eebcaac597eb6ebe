"""The settings and the identity with which the core is started."""

from dataclasses import dataclass

from rdzv_proto import limits


@dataclass(frozen=True, slots=True)
class Settings:
    """The operator's settings. Invalid values raise ValueError."""

    reconnect_grace_s: float = 1.0
    """A node whose connection closed is lost if it does not reconnect within this time. TCP retries
    a lost SYN after a second. The client itself tries after 0, 0.1, 0.3 and 0.6 s.
    """
    scale_up_delay_s: float = 1.0
    """Newcomers are announced to a live generation once no more have arrived for this long. The
    delay doubles with each scale-up within ten minutes.
    """
    scale_up_wait_s_max: float = 5.0
    """The first newcomer waits at most this long for the announcement (or one delay, if longer)."""
    flap_window_s: float = 600.0
    """If three newcomers come and go within this time, the next ones wait this long. 0 turns the
    rule off.
    """
    run_keep_s: float = 600.0
    """How long an ended run keeps its nodes and keys, and a closed one refuses joins."""
    history_keep_s: float = 7 * 86_400.0
    """How long the history of an ended run is kept. A week covers any weekend or holiday."""
    hello_timeout_s: float = 5.0
    """The time allowed for a valid hello. A port scan or a dead peer must not hold a descriptor."""
    admin_idle_s: float = 60.0
    """An admin connection without requests is closed after this long."""
    guarded: bool = False
    """Clients need a token. TCPStore clients cannot send one, so a workers' store then accepts only
    the addresses of its generation's nodes.
    """
    connections_max: int = 1 << 20
    """Derived from the limit on open files. `rules.descriptors` shares it among runs."""
    state: str = "memory"
    """The location of the state, as shown in the status."""
    leader: str = ""
    """This server's address in a cluster, as shown in the status."""
    store_mib: int = 256
    """The size limit for the workers' stores of one run. A gloo group of N workers sets 8 N² bytes,
    so the default fits one group of 5,700 workers or three of 3,300.
    """
    answers_per_step: int = 128
    """A step answers this many joins of a new generation, in about 3 ms, or admits as many nodes of
    the next job. Other runs are served before the next portion.
    """
    lease_s_min: float = 0.2
    """With a lease shorter than two ticks, an ordinary hiccup would restart the job."""
    lease_s_max: float = float(limits.LEASE_S_MAX)

    def __post_init__(self) -> None:
        for name in (
            "reconnect_grace_s", "scale_up_delay_s", "scale_up_wait_s_max", "run_keep_s",
            "flap_window_s", "history_keep_s",
        ):  # fmt: skip
            if getattr(self, name) < 0:
                raise ValueError(f"{name} must not be negative")
        for name in ("hello_timeout_s", "admin_idle_s", "lease_s_min", "store_mib"):
            if getattr(self, name) <= 0:
                raise ValueError(f"{name} must be above 0")
        if self.lease_s_max < self.lease_s_min:
            raise ValueError("lease_s_max is below lease_s_min")


@dataclass(frozen=True, slots=True)
class Identity:
    """Identifies one start of the server. The caller supplies it, since it is partly random."""

    version: str
    instance: str
    """Random hex digits that distinguish two servers at the same address."""
    epoch: int
    """Larger than that of every earlier start that could not resume its state."""
    key: bytes
    """32 secret random bytes; session and worker tokens are derived from it."""
    fresh_epoch: int = 0
    """Larger than the epoch of every earlier fence, even if the stored state is an old copy."""
