"""Metrics for the HTTP tests."""

from typing import Any

from rdzv_server.config import Config
from rdzv_server.health import Health
from rdzv_server.http.metrics import Metrics
from rdzv_server.net.admission import Admission
from tests.lab import Lab


def metrics_of(lab: Lab | None = None, **options: Any) -> Metrics:
    health = Health()
    health.started = True
    return Metrics(Config(**options), (lab or Lab()).core.tables, Admission(1_000), health, {})
