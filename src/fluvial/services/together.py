"""Worker, sink, ticker and copiers in one process, and bounded runs that end when all records are processed."""

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial

from faust.types import TP

from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress, no_report
from fluvial.base.diagnostics.traces import traced
from fluvial.base.process_share import read_process_share
from fluvial.base.transport.bad_ranges import BadRangeError
from fluvial.base.transport.gaps import AcceptedGaps
from fluvial.base.transport.groups import GroupPosition, GroupProgress
from fluvial.base.transport.publisher import open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.changes.services import (
    require_runnable,
    select_unavailable,
    settings_with_only,
    settings_without,
)
from fluvial.deployment.monitoring.health import ReadinessCheck, monitored
from fluvial.producers.ticks import Ticker
from fluvial.services.engine_tasks import EngineTasks
from fluvial.services.external import Copiers, open_copiers
from fluvial.services.lifecycle import run_apps, service_metrics
from fluvial.services.overtaken import run_without_overtaken
from fluvial.services.reloading import FollowRevisions, ignore_revisions
from fluvial.services.sink import WatchedSink, build_sink
from fluvial.services.split_keys import SplitKeyTasks
from fluvial.services.ticker import live_topics, new_ticker
from fluvial.services.trimming import TopicTrimmer
from fluvial.services.under_traffic import catch_up_under_traffic
from fluvial.services.worker import building_worker, reload_worker
from fluvial.settings import Settings
from fluvial.sinks.app import Sink
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.outlines import PipelineOutline
from fluvial.stream_apps.views.routing.extension import Routers
from fluvial.stream_apps.views.routing.positions import router_group
from fluvial.stream_apps.views.saved.task import RowSaver
from fluvial.stream_apps.views.scheduling.tasks import ViewTasks
from fluvial.stream_apps.worker.app import Worker

log = logging.getLogger(__name__)

POLL_SECONDS = 0.2
# The offsets of this process are known without a request, so they are checked more often.
OWN_POLL_SECONDS = 0.01
# Not while the end is far away: each check takes the GIL from the batches. No process reads more records in a second.
MAX_RECORDS_PER_SECOND = 10_000_000
REPORT_SECONDS = 1.0
REPORTS_PER_REQUEST = 5
# While the worker has so many records of a pipeline left to read, the sink collects its rows.
BACKFILL_RECORDS = 200_000


async def run_together(
    settings: Settings,
    catalog: Catalog,
    from_available: AcceptedGaps | None = None,
    *,
    started: Callable[[], object] = lambda: None,
    follow: FollowRevisions = ignore_revisions,
) -> None:
    """Run worker, sink, ticker and copiers until SIGINT or SIGTERM. ``from_available`` are gaps that may be skipped.

    ``started`` is called when they have connected and found their topics and tables.

    Raises:
        FluvialError: one of them failed.
    """
    await run_without_overtaken(
        settings, catalog, lambda remaining: _run_together(remaining, catalog, from_available, started, follow)
    )


async def _run_together(
    settings: Settings,
    catalog: Catalog,
    from_available: AcceptedGaps | None,
    started: Callable[[], object],
    follow: FollowRevisions,
) -> None:
    async with (
        open_copiers(settings, catalog, from_available) as copiers,
        _worker_and_sink(settings, catalog, from_available, follow) as (worker, sink),
        open_publisher(settings.kafka) as publisher,
    ):
        ticked_topics = live_topics(settings, catalog) if read_process_share().number == 0 else set()
        ticker = new_ticker(settings, ticked_topics, publisher)
        ready, asks = (
            _ready(worker, sink, copiers, ticker),
            (*service_metrics(worker, sink), sink.stores.collect, ticker.collect, copiers.collect),
        )
        async with monitored(settings.watch, "run", ready, *asks):
            started()
            await run_apps([worker.app, *sink.apps], ticker.run(asyncio.Event()), copiers.run())


async def run_until_caught_up(
    settings: Settings,
    catalog: Catalog,
    report: ReportProgress = no_report,
    from_available: AcceptedGaps | None = None,
    *,
    written_views: Sequence[str] = (),
) -> bool:
    """Run worker and sink until all records in the topics are processed and repaired; open windows become early rows.

    No ticker runs, so only the copies of external topics advance to the current time. ``from_available`` as in
    `run_together`. Return False if a signal stopped the run before that.

    With ``written_views``, the sink leaves the rows of all others in Kafka.

    Raises:
        MissingOffsetsError: Kafka has deleted records that some views or pipelines need. The others have caught up.
        BadRangeError, ChangeError: likewise, if they are paused, or this machine lacks their Python code.
        FluvialError: one of them failed.
    """
    unavailable = select_unavailable(settings, catalog)
    if unavailable:
        settings = settings_without(settings, catalog, unavailable) or settings
    has_caught_up, error = await run_without_overtaken(
        settings, catalog, lambda remaining: _run_bounded(remaining, catalog, report, from_available, written_views)
    )
    if has_caught_up:
        if error is not None:
            raise error
        require_runnable(unavailable)
    return has_caught_up


