"""Checks of what callers pass in. A wrong type is a TypeError that names the argument."""

import math
import numbers
import operator
from collections.abc import Iterable
from typing import Any, TypeVar

from rdzv_proto import limits

T = TypeVar("T")


def wrong_type(value: object, what: str, wanted: str) -> TypeError:
    """The error for an argument of the wrong type."""
    return TypeError(f"{what} must be {wanted}, not {type(value).__name__}")


def instance(value: object, kind: type[T], what: str) -> T:
    """A value of a given class."""
    if not isinstance(value, kind):
        raise wrong_type(value, what, f"of type {kind.__name__}")
    return value


def function(value: object, what: str) -> None:
    """Something that can be called."""
    if not callable(value):
        raise wrong_type(value, what, "callable")


def data(value: object, what: str) -> bytes:
    """Bytes, or text as UTF-8. `bytes(value)` would also take numbers, lists and arrays."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise wrong_type(value, what, "bytes or str")


def integer(value: Any, what: str) -> int:
    """An int, or an integer of numpy or torch. A bool is taken for a mistake."""
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise wrong_type(value, what, "an integer")
    return operator.index(value)


def optional_count(value: object, what: str) -> int | None:
    """None, or an integer from 0 that fits the protocol."""
    if value is None:
        return None
    number = integer(value, what)
    if not 0 <= number <= limits.GENERATION_MAX:
        raise ValueError(f"{what} must be from 0 to {limits.GENERATION_MAX}, not {number}")
    return number


def several(values: Iterable[T], what: str) -> list[T]:
    """The items of a collection. A single string would be taken apart into letters."""
    if isinstance(values, (str, bytes, bytearray)) or not hasattr(values, "__iter__"):
        raise wrong_type(values, what, "a list or another collection")
    return list(values)


def seconds(value: object, what: str = "timeout") -> float:
    """A timeout. A negative one counts as 0, like a deadline that has passed. Infinity is ten years."""
    if isinstance(value, bool) or not isinstance(value, (float, int, numbers.Real)):
        raise wrong_type(value, what, "a number of seconds")
    duration_s = float(value)
    if math.isnan(duration_s):
        raise ValueError(f"{what} must be a number of seconds, not nan")
    return min(max(0.0, duration_s), limits.DURATION_MS_MAX / 1000)
