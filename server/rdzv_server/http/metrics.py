"""The Prometheus metrics. They are read between two steps of the core and rendered in a thread.

They add no work to a request, because the server keeps these numbers anyway. Label values come from
fixed lists, so a client cannot create a series. Runs are named only on request, and
nodes, keys and secrets never are.
"""

import asyncio
import os
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from prometheus_client import generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector, CollectorRegistry

from rdzv_server import log
from rdzv_server.config import Config
from rdzv_server.core.rules import history, silence
from rdzv_server.core.state.histogram import Histogram
from rdzv_server.core.state.runs import Phase
from rdzv_server.core.state.tables import Tables
from rdzv_server.health import LAG_S, STARTED_AT, STATES, CommitStats, Health
from rdzv_server.net.admission import Admission

LAG_INTERVAL_S = 0.25
"""Four timers a second cost nothing measurable, and catch every delay of this length."""

CACHE_S = 1.0
"""A page is reused this long, so any number of scrapers costs a few milliseconds per second."""

RUNS_NAMED_MAX = 100
"""Scrapers keep every series, so only the oldest runs are named. The rest count as `other`."""

OTHER = "other"

PHASES = (*(phase.value for phase in Phase), "idle")
"""An idle run has keys, but no node has joined it."""

ENDS = (
    "lost", "failed", "drained", "rejoined", "replaced", "scale_up", "closed", "finished",
    "server_restarted",
)  # fmt: skip
"""The ways in which a generation can end (`rdzv_proto.messages.Ended`)."""

REFUSALS = (
    "foreign_protocol", "version_refused", "malformed_request", "frame_too_large", "half_frame",
    "input_quota", "slow_reader", "auth_failed", "handshake_failed",
)  # fmt: skip
"""The log events for refused input."""


