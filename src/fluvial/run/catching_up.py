"""Bring all tables up to date, for commands after which the user expects rows."""

import asyncio

from fluvial.diagnostics.progress import ReportProgress
from fluvial.errors import FluvialError
from fluvial.operations.rebuild import UnfinishedError
from fluvial.operations.rebuild.progress import RebuildProgress, list_awaited_steps
from fluvial.plan.graph import Catalog
from fluvial.run.together import run_until_caught_up
from fluvial.run.waiting import Services
from fluvial.settings import Settings
from fluvial.storage.log.replays import check_generation
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from fluvial.transport.deployment import read_deployment


def catch_up(settings: Settings, catalog: Catalog, report: ReportProgress) -> None:
    """Return when the tables have all that follows from the log. If no workers or sinks are running, do their work.

    Raises:
        UnfinishedError: that is not possible now.
        KeyboardInterrupt: a signal has stopped the work.
    """
    names = settings.worker.pipelines
    try:
        check_generation(settings, catalog)
        services = Services(settings, catalog, report)
        # Checkpoints say nothing about records that no copier has read yet.
        needs_copier = catalog.external_topics(names) and not services.members()
        if needs_copier and not asyncio.run(run_until_caught_up(settings, catalog, report)):
            raise KeyboardInterrupt
        steps = list_awaited_steps(read_deployed_catalog(settings, catalog), names)
        progress = RebuildProgress(settings, read_deployment(settings), steps)
        services.wait_for_workers(progress, "tables")
        services.wait_for_sinks([result.result_topic for result in catalog.select_results(names)])
    except FluvialError as error:
        # The hints of `Services` are for `fluvial apply`.
        hint = "see `fluvial status` and `fluvial plan`" if isinstance(error, UnfinishedError) else error.hint
        message = f"the events are in Kafka, but not yet in the tables: {error.message}"
        raise UnfinishedError(message, hint=hint) from error
