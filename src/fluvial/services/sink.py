"""The process ``fluvial sink``, which writes the result topics of views, and the alerts, to Cassandra.

This module describes each topic for `fluvial.sinks.app.Sink` (its table, decoder and dead letters), connects to Cassandra, and
replaces these descriptions at each revision.

While the topic of a rebuilt view is held, the sink skips it, or writes only the old generation and commits no offsets. The
"stores" here are Kafka and Cassandra, which a sink checks for lost data.
"""

import asyncio
import logging
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from fluvial.base.cassandra import DRIVER_ERRORS, CassandraError, close, connect
from fluvial.base.diagnostics.traces import NO_TRACING, Tracer, traced
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import DatumWriter, load_schema
from fluvial.base.formats.columnar.records import RecordColumns, RowError
from fluvial.base.formats.row_versions import last_version, version_of
from fluvial.base.transport.app import VIEW_COMMIT_BURST, FetchOptions
from fluvial.base.transport.dead_letter_limit import CheckedRecords, DeadLetterLimits
from fluvial.base.transport.dead_letters import dead_letters
from fluvial.base.transport.deployment import DeploymentRecord, ViewRebuild, deployment_topic, read_deployment
from fluvial.base.transport.erased import read_erased, read_outdated
from fluvial.base.transport.gaps import AcceptedGaps
from fluvial.base.transport.passed_ranges import PassedRanges
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.base.transport.sink_gaps import record_sink_gap
from fluvial.deployment.changes.replaced_rows import select_versions, skipping_replaced_rows
from fluvial.deployment.changes.services import left_out, require_runnable
from fluvial.deployment.monitoring.health import monitored
from fluvial.deployment.stores.losses import StoreCheck
from fluvial.deployment.stores.watch import StoreWatch
from fluvial.errors import FluvialError
from fluvial.services.lifecycle import run_apps, service_metrics
from fluvial.services.reloading import FollowRevisions, Revision, ignore_revisions
from fluvial.settings import Settings
from fluvial.sinks.app import FETCH_BYTES, MakeDeadLetters, Sink, SinkTopic
from fluvial.sinks.tables import ALERTS_TARGET, declared_target
from fluvial.stream_apps.declare.alerts import ALERT, ALERTS_TOPIC
from fluvial.stream_apps.plan.graph import DEAD_LETTER, Catalog
from fluvial.stream_apps.plan.results import ResultTable

log = logging.getLogger(__name__)


# How long a fetch waits for more records. Workers publish rows in bursts, so a longer wait would mostly delay them.
VIEW_WAIT_MS = 50


async def run_sink(
    settings: Settings, catalog: Catalog, from_available: AcceptedGaps, follow: FollowRevisions = ignore_revisions
) -> None:
    """Run a sink until SIGINT or SIGTERM.

    Raises:
        FluvialError: the sink could not start, or failed.
    """
    async with traced(settings.traces, "sink") as tracing:
        with open_registry(settings.registry) as registry:
            sink = build_sink(settings, catalog, registry, from_available, traces=tracing)
            try:
                collectors = (*service_metrics(sink), sink.stores.collect)
                async with (
                    monitored(settings.watch, "sink", sink.not_ready_reason, *collectors),
                    follow(settings, [partial(sink.follow, registry)]),
                ):
                    await run_apps([sink.app])
            finally:
                sink.close()


