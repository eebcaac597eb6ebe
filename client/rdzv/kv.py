"""The key-value store of a generation or a run. A generation's keys are deleted when it ends."""

from collections.abc import Iterable

from rdzv import arguments, operations
from rdzv.engine.calls import AsyncCalls, Calls
from rdzv.operations import GET_S, SLACK_S, Data, KeyEntry, Swapped
from rdzv_proto import messages as msg

Entries = list[KeyEntry]
Values = list[bytes]


class Kv:
    """A key-value store. Values are bytes, and text is stored as UTF-8.

    Every call may raise ConnectionLost, RequestTimeout or, for a generation's keys,
    GenerationEnded. A write is applied at most once, however often the connection breaks.

    A key may have 1,024 characters and a value 1 MiB. A run may hold 100,000 keys and 64 MiB. A
    call that exceeds a limit raises LimitExceeded or ValueError and changes nothing.
    """

    def __init__(self, calls: Calls, fence: msg.Fence | None) -> None:
        self._ask, self._fence = calls.ask, fence

    def set(self, key: str, value: Data) -> int:
        """Set a key and return its revision."""
        return self._ask(operations.kv_set(self._fence, key, value), msg.Done).revision

    def get(self, key: str, timeout: float = GET_S) -> bytes:
        """Return a key's value. Wait up to `timeout` seconds for it, then raise WaitTimeout."""
        return self.entry(key, timeout).value or b""

    def entry(self, key: str, timeout: float = GET_S) -> KeyEntry:
        """Like `get`, but return the revision as well."""
        request = operations.kv_get(self._fence, key, timeout)
        found = self._ask(request, msg.KvValue, request.timeout_ms / 1000, SLACK_S)
        return KeyEntry(key, found.revision, len(found.value), found.value)

    def wait(self, keys: Iterable[str], timeout: float = GET_S) -> None:
        """Wait until all keys exist. A WaitTimeout names the missing ones."""
        names = arguments.several(keys, "keys")
        if not names:
            return
        request = operations.kv_wait(self._fence, names, timeout)
        self._ask(request, msg.Done, request.timeout_ms / 1000, SLACK_S)

    def check(self, keys: Iterable[str]) -> bool:
        """Return True if all keys exist."""
        names = arguments.several(keys, "keys")
        return (
            not names or not self._ask(operations.kv_check(self._fence, names), msg.KvMissing).keys
        )

    def add(self, key: str, delta: int = 1) -> int:
        """Add to a counter and return the sum.

        A missing key counts as 0. A value that is not a counter raises NotANumber.
        """
        return self._ask(operations.kv_add(self._fence, key, delta), msg.KvNumber).value

    def cas(
        self, key: str, expected: Data | None, value: Data, *, revision: int | None = None
    ) -> Swapped:
        """Compare and set. Return whether the key was set, and its current value and revision.

        Args:
            key: The key to set.
            expected: The value that the key must have, or None if it must not exist.
            value: The new value.
            revision: Compare this revision instead of `expected`. A missing key has revision 0.
        """
        request = operations.kv_cas(self._fence, key, expected, value, revision)
        return operations.swapped(self._ask(request, msg.KvSwapped))

    def append(self, key: str, value: Data) -> int:
        """Append to a value (a missing key counts as empty) and return its length in bytes."""
        return self._ask(operations.kv_append(self._fence, key, value), msg.KvNumber).value

    def delete(self, *keys: str) -> int:
        """Delete keys and return how many of them existed."""
        if not keys:
            return 0
        return self._ask(operations.kv_delete(self._fence, keys), msg.KvNumber).value

    def count(self, prefix: str = "") -> int:
        """Count the keys that start with `prefix`."""
        return self._ask(operations.kv_count(self._fence, prefix), msg.KvNumber).value

    def list(self, prefix: str = "", *, values: bool = False) -> Entries:
        """Return the keys that start with `prefix` in order, optionally with their values.

        The list is fetched in pages, so it may miss concurrent changes.
        """
        rows: Entries = []
        more = True
        while more:
            after = rows[-1].key if rows else ""
            page = self._ask(operations.kv_list(self._fence, prefix, after, values), msg.KvPage)
            rows += operations.entries(page)
            more = page.more
        return rows

    def multi_get(self, keys: Iterable[str], timeout: float = GET_S) -> Values:
        """Wait for all keys like `wait`, and return their values in the same order."""
        names = arguments.several(keys, "keys")
        if not names:
            return []
        request = operations.kv_multi_get(self._fence, names, timeout)
        return self._ask(request, msg.KvValues, request.timeout_ms / 1000, SLACK_S).values

    def multi_set(self, keys: Iterable[str], values: Iterable[Data]) -> int:
        """Set several keys atomically and return their revision."""
        return self._ask(operations.kv_multi_set(self._fence, keys, values), msg.Done).revision


