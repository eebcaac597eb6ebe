"""The store that an agent gets from `next_rendezvous()`, backed by the keys of a generation.

Agents use it to exchange ranks after a rendezvous, and for the exit barrier. torch does not check
its type, so it need not be a `Store` subclass.

If the generation ends during the rank exchange, the agent must not see an error, because any
exception in torch's `_assign_worker_ranks` kills it. It gets well-formed placeholders instead. It
then starts its workers, sees waiting nodes at its first poll, and rejoins.

An agent whose workers succeeded writes the terminal-state key, and we then tell the server that the
node has finished. If the generation ends during the exit barrier, the wait simply returns.
"""

import contextlib
import json
import logging
from collections.abc import Callable, Sequence
from datetime import timedelta

from torch.distributed import DistNetworkError, DistStoreError

from rdzv.blocking import Generation
from rdzv.errors import GenerationEnded, NotAMember, RdzvError, RequestTimeout, Timeout, WaitTimeout

log = logging.getLogger("rdzv")


ROLE_INFO = "torchelastic/role_info/"
ASSIGNED_RANKS = "torchelastic/assigned_ranks/"
TERMINAL_STATE = "torchelastic/agent/terminal_state"
NUM_MEMBERS = f"{TERMINAL_STATE}/num_members"

AFTER_OUTAGE_S = 5.0
"""While the server's storage fails, a write waits, and so does the news that a read has timed out.
When both are released, the writer gets this long.
"""


class AgentStore:
    """The methods of a torch store that the agent uses.

    Reads block for up to `timeout` and then raise DistStoreError. Writes do nothing once the
    generation has ended. `on_finished` is called just before the exit barrier.

    Elastic workers outlive their generation, but torch keeps the first store. So it follows
    them. Without a generation, it answers as if this node were alone.
    """

    def __init__(
        self, generation: Generation | None, timeout: timedelta, on_finished: Callable[[], None]
    ) -> None:
        self._current = generation
        self.rank, self.nodes = (generation.rank, generation.world_size) if generation else (0, 1)
        """The place that torch knows."""
        self._on_finished = on_finished
        self.after_exit_barrier: Callable[[], None] = lambda: None
        self._role_info = b""
        self.timeout = timeout

    def follow(self, generation: Generation) -> None:
        self._current = generation

    @property
    def _generation(self) -> Generation:
        if self._current is None:
            raise NotAMember("this node has no rank yet")
        return self._current

    def set_timeout(self, timeout: timedelta) -> None:
        self.timeout = timeout

    def set(self, key: str, value: str | bytes) -> None:
        if key.startswith(ROLE_INFO):
            self._role_info = value.encode() if isinstance(value, str) else value
        self._write(lambda: self._generation.kv.set(key, value))

    def multi_set(self, keys: Sequence[str], values: Sequence[str | bytes]) -> None:
        self._write(lambda: self._generation.kv.multi_set(keys, values))

    def get(self, key: str) -> bytes:
        return self._read([key], self.timeout)[0]

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        return self._read(list(keys), self.timeout)

    def add(self, key: str, amount: int) -> int:
        if key == NUM_MEMBERS:
            self._on_finished()
        try:
            total = self._generation.kv.add(key, amount)
        except GenerationEnded, NotAMember:
            return 0
        except RdzvError as error:
            raise _torch_error(error) from None
        # torch recognizes the last node in the exit barrier by the world size that it knows.
        return total + self.nodes - self._generation.world_size if key == NUM_MEMBERS else total

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        timeout = self.timeout if timeout is None else timeout
        try:
            self._generation.kv.wait(keys, timeout.total_seconds())
        except (GenerationEnded, NotAMember) as error:
            log.info("rdzv[%s] stopped waiting: %s", self._generation.run, error.message)
        except RdzvError as error:
            raise _torch_error(error) from None
        finally:
            if any(key.startswith(TERMINAL_STATE) for key in keys):
                self.after_exit_barrier()

    def _write(self, action: Callable[[], object]) -> None:
        try:
            _until_answered(action)
        except GenerationEnded, NotAMember:
            pass  # the rejoin that follows makes a new generation with keys of its own
        except RdzvError as error:
            raise _torch_error(error) from None

    def _read(self, keys: list[str], timeout: timedelta) -> list[bytes]:
        try:
            return self._wait_for(keys, timeout.total_seconds())
        except GenerationEnded, NotAMember:
            return [self._placeholder(key) for key in keys]
        except RdzvError as error:
            raise _torch_error(error) from None

    def _wait_for(self, keys: list[str], timeout_s: float) -> list[bytes]:
        def read(seconds: float) -> list[bytes]:
            return _until_answered(lambda: self._generation.kv.multi_get(keys, seconds))

        try:
            return read(timeout_s)
        except WaitTimeout:
            with contextlib.suppress(WaitTimeout):
                return read(min(timeout_s, AFTER_OUTAGE_S))
            raise  # This one names the whole time.

    def _placeholder(self, key: str) -> bytes:
        """Return a well-formed answer for a generation that has ended."""
        if key.startswith(ASSIGNED_RANKS):
            local = int(json.loads(self._role_info or b"{}").get("local_world_size", 1))
            base, world = self.rank * local, self.nodes * local
            return json.dumps([base, world, base, world]).encode()
        return self._role_info


def _until_answered[T](call: Callable[[], T]) -> T:
    """Repeat an idempotent call while the server is away. `reconnect_timeout` ends that."""
    while True:
        with contextlib.suppress(RequestTimeout):
            return call()


def _torch_error(error: RdzvError) -> Exception:
    """Convert to the errors of torch's own stores. The exit barrier catches DistStoreError."""
    if isinstance(error, Timeout):
        return DistStoreError(str(error))
    return DistNetworkError(str(error))
