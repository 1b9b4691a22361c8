"""Lets gateways, APIs and copiers follow the declarations that `fluvial apply` stores.

A background task watches the deployment record for new revisions. The service passes two functions: `Choose` decides which stored
declarations it may use, and `Switch` puts their catalog into effect.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager

from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.deployment.changes.services import RETRY_SECONDS, watch_deployment
from fluvial.settings import Settings
from fluvial.stream_apps.plan.applied import AppliedDeclarations
from fluvial.stream_apps.plan.applied_loading import adopt_applied
from fluvial.stream_apps.plan.graph import Catalog

log = logging.getLogger(__name__)

# Returns the declarations that a service may use in a revision; None if it must keep its present ones.
Choose = Callable[[DeploymentRecord, AppliedDeclarations], AppliedDeclarations | None]
# Makes a service use changed declarations. The arguments are the present catalog and the next one.
Switch = Callable[[Catalog, Catalog], Awaitable[None]]


@asynccontextmanager
async def following_declarations(
    settings: Settings, catalog: Catalog, choose: Choose, switch: Switch
) -> AsyncIterator[None]:
    """Call ``switch`` whenever the chosen declarations change during a block.

    If ``switch`` fails, the service goes on, and ``switch`` is called again within seconds.
    """
    task = asyncio.create_task(_follow(settings, catalog, choose, switch))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def _follow(settings: Settings, catalog: Catalog, choose: Choose, switch: Switch) -> None:
    housekeeping = Housekeeping(log, "cannot follow the deployed declarations")
    adopted = None
    while True:
        with housekeeping.attempt():
            async with aclosing(watch_deployment(settings)) as revisions:
                async for deployment, applied in revisions:
                    if applied is None or (chosen := choose(deployment, applied)) in (None, adopted):
                        continue
                    following = await asyncio.to_thread(adopt_applied, settings, catalog, chosen)
                    if following.declarations != catalog.declarations:
                        await switch(catalog, following)
                        log.info("continuing with the changed declarations")
                    catalog, adopted = following, chosen
        await asyncio.sleep(RETRY_SECONDS)
