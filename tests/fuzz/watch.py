"""Measures the product's CPU time for each input, and the growth of memory."""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

INPUT_MS_MAX = 5.0
"""No input may block the event loop for longer than this (T9)."""


@dataclass
class Watch:
    """Times the calls into the product, without the test code around them."""

    largest_ms: float = 0.0
    """The longest call since `begin`."""

    def begin(self) -> None:
        self.largest_ms = 0.0

    def call[T](self, function: Callable[..., T], *arguments: Any) -> T:
        began = time.thread_time_ns()
        try:
            return function(*arguments)
        finally:
            took_ms = (time.thread_time_ns() - began) / 1e6
            self.largest_ms = max(self.largest_ms, took_ms)


def rss_mib() -> float:
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / (1 << 20)


def slope(points: list[tuple[float, float]]) -> float:
    """Return the least-squares slope, or 0 if it is undefined."""
    count = len(points)
    mean_x = sum(x for x, _ in points) / max(1, count)
    mean_y = sum(y for _, y in points) / max(1, count)
    spread = sum((x - mean_x) ** 2 for x, _ in points)
    return sum((x - mean_x) * (y - mean_y) for x, y in points) / spread if spread else 0.0
