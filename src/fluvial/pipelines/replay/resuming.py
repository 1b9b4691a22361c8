"""Store the plan of a replay in its record, and restore it after an interruption."""

from typing import cast

from fluvial.base.formats.parsing.timestamps import datetime_from_ms, ms_from_datetime
from fluvial.base.query.table_scan import WindowRange
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.replay.plan import ReplayPlan, fingerprint
from fluvial.pipelines.replay.ranges import Lateness
from fluvial.stream_apps.log.replays import READING, WRITING, ReplayError, ReplayRecord, ReplayRecords
from fluvial.stream_apps.plan.plans import TopicPlan


def new_run(plan: ReplayPlan, origin: str, destination: str, worker_generation: int) -> ReplayRecord:
    """Return the record of a new replay. Its generation is allocated later."""
    return ReplayRecord(
        pipeline=plan.pipeline.name,
        generation=0,
        status=READING,
        origin=origin,
        destination=destination,
        range_begin=datetime_from_ms(plan.span.begin),
        range_end=datetime_from_ms(plan.span.end),
        lateness=str(plan.lateness),
        across_partitions=plan.across_partitions,
        starts={p: start for p, (start, _) in plan.stretches.items()},
        ends={p: end for p, (_, end) in plan.stretches.items()},
        worker_generation=worker_generation,
        fingerprint=fingerprint(plan),
    )


def unfinished_run(records: ReplayRecords, pipeline: str, destination: str) -> ReplayRecord:
    """Return the newest unfinished replay into a destination. Blocking.

    Raises:
        ReplayError: there is none.
    """
    for record in records.of(pipeline):
        # A promotion reads no partitions. It is repeated, not resumed.
        if record.status in (READING, WRITING) and record.destination == destination and record.ends:
            return record
    raise ReplayError(
        f"there is no unfinished replay of {pipeline} into {destination}", hint="remove --resume to start one"
    )


def plan_of_run(record: ReplayRecord, origin: str, pipeline: PlannedPipeline, topic: TopicPlan) -> ReplayPlan:
    """Return the plan with which a replay was started.

    Raises:
        ReplayError: the source is different, or fluvial or the declaration has changed, so that rows could differ.
    """
    if record.origin != origin:
        raise ReplayError(
            f"generation {record.generation} was started from {record.origin}", hint="resume it from the same source"
        )
    lateness = int(record.lateness) if record.lateness.isdecimal() else cast(Lateness, record.lateness)
    span = WindowRange(ms_from_datetime(record.range_begin), ms_from_datetime(record.range_end))
    stretches = {p: (record.starts[p], end) for p, end in record.ends.items()}
    note = f"resuming generation {record.generation}, started {record.started_at:%Y-%m-%d %H:%M:%S} UTC"
    plan = ReplayPlan(pipeline, topic, span, lateness, stretches, (note,), record.across_partitions)
    if fingerprint(plan) != record.fingerprint:
        raise ReplayError(
            f"fluvial or {record.pipeline}'s declaration has changed since generation {record.generation} was started",
            hint="start a new replay without --resume: all rows of a generation must be computed alike",
        )
    return plan
