"""The topics of Pathway: rows as JSON objects whose times are microseconds. A result also has the weight ``diff``."""

from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple

import load
import pyarrow as pa
import pyarrow.json
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from expected_rows import WrongRowsError, query
from topic_counters import RECORDS_PER_POLL

from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.base.formats.columnar.records import Spans
from fluvial.base.output.json_values import json_rows
from fluvial.base.transport.connection import librdkafka_config
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.plan.graph import Catalog

RESULT_PARTITIONS = 1


class JsonRecords(NamedTuple):
    """The keys and values of some records."""

    keys: Spans
    values: Spans


def prepare_json_encoder(settings: Settings, catalog: Catalog, table: str) -> Callable[[pa.Table], JsonRecords]:
    """Return a function that makes records of a table's rows. Their key is the first column."""
    del settings, catalog, table

    def encode(rows: pa.Table) -> JsonRecords:
        [batch] = _with_microseconds(rows).combine_chunks().to_batches()
        return JsonRecords(spans_from_arrow(batch.column(0)), spans_from_arrow(json_rows(batch)))

    return encode


def _with_microseconds(rows: pa.Table) -> pa.Table:
    columns = [
        column.cast(pa.timestamp("us", "UTC")).cast(pa.int64()) if pa.types.is_temporal(column.type) else column
        for column in rows.columns
    ]
    return pa.table(columns, rows.schema.names)


def check_result_topic(kafka: KafkaSettings, topic: str, expected: pa.Table) -> int:
    """Return the number of rows that a topic stands for, or raise `WrongRowsError` if they are not the expected ones."""
    names = ", ".join(f'"{name}"' for name in expected.schema.names)
    weights = f"SELECT {names}, diff FROM changes UNION ALL SELECT {names}, -1 FROM expected"
    differences = query(
        f"SELECT {names}, sum(diff) AS surplus FROM ({weights}) GROUP BY ALL HAVING surplus <> 0",
        changes=_read_changes(kafka, topic),
        expected=_with_microseconds(expected),
    )
    if len(differences):
        raise WrongRowsError(f"{topic}: {len(differences):,} rows differ, such as {differences[:2].to_pylist()}")
    return len(expected)


def _read_changes(kafka: KafkaSettings, topic: str) -> pa.Table:
    remaining = load.records_in(kafka, topic)
    parts = []
    with closing(Consumer({**librdkafka_config(kafka), "group.id": kafka.id("check")})) as consumer:
        consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in range(RESULT_PARTITIONS)])
        while remaining:
            records = consumer.consume(min(remaining, RECORDS_PER_POLL), load.TIMEOUT_SECONDS)
            remaining -= len(records)
            parts.append(pa.json.read_json(pa.py_buffer(b"\n".join(record.value() or b"" for record in records))))
    return pa.concat_tables(parts)