@dataclass
class Metrics:
    """Produces the metrics page. A standby has empty tables until it becomes the leader."""

    config: Config
    tables: Tables
    admission: Admission
    health: Health
    event_counts: Mapping[str, int]
    requests: Callable[[], int] = lambda: 0
    commits: CommitStats | None = None
    terms_lost: Callable[[], int] = lambda: 0
    damaged: Callable[[], bool] = lambda: False
    expiries: Callable[[], Mapping[str, float]] = dict
    just_stepped_down: Callable[[], bool] = lambda: False
    reload_failing: Callable[[], bool] = lambda: False

    def __post_init__(self) -> None:
        self.lag = Histogram(LAG_S)
        self._timer: asyncio.TimerHandle | None = None
        self._thread = ThreadPoolExecutor(1, "rdzv-metrics")
        self._page: asyncio.Future[bytes] | None = None
        self._collected_at = 0.0

    def start(self) -> None:
        """Keep measuring how late the event loop runs a timer."""
        loop = asyncio.get_running_loop()
        due_at = loop.time() + LAG_INTERVAL_S

        def measure() -> None:
            self.lag.observe(max(0.0, loop.time() - due_at))  # uvloop can be 1 ms early
            self.start()

        self._timer = loop.call_at(due_at, measure)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._thread.shutdown(cancel_futures=True)

    async def page(self) -> bytes:
        """Return the current page. Callers share it, so it is shielded from cancellation."""
        loop, page = asyncio.get_running_loop(), self._page
        expired = loop.time() - self._collected_at >= CACHE_S
        if page is None or expired or (page.done() and page.exception()):
            self._collected_at = loop.time()
            page = self._page = loop.run_in_executor(self._thread, render, self.collect())
        return await asyncio.shield(page)

    def collect(self) -> list[Metric]:
        return [*self._server(), *self._connections(), *self._runs(), *self._work()]

    def _server(self) -> Iterator[Metric]:
        tables, identity, clock = self.tables, self.tables.identity, self.tables.clock
        labels = ("version", "instance_id", "storage")  # Prometheus sets `instance` itself.
        info = GaugeMetricFamily("rdzv_info", "Describes this server; always 1.", labels=labels)
        version = identity.version.removeprefix("rdzv ")
        info.add_metric((version, identity.instance, tables.settings.state), 1)
        yield info
        text, shard = "The state's epoch; it changes if state is lost.", self.health.shard
        if self.config.shards == 1 or shard is None:
            yield _gauge("rdzv_epoch", text, identity.epoch)
        else:
            yield _gauges("rdzv_epoch", text, "shard", {str(shard): identity.epoch})
        yield _gauge("rdzv_shards", "The number of servers that should lead.", self.config.shards)
        running_s = 0.0 if tables.started_at is None else tables.t - tables.started_at
        text = "Time since this server began to serve; 0 while it stands by."
        yield _gauge("rdzv_uptime_seconds", text, running_s + clock.stalled_s)
        yield _gauge("rdzv_start_time_seconds", "Unix time of the process's start.", STARTED_AT)
        yield _gauge("rdzv_insecure", "1 with --insecure-no-auth.", self.config.insecure_no_auth)
        states = {state: state == self.health.state for state in STATES}
        yield _gauges("rdzv_state", "1 for the server's current state.", "state", states)
        text = "1 while this server stands by and could not take over."
        yield _gauge("rdzv_cannot_lead", text, bool(self.health.cannot_lead))
        text = "Times that this server lost the lead without being stopped."
        yield _counter("rdzv_terms_lost_total", text, self.terms_lost())
        deaf = silence.cut_off_s(tables) >= silence.OUT_OF_REACH_S or self.just_stepped_down()
        text = "1 while all nodes are silent at once, and shortly after stepping down for that."
        yield _gauge("rdzv_hears_nobody", text, deaf)
        yield _histogram("rdzv_loop_lag_seconds", "How late the event loop ran a timer.", self.lag)
        yield _counter("rdzv_stalls_total", "Times that the whole server paused.", clock.stalls)
        yield _counter("rdzv_stalled_seconds_total", "Time lost in stalls.", clock.stalled_s)
        yield _counter("rdzv_log_lines_lost_total", "Log lines that were not written.", log.lost())
        yield _gauge("rdzv_log_failing", "1 while logging fails or blocks.", bool(log.trouble()))
        text = "1 while a file of tokens, certificates or the log level is refused."
        yield _gauge("rdzv_reload_failing", text, self.reload_failing())

    def _connections(self) -> Iterator[Metric]:
        admission, tables = self.admission, self.tables
        yield _gauge("rdzv_connections", "Open connections and store ports.", admission.connections)
        yield _gauge("rdzv_connections_limit", "The connection limit.", admission.connections_max)
        yield _gauge("rdzv_openings", "Connections without a valid hello yet.", admission.openings)
        yield _counter(
            "rdzv_openings_evicted_total", "Openings cut to make room.", admission.evicted
        )
        yield _counter(
            "rdzv_turned_away_total", "Connections refused at the limit.", admission.turned_away
        )
        yield _gauge("rdzv_sessions", "Nodes and workers, connected or not.", len(tables.sessions))
        yield _counter("rdzv_auth_denied_total", "Failed authentications.", tables.denied)
        if expiries := self.expiries():
            text = "The Unix time at which the certificate of a flag expires."
            yield _gauges("rdzv_certificate_expiry_timestamp_seconds", text, "flag", expiries)
        refusals = {event: self.event_counts.get(event, 0) for event in REFUSALS}
        yield _counters("rdzv_refused_total", "Refused input, by log event.", "event", refusals)

    def _runs(self) -> Iterator[Metric]:
        phases = dict.fromkeys(PHASES, 0)
        members, participants, standbys = Counter[str](), Counter[str](), Counter[str]()
        for run in self.tables.runs.values():
            phases[run.shown_phase] += 1
            if not run.members:
                continue
            name = run.id if len(members) < RUNS_NAMED_MAX else OTHER
            members[name] += len(run.members)
            if run.generation is not None and run.generation.ended is None:
                participants[name] += len(run.generation.participants)
                standbys[name] += len(run.joins)
        yield _gauges("rdzv_runs", "Runs by phase.", "phase", phases)
        waits = (history.waiting_s(self.tables, r) for r in self.tables.runs.values() if r.forming)
        text = "The longest time that a run has now been waiting for its nodes."
        yield _gauge("rdzv_waiting_seconds", text, max(waits, default=0))
        for total, by_run, text, counts in (
            ("rdzv_members", "rdzv_run_members", "Nodes in a run.", members),
            ("rdzv_participants", "rdzv_run_participants", "Nodes with a live rank.", participants),
            ("rdzv_standbys", "rdzv_run_standbys", "Nodes waiting to enter a live run.", standbys),
        ):
            yield _gauge(total, text, counts.total())
            if self.config.metrics_runs and members:
                yield _gauges(by_run, text, "run", {name: counts[name] for name in members})

    def _work(self) -> Iterator[Metric]:
        totals, commits = self.tables.totals, self.commits
        yield _counter(
            "rdzv_generations_formed_total", "Generations formed.", totals.generations_formed
        )
        ends = {kind: totals.generations_ended[kind] for kind in ENDS}
        ends[OTHER] = totals.generations_ended.total() - sum(ends.values())
        yield _counters("rdzv_generations_ended_total", "Generations ended.", "kind", ends)
        text = "Time that restarts and pauses took, by phase."
        restarts = HistogramMetricFamily("rdzv_restart_seconds", text, labels=("phase",))
        for phase, seen in totals.restarts.items():
            restarts.add_metric((phase,), seen.cumulative(), seen.sum_s)
        yield restarts
        yield _counter("rdzv_requests_total", "Requests received.", self.requests())
        rounds = {"released": totals.rounds_released, "failed": totals.rounds_failed}
        yield _counters("rdzv_barrier_rounds_total", "Barrier rounds decided.", "outcome", rounds)
        if commits is not None:
            yield _histogram("rdzv_commit_seconds", "Time to store a commit.", commits.latency)
            text = "Times that commits began to fail or hang."
            yield _counter("rdzv_commit_failures_total", text, commits.failures)
            yield _gauge(
                "rdzv_storage_damaged", "1 if the database needs a repair.", self.damaged()
            )


