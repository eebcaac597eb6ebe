"""Builds messages and records from their types, with every field at or beyond its limit."""

from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec import inspect

from rdzv_proto import limits
from rdzv_server.core.state import records

CHARACTERS = ("x", "é", "语", "\U0001f600")
"""One, two, three and four bytes in UTF-8."""

RECORDS: list[type[msgspec.Struct]] = list(records._Stored.__subclasses__())


@dataclass(frozen=True)
class Extreme:
    """Makes the largest value of a type.

    Args:
        characters: strings repeat them.
        excess: is added to texts and labels. Durations exceed their limit by its length.
        items_max: lists are no longer than this.
        bytes_max: values are no longer than this.
    """

    characters: str
    excess: str = ""
    items_max: int = 2
    bytes_max: int = limits.VALUE_BYTES_MAX

    def of(self, kind: Any) -> Any:
        return self._make(inspect.type_info(kind))

    def _make(self, of: inspect.Type) -> Any:
        match of:
            case inspect.StructType():
                return of.cls(**{field.name: self._make(field.type) for field in of.fields})
            case inspect.UnionType():
                return self._make(next(t for t in of.types if t != inspect.NoneType()))
            case inspect.ListType() | inspect.VarTupleType():
                items = [self._make(of.item_type)] * min(of.max_length or 2, self.items_max)
                return items if isinstance(of, inspect.ListType) else tuple(items)
            case inspect.TupleType():
                return tuple(map(self._make, of.item_types))
            case inspect.DictType():
                return {self._make(of.key_type): self._make(of.value_type)}
            case _:
                return self._scalar(of)

    def _scalar(self, of: inspect.Type) -> Any:
        match of:
            case inspect.StrType():
                length = of.max_length or 4 * limits.TEXT_CHARS_MAX
                text = (self.characters * length)[:length]
                return text + self.excess if of.pattern and not of.min_length else text
            case inspect.BytesType():
                return b"\xff" * min(of.max_length or self.bytes_max, self.bytes_max)
            case inspect.IntType(le=limits.DURATION_MS_MAX):
                return limits.DURATION_MS_MAX + len(self.excess)
            case inspect.IntType():
                return limits.GENERATION_MAX if of.le is None else of.le
            case inspect.FloatType():
                return 1e300
            case inspect.BoolType():
                return True
            case inspect.LiteralType():
                return of.values[-1]
            case _:
                raise TypeError(f"no largest value of {of!r}")
