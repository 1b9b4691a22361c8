"""Encodes the output of a worker's stage as records for Kafka: alerts, shuffled rows, result rows, marks and dead letters.

`EncodedColumns` has the keys and values of many records as arrays. `EncodedRecords` has single records, which can have headers.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.formats.columnar.keys import record_keys
from fluvial.base.formats.columnar.records import Column, Spans
from fluvial.base.transport.deletions import DELETED_HEADER
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.stream_apps.declare.alerts import ALERT_ROW, ALERTS_TOPIC, ROW_HEADER
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns, EncodedRecords, StageOutput


@dataclass(frozen=True, slots=True)
class TopicEncoders:
    """The encoders by topic, the writer of dead letters, and the topic of alerts."""

    encoders: Mapping[str, Encoder]
    dead_letter: DatumWriter
    alerts: str = ALERTS_TOPIC


def encode_output(
    output: StageOutput, plan: TopicPlan, writers: TopicEncoders
) -> list[EncodedColumns | EncodedRecords]:
    """Encode an output in the order in which it must be published. CPU-bound: run it in a thread.

    Rows that are too large for Kafka are added to ``output.failures``.
    """
    encoded = [_encode_alerts(alerts, writers) for alerts in output.alerts]
    encoded += [records.encode(writers.encoders[records.topic].schema_id) for records in output.plain]
    for changes in output.changes:
        encoded += changes.encode(writers.encoders, plan.topic, output.failures)
    if output.marks:
        encoded.append(EncodedRecords(plan.topic, output.marks))
    if dead := output.dead + output.failures:
        letters = [ProducerRecord(letter.key, writers.dead_letter.write(letter.fields)) for letter in dead]
        encoded.append(EncodedRecords(plan.dead_letter_topic, letters))
    return encoded


def _encode_alerts(alerts: Mapping[str, Column], writers: TopicEncoders) -> EncodedColumns | EncodedRecords:
    """Encode alerts. If they have the column `ALERT_ROW`, its value goes into a header instead of the record's value."""
    keys = record_keys(alerts, ("rule", "key"))
    values = writers.encoders[writers.alerts].encode({name: alerts[name] for name in alerts if name != ALERT_ROW})
    rows = alerts.get(ALERT_ROW)
    if not isinstance(rows, Spans):
        return EncodedColumns(writers.alerts, keys, values)
    records = [
        ProducerRecord(key, value, ((ROW_HEADER, row),) if row else ())
        for key, value, row in zip(keys.tolist(), values.tolist(), rows.tolist(), strict=True)
    ]
    return EncodedRecords(writers.alerts, records)


def as_deletions(topic: str, keys: Spans, values: Spans) -> EncodedRecords:
    """Return records that delete rows of a view: the encoded rows, with the header that marks a deletion."""
    headers = ((DELETED_HEADER, b"true"),)
    records = [ProducerRecord(key, value, headers) for key, value in zip(keys.tolist(), values.tolist(), strict=True)]
    return EncodedRecords(topic, records)
