"""Brings the Cassandra tables of all views up to date, for commands after which the user expects rows, such as an import."""

import asyncio
import logging

from fluvial.base.diagnostics.progress import ReportProgress
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.bad_ranges import BadRangeError
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.changes import UnfinishedError
from fluvial.deployment.changes.progress import RebuildProgress, list_awaited_steps
from fluvial.deployment.changes.services import settings_without
from fluvial.errors import FluvialError, StaleViewError
from fluvial.serving.freshness import wait_for_views
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.readers import list_readers, list_waiting_readers
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog

log = logging.getLogger(__name__)

# After this time, the command follows the checkpoints, which show the progress and any obstacle.
QUICK_WAIT_SECONDS = 5.0


def catch_up(settings: Settings, catalog: Catalog, report: ReportProgress, new_topic: str | None = None) -> None:
    """Return when Cassandra has all that follows from the log. If no workers or sinks are running, do their work.

    With the ``new_topic`` that the caller has written, it does not wait for others that are paused at a bad range.
    Beside running services, it does not wait for other tables that no view reads either.

    Raises:
        UnfinishedError: that is not possible now.
        KeyboardInterrupt: a signal has stopped the work.
    """
    names = settings.worker.pipelines
    try:
        if _wait_for_running_views(settings, catalog, new_topic):
            return
        _wait_for_services(settings, catalog, report)
    except FluvialError as error:
        if isinstance(error, BadRangeError) and new_topic is not None:
            paused_readers = list_waiting_readers(catalog, error.bad_range.topic)
            remaining = settings_without(settings, catalog, paused_readers)
            is_unrelated = set(paused_readers).isdisjoint(list_readers(catalog, new_topic))
            if is_unrelated and remaining is not None and remaining.worker.pipelines != names:
                log.warning("not waiting for other tables: %s", error)
                catch_up(remaining, catalog, report, new_topic)
                return
        # The hints of `Services` are for `fluvial apply`.
        hint = "see `fluvial status` and `fluvial plan`" if isinstance(error, UnfinishedError) else error.hint
        message = f"the events are in Kafka, but not yet in the results: {error.message}"
        raise UnfinishedError(message, hint=hint) from error


def _wait_for_services(settings: Settings, catalog: Catalog, report: ReportProgress) -> None:
    from fluvial.operations.running.waiting import Services
    from fluvial.services.together import run_until_caught_up  # these load the worker and the sink

    names = settings.worker.pipelines
    services = Services(settings, catalog, report)
    # Checkpoints say nothing about records that no copier has read yet.
    needs_copier = catalog.external_topics(names) and not services.members()
    if needs_copier and not asyncio.run(run_until_caught_up(settings, catalog, report)):
        raise KeyboardInterrupt
    steps = list_awaited_steps(read_deployed_catalog(settings, catalog), names)
    progress = RebuildProgress(settings, read_deployment(settings), steps)
    services.wait_for_workers(progress, "tables")
    services.wait_for_sinks([result.result_topic for result in catalog.select_results(names)])


def _wait_for_running_views(settings: Settings, catalog: Catalog, new_topic: str | None) -> bool:
    """Return whether running services soon commit all that there is to await. Their checkpoints would come much later."""
    names = settings.worker.pipelines
    views = catalog.select_views(names)
    awaited_tables = {table.name for table in catalog.select_tables(names) if new_topic in (None, table.topic)}
    unread_tables = awaited_tables.difference(*(view.tables for view in views))
    if unread_tables or not views:  # commits only have the positions of views
        return False
    admin = KafkaAdmin.connect(settings.kafka)
    if not all(admin.describe_group(group).members for group in (settings.worker.group, settings.sink.group)):
        return False
    try:
        wait_for_views(settings, catalog, [view.name for view in views], QUICK_WAIT_SECONDS)
    except StaleViewError:
        return False
    return True
