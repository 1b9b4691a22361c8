"""The process ``fluvial worker``, which stores tables and computes views.

This module checks the deployment, and assembles a `Worker` from decoders, encoders, checkpoint storage and background tasks. Its
`StageFactory` creates a stage for each assigned partition. `reload_worker` replaces these parts at a revision.

``faust -A fluvial.stream_apps worker`` runs the app that `worker_app` returns.
"""

import asyncio
import logging
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial

from fluvial.base.diagnostics.logs import set_up_logging
from fluvial.base.diagnostics.traces import NO_TRACING, Tracer, traced
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.transport.admin import KafkaAdmin, partition_counts
from fluvial.base.transport.app import BatchApp
from fluvial.base.transport.deployment import DeploymentRecord, read_deployment
from fluvial.base.transport.erased import NOTHING_ERASED, read_erased, read_skipped_by_views
from fluvial.base.transport.gaps import AcceptedGaps
from fluvial.base.transport.passed_ranges import PassedRanges
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.deployment.changes.declarations import load_service_catalog, require_applied_columns
from fluvial.deployment.changes.services import left_out_by_workers, require_runnable
from fluvial.deployment.changes.views.edits.required_columns import add_required_columns
from fluvial.deployment.changes.views.plan_versions import settle_versions
from fluvial.deployment.monitoring.health import monitored
from fluvial.deployment.monitoring.servers import require
from fluvial.deployment.provision.topic_settings import find_short_retentions, raise_settings
from fluvial.deployment.provision.topics import required_retentions
from fluvial.errors import FluvialError
from fluvial.services.encoders import topic_encoders
from fluvial.services.lifecycle import run_apps, service_metrics
from fluvial.services.memory import reuse_batch_memory
from fluvial.services.overtaken import run_without_overtaken
from fluvial.services.reloading import FollowRevisions, Revision, ignore_revisions
from fluvial.services.snapshot_tasks import SnapshotTasks
from fluvial.services.trimming import TopicTrimmer
from fluvial.services.warm_up import warm_up
from fluvial.settings import Settings, load_settings, secrets_of
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.opening import choose_grace_seconds, open_checkpoints_for_writing
from fluvial.stream_apps.checkpoints.set_back import refuse_set_back_kafka
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.views.deployment.replaced_views import add_replaced_encoders, add_replaced_views
from fluvial.stream_apps.views.deployment.shuffle_starts import settle_shuffle_starts
from fluvial.stream_apps.views.routing.extension import Routers
from fluvial.stream_apps.views.routing.lag import TaskLag
from fluvial.stream_apps.views.saved.task import RowSaver
from fluvial.stream_apps.views.scheduling.tasks import ViewTasks
from fluvial.stream_apps.worker.app import Worker, WorkerServices
from fluvial.stream_apps.worker.encoding import TopicEncoders
from fluvial.stream_apps.worker.first_offsets import TableLogs, settle_table_offsets
from fluvial.stream_apps.worker.rebuilds import view_generations
from fluvial.stream_apps.worker.stage_factory import StageFactory
from fluvial.stream_apps.worker.tasks.topic_guard import TopicGuard

log = logging.getLogger(__name__)

# Batches wait while the worker asks Kafka whether its topics have changed, but no longer than this.
DESCRIBE_SECONDS = 2.0


async def run_worker(
    settings: Settings, catalog: Catalog, from_available: AcceptedGaps, follow: FollowRevisions = ignore_revisions
) -> None:
    """Run a worker until SIGINT or SIGTERM.

    Raises:
        FluvialError: the worker could not start, or failed.
    """
    await run_without_overtaken(
        settings, catalog, lambda remaining: _run_worker(remaining, catalog, from_available, follow)
    )


async def _run_worker(
    settings: Settings, catalog: Catalog, from_available: AcceptedGaps, follow: FollowRevisions
) -> None:
    async with traced(settings.traces, "worker") as tracing:
        with open_registry(settings.registry) as registry:
            worker = build_worker(settings, catalog, registry, from_available, traces=tracing)
            async with (
                monitored(settings.watch, "worker", worker.not_ready_reason, *service_metrics(worker)),
                follow(settings, [partial(reload_worker, worker, registry)]),
            ):
                await run_apps([worker.app])


def build_worker(
    settings: Settings,
    catalog: Catalog,
    registry: Registry,
    from_available: AcceptedGaps | None = None,
    *,
    traces: Tracer = NO_TRACING,
) -> Worker:
    """Return a worker for the configured tables and views. Contacts Kafka and the registry.

    ``from_available`` are the gaps in the log that may be skipped.

    Raises:
        ProvisioningError: a topic is missing.
        SchemaError: a schema is not registered.
        ChangeError: a declaration needs `fluvial apply`.
        PipelineError: the settings name an unknown table or view.
    """
    with building_worker(settings, catalog, registry, from_available, traces) as worker:
        return worker


