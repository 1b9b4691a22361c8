"""Encode the output of a stage as records for Kafka."""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import ColumnSpec, DatumWriter
from fluvial.base.formats.columnar.columns import double_lists, doubles, longs, repeat_text, string_lists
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
    """Return encoded rows of a result topic as their deletions."""
    headers = ((DELETED_HEADER, b"true"),)
    records = [ProducerRecord(key, value, headers) for key, value in zip(keys.tolist(), values.tolist(), strict=True)]
    return EncodedRecords(topic, records)


def encode_with_blanks(encoder: Encoder, columns: Mapping[str, Column]) -> Spans:
    """Encode records of which only some fields are given; see `blank_column`."""
    count = len(next(iter(columns.values())))
    fields = encoder.layout.columns
    return encoder.encode({f.name: columns[f.name] if f.name in columns else blank_column(f, count) for f in fields})


def blank_column(field: ColumnSpec, count: int) -> Column:
    """Return nulls if the field allows them, and otherwise zeros, false, or empty texts and lists."""
    is_required = field.null_index < 0
    match field.kind:
        case "long":
            return longs(np.zeros(count), np.full(count, is_required))
        case "double":
            return doubles(np.zeros(count), np.full(count, is_required))
        case "span":
            return repeat_text("" if is_required else None, count)
        case "strings":
            return string_lists([[]] * count)
        case "doubles":
            return double_lists([[]] * count)
