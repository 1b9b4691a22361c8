"""Runs a worker or sink with the deployed declarations, and keeps it running across `fluvial apply`.

The service follows a new revision in place if it can, and otherwise the process restarts. The process idles, and reports that it
is not ready, while all tables and views are "left out" (the service must not run them now), or while a topic with added
partitions waits for `fluvial apply`.
"""

import logging
from collections.abc import Sequence
from functools import partial

from fluvial.deployment.changes.services import left_out, left_out_by_workers, wait_for_revision
from fluvial.deployment.monitoring.health import monitored
from fluvial.errors import FluvialError
from fluvial.services.added_partitions import PartitionWatch, announce_waiting_workers, has_missed_change
from fluvial.services.lifecycle import run_service, stop_on_signal
from fluvial.services.reloading import FollowRevisions, Reloader, Revision, Service
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

log = logging.getLogger(__name__)


def run_deployed(settings: Settings, catalog: Catalog, name: str, service: Service) -> None:
    """Run a service until a signal or an error ends it. ``name`` is the kind of service, such as "sink".

    Raises:
        ChangeError: a view has changed without `fluvial apply`.
    """
    reloader = Reloader(settings, catalog, left_out if name == "sink" else left_out_by_workers)
    if reloader.is_idle:
        log.warning("all tables and views are left out: waiting until the deployment changes")
        run_service(settings, _idle(settings, name, "all tables and views are left out"), reloader.wait_for_restart)
        return
    first_deployment = reloader.revision.deployment
    partitions = PartitionWatch(reloader.revision)

    async def run_watched(revision: Revision, follow: FollowRevisions) -> None:
        await service(revision, lambda selected, reloads: follow(selected, [partitions.follow, *reloads]))

    try:
        run_service(settings, reloader.run(run_watched), reloader.wait_for_restart)
        return
    except FluvialError as error:
        # Added partitions and missed revisions cause many kinds of errors, so ask Kafka instead of examining the error.
        topics = partitions.list_grown_topics()
        if not topics and not has_missed_change(first_deployment, partitions.revision):
            raise
        log.error("%s", error)
    if topics:
        _wait_for_apply(settings, name, topics, partitions.revision.deployment.revision)
    else:
        restart = partial(wait_for_revision, settings, first_deployment.revision)
        run_service(settings, _idle(settings, name, "the deployment has changed"), restart)


def _wait_for_apply(settings: Settings, name: str, topics: Sequence[str], revision: int) -> None:
    if name != "sink":
        announce_waiting_workers(settings, revision)
    reason = f"partitions were added to {', '.join(topics)}: waiting for `fluvial apply`"
    log.warning("%s", reason)
    run_service(settings, _idle(settings, name, reason), partial(wait_for_revision, settings, revision))


async def _idle(settings: Settings, name: str, reason: str) -> None:
    async with monitored(settings.watch, name, lambda: reason):
        with stop_on_signal() as stop:
            await stop.wait()
