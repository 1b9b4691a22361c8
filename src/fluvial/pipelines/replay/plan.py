"""The plan of a replay: its windows, and the offsets of each partition that may contain their events."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from fluvial.base.compiling.kernel_cache import kernel_digest, kernel_sources, loaded_digest
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.query.table_scan import WindowRange
from fluvial.errors import PipelineError
from fluvial.pipelines.plan.fingerprints import digest_of
from fluvial.pipelines.plan.graph import graph_of, plan_topics, select_planned
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.topics import pipelines_in
from fluvial.pipelines.replay.ranges import Lateness, event_times, overlapping_windows
from fluvial.settings import Settings
from fluvial.stream_apps.log.replays import ReplayError
from fluvial.stream_apps.log.sources import LogExtent
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.version import __version__


class DeletedRecordsError(ReplayError):
    """Retention has deleted records that may belong to the range."""


@dataclass(frozen=True, slots=True)
class ReplayRequest:
    """A request to recompute a pipeline's rows of ``begin`` ≤ t < ``end`` (event time, epoch ms).

    ``rate`` limits the records read per second (0: no limit), ``workers`` is the number of partitions processed in
    parallel. ``into`` is the suffix of a side table ("": the result topic). ``incomplete`` accepts that retention has
    deleted records. ``archive`` is a directory, or the URL of an object
    store, to read instead of the topic.
    """

    pipeline: str
    begin: int
    end: int
    lateness: Lateness = "unlimited"
    rate: float = 0
    workers: int = 2
    into: str = ""
    across_partitions: bool = False
    incomplete: bool = False
    archive: Path | str | None = None


@dataclass(frozen=True, slots=True)
class ReplayPlan:
    """The windows to recompute (``span``) and the offset range to read of each partition (``stretches``).

    ``notes`` are messages for the operator. With ``accepts_gaps``, rows are written even if they may depend on deleted records.
    """

    pipeline: PlannedPipeline
    topic: TopicPlan
    span: WindowRange
    lateness: Lateness
    stretches: Mapping[int, tuple[int, int]]
    notes: tuple[str, ...]
    across_partitions: bool = False
    accepts_gaps: bool = False

    @property
    def offsets(self) -> int:
        """The number of offsets to read. Some may contain no record."""
        return sum(end - start for start, end in self.stretches.values())


def pipeline_and_topic(settings: Settings, catalog: Catalog, name: str) -> tuple[PlannedPipeline, TopicPlan]:
    """Return a pipeline and the plan of its source topic: the worker's plan if the worker runs the pipeline.

    Raises:
        PipelineError: the pipeline is not declared.
    """
    if any(view.name == name for view in catalog.views):
        raise PipelineError(
            f"{name} is a view, which has no replays: workers include all late events by themselves",
            hint=f"`fluvial audit {name} --recompute` checks its rows, `fluvial apply --rebuild {name}` computes them again. "
            "To add history, or to replay events into a table, see docs/backfills.md",
        )
    by_name = {p.name: p for p in graph_of(catalog).pipelines}
    if name not in by_name:
        raise PipelineError(f"unknown pipeline {name!r}", hint=f"declared pipelines: {', '.join(sorted(by_name))}")
    pipeline = by_name[name]
    of_worker = select_planned(catalog, settings.worker.pipelines)
    pipelines = of_worker if pipeline in of_worker else select_planned(catalog, name)
    return pipeline, plan_topics(pipelines, graph_of(catalog).alerts)[pipeline.source]


def earliest_timestamp(settings: Settings, topic: TopicPlan, pipeline: PlannedPipeline, span: WindowRange) -> int:
    """Return the broker timestamp (epoch ms) before which no record can belong to the range.

    An event is at most ``worker.max_ahead_seconds`` later than its broker timestamp, otherwise it is dead-lettered. A
    tick that completes an import is at most one window, up to a day, and the lateness later than its own timestamp.
    """
    return event_times(pipeline, span)[0] - _lookback_ms(settings, topic, pipeline)


def plan_replay(
    settings: Settings, request: ReplayRequest, pipeline: PlannedPipeline, topic: TopicPlan, source: LogExtent
) -> ReplayPlan:
    """Plan a request. ``source.since`` must be the look-up of `earliest_timestamp`.

    Raises:
        ReplayError: the range is empty.
        DeletedRecordsError: retention has deleted records that may belong to the range.
    """
    if request.begin >= request.end:
        raise ReplayError("the range is empty", hint="--from must be before --to")
    if request.across_partitions and request.lateness != "unlimited":
        raise ReplayError(
            "--lateness cannot be combined with --across-partitions: events of different partitions have no order",
            hint="remove --lateness",
        )
    if pipeline.window.keeps_only_newest and (request.across_partitions or request.lateness != "unlimited"):
        option = "--across-partitions" if request.across_partitions else "--lateness"
        raise ReplayError(
            f"{option} does not apply to {pipeline.name}, whose rows are single events that are never late",
            hint=f"remove {option}",
        )
    span = overlapping_windows(pipeline, request.begin, request.end)
    notes = [_range_note(pipeline, request, span)]
    reason_to_read_all = _reason_to_read_all(pipeline, request)
    if reason_to_read_all:
        notes.append(f"{reason_to_read_all}: the topic is read from its first record")
    missing = _find_deleted_records(settings, pipeline, span, source)
    if missing:
        partition, begins = missing
        message = f"retention has deleted records of {pipeline.source}[{partition}] that may belong to the range"
        if not request.incomplete:
            raise DeletedRecordsError(
                message, hint=_earlier_hint(pipeline, begins, _lookback_ms(settings, topic, pipeline))
            )
        notes.append(f"{message}: windows are computed from the remaining records, even if the table has complete rows")
    if pipeline.named_aggregates.ordered() and not request.incomplete and any(f for f, _ in source.bounds.values()):
        notes.append("retention has deleted records: rows that have no earlier reading of their key remain unchanged")
    stretches = {}
    for partition, (first, end) in source.bounds.items():
        first_record = source.since[partition]
        start = first if reason_to_read_all else end if first_record is None else max(first_record[0], first)
        stretches[partition] = (min(start, end), end)
    if request.archive is not None:
        notes.append(f"reading the archive in {request.archive}: records after its end are not included")
    if request.across_partitions:
        notes.append("all partitions are read into one state, one after the other, so that a key's events are combined")
    return ReplayPlan(
        pipeline, topic, span, request.lateness, stretches, tuple(notes), request.across_partitions, request.incomplete
    )


def fingerprint(plan: ReplayPlan) -> str:
    """Return a digest of everything besides the log that determines the rows: the declaration and the program."""
    program = __version__, loaded_digest() or kernel_digest(kernel_sources())
    return digest_of((plan.pipeline, plan.lateness, plan.across_partitions, program))


def _lookback_ms(settings: Settings, topic: TopicPlan, pipeline: PlannedPipeline) -> int:
    completed = [p for p in pipelines_in(topic) if p.closed_by == "import"]
    longest = max(min(p.window.length_ms, DAY_MS) + p.lateness_ms for p in (*completed, pipeline))
    return int(settings.worker.max_ahead_seconds * 1000) + longest


def _range_note(pipeline: PlannedPipeline, request: ReplayRequest, span: WindowRange) -> str:
    if pipeline.window.is_merging:
        return f"sessions that start from {iso_from_ms(span.begin)} to {iso_from_ms(span.end)}"
    if pipeline.window.keeps_only_newest:
        return f"keys whose newest event is from {iso_from_ms(span.begin)} to {iso_from_ms(span.end)}"
    last = event_times(pipeline, span)[1]
    assert last is not None
    wider = "" if (span.begin, last) == (request.begin, request.end) else ", widened to whole windows"
    return f"windows from {iso_from_ms(span.begin)} to {iso_from_ms(last)}{wider}"


def _reason_to_read_all(pipeline: PlannedPipeline, request: ReplayRequest) -> str:
    if request.lateness != "unlimited":
        return "lateness depends on all earlier records"
    if ordered := pipeline.named_aggregates.ordered():
        return f"{ordered[0]} continues from each key's earlier readings"
    if pipeline.window.keeps_only_newest and pipeline.identity and not pipeline.identity_has_time:
        return "an event may repeat one from before the range"
    if pipeline.upstream:
        return f"the event time of {pipeline.source}, a rekeyed topic, follows from all its records"
    return ""


def _find_deleted_records(
    settings: Settings, pipeline: PlannedPipeline, span: WindowRange, source: LogExtent
) -> tuple[int, int | None] | None:
    """Return a partition that may lack records of the range, and the timestamp of its first remaining record."""
    for partition, (first, end) in sorted(source.bounds.items()):
        first_record = source.since[partition]
        if first == 0:
            continue
        if first_record is not None and first_record[0] <= first:
            return partition, first_record[1]
        if first == end and event_times(pipeline, span)[0] < _retained_since(settings):
            return partition, None
    return None


def _earlier_hint(pipeline: PlannedPipeline, begins: int | None, lookback_ms: int) -> str:
    accept = "use --incomplete to compute windows from the remaining records"
    if begins is None:
        return accept
    complete_from = _first_complete_time(pipeline, begins, lookback_ms)
    return f"use --from {iso_from_ms(complete_from)}, the first complete window, or {accept}"


def _first_complete_time(pipeline: PlannedPipeline, begins: int, lookback_ms: int) -> int:
    """Return the start of the first window to which no record before the timestamp ``begins`` can belong."""
    complete_from = begins + lookback_ms + 1 + pipeline.window.merge_gap_ms
    return overlapping_windows(pipeline, complete_from, complete_from + 1).end


def first_complete_time(
    settings: Settings, pipeline: PlannedPipeline, topic: TopicPlan, source: LogExtent
) -> int | None:
    """Return the event time (epoch ms) from which the log has all events; None if retention has deleted none.

    ``source.since`` must have the first record of each partition.
    """
    begins = [
        _retained_since(settings) if (record := source.since[p]) is None else record[1]
        for p, (first, _) in source.bounds.items()
        if first > 0
    ]
    return _first_complete_time(pipeline, max(begins), _lookback_ms(settings, topic, pipeline)) if begins else None


def _retained_since(settings: Settings) -> int:
    hours = settings.kafka.retention_hours
    return 0 if hours < 0 else settings.clients.now_ms() - hours * 3_600_000