class WatchedSink(Sink):
    """A sink that notices when Kafka or Cassandra has lost data, and that follows changes of views."""

    stores: StoreWatch
    deployment: DeploymentRecord
    #: The generation of each view's rows, by result topic.
    view_generations: dict[str, int]

    def not_ready_reason(self) -> str | None:
        return super().not_ready_reason() if self.topics else None

    async def follow(self, registry: Registry, revision: Revision) -> None:
        """Continue with the views of a revision. It raises the same errors as `build_sink`."""
        settings, catalog, deployment = revision
        topics = await asyncio.to_thread(_list_topics, revision, registry, self.pauses.limits)
        for name in deployment.live_former_views:
            if name in catalog.results and (topic := self.topics.get(catalog.results[name].result_topic)):
                if deployment.awaits_new_generation(name):
                    versions = range(version_of(topic.generation, 0), version_of(topic.generation + 1, 0))
                    select_rows = select_versions(catalog.schema_of(topic.name), versions, registry)
                    topics.append(replace(topic, select_rows=select_rows, is_held=True))
                elif all(other.name != topic.name for other in topics):  # it is paused while its rebuild begins
                    topics.append(topic)
        alerts = self.topics.get(settings.kafka.topic(ALERTS_TOPIC))
        if alerts is not None and all(topic.name != alerts.name for topic in topics):
            topics.append(alerts)  # the replaced versions of views may still publish alerts
        self.deployment = deployment
        self.view_generations = _list_view_generations(catalog, deployment)
        await self.reload(topics)
        check = await asyncio.to_thread(StoreCheck, settings, catalog, deployment, self._session, registry)
        await asyncio.to_thread(self.stores.replace_check, check)
        self.app.revision = deployment.revision
        self.app.early_commit.fire()

    def watch(self, stores: StoreWatch) -> None:
        """Check the stores now, and regularly while the app runs. Blocking.

        Raises:
            StoreLostError: the tables have rows of another log.
        """
        self.stores = stores
        try:
            stores.check()
        except FluvialError:
            stores.close()
            raise
        stores.repeat_in(self.app, self.tasks)

    def close(self) -> None:
        """Close all connections, after the app has stopped."""
        self.stores.close()
        super().close()


class DeadLetterWriter:
    """Creates dead letters for bad records of a topic, unless most records are bad. One thread at a time may call it."""

    def __init__(self, writer: DatumWriter, limits: DeadLetterLimits) -> None:
        self._writer = writer
        self._limits = limits

    def __call__(self, records: RecordColumns, errors: Sequence[RowError]) -> Sequence[ProducerRecord]:
        """Return a dead letter per error.

        Raises:
            BadRangeError: too many records of the partition are bad.
        """
        self._limits.open(records.topic, records.partition).note(CheckedRecords(records, errors))
        return [ProducerRecord(d.key, self._writer.write(d.fields)) for d in dead_letters(records, list(errors))]


def build_sink(
    settings: Settings,
    catalog: Catalog,
    registry: Registry,
    from_available: AcceptedGaps | None = None,
    *,
    traces: Tracer = NO_TRACING,
    deployment: DeploymentRecord | None = None,
) -> WatchedSink:
    """Return a sink for the configured views. Contacts the registry and Kafka, and connects to Cassandra.

    ``from_available`` are the gaps in the log that may be skipped. ``deployment`` is used instead of the recorded one.

    Raises:
        CassandraError: Cassandra cannot be reached, or does not answer in time.
        TransportError: Kafka does not answer.
        SinkError: a table is missing, or differs from its declaration.
        SchemaError: a schema is not registered.
        PipelineError: the settings name an unknown table or view.
        StoreLostError: the tables have rows of another log.
    """
    deployment = deployment or read_deployment(settings)
    require_runnable(left_out(settings, catalog, deployment))
    results = catalog.select_results(settings.worker.pipelines)
    if held_names := [result.name for result in results if deployment.awaits_new_generation(result.name)]:
        log.info("no rows are written to %s until `fluvial apply` has finished the rebuild", ", ".join(held_names))
    ratio, run = settings.worker.dead_letter_ratio, settings.worker.dead_letter_run
    limits = DeadLetterLimits(ratio=ratio, run=run, passed=PassedRanges(settings.kafka))
    topics = _list_topics(Revision(settings, catalog, deployment), registry, limits)
    session: Any = connect(settings.cassandra, "write")
    try:
        sink: WatchedSink = WatchedSink(
            settings.kafka,
            settings.sink,
            settings.cassandra,
            session,
            topics,
            from_available=from_available,
            on_skipped=lambda gap: record_sink_gap(settings, sink.view_generations, gap.topic),
            is_settled=lambda gap: sink.deployment.can_skip_to(gap.topic, gap.partition, gap.first),
            idle_topic=settings.kafka.topic(deployment_topic(settings.worker.group)),
            limits=limits,
            traces=traces,
        )
        sink.deployment = deployment
        sink.view_generations = _list_view_generations(catalog, deployment)
        sink.app.early_commit.burst = VIEW_COMMIT_BURST
        sink.app.fetch_options = FetchOptions.for_bursts(FETCH_BYTES, VIEW_WAIT_MS)
        sink.app.standby_hint = "add partitions to the result topics of views (docs/deployment.md#use-several-cores)"
        sink.app.revision = deployment.revision
        sink.watch(StoreWatch(StoreCheck(settings, catalog, deployment, session, registry)))
    except FluvialError:
        close(session)
        raise
    except DRIVER_ERRORS as e:  # connected, but Cassandra is still starting or overloaded
        close(session)
        raise CassandraError(
            f"Cassandra does not answer the sink: {type(e).__name__}: {e}",
            hint="check Cassandra with `fluvial status`, then restart the sink",
        ) from None
    return sink


