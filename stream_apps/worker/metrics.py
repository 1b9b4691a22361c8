"""The metrics of a worker process. They are updated per batch and per checkpoint, never per event.

After a batch, the counters grow by the difference from the stage's previous status, which has its ledger. Gauges are combined
over all partitions when Prometheus collects them.
"""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from faust.types import TP

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import ArrayHistogram, LabelledCounter, MetricFamily, MetricSpec
from fluvial.base.formats.columnar.records import Spans
from fluvial.base.transport.dead_letters import list_named_readers
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage

# Outcomes of records in the ledger, and the label values of the metric.
OUTCOMES = {
    "aggregated": "aggregated",
    "duplicates": "duplicate",
    "dead_lettered": "dead_lettered",
    "ticks": "tick",
    "filtered": "filtered",
}
# Of these gauges, the worst partition counts. The others are added up.
MAXIMA = (metrics.CHECKPOINT_AGE, metrics.VIEW_LAG)
# The following counters and gauges are reported even without a sample.
TOPIC_COUNTERS = (metrics.RECORDS, metrics.CHECKPOINTS, metrics.CHECKPOINT_FAILURES, metrics.CHECKPOINT_BYTES)
COUNTERS = (
    *TOPIC_COUNTERS,
    *(metrics.EVENTS, metrics.ALERTS),
    *(metrics.VIEW_CPU, metrics.VIEW_CHANGES, metrics.VIEW_FAILURES),
)
PARTITION_GAUGES = (
    *MAXIMA,
    *(metrics.SKIPPED, metrics.LEDGER_DIFFERENCE, metrics.LEFT_OUT),
    *(metrics.VIEW_BYTES, metrics.TABLE_BYTES, metrics.VIEW_ISOLATED, metrics.VIEW_PAUSED),
)


@dataclass(slots=True)
class _PartitionStatus:
    """A partition after its last batch: its ledger and gauges, and since when no checkpoint covers its state."""

    ledger: dict[str, dict[str, int]]
    skipped: int
    gauges: list[tuple[MetricSpec, str, float]]
    views_behind_since_ms: dict[str, int | None]
    view_cpu_seconds: dict[str, float]
    uncovered_since: float | None = None

    def list_samples(self, tp: TP, now: float, clock: float) -> Iterator[tuple[MetricSpec, tuple[str, ...], float]]:
        """Yield its gauges with their labels. ``now`` is in seconds since 1970, and ``clock`` is monotonic."""
        yield metrics.SKIPPED, (tp.topic,), self.skipped
        yield metrics.CHECKPOINT_AGE, (tp.topic,), 0.0 if self.uncovered_since is None else clock - self.uncovered_since
        for view, counts in self.ledger.items():
            difference = counts["records"] - sum(counts.get(name, 0) for name in OUTCOMES)
            # Two partitions' differences must not cancel each other.
            yield metrics.LEDGER_DIFFERENCE, (tp.topic, view), abs(difference)
        for view, since_ms in self.views_behind_since_ms.items():
            yield metrics.VIEW_LAG, (view,), 0.0 if since_ms is None else max(now - since_ms / 1000, 0.0)
        for metric, owner, value in self.gauges:
            yield metric, (owner.partition(":")[2] if metric is metrics.TABLE_BYTES else owner,), value


