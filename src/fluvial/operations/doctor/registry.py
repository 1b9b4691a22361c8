"""Examine the schema registry."""

from collections.abc import Iterator
from email.utils import parsedate_to_datetime

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.monitoring.servers import (
    TIMEOUT_SECONDS,
)
from fluvial.operations.doctor.advice import Advice, check_skew
from fluvial.secret_texts import mask_credentials
from fluvial.settings import Settings


def check_registry(settings: Settings) -> Iterator[Advice]:
    """Return findings about its answer and its clock. Blocking."""
    import httpx

    with open_registry(settings.registry, timeout_seconds=TIMEOUT_SECONDS, retries=0) as registry:
        subjects = count_of(len(registry.subjects()), "subject")
    yield Advice("ok", "registry", f"{subjects} at {mask_credentials(settings.registry.url)}")
    try:
        before = settings.clients.wall_clock()
        date = httpx.get(settings.registry.url, timeout=TIMEOUT_SECONDS).headers.get("date")
        after = settings.clients.wall_clock()
    except httpx.HTTPError:
        return
    if date:
        # The header has a resolution of one second, so the server's time is up to one second later.
        server_time = parsedate_to_datetime(date).timestamp()
        off = server_time - after if server_time > after else min(0.0, server_time + 1.0 - before)
        yield check_skew("registry", off)
