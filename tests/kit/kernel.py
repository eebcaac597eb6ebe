"""Skips tests that need a newer kernel."""

from pathlib import Path

import pytest

needs_rto_max = pytest.mark.skipif(
    not Path("/proc/sys/net/ipv4/tcp_rto_max_ms").exists(), reason="needs Linux 6.15"
)
