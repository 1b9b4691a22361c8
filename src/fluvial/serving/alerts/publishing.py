"""Publishes records to the alerts topic from outside a worker, with the key that workers use: the rule and the alert's key."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from fluvial.base.formats.avro.schema import DatumWriter, load_schema
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import Column, Spans
from fluvial.base.formats.columnar.strings import joined
from fluvial.base.transport.publisher import ProducerRecord, open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import ALERT, ALERTS_TOPIC


async def publish_alerts(settings: Settings, records: Sequence[Mapping[str, Any]]) -> None:
    """Publish alerts to the workers' topic and wait until Kafka has acknowledged them (acks=all). Times are epoch ms.

    Raises:
        PublishError: Kafka did not acknowledge them.
        FluvialError: the registry does not answer.
    """
    schema, topic = load_schema(ALERT), settings.kafka.topic(ALERTS_TOPIC)
    with open_registry(settings.registry) as registry:
        writer = DatumWriter(schema, await asyncio.to_thread(registry.schema_id, f"{topic}-value", schema))
    columns: list[Spans] = [_texts(records, name) for name in ("rule", "key")]
    keys = joined(columns)
    made = [ProducerRecord(keys.bytes_at(i), writer.write(dict(r))) for i, r in enumerate(records)]
    async with open_publisher(settings.kafka) as publisher:
        await (await publisher.publish_records(topic, made))


def _texts(records: Sequence[Mapping[str, Any]], name: str) -> Spans:
    column: Column = spans_from_strings([str(r[name]) for r in records])
    assert isinstance(column, Spans)
    return column
