"""Run a worker or sink with the views and pipelines that match the deployment, and follow its changes."""

import logging

from fluvial.operations.monitoring.health import monitored
from fluvial.plan.graph import Catalog
from fluvial.run.lifecycle import run_service, stop_on_signal
from fluvial.run.reloading import Reloader, Service
from fluvial.settings import Settings

log = logging.getLogger(__name__)


def run_deployed(settings: Settings, catalog: Catalog, name: str, service: Service) -> None:
    """Run a service until it ends. See `Reloader` and `run_service`.

    Raises:
        ChangeError: a declaration has changed without `fluvial apply`.
    """
    reloader = Reloader(settings, catalog)
    running = _idle(settings, name) if reloader.is_idle else reloader.run(service)
    run_service(settings, running, reloader.wait_for_restart)


async def _idle(settings: Settings, name: str) -> None:
    log.warning("no pipeline is left: waiting until the deployment changes")
    async with monitored(settings.watch, name, lambda: "all pipelines are left out"):
        with stop_on_signal() as stop:
            await stop.wait()
