"""A dict for numbers that clients choose."""

from collections.abc import Iterator, MutableMapping, ValuesView

from rdzv_server.core.state.quotas import shrunk


class IntMap[V](MutableMapping[int, V]):
    """Keeps its keys as texts, whose hashes are salted.

    An int is its own hash. With ranks chosen to collide, each insertion into a plain dict can take
    100,000 probes, also when the state is restored.
    """

    __slots__ = ("_rows",)

    def __init__(self) -> None:
        self._rows: dict[str, V] = {}

    def __getitem__(self, key: int) -> V:
        return self._rows[str(key)]

    def __setitem__(self, key: int, value: V) -> None:
        self._rows[str(key)] = value

    def __delitem__(self, key: int) -> None:
        del self._rows[str(key)]
        self._rows = shrunk(self._rows)

    def __contains__(self, key: object) -> bool:
        return str(key) in self._rows

    def __iter__(self) -> Iterator[int]:
        return map(int, self._rows)

    def __len__(self) -> int:
        return len(self._rows)

    def get(self, key: int, default: V | None = None) -> V | None:  # type: ignore[override]
        """Most lookups miss, and the inherited method would raise and catch for each."""
        return self._rows.get(str(key), default)

    def values(self) -> ValuesView[V]:
        return self._rows.values()

    def clear(self) -> None:
        self._rows.clear()
