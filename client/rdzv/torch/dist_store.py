"""`RdzvStore`: the keys of a generation, or of a run, as a `torch.distributed.Store`.

Use it wherever torch takes a store, such as `init_process_group(store=…)`.

    store = RdzvStore.from_env()  # in a training process under torchrun
    store = RdzvStore(generation.kv)  # after Client.join()
    store = RdzvStore(client.kv, prefix="shared/")  # keys that outlive the generation

C++ calls such a store through a trampoline with several pitfalls (torch 2.13). Values must be
bytes, two methods are looked up under camelCase names, the timeout is only in the C++ object, and
an object without a Python reference loses its methods. Threads may wait concurrently.

NCCL groups work, but newer NCCL features of torch require a TCPStore. Use `worker_store` for them.
Queues (`queue_push`, …) are not forwarded to Python stores by torch.
"""

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

from torch.distributed import DistNetworkError, DistStoreError, Store

from rdzv import errors
from rdzv.blocking import Client, Worker
from rdzv.kv import Kv
from rdzv_proto import limits

Value = bytes | str

PREFIX = "store/"
"""Keeps these keys apart from others in the same generation, such as those of torch's agents."""

PART_BYTES = limits.VALUE_BYTES_MAX // 2
"""A long multi-set is sent in parts of this size. The margin is for multi-byte characters."""

_alive: list[RdzvStore] = []
"""C++ holds no reference to the Python object, whose methods would vanish if it were collected.
This list keeps every store alive until it is closed.
"""


class RdzvStore(Store):
    """A store over keys of the server.

    Args:
        kv: the keys of a generation or of a run.
        prefix: goes in front of each key.
        timeout: how long `get`, `multi_get` and `wait` block. `set_timeout` changes it.
        worker: a connection to close together with this store.
    """

    def __init__(
        self,
        kv: Kv,
        *,
        prefix: str = PREFIX,
        timeout: timedelta = timedelta(seconds=300),
        worker: Worker | None = None,
    ) -> None:
        super().__init__()
        self._kv, self._prefix, self._worker = kv, prefix, worker
        self._ended = ""
        self.set_timeout(timeout)
        _alive.append(self)

    @classmethod
    def from_env(cls, **more: Any) -> RdzvStore:
        """Open the keys of the generation in which torchrun started this worker.

        This ends the connections of earlier such stores whose generation is over. An elastic
        worker would otherwise collect one in each world.

        Raises:
            ValueError: the environment is not that of a worker under rdzv.
            RdzvError: the generation has ended, or the server cannot be reached.
        """
        for old in _alive:
            if old._worker is not None and old._worker.generation.over:
                # A process group may still call the store itself.
                old._ended = f"its generation has ended: {old._worker.generation.over.reason}"
                old._worker.close()
                old._worker = None
        worker = Client.from_env()
        return cls(worker.generation.kv, worker=worker, **more)

    def close(self) -> None:
        """Release the store. Destroy all process groups that use it first."""
        if self in _alive:
            _alive.remove(self)
        if self._worker is not None:
            self._worker.close()

    def clone(self) -> RdzvStore:
        """Return another store over the same keys, with its own timeout."""
        return type(self)(self._kv, prefix=self._prefix, timeout=self.timeout)

    def set(self, key: str, value: Value) -> None:
        """Set a key."""
        self._do(self._kv.set, self._prefix + key, value)

    def get(self, key: str) -> bytes:
        """Return a key's value, waiting for it up to the timeout."""
        return self._do(self._kv.get, self._prefix + key, self.timeout.total_seconds())

    def add(self, key: str, value: int) -> int:
        """Add to a counter and return the sum."""
        return self._do(self._kv.add, self._prefix + key, value)

    def append(self, key: str, value: Value) -> None:
        """Append to a value; a missing key counts as empty."""
        self._do(self._kv.append, self._prefix + key, value)

    def compare_set(self, key: str, expected_value: Value, desired_value: Value) -> bytes:
        """Set a key if it has the expected value, or is missing and nothing is expected.

        Returns:
            The key's value after the call, or `expected_value` if the key is still missing.
        """
        expected, desired = _bytes(expected_value), _bytes(desired_value)
        full = self._prefix + key
        while True:
            if not expected:
                done = self._do(self._kv.cas, full, None, desired)
                if done.swapped:
                    return desired
                if done.value:  # the value is not empty, so it does not match
                    return done.value
            done = self._do(self._kv.cas, full, expected, desired)
            if done.swapped:
                return desired
            if done.value is not None:
                return done.value
            if expected:
                return expected  # c10d depends on it

    def delete_key(self, key: str) -> bool:
        """Delete a key. Return True if it existed."""
        return self._do(self._kv.delete, self._prefix + key) > 0

    def check(self, keys: Sequence[str]) -> bool:
        """Return True if all keys exist."""
        return all(self._do(self._kv.check, chunk) for chunk in self._chunks(keys))

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys exist. `timeout` defaults to the store's."""
        until = time.monotonic() + (self.timeout if timeout is None else timeout).total_seconds()
        for chunk in self._chunks(keys):
            self._do(self._kv.wait, chunk, max(0.0, until - time.monotonic()))

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Return the values of several keys, waiting for all of them."""
        until = time.monotonic() + self.timeout.total_seconds()
        values: list[bytes] = []
        for chunk in self._chunks(keys):
            values += self._do(self._kv.multi_get, chunk, max(0.0, until - time.monotonic()))
        return values

    def multi_set(self, keys: Sequence[str], values: Sequence[Value]) -> None:
        """Set several keys."""
        if len(keys) != len(values):
            raise ValueError(f"{len(keys)} keys and {len(values)} values")
        part: dict[str, Value] = {}
        part_bytes = 0
        for key, value in zip(keys, values, strict=True):
            full = part_bytes + len(value) > PART_BYTES or len(part) == limits.KEYS_PER_REQUEST_MAX
            if part and full:
                self._do(self._kv.multi_set, part.keys(), part.values())
                part, part_bytes = {}, 0
            part[self._prefix + key] = value
            part_bytes += len(key) + len(value)
        if part:
            self._do(self._kv.multi_set, part.keys(), part.values())

    def num_keys(self) -> int:
        """Count the keys."""
        return self._do(self._kv.count, self._prefix)

    def list_keys(self) -> list[str]:
        """Return the names of all keys, sorted."""
        rows = self._do(self._kv.list, self._prefix)
        return [row.key.removeprefix(self._prefix) for row in rows]

    def has_extended_api(self) -> bool:
        """Tell torch that this store has `append`, `multi_get` and `multi_set`."""
        return True

    deleteKey = delete_key  # noqa: N815  (the names that C++ looks for)
    getNumKeys = num_keys  # noqa: N815

    def _chunks(self, keys: Sequence[str]) -> list[list[str]]:
        """Prefix the keys and split them into lists that each fit in one request."""
        full = [self._prefix + key for key in keys]
        step = limits.KEYS_PER_REQUEST_MAX
        return [full[first : first + step] for first in range(0, len(full), step)]

    def _do[**P, R](self, action: Callable[P, R], *args: P.args, **more: P.kwargs) -> R:
        """Call `action`, and convert its errors to those of torch's own stores."""
        if self._ended:
            raise DistNetworkError(f"this store is out of date, because {self._ended}")
        try:
            return action(*args, **more)
        except (
            errors.GenerationEnded,
            errors.NotAMember,
            errors.Unreachable,
            errors.RequestTimeout,
        ) as error:
            raise DistNetworkError(str(error)) from None
        except (errors.RdzvError, ValueError) as error:
            raise DistStoreError(str(error)) from None


def _bytes(value: Value) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
