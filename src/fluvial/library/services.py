"""Runs the worker, the sink and any copiers for the class `Fluvial`, as ``fluvial run`` does for the command line.

Unlike the command, it is stopped by cancelling its task, and restarts without a new process. The `Reloader` lets the services
follow a revision of the deployment record while they run, or asks for a restart if they cannot.
"""

import asyncio
import logging
from collections.abc import Callable

from fluvial.services.lifecycle import watch_rotation
from fluvial.services.reloading import FollowRevisions, Reloader, Revision
from fluvial.services.together import run_together, run_until_caught_up
from fluvial.settings import Settings
from fluvial.stream_apps.plan.applied import read_applied
from fluvial.stream_apps.plan.applied_loading import adopt_applied
from fluvial.stream_apps.plan.graph import Catalog

log = logging.getLogger(__name__)


async def run_services(settings: Settings, catalog: Catalog, started: Callable[[], object]) -> None:
    """Run until cancelled, and follow ``fluvial apply`` and new certificates. ``started`` is called at each start.

    Raises:
        FluvialError: a service cannot start, or has failed.
    """

    async def serve(revision: Revision, follow: FollowRevisions) -> None:
        await run_together(revision.settings, revision.catalog, started=started, follow=follow)

    while True:
        reloader = Reloader(settings, catalog)
        tasks: list[asyncio.Task[str | None]] = [
            asyncio.create_task(reloader.wait_for_restart()),
            asyncio.create_task(watch_rotation(settings)()),
        ]
        if reloader.is_idle:
            log.warning("nothing is left to run: waiting until the deployment changes")
            started()
        else:
            tasks.append(asyncio.create_task(reloader.run(serve)))
        try:
            ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await _stop(tasks)
        if (reason := ended.pop().result()) is None:
            return
        log.warning("%s: restarting", reason)


async def catch_up(settings: Settings, catalog: Catalog) -> None:
    """Run the services with the deployed declarations until all present records are processed and written to Cassandra.

    Raises:
        FluvialError: a service cannot start, or has failed.
    """
    catalog = adopt_applied(settings, catalog, read_applied(settings))
    await run_until_caught_up(settings, catalog)


async def _stop(tasks: "list[asyncio.Task[str | None]]") -> None:
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            raise result