async def _run_bounded(
    settings: Settings,
    catalog: Catalog,
    report: ReportProgress,
    from_available: AcceptedGaps | None,
    written_views: Sequence[str],
) -> bool:
    progress = GroupProgress(settings.kafka)
    report(ProgressUpdate("worker", "starting; without `fluvial compile`, the first start takes up to a minute"))
    async with (
        open_copiers(settings, catalog, from_available) as copiers,
        _worker_and_sink(settings, catalog, from_available, written_views=written_views) as (worker, sink),
        monitored(
            settings.watch, "run", _ready(worker, sink, copiers), *service_metrics(worker, sink), copiers.collect
        ),
    ):
        worker.prepare_bounded_run()

        is_copied = asyncio.Event()

        async def catch_up() -> None:
            await copiers.catch_up(report)
            is_copied.set()
            await _caught_up(settings, progress, worker, sink, set(worker.context.factory.plans), report)

        async def outlast_traffic() -> None:
            await is_copied.wait()
            await catch_up_under_traffic(settings, catalog, worker, sink)

        async def stop_at_bad_range() -> None:
            raise BadRangeError(await worker.pauses.wait_for_stop())

        endings = [asyncio.create_task(catch_up()), asyncio.create_task(outlast_traffic())]
        await run_apps([worker.app, *(sink.apps if sink.topics else ())], *endings, stop_at_bad_range())
    has_caught_up = any(ending.done() and not ending.cancelled() for ending in endings)
    for extension in worker.context.extensions:
        if has_caught_up and isinstance(extension, RowSaver):
            await extension.save_all_views()
        if has_caught_up and isinstance(extension, TopicTrimmer):
            await extension.trim_all_topics()
    for bad_range in sink.pauses.list_refused().values() if has_caught_up else ():
        raise BadRangeError(bad_range)
    return has_caught_up


@asynccontextmanager
async def _worker_and_sink(
    settings: Settings,
    catalog: Catalog,
    from_available: AcceptedGaps | None,
    follow: FollowRevisions = ignore_revisions,
    written_views: Sequence[str] = (),
) -> AsyncIterator[tuple[Worker, WatchedSink]]:
    async with traced(settings.traces, "run") as tracing:
        with open_registry(settings.registry) as registry, ExitStack() as clients:
            with building_worker(settings, catalog, registry, from_available, tracing) as worker:
                sink = build_sink(
                    settings_with_only(settings, written_views) if written_views else settings,
                    catalog,
                    registry,
                    from_available,
                    traces=tracing,
                    deployment=worker.context.factory.deployment,
                )
                clients.callback(sink.close)
            worker.assignment.check_stores = None  # the sink has just made this check, and repeats it
            sink.expects_more = partial(_should_collect, worker, {p.result_topic: p for p in catalog.engine.pipelines})
            async with follow(settings, [partial(sink.follow, registry), partial(reload_worker, worker, registry)]):
                yield worker, sink


def _should_collect(worker: Worker, pipelines: Mapping[str, PipelineOutline], result_topic: str) -> bool:
    """Return whether writing a topic's rows now would take processor time that the worker needs more urgently."""
    if (pipeline := pipelines.get(result_topic)) is None:
        return False
    unread = sum(stage.unread_offsets for tp, stage in worker.stages.items() if tp.topic == pipeline.source)
    return unread >= BACKFILL_RECORDS or (worker.path.is_behind and pipeline.window.keeps_only_newest)


def _ready(worker: Worker, sink: Sink, copiers: Copiers, ticker: Ticker | None = None) -> ReadinessCheck:
    """Return a function that names the parts that are not ready, with the reasons."""
    parts = {"worker": worker.not_ready_reason, "sink": sink.not_ready_reason}
    parts["copier"] = copiers.not_ready_reason
    if ticker is not None:
        parts["ticker"] = ticker.not_ready_reason

    def why_not_ready() -> str | None:
        found = {name: part() for name, part in parts.items()}
        return "; ".join(f"{name}: {why}" for name, why in found.items() if why) or None

    return why_not_ready