@dataclass(eq=False)
class _Page(Collector):
    """Adds the process's metrics. The stock collector needs /proc/stat, which our unit hides."""

    families: list[Metric]

    def collect(self) -> Iterator[Metric]:
        yield from self.families
        yield _counter("process_cpu_seconds_total", "Processor time used.", time.process_time())
        try:
            with open("/proc/self/statm", "rb") as file:
                resident = int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        except OSError, ValueError, IndexError:
            return
        yield _gauge("process_resident_memory_bytes", "Memory in use.", resident)


def render(families: list[Metric]) -> bytes:
    """Use a private registry, because other libraries add their metrics to the global one."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Page(families))
    return generate_latest(registry)


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, text, value=value)


def _counter(name: str, text: str, value: float) -> Metric:
    return CounterMetricFamily(name, text, value=value)


def _counters(name: str, text: str, label: str, values: Mapping[str, float]) -> Metric:
    return _filled(CounterMetricFamily(name, text, labels=(label,)), values)


def _gauges(name: str, text: str, label: str, values: Mapping[str, float]) -> Metric:
    return _filled(GaugeMetricFamily(name, text, labels=(label,)), values)


def _filled(family: CounterMetricFamily | GaugeMetricFamily, values: Mapping[str, float]) -> Metric:
    for each, value in values.items():
        family.add_metric((each,), value)
    return family


def _histogram(name: str, text: str, seen: Histogram) -> Metric:
    return HistogramMetricFamily(name, text, buckets=seen.cumulative(), sum_value=seen.sum_s)
