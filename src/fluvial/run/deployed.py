"""Run a worker or sink with the pipelines that match the deployment, and again whenever that changes."""

import logging
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from fluvial.operations.monitoring.health import monitored
from fluvial.operations.rebuild.services import deployed_settings, wait_for_revision
from fluvial.plan.graph import Catalog
from fluvial.run.lifecycle import run_service, stop_on_signal
from fluvial.settings import Settings
from fluvial.transport.deployment import read_deployment

log = logging.getLogger(__name__)


def run_deployed(
    settings: Settings, catalog: Catalog, name: str, service: Callable[[Settings], Coroutine[Any, Any, None]]
) -> None:
    """Run a service until it ends. ``service`` gets the settings with its pipelines. See `run_service`.

    Raises:
        ChangeError: a declaration has changed without `fluvial apply`.
    """
    deployment = read_deployment(settings)
    narrowed = deployed_settings(settings, catalog, deployment)
    running = _idle(settings, name) if narrowed is None else service(narrowed)
    run_service(settings, running, partial(wait_for_revision, settings, deployment.revision))


async def _idle(settings: Settings, name: str) -> None:
    log.warning("no pipeline is left: waiting until the deployment changes")
    async with monitored(settings.watch, name, lambda: "all pipelines are left out"):
        with stop_on_signal() as stop:
            await stop.wait()
