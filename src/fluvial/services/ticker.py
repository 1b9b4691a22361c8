"""``fluvial ticker`` as a process."""

from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.publisher import Publisher, open_publisher
from fluvial.deployment.monitoring.health import monitored
from fluvial.producers.ticks import Ticker
from fluvial.services.lifecycle import stop_on_signal
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


def live_topics(settings: Settings, catalog: Catalog) -> set[str]:
    """Return the event topics of the configured pipelines, including sources of rekeyed topics.

    Copies of external topics are left out: their copiers write ticks, because only they know how far a copy is complete.
    """
    plans = catalog.plans(settings.worker.pipelines)
    copies = {topic.name for topic in catalog.external_topics()}
    return {topic for topic, plan in plans.items() if plan.needs_ticks} - copies


def new_ticker(settings: Settings, topics: set[str], publisher: Publisher) -> Ticker:
    """Return a ticker with the wall clock. Reads the number of partitions from Kafka.

    Raises:
        ProvisioningError: a topic is missing.
    """
    counts = partition_counts(settings.kafka, topics)
    return Ticker(publisher, counts, tick_seconds=settings.worker.tick_seconds, now_ms=settings.clients.now_ms)


async def run_ticker(settings: Settings, catalog: Catalog, topics: set[str] | None = None) -> None:
    """Tick until SIGINT or SIGTERM.

    Raises:
        ProvisioningError: a topic is missing.
        PublishError: the producer has failed permanently.
        MonitoringError: watch.port is in use.
    """
    with stop_on_signal() as stop:
        async with open_publisher(settings.kafka) as publisher:
            ticker = new_ticker(settings, topics or live_topics(settings, catalog), publisher)
            async with monitored(settings.watch, "ticker", ticker.not_ready_reason, ticker.collect):
                await ticker.run(stop)