def _list_view_generations(catalog: Catalog, deployment: DeploymentRecord) -> dict[str, int]:
    return {view.result_topic: deployment.row_generation(view.name) for view in catalog.views}


def _list_topics(revision: Revision, registry: Registry, limits: DeadLetterLimits) -> list[SinkTopic]:
    """Return all but the held topics. Blocking."""
    settings, catalog, deployment = revision
    results = catalog.select_results(settings.worker.pipelines)
    any_topic = results[0].result_topic if results else catalog.topics[0].name
    writer = _dead_letter_writer(registry, any_topic)
    write_dead_letters = DeadLetterWriter(writer, limits)
    topics = [
        _describe_result_topic(result, revision, registry, write_dead_letters)
        for result in results
        if not deployment.awaits_new_generation(result.name)
    ]
    if any(result.name in catalog.alert_sources.values() for result in results):
        topics.append(
            SinkTopic(
                settings.kafka.topic(ALERTS_TOPIC),
                ALERTS_TARGET,
                Decoder(load_schema(ALERT), registry),
                write_dead_letters,
            )
        )
    names = [topic.name for topic in topics]
    erased_offsets = read_erased(settings.kafka, names)
    outdated = read_outdated(settings.kafka, names)
    return [replace(topic, erased_offsets=erased_offsets, outdated=outdated) for topic in topics]


def _describe_result_topic(
    result: ResultTable, revision: Revision, registry: Registry, write_dead_letters: MakeDeadLetters
) -> SinkTopic:
    deployment = revision.deployment
    schema = revision.catalog.schema_of(result.result_topic)
    generation = deployment.recorded_generation + deployment.row_raised_by(result.name)
    rebuild = deployment.rebuilds.get(result.name)
    select_rows = None
    if isinstance(rebuild, ViewRebuild) and rebuild.inputs and rebuild.raised_by and rebuild.is_unfinished:
        # The replaced rows of a view may not fit its table. Their final deletions have the last version of their generation.
        select_rows = select_versions(schema, range(last_version(generation - 1), sys.maxsize), registry)
    return SinkTopic(
        result.result_topic,
        declared_target(result),
        Decoder(schema, registry),
        skipping_replaced_rows(write_dead_letters, schema, deployment.row_generation(result.name), registry),
        select_rows=select_rows,
        generation=generation,
    )


def _dead_letter_writer(registry: Registry, topic: str) -> DatumWriter:
    schema = load_schema(DEAD_LETTER)
    return DatumWriter(schema, registry.schema_id(f"{topic}.dead-letter-value", schema))
