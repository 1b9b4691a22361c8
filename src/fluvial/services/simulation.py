"""The process ``fluvial simulate``, which publishes generated events to Kafka.

`simulate` publishes the built-in sensor readings or social posts. `publish_simulation` sends the events of any plan at their
planned times, and is also used for simulations of declared tables.
"""

from collections.abc import Callable
from functools import partial

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.publisher import open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.errors import SchemaError
from fluvial.producers.event_topics import event_topic
from fluvial.producers.simulation import (
    ArrivalPublisher,
    EncodeEvents,
    SimulationPlan,
    SimulationProgress,
    encode_columns,
)
from fluvial.services.lifecycle import stop_on_signal
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

TOPICS = {"sensors": "iot.readings", "posts": "social.posts"}
EVENTS = {"sensors": "fluvial.iot.SensorReading", "posts": "fluvial.social.SocialPost"}


async def simulate(
    settings: Settings,
    catalog: Catalog,
    plan: SimulationPlan,
    *,
    topic: str | None = None,
    report: Callable[[SimulationProgress], None] = lambda _: None,
) -> SimulationProgress:
    """Publish simulated sensor readings or posts, to ``topic`` or else to their default topic. Return the final progress.

    Raises:
        ProvisioningError, SchemaError: the topic or its schema is missing, or the topic contains other events.
        PublishError: an event was not acknowledged.
    """
    kind = plan.request.kind
    topic = catalog.kafka.topic(topic or TOPICS[kind])
    declared = catalog.event_topics.get(topic)
    if declared is not None and declared.event != EVENTS[kind]:
        raise SchemaError(
            f"topic {topic} holds {declared.event}, but simulated {kind} are {EVENTS[kind]}",
            hint=f"remove --topic to publish to {TOPICS[kind]}, or name a table: `fluvial simulate TABLE`",
        )
    into = event_topic(catalog, topic, EVENTS[kind])
    partition_counts(settings.kafka, {into.topic})
    with open_registry(settings.registry) as registry:
        encoder = Encoder(into.schema, into.schema_id(registry))
    return await publish_simulation(settings, plan, partial(encode_columns, into.topic, into.key, encoder), report)


async def publish_simulation(
    settings: Settings,
    plan: SimulationPlan,
    encode: EncodeEvents,
    report: Callable[[SimulationProgress], None],
) -> SimulationProgress:
    """Publish a simulation until its end, SIGINT or SIGTERM. All sent events are then acknowledged.

    Raises:
        PublishError: an event was not acknowledged.
    """
    with stop_on_signal() as stop:
        async with open_publisher(settings.kafka) as publisher:
            simulation = ArrivalPublisher(publisher, encode, settings.clients.clock)
            return await simulation.run(plan.arrivals(), speed=plan.speed, stop=stop, report=report)
