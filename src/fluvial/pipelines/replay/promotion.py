"""Publish the rows of a side table to the pipeline's result topic."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace

import numpy as np

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics.progress import ReportProgress, no_report
from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.parsing.timestamps import datetime_from_ms
from fluvial.base.transport.publisher import open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.pipelines.operators.windows.operator import exported_states
from fluvial.pipelines.plan.steps import reader_of
from fluvial.pipelines.plan.topics import forwards_in
from fluvial.pipelines.repair.protocol import Correction
from fluvial.pipelines.replay.arrow_rows import as_columns, deletion_columns
from fluvial.pipelines.replay.cascade import Cascade, new_encoder
from fluvial.pipelines.replay.plan import pipeline_and_topic
from fluvial.pipelines.replay.ranges import ALL_PARTITIONS
from fluvial.pipelines.replay.side_comparison import SideTableComparison
from fluvial.pipelines.replay.writing import check_table_generation, publish_in_chunks, wait_for_sink
from fluvial.settings import Settings
from fluvial.stream_apps.log.replays import DONE, READING, ReplayError, ReplayRecord, ReplayRecords
from fluvial.stream_apps.plan.graph import Catalog


@dataclass(frozen=True, slots=True)
class Promotion:
    """The result of a promotion: ``rows`` were published under a new generation. ``in_table`` as in `ReplaySummary`.

    ``unreached`` are the rollups that merge states, which a side table does not have.
    """

    generation: int
    rows: int
    in_table: bool
    unreached: tuple[str, ...] = ()


async def wait_for_table(
    settings: Settings, catalog: Catalog, name: str, *, report: ReportProgress = no_report
) -> bool:
    """Wait until the sink has written the pipeline's result topic, so that the comparison is complete.

    Return False if it does not: unwritten rows could then hide differences, so all rows must be promoted.
    """
    pipeline, _ = pipeline_and_topic(settings, catalog, name)
    return await wait_for_sink(settings, pipeline.result_topic, "first writes", report)


async def promote_rows(
    settings: Settings,
    catalog: Catalog,
    compared: SideTableComparison,
    rows: I64,
    *,
    report: ReportProgress = no_report,
) -> Promotion:
    """Publish rows of the side table to the result topic, under a new highest generation.

    Raises:
        PublishError: Kafka did not acknowledge all rows. The promotion can be repeated safely.
        ReplayError: the table has rows of a higher generation than the settings, written by a worker.
    """
    pipeline, plan = pipeline_and_topic(settings, catalog, compared.table.name)
    readers = forwards_in(plan).get(pipeline.name, ())
    reached = [rekey for rekey in readers if not exported_states([rekey])]
    if not pipeline.window.becomes_final:
        raise ReplayError(
            f"rows of {pipeline.name} cannot be promoted: with a higher generation, no newer event would replace them",
            hint="for a changed declaration, run `fluvial plan`, then `fluvial apply`",
        )
    topic = pipeline.result_topic
    cassandra = settings.cassandra
    async with AsyncExitStack() as stack:
        registry = stack.enter_context(open_registry(settings.registry))
        session = stack.enter_context(connected(cassandra, "read", keyspace=cassandra.keyspace))
        records = ReplayRecords(session, cassandra.keyspace)
        encoder = await asyncio.to_thread(new_encoder, settings, catalog, registry, plan, pipeline, reached)
        generation = encoder.deployment.generation(pipeline.name)
        record = await asyncio.to_thread(records.allocate, _new_record(generation, compared, topic))
        check_table_generation(compared.left, record)
        cascade = Cascade(encoder, await stack.enter_async_context(open_publisher(settings.kafka)))
        columns = as_columns(compared.right.take(rows), catalog.schema_of(topic))
        columns["generation"] = longs(np.full(len(rows), record.generation))
        no_deletions = deletion_columns(pipeline, compared.right.slice(0, 0), record.generation)
        await publish_in_chunks(
            cascade, Correction(pipeline, columns, no_deletions), np.arange(len(rows)), ALL_PARTITIONS
        )
        changed = len(compared.differences.changed)
        done = replace(record, status=DONE, changed=changed, added=len(rows) - changed, unchanged=0)
        await asyncio.to_thread(records.update, done)
    in_table = await wait_for_sink(settings, topic, "writes", report)
    return Promotion(record.generation, len(rows), in_table, tuple(reader_of(r) for r in readers if r not in reached))


def _new_record(worker_generation: int, compared: SideTableComparison, topic: str) -> ReplayRecord:
    made_by = compared.made_by
    return ReplayRecord(
        pipeline=compared.table.name,
        generation=0,
        status=READING,
        origin=compared.side,
        destination=topic,
        range_begin=datetime_from_ms(compared.span.begin),
        range_end=datetime_from_ms(compared.span.end),
        lateness=made_by.lateness if made_by else "",
        across_partitions=bool(made_by and made_by.across_partitions),
        starts={},
        ends={},
        worker_generation=worker_generation,
        fingerprint=made_by.fingerprint if made_by else "",
    )
