"""The input and the result of a driver."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from fluvial.base.formats.columnar.records import Column, Spans
from fluvial.base.query.table_scan import WindowRange
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.operators.windows.forgetting import ForgettingOffsets
from fluvial.pipelines.operators.windows.repair.recompute import without_lateness
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.replay.ranges import Lateness


@dataclass(frozen=True, slots=True)
class ReplayTask:
    """The rows to recompute.

    Attributes:
        pipeline: the pipeline as it is declared.
        span: its windows.
        lateness: which late events count.
        ends: the offset before which each partition is read.
        partition: the source partition of the rows: one of these, or `ALL_PARTITIONS`.
        upstream_partitions: of a rekeyed topic.
        first_offset: that of the oldest record that the log still has; see `Baselines`.
        exported: the aggregates whose states the rows also have, because rollups merge them.
        forgetting: of the partitions in which the worker may forget keys.
    """

    pipeline: PlannedPipeline
    span: WindowRange
    lateness: Lateness
    ends: Mapping[int, int]
    partition: int = 0
    upstream_partitions: int = 0
    first_offset: int = 0
    exported: Collection[str] = ()
    forgetting: Mapping[int, ForgettingOffsets] = field(default_factory=dict)

    @property
    def last_offset(self) -> int:
        """The source offset of rows that no record has closed."""
        return max(self.ends.values(), default=0) - 1

    def new_windows(self, lateness: Lateness) -> Aggregation:
        """Return empty windows of the pipeline with an allowed lateness, without early rows."""
        return Aggregation(
            _with_lateness(self.pipeline, lateness),
            partition=self.partition,
            upstream_partitions=self.upstream_partitions,
            exported=self.exported,
        )

    def new_clock(self) -> Aggregation:
        """Return windows with only a count: enough to find out which ones the worker has closed."""
        counting = replace(self.pipeline, early_ms=0, aggregates=("count",), value=None, distinct=None, top=None)
        return Aggregation(counting, partition=self.partition, upstream_partitions=self.upstream_partitions)


@dataclass(frozen=True, slots=True)
class ReplayCounts:
    """The windows that a replay writes, those that are still open (not written), and the included late events.

    ``open_split_windows`` are the open windows of keys that have events in several partitions.
    """

    windows: int = 0
    open_windows: int = 0
    late_events: int = 0
    open_split_windows: int = 0

    def __add__(self, other: "ReplayCounts") -> "ReplayCounts":
        return ReplayCounts(
            self.windows + other.windows,
            self.open_windows + other.open_windows,
            self.late_events + other.late_events,
            self.open_split_windows + other.open_split_windows,
        )


@dataclass(frozen=True, slots=True)
class ReplayedRows:
    """The rows to write, and the ``keys`` of all windows in the range, including the open ones."""

    columns: dict[str, Column]
    keys: Spans
    counts: ReplayCounts


def _with_lateness(pipeline: PlannedPipeline, lateness: Lateness) -> PlannedPipeline:
    """Return the pipeline with another allowed lateness, and an idle timeout that does not undercut it."""
    if pipeline.window.keeps_only_newest:
        return pipeline
    if lateness == "declared":
        return replace(pipeline, early_ms=0)
    if lateness == "unlimited":
        return without_lateness(pipeline)
    idle = max(pipeline.idle_timeout_ms, pipeline.window.length_ms + lateness)
    return replace(pipeline, early_ms=0, lateness_ms=lateness, idle_timeout_ms=idle)
