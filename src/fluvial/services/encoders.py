"""Creates the Avro encoders for the records that a worker publishes, with the schema ids from the registry."""

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import DatumWriter, load_schema
from fluvial.base.transport.registry import Registry
from fluvial.stream_apps.declare.alerts import ALERT, ALERTS_TOPIC
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.encoding import TopicEncoders


def topic_encoders(plans: dict[str, TopicPlan], catalog: Catalog, registry: Registry) -> TopicEncoders:
    """Return the encoders of the output topics, alerts and dead letters of some plans. ``plans`` is by input topic.

    Raises:
        SchemaError: a schema is not registered.
    """
    schemas = {topic: catalog.schema_of(topic) for plan in plans.values() for topic in plan.output_topics}
    alerts = catalog.kafka.topic(ALERTS_TOPIC)
    if any(view.declared.alert for plan in plans.values() for view in plan.views):
        schemas[alerts] = load_schema(ALERT)
    encoders = {topic: Encoder(s, registry.schema_id(f"{topic}-value", s)) for topic, s in schemas.items()}
    dead = load_schema("fluvial.DeadLetter")
    any_topic = next(iter(plans.values())).dead_letter_topic
    return TopicEncoders(encoders, DatumWriter(dead, registry.schema_id(f"{any_topic}-value", dead)), alerts)
