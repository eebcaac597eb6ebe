"""Argument checks. A wrong type raises a TypeError that names the argument."""

import math
import numbers
import operator
from collections.abc import Iterable
from typing import Any

from rdzv_proto import limits


def wrong_type(value: object, what: str, wanted: str) -> TypeError:
    return TypeError(f"{what} must be {wanted}, not {type(value).__name__}")


def instance[T](value: object, kind: type[T], what: str) -> T:
    if not isinstance(value, kind):
        raise wrong_type(value, what, f"of type {kind.__name__}")
    return value


def function(value: object, what: str) -> None:
    if not callable(value):
        raise wrong_type(value, what, "callable")


def data(value: object, what: str) -> bytes:
    """Accept bytes, or text as UTF-8. `bytes(value)` would also accept numbers and lists."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise wrong_type(value, what, "bytes or str")


def boolean(value: Any, what: str) -> bool:
    """Accept a bool, including the results of comparisons in numpy and torch."""
    if getattr(value, "ndim", None) == 0:
        value = value.item()
    return instance(value, bool, what)


def integer(value: Any, what: str) -> int:
    """Accept an int, including those of numpy and torch. A bool is probably a mistake."""
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise wrong_type(value, what, "an integer")
    return operator.index(value)


def optional_count(value: object, what: str) -> int | None:
    if value is None:
        return None
    number = integer(value, what)
    if not 0 <= number <= limits.GENERATION_MAX:
        raise ValueError(f"{what} must be from 0 to {limits.GENERATION_MAX}, not {number}")
    return number


def several[T](values: Iterable[T], what: str) -> list[T]:
    """Accept a collection, but not a string, which would be split into letters."""
    if isinstance(values, (str, bytes, bytearray)) or not hasattr(values, "__iter__"):
        raise wrong_type(values, what, "a list or another collection")
    return list(values)


def seconds(value: object, what: str = "timeout") -> float:
    """Accept a timeout. A negative one becomes 0, and infinity becomes ten years."""
    if isinstance(value, bool) or not isinstance(value, (float, int, numbers.Real)):
        raise wrong_type(value, what, "a number of seconds")
    duration_s = float(value)
    if math.isnan(duration_s):
        raise ValueError(f"{what} must be a number of seconds, not nan")
    return min(max(0.0, duration_s), limits.DURATION_MS_MAX / 1000)


def milliseconds(timeout_s: object) -> int:
    return round(seconds(timeout_s) * 1000)
