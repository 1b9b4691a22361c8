"""The encoders of a stage's output, with the ids of their registered schemas."""

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import DatumWriter, load_schema
from fluvial.base.transport.registry import Registry
from fluvial.stream_apps.declare.alerts import ALERT, ALERTS_TOPIC
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.encoding import TopicEncoders


def topic_encoders(
    plans: dict[str, TopicPlan], rekeyed: set[str], catalog: Catalog, registry: Registry
) -> TopicEncoders:
    """Return the encoders of all that these plans publish.

    Raises:
        SchemaError: a schema is not registered.
    """
    schemas = {t: catalog.schema_of(t) for t in rekeyed.union(*(plan.output_topics for plan in plans.values()))}
    alerts = catalog.kafka.topic(ALERTS_TOPIC)
    late = load_schema("fluvial.LateEvent")
    if any(step.owner in catalog.alert_sources.values() for plan in plans.values() for step in plan.steps):
        schemas[alerts] = load_schema(ALERT)
    for plan in plans.values():
        if plan.is_joined or plan.pipelines:
            schemas[plan.late_topic] = late
    encoders = {topic: Encoder(s, registry.schema_id(f"{topic}-value", s)) for topic, s in schemas.items()}
    dead = load_schema("fluvial.DeadLetter")
    any_topic = next(iter(plans.values())).dead_letter_topic
    return TopicEncoders(encoders, DatumWriter(dead, registry.schema_id(f"{any_topic}-value", dead)), alerts)
