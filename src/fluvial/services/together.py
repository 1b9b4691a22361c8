"""``fluvial run``: worker, sink and copiers in one process.

`run_together` runs until a signal. `run_until_caught_up` is a bounded run, which ends when all records are processed. It waits
for the copiers, then for the worker until no view has work left, and then for the sink. "Lag" here is consumer lag.
"""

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
from fluvial.base.transport.bad_ranges import BadRangeError
from fluvial.base.transport.gaps import AcceptedGaps
from fluvial.base.transport.groups import GroupPosition, GroupProgress
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.changes.services import (
    require_runnable,
    select_unavailable,
    settings_with_only,
    settings_without,
)
from fluvial.deployment.monitoring.health import ReadinessCheck, monitored
from fluvial.services.external import Copiers, open_copiers
from fluvial.services.lifecycle import run_apps, service_metrics
from fluvial.services.overtaken import run_without_overtaken
from fluvial.services.reloading import FollowRevisions, ignore_revisions
from fluvial.services.sink import WatchedSink, build_sink
from fluvial.services.trimming import TopicTrimmer
from fluvial.services.under_traffic import catch_up_under_traffic
from fluvial.services.worker import building_worker, reload_worker
from fluvial.settings import Settings
from fluvial.sinks.app import Sink
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.routing.extension import Routers
from fluvial.stream_apps.views.routing.positions import router_group
from fluvial.stream_apps.views.saved.task import RowSaver
from fluvial.stream_apps.views.scheduling.tasks import ViewTasks
from fluvial.stream_apps.worker.app import Worker

log = logging.getLogger(__name__)

POLL_SECONDS = 0.2
# The offsets of this process are known without a request, so they are checked more often.
OWN_POLL_SECONDS = 0.01
# No process reads faster than this. It spaces out the checks while the end is far away, as each takes the GIL from the batches.
MAX_RECORDS_PER_SECOND = 10_000_000
REPORT_SECONDS = 1.0
# Kafka is asked for offsets again after this many progress reports.
REPORTS_PER_REQUEST = 5


async def run_together(
    settings: Settings,
    catalog: Catalog,
    from_available: AcceptedGaps | None = None,
    *,
    started: Callable[[], object] = lambda: None,
    follow: FollowRevisions = ignore_revisions,
) -> None:
    """Run worker, sink and copiers until SIGINT or SIGTERM. ``from_available`` are gaps that may be skipped.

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
    ):
        collectors = (*service_metrics(worker, sink), sink.stores.collect, copiers.collect)
        async with monitored(settings.watch, "run", _ready(worker, sink, copiers), *collectors):
            started()
            await run_apps([worker.app, sink.app], copiers.run())


async def run_until_caught_up(
    settings: Settings,
    catalog: Catalog,
    report: ReportProgress = no_report,
    from_available: AcceptedGaps | None = None,
    *,
    written_views: Sequence[str] = (),
) -> bool:
    """Run worker and sink until all records in the topics are processed, and their rows are in Cassandra.

    Return False if a signal stopped the run before that. ``from_available`` are the gaps that may be skipped.

    If ``written_views`` names views, the sink writes only these. The rows of all other views stay in their result topics.

    Raises:
        MissingOffsetsError: Kafka has deleted records that some tables or views need. The others have caught up.
        BadRangeError, ChangeError: some are paused, or this machine lacks their Python code. The others have caught up.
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
        await run_apps([worker.app, *([sink.app] if sink.topics else [])], *endings, stop_at_bad_range())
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
            async with follow(settings, [partial(sink.follow, registry), partial(reload_worker, worker, registry)]):
                yield worker, sink


def _ready(worker: Worker, sink: Sink, copiers: Copiers) -> ReadinessCheck:
    """Return a function that names the parts that are not ready, with the reasons."""
    parts = {"worker": worker.not_ready_reason, "sink": sink.not_ready_reason, "copier": copiers.not_ready_reason}

    def why_not_ready() -> str | None:
        reasons = {name: part() for name, part in parts.items()}
        return "; ".join(f"{name}: {why}" for name, why in reasons.items() if why) or None

    return why_not_ready


async def _caught_up(
    settings: Settings, progress: GroupProgress, worker: Worker, sink: Sink, topics: set[str], report: ReportProgress
) -> None:
    """Return when the worker has processed ``topics``, no view has work left, and the sink has written all results."""
    # The last refreshes replace many rows, so the sink collects them until then.
    sink.expects_more = lambda topic: True
    await worker.assigned.wait()
    # The worker's own position counts, not the committed offsets: with a new generation or view it is behind them.
    wait_for_worker = partial(
        _wait_for_no_lag,
        partial(_read_worker_positions, settings, progress, worker, topics),
        partial(_list_worker_offsets, worker),
        "worker",
        report,
        worker.finish,
    )
    await wait_for_worker()
    await worker.finish()
    async with sink.collecting_streams():
        # Each round ends an epoch of the views, or does a further portion of their work.
        has_dirty_views = any(stage.plan.views for stage in worker.stages.values())
        while has_dirty_views:
            await wait_for_worker()
            has_dirty_views = await worker.extension(ViewTasks).mark_dirty_views()
    await worker.checkpoints.finish()  # they have the counts of records, and a stop may skip large states
    if sink.topics:
        await _wait_for_no_lag(
            partial(progress.read_sink_positions, settings.sink.group, sink.topics),
            partial(_list_sink_offsets, sink),
            "sink",
            report,
        )
    log.info("caught up: everything that was in the topics is in Cassandra")


def _read_worker_positions(
    settings: Settings, progress: GroupProgress, worker: Worker, topics: set[str]
) -> list[GroupPosition]:
    """Return the committed positions of the workers' group and of the routers, which copy tables into task topics.

    In a router's position, the ``topic`` is replaced by the name of the router's consumer group.
    """
    positions = []
    for table in (plan.tables[0].table for plan in worker.context.factory.plans.values() if plan.is_routed):
        group = router_group(settings, table)
        positions += [replace(at, topic=group) for at in progress.positions(group, [table.topic])]
    return positions + progress.positions(settings.worker.group, topics)


def _list_worker_offsets(worker: Worker) -> dict[TP, int]:
    return {tp: stage.next_offset for tp, stage in worker.stages.items()} | worker.extension(Routers).list_positions()


def _list_sink_offsets(sink: Sink) -> dict[TP, int]:
    """Return the sink's next offset in each partition. One at a bad range counts as finished, so that the run can end."""
    offsets = {tp: prefix.position for tp, prefix in sink.app.consumer.prefixes.items()}
    return offsets | dict.fromkeys(sink.pauses.list_refused(), sys.maxsize)


async def _wait_for_no_lag(
    group_positions: Callable[[], Sequence[GroupPosition]],
    own_offsets: Callable[[], Mapping[TP, int]],
    name: str,
    report: ReportProgress,
    finish: Callable[[], Awaitable[None]] | None = None,
) -> None:
    """Return when a group has processed all records, and all further records that have resulted from them.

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
    """Return the number of unread records.

    Deleted records count too, so that the run lasts until its consumer has reported the gap or skipped it.
    """
    return sum(max(at.end - own_offsets.get(TP(at.topic, at.partition), at.next_offset), 0) for at in positions)