@contextmanager
def building_worker(
    settings: Settings, catalog: Catalog, registry: Registry, from_available: AcceptedGaps | None, traces: Tracer
) -> Iterator[Worker]:
    """Yield a worker, with the arguments and errors of `build_worker`.

    A thread loads the worker's compiled code while this function and the caller's block wait for servers.
    """
    reuse_batch_memory()
    deployment = read_deployment(settings)
    catalog = settle_versions(settings, catalog, deployment)
    plans = catalog.plans(settings.worker.pipelines)
    # Before the warm-up, which may compile for a minute.
    partitions = partition_counts(
        settings.kafka, {*plans, settings.kafka.topic(checkpoint_topic(settings.worker.group))}
    )
    checkpoints = open_checkpoints_for_writing(settings)
    refuse_set_back_kafka(settings, checkpoints.storage, deployment, plans)
    with ThreadPoolExecutor(1, "fluvial-warm-up") as pool:
        warming_up = pool.submit(warm_up, catalog, plans, settings.worker)
        retentions = required_retentions(catalog, settings.kafka, settings.worker.group)
        admin = KafkaAdmin.connect(settings.kafka)
        raise_settings(admin, find_short_retentions(admin, retentions))
        guard = _new_guard(settings, set(partitions))
        writers = topic_encoders(plans, catalog, registry)
        generation = settings.worker.generation
        erased = read_erased(settings.kafka, plans, below_generation=generation) if generation else NOTHING_ERASED
        if generation > deployment.recorded_generation:
            warming_up.result()  # declarations that fail must not be recorded
            # Slow to import, and rarely needed.
            from fluvial.base.cassandra.future_timestamps import require_writable_generation
            from fluvial.deployment.changes.raised_generation import record_raised_generation

            require_writable_generation(settings.cassandra, generation, "worker.generation")
            deployment = record_raised_generation(settings, catalog, deployment)
        require_runnable(left_out_by_workers(settings, catalog, deployment))
        factory = build_factory(settings, catalog, registry, plans, partitions, deployment)
        services = WorkerServices(
            extensions=(
                partial(ViewTasks, sink_group=settings.sink.group),
                partial(Routers, settings=settings, registry=registry, gaps=from_available),
                partial(TaskLag, settings=settings),
                partial(TopicTrimmer, settings=settings),
                partial(RowSaver, settings=settings),
                partial(SnapshotTasks, settings=settings),
            ),
            guard=guard,
            check_stores=partial(_check_stores, settings, catalog, deployment),
            check_columns=partial(require_applied_columns, settings, catalog),
            erased=erased,
            storage=checkpoints.storage,
            grace_seconds=choose_grace_seconds(settings),
        )
        yield Worker(settings.kafka, factory, writers, services, from_available, traces=traces)
        warming_up.result()


async def reload_worker(worker: Worker, registry: Registry, revision: Revision) -> None:
    """Let a running worker continue with the tables and views of a revision. It raises the same errors as `build_worker`."""
    factory, writers = await asyncio.to_thread(_prepare_reload, worker, registry, revision)
    guard = await asyncio.to_thread(_new_guard, revision.settings, set(factory.partitions))
    if worker.assignment.check_stores is not None:
        worker.assignment.check_stores = partial(_check_stores, *revision)
    worker.assignment.check_columns = partial(require_applied_columns, revision.settings, revision.catalog)
    await worker.reload(factory, writers, guard)


def _prepare_reload(worker: Worker, registry: Registry, revision: Revision) -> tuple[StageFactory, TopicEncoders]:
    settings, catalog, deployment = revision
    running = worker.context.factory
    catalog = settle_versions(settings, catalog, deployment)
    plans = catalog.plans(settings.worker.pipelines)
    checkpoints = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    partitions = partition_counts(settings.kafka, {*plans, checkpoints})
    factory = build_factory(settings, catalog, registry, plans, partitions, deployment)
    factory = add_replaced_views(factory, running)
    return factory, add_replaced_encoders(topic_encoders(plans, catalog, registry), worker.path.writers, factory)


def build_factory(
    settings: Settings,
    catalog: Catalog,
    registry: Registry,
    plans: dict[str, TopicPlan],
    partitions: dict[str, int],
    deployment: DeploymentRecord,
) -> StageFactory:
    """Return the factory of stages for some plans, after recording the offsets at which new tables and views begin. Blocking.

    ``plans`` and ``partitions``, the numbers of partitions, are by topic.
    """
    origins = {plan.origin_topic for plan in plans.values()}
    return StageFactory(
        settings.worker,
        plans,
        {topic: Decoder(add_required_columns(catalog.schema_of(topic), deployment), registry) for topic in plans},
        partitions,
        deployment,
        skipped_by_views=read_skipped_by_views(settings.kafka, origins, view_generations(plans.values(), deployment)),
        first_offsets={
            **settle_shuffle_starts(settings, plans, partitions, deployment),
            **settle_table_offsets(settings, plans, deployment),
        },
        table_logs=TableLogs(partial(_read_log_start, settings), registry.list_schema_ids),
        passed=PassedRanges(settings.kafka),
    )


def _read_log_start(settings: Settings, topic: str, partition: int) -> int:
    return KafkaAdmin.connect(settings.kafka).first_offsets([(topic, partition)])[topic, partition]


def _new_guard(settings: Settings, topics: set[str]) -> TopicGuard:
    """Return a guard that notices if one of the topics is created again or gets more partitions."""
    admin = KafkaAdmin.connect(settings.kafka)
    impatient_admin = replace(admin, timeout_seconds=DESCRIBE_SECONDS)
    return TopicGuard(
        admin.topic_shapes(topics), partial(impatient_admin.topic_shapes, topics), settings.kafka.clients.clock
    )


def _check_stores(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> None:
    """Refuse to start if the rows in Cassandra come from another log. Without Cassandra, start anyway: workers do not need it.

    Sinks make the same check before they write.
    """
    from fluvial.deployment.stores.losses import find_topic_losses, require_same_log  # imports Cassandra's driver

    try:
        losses = find_topic_losses(settings, catalog, deployment)
    except FluvialError as e:
        log.info("starting without comparing the topics with the Cassandra tables: %s", e.message)
        return
    require_same_log(losses)


@cache
def worker_app() -> BatchApp:
    """Return the worker's Faust app. Contacts Kafka and the registry."""
    settings = load_settings()
    set_up_logging(settings.log_level, settings.log_format, secrets_of(settings))
    require(settings, ("kafka", "registry"))
    return build_worker(settings, load_service_catalog(settings), open_registry(settings.registry)).app