class AsyncKv:
    """The asyncio version of `Kv`, with the same limits and errors."""

    def __init__(self, calls: AsyncCalls, fence: msg.Fence | None) -> None:
        self._ask, self._fence = calls.ask, fence

    async def set(self, key: str, value: Data) -> int:
        """Set a key and return its revision."""
        return (await self._ask(operations.kv_set(self._fence, key, value), msg.Done)).revision

    async def get(self, key: str, timeout: float = GET_S) -> bytes:
        """Return a key's value. Wait up to `timeout` seconds for it, then raise WaitTimeout."""
        return (await self.entry(key, timeout)).value or b""

    async def entry(self, key: str, timeout: float = GET_S) -> KeyEntry:
        """Like `get`, but return the revision as well."""
        request = operations.kv_get(self._fence, key, timeout)
        found = await self._ask(request, msg.KvValue, request.timeout_ms / 1000, SLACK_S)
        return KeyEntry(key, found.revision, len(found.value), found.value)

    async def wait(self, keys: Iterable[str], timeout: float = GET_S) -> None:
        """Wait until all keys exist. A WaitTimeout names the missing ones."""
        names = arguments.several(keys, "keys")
        if not names:
            return
        request = operations.kv_wait(self._fence, names, timeout)
        await self._ask(request, msg.Done, request.timeout_ms / 1000, SLACK_S)

    async def check(self, keys: Iterable[str]) -> bool:
        """Return True if all keys exist."""
        names = arguments.several(keys, "keys")
        if not names:
            return True
        return not (await self._ask(operations.kv_check(self._fence, names), msg.KvMissing)).keys

    async def add(self, key: str, delta: int = 1) -> int:
        """Add to a counter and return the sum."""
        return (await self._ask(operations.kv_add(self._fence, key, delta), msg.KvNumber)).value

    async def cas(
        self, key: str, expected: Data | None, value: Data, *, revision: int | None = None
    ) -> Swapped:
        """Compare and set. See `Kv.cas`."""
        request = operations.kv_cas(self._fence, key, expected, value, revision)
        return operations.swapped(await self._ask(request, msg.KvSwapped))

    async def append(self, key: str, value: Data) -> int:
        """Append to a value and return its length in bytes."""
        return (await self._ask(operations.kv_append(self._fence, key, value), msg.KvNumber)).value

    async def delete(self, *keys: str) -> int:
        """Delete keys and return how many of them existed."""
        if not keys:
            return 0
        return (await self._ask(operations.kv_delete(self._fence, keys), msg.KvNumber)).value

    async def count(self, prefix: str = "") -> int:
        """Count the keys that start with `prefix`."""
        return (await self._ask(operations.kv_count(self._fence, prefix), msg.KvNumber)).value

    async def list(self, prefix: str = "", *, values: bool = False) -> Entries:
        """Return the keys that start with `prefix` in order, optionally with their values."""
        rows: Entries = []
        more = True
        while more:
            after = rows[-1].key if rows else ""
            page = await self._ask(
                operations.kv_list(self._fence, prefix, after, values), msg.KvPage
            )
            rows += operations.entries(page)
            more = page.more
        return rows

    async def multi_get(self, keys: Iterable[str], timeout: float = GET_S) -> Values:
        """Wait for all keys like `wait`, and return their values in the same order."""
        names = arguments.several(keys, "keys")
        if not names:
            return []
        request = operations.kv_multi_get(self._fence, names, timeout)
        return (await self._ask(request, msg.KvValues, request.timeout_ms / 1000, SLACK_S)).values

    async def multi_set(self, keys: Iterable[str], values: Iterable[Data]) -> int:
        """Set several keys atomically and return their revision."""
        request = operations.kv_multi_set(self._fence, keys, values)
        return (await self._ask(request, msg.Done)).revision