@dataclass(slots=True)
class WorkerMetrics:
    """The metrics of one worker process. The processing threads call `batch`; other threads read the metrics."""

    wall: Callable[[], float] = time.time
    clock: Callable[[], float] = time.monotonic
    #: Functions that return the metrics of the worker's extensions.
    collectors: list[Callable[[], Iterable[MetricFamily]]] = field(default_factory=list)
    batch_records: ArrayHistogram = field(default_factory=lambda: ArrayHistogram(metrics.WORKER_BATCH_RECORDS))
    batch_seconds: ArrayHistogram = field(default_factory=lambda: ArrayHistogram(metrics.WORKER_BATCH_SECONDS))
    publish_seconds: ArrayHistogram = field(default_factory=lambda: ArrayHistogram(metrics.WORKER_PUBLISH_SECONDS))
    checkpoint_stall: ArrayHistogram = field(default_factory=lambda: ArrayHistogram(metrics.CHECKPOINT_STALL))
    #: The number of batches that are being processed or published.
    unfinished: int = 0
    _counters: dict[MetricSpec, LabelledCounter] = field(
        default_factory=lambda: {metric: LabelledCounter(metric) for metric in COUNTERS}
    )
    _seen: dict[TP, _PartitionStatus] = field(default_factory=dict)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def assigned(self, stage: PartitionStage) -> None:
        """Add an assigned partition; the records in its restored state have been counted before."""
        with self._lock:
            self._seen[_place(stage)] = now = _partition_status(stage)
            # Start at 0: Prometheus sees no increase in a counter that first appears with 3.
            for metric in TOPIC_COUNTERS:
                self._add(metric, 0, stage.plan.topic)
            for branch in stage.branches:
                for metric, labels in branch.operator.list_counters():
                    self._add(metric, 0, *labels)
            for view in now.view_cpu_seconds:
                self._add(metrics.VIEW_CPU, 0, view)
            for view in now.ledger:
                for outcome in OUTCOMES.values():
                    self._add(metrics.EVENTS, 0, stage.plan.topic, view, outcome)

    def revoked(self, tp: TP) -> None:
        """Remove a partition that was revoked."""
        with self._lock:
            self._seen.pop(tp, None)

    def batch(self, stage: PartitionStage, out: StageOutput, seconds: float) -> None:
        """Count a batch: its records by outcome, its rows, and its duration."""
        self.batch_records.observe(out.records)
        self.batch_seconds.observe(seconds)
        with self._lock:
            if _place(stage) in self._seen:
                self._add(metrics.RECORDS, out.records, stage.plan.topic)
        self.update(stage, out)

    def update(self, stage: PartitionStage, out: StageOutput) -> None:
        """Count what the branches of a stage have done since the last call."""
        now = _partition_status(stage)
        with self._lock:
            before = self._seen.get(_place(stage))
            if before is None:  # revoked meanwhile: its new owner counts it
                return
            now.uncovered_since = self.clock() if before.uncovered_since is None else before.uncovered_since
            self._seen[_place(stage)] = now
            topic = stage.plan.topic
            for view, counted in now.ledger.items():
                earlier = before.ledger.get(view, {})
                if counted.get("covered", 0) < earlier.get("covered", 0):  # a view repeats records after a failure
                    now.ledger[view] = earlier
                    continue
                for name, outcome in OUTCOMES.items():
                    if increase := counted.get(name, 0) - earlier.get(name, 0):
                        self._add(metrics.EVENTS, increase, topic, view, outcome)
            for metric, labels, amount in out.counts:
                self._add(metric, amount, *labels)
            for view, seconds in now.view_cpu_seconds.items():
                self._add(metrics.VIEW_CPU, max(seconds - before.view_cpu_seconds.get(view, 0.0), 0.0), view)
            for report in out.failures:
                for owner in list_named_readers(report.fields["error_message"]):
                    self._add(metrics.VIEW_FAILURES, 1, owner)
            for alerts in out.alerts:
                rules = alerts["rule"]
                states = alerts["state"]
                assert isinstance(rules, Spans)
                assert isinstance(states, Spans)
                for i in range(len(rules)):
                    rule_name = (rules.bytes_at(i) or b"").decode()
                    self._add(metrics.ALERTS, 1, rule_name, (states.bytes_at(i) or b"").decode())

    def _add(self, metric: MetricSpec, amount: float, *labels: str) -> None:
        self._counters.setdefault(metric, LabelledCounter(metric)).add(amount, *labels)

    def checkpoint(self, stage: PartitionStage, covers: int, size: int, stalled_seconds: float) -> None:
        """Count a checkpoint that Kafka has acknowledged, of the state before offset ``covers``."""
        self.checkpoint_stall.observe(stalled_seconds)
        with self._lock:
            self._add(metrics.CHECKPOINTS, 1, stage.plan.topic)
            self._add(metrics.CHECKPOINT_BYTES, size, stage.plan.topic)
            seen = self._seen.get(_place(stage))
            if seen is not None:
                seen.uncovered_since = None if stage.next_offset <= covers else self.clock()

    def checkpoint_failed(self, topic: str) -> None:
        """Count a checkpoint that could not be written."""
        with self._lock:
            self._add(metrics.CHECKPOINT_FAILURES, 1, topic)

    def collect(self) -> Iterator[MetricFamily]:
        """Return the current metrics."""
        with self._lock:
            seen = dict(self._seen)
            yield from (counter.family() for counter in self._counters.values())
        now = self.wall()
        clock = self.clock()
        gauges = {metric: defaultdict[tuple[str, ...], float](int) for metric in PARTITION_GAUGES}
        for tp, status in seen.items():
            for metric, labels, value in status.list_samples(tp, now, clock):
                samples = gauges.setdefault(metric, defaultdict(int))
                samples[labels] = max(samples[labels], value) if metric in MAXIMA else samples[labels] + value
        for collect in self.collectors:
            yield from collect()
        yield from (MetricFamily(metric, dict(samples)) for metric, samples in gauges.items())
        yield MetricFamily(metrics.WORKER_UNFINISHED, {(): self.unfinished})
        yield MetricFamily(metrics.WORKER_BATCH_RECORDS, {(): self.batch_records})
        yield MetricFamily(metrics.WORKER_BATCH_SECONDS, {(): self.batch_seconds})
        yield MetricFamily(metrics.WORKER_PUBLISH_SECONDS, {(): self.publish_seconds})
        yield MetricFamily(metrics.CHECKPOINT_STALL, {(): self.checkpoint_stall})


def _place(stage: PartitionStage) -> TP:
    return TP(stage.plan.topic, stage.partition)


def _partition_status(stage: PartitionStage) -> _PartitionStatus:
    return _PartitionStatus(
        stage.ledger(),
        stage.skipped,
        [*stage.gauges(), *_list_isolation_gauges(stage)],
        _find_views_behind(stage),
        {view: meter.total.cpu_seconds for view, meter in stage.usage.meters.items()},
    )


def _list_isolation_gauges(stage: PartitionStage) -> Iterator[tuple[MetricSpec, str, float]]:
    for branch in stage.branches:
        if branch.step.can_be_isolated:
            yield metrics.VIEW_ISOLATED, branch.step.name, int(branch.is_suspended and branch.pause is None)
            yield metrics.VIEW_PAUSED, branch.step.name, int(branch.pause is not None)


def _find_views_behind(stage: PartitionStage) -> dict[str, int | None]:
    """Return for each view since when its unpublished or unread records are overdue, in epoch ms; None if it has none."""
    times = {}
    live_offset = stage.live_offset
    for branch in stage.branches:
        if branch.operator.reports_lag:
            has_unread = stage.is_backlog or branch.next_offset < live_offset
            since_ms = branch.operator.dirty_since_ms or (branch.newest_record_ms if has_unread else None)
            times[branch.step.name] = None if since_ms is None else since_ms + branch.step.lag_ms
    return times