async def _caught_up(
    settings: Settings, progress: GroupProgress, worker: Worker, sink: Sink, topics: set[str], report: ReportProgress
) -> None:
    # Open windows are published last. They belong into the same batches as the other rows of their keys.
    sink.expects_more = lambda topic: not _is_correcting_alerts(worker)
    await worker.assigned.wait()
    pipelines = worker.extension(EngineTasks)
    await pipelines.mark_new_versions()
    # The worker's own position counts, not the committed offsets: with a new generation or pipeline it is behind them.
    wait_for_worker = partial(
        _wait_for_no_lag,
        partial(_read_worker_positions, settings, progress, worker, topics),
        partial(_list_worker_offsets, worker),
        "worker",
        report,
        worker.finish,
    )
    while True:
        repair_jobs = pipelines.repair_jobs
        await wait_for_worker()
        if await pipelines.close_overtaken_windows():
            continue
        if pending := pipelines.count_pending_repairs():
            report(ProgressUpdate("worker", f"repairing the rows of {pending:,} late events"))
        await pipelines.repair_all()
        if pipelines.repair_jobs == repair_jobs:  # otherwise, corrections may be on their way to other pipelines
            break
    while pending := sum(stage.count_open_requests() for stage in worker.stages.values()):
        report(ProgressUpdate("worker", f"correcting the alerts of {pending:,} keys"))
        await asyncio.sleep(POLL_SECONDS)
    await worker.finish()
    await worker.flusher.publish_open_rows()
    async with sink.collecting_streams():
        await pipelines.repair_all()
        # Each round ends an epoch of the views, or does a further portion of their work.
        has_dirty_views = any(stage.plan.views for stage in worker.stages.values())
        while has_dirty_views:
            await wait_for_worker()
            has_dirty_views = await worker.extension(ViewTasks).mark_dirty_views()
    await worker.checkpoints.finish()  # for the ledger: a stop may leave out large states
    if sink.topics:
        await _wait_for_no_lag(
            partial(progress.read_sink_positions, settings.sink.group, sink.topics),
            partial(_list_sink_offsets, sink),
            "sink",
            report,
        )
    await worker.extension(SplitKeyTasks).watch.check_now()
    log.info("caught up: everything that was in the topics is in Cassandra")


def _read_worker_positions(
    settings: Settings, progress: GroupProgress, worker: Worker, topics: set[str]
) -> list[GroupPosition]:
    """Return the positions of a worker. A router's have its group in the place of the topic, which pipelines may read too."""
    positions = []
    for table in (plan.tables[0].table for plan in worker.context.factory.plans.values() if plan.is_routed):
        group = router_group(settings, table)
        positions += [replace(at, topic=group) for at in progress.positions(group, [table.topic])]
    return positions + progress.positions(settings.worker.group, topics)


def _list_worker_offsets(worker: Worker) -> dict[TP, int]:
    return {tp: stage.next_offset for tp, stage in worker.stages.items()} | worker.extension(Routers).list_positions()


def _list_sink_offsets(sink: Sink) -> dict[TP, int]:
    """A run does not wait for the partitions at a bad range."""
    offsets = {tp: prefix.position for tp, prefix in sink.app.consumer.prefixes.items()}
    return offsets | dict.fromkeys(sink.pauses.list_refused(), sys.maxsize)


def _is_correcting_alerts(worker: Worker) -> bool:
    """Return whether corrections of alerts are pending. Unlike repairs, they read rows, so the sink must not hold any back."""
    return any(stage.count_open_requests() for stage in worker.stages.values())


async def _wait_for_no_lag(
    group_positions: Callable[[], Sequence[GroupPosition]],
    own_offsets: Callable[[], Mapping[TP, int]],
    name: str,
    report: ReportProgress,
    finish: Callable[[], Awaitable[None]] | None = None,
) -> None:
    """Return when a group has processed all records, including those that resulted from them.

    For the partitions of this process, ``own_offsets`` count: it commits them only every few seconds, and when it stops.
    ``finish`` returns when the results of the processed records are in their topics.
    """

    def report_lag(lag: int) -> None:
        report(ProgressUpdate(name, f"{lag:,} records to go" if lag else "ready: caught up", is_finished=not lag))

    ends = None
    while True:
        positions = await asyncio.to_thread(group_positions)
        lag = _count_lag(positions, own_offsets())
        report_lag(lag)
        seen = {(p.topic, p.partition): p.end for p in positions}
        if lag == 0 and seen == ends:
            return
        ends = seen if lag == 0 else None
        if lag:
            await _wait_for_progress(positions, own_offsets, report_lag)
        elif finish is not None:
            await finish()


async def _wait_for_progress(
    positions: Sequence[GroupPosition], own_offsets: Callable[[], Mapping[TP, int]], report_lag: Callable[[int], None]
) -> None:
    """Return when Kafka should be asked again: as soon as this process has reached the ends, or after some reports."""
    if not _count_own_lag(positions, own_offsets()):
        await asyncio.sleep(POLL_SECONDS)
    for number in range(REPORTS_PER_REQUEST):
        if number and (lag := _count_lag(positions, own_offsets())):
            report_lag(lag)
        waited_seconds = 0.0
        while waited_seconds < REPORT_SECONDS:
            if not (own_lag := _count_own_lag(positions, own_offsets())):
                return
            seconds = min(max(own_lag / MAX_RECORDS_PER_SECOND, OWN_POLL_SECONDS), REPORT_SECONDS)
            await asyncio.sleep(seconds)
            waited_seconds += seconds


def _count_own_lag(positions: Sequence[GroupPosition], own_offsets: Mapping[TP, int]) -> int:
    return _count_lag([at for at in positions if TP(at.topic, at.partition) in own_offsets], own_offsets)


def _count_lag(positions: Sequence[GroupPosition], own_offsets: Mapping[TP, int]) -> int:
    """Deleted records count too, so that the run lasts until its consumer has reported the gap or skipped it."""
    return sum(max(at.end - own_offsets.get(TP(at.topic, at.partition), at.next_offset), 0) for at in positions)
