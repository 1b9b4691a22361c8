"""Pass the rows of a replay on to what depends on them: other pipelines and alerts. The workers then repair these."""

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import replace

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import DatumWriter, load_schema
from fluvial.base.formats.columnar.records import Column
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.topics import plan_only, rules_in
from fluvial.pipelines.repair.corrections import CorrectionEncoder, Encoded
from fluvial.pipelines.repair.protocol import Correction
from fluvial.pipelines.replay.ranges import ALL_PARTITIONS
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import DEAD_LETTER, Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.encoding import TopicEncoders
from fluvial.stream_apps.worker.output import publish_output


def new_encoder(
    settings: Settings,
    catalog: Catalog,
    registry: Registry,
    plan: TopicPlan,
    pipeline: PlannedPipeline,
    readers: Iterable[PlannedRekey],
) -> CorrectionEncoder:
    """Return an encoder for the corrections of a pipeline, which copies them for some of its readers. Blocking.

    Raises:
        SchemaError, ProvisioningError, TransportError: a schema or topic is missing, or a server does not answer.
    """
    plan = plan_only(plan, pipeline, readers, rules_in(plan).get(pipeline.name, ()))
    rekeyed = plan.rekeyed_topics
    schemas = {topic: catalog.schema_of(topic) for topic in (pipeline.result_topic, *rekeyed)}
    encoders = {
        topic: Encoder(schema, registry.schema_id(f"{topic}-value", schema)) for topic, schema in schemas.items()
    }
    # A replay writes no dead letters, so their schema needs no id.
    writers = TopicEncoders(encoders, DatumWriter(load_schema(DEAD_LETTER), 0))
    partitions = partition_counts(settings.kafka, {plan.topic, *rekeyed})
    return CorrectionEncoder(plan, writers, partitions, read_deployment(settings))


class Cascade:
    """Publishes the corrections of one pipeline."""

    def __init__(self, encoder: CorrectionEncoder, publisher: Publisher) -> None:
        self._encoder = encoder
        self._publisher = publisher

    async def publish(self, changed: Correction, recomputed: Mapping[str, Column], partition: int) -> None:
        """Publish changed rows of a source partition; return when Kafka has acknowledged everything.

        Other pipelines get all ``recomputed`` rows: their copy can be outdated although the table is right.
        """
        encoder = self._encoder
        await self._publish(encoder.encode_rows(changed))
        await self._publish(encoder.encode_copies(replace(changed, rows=recomputed)))
        is_combined = partition == ALL_PARTITIONS
        for number in range(encoder.partitions[encoder.plan.topic]) if is_combined else [partition]:
            await self._publish(encoder.encode_alert_requests(changed, number))

    async def _publish(self, records: Iterable[Encoded]) -> None:
        for delivery in await publish_output(await asyncio.to_thread(list, records), self._publisher):
            await delivery
