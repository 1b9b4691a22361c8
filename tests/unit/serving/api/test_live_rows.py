"""Conversion of result records to live rows, for all shipped tables: without ticks, with offsets and watermark."""

import io
import json
from typing import Any

import fastavro
import numpy as np
import pytest

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.offsets import PartitionId
from fluvial.errors import TransportError
from fluvial.serving.api.live_topics import LiveRowEncoder, _TopicReader
from support.running_sink import CATALOG, SCHEMA_ID, deletions, fetched

PIPELINES = {p.name: p for p in CATALOG.engine.pipelines}
SAMPLES = {
    "string": "é,x", "long": 7, "int": 3, "double": 1.5, "boolean": True, "array<string>": ["a", "ü"],
    "array<double>": [2.0, 0.5],
}  # fmt: skip


class GrowingTopic:
    """A topic that gets a partition and no records."""

    def __init__(self) -> None:
        self.there = {0}

    def start(self, positions: dict[PartitionId, int]) -> None:
        assert positions == {("t", 0): 5}

    def partitions(self, topic: str) -> frozenset[int]:
        return frozenset(self.there)

    async def fetch(self, seconds: float) -> list[FetchedBatch]:
        self.there.add(1)
        return []


async def test_reader_fails_if_partitions_are_added() -> None:
    reading = _TopicReader(GrowingTopic(), None, None, [("t", 0)])  # type: ignore[arg-type]
    with pytest.raises(TransportError, match="t has more partitions than before"):
        async for _ in reading.batches({0: 5}):
            pass


def sample(name: str, avro: Any) -> Any:
    if name in ("window_start", "window_end"):
        return 1_772_366_400_000 + 60_000 * (name == "window_end")
    if isinstance(avro, list):
        return sample(name, avro[-1])
    if isinstance(avro, dict) and avro["type"] == "array":
        return SAMPLES[f"array<{avro['items']}>"]
    return SAMPLES[avro["type"] if isinstance(avro, dict) else avro]


def records(values: list[bytes | None], first: int) -> RecordColumns:
    n = len(values)
    spans, nothing = spans_from_strings(values), spans_from_strings([None] * n)
    zeros = np.zeros(n, np.int64)
    return RecordColumns("t", 2, np.arange(first, first + n), zeros, nothing, spans, zeros, first + n + 1)


@pytest.mark.parametrize("table", sorted(PIPELINES))
def test_rows_and_deletions_of_all_tables_are_encoded(table: str) -> None:
    pipeline = PIPELINES[table]
    schema = CATALOG.schema_of(pipeline.result_topic)
    row = {f["name"]: sample(f["name"], f["type"]) for f in schema["fields"]}
    out = io.BytesIO()
    fastavro.schemaless_writer(out, schema, row)
    value = b"\0" + SCHEMA_ID.to_bytes(4, "big") + out.getvalue()
    texts = LiveRowEncoder(pipeline, schema, decoder := Decoder(schema, StaticSchemas({SCHEMA_ID: schema})))
    found = records([None, value, b"\0\0\0\0\1", value], 10)
    batch = texts.of_columns(found, decoder.decode(found), 15)
    assert (batch.partition, batch.next_offset, batch.watermark_ms) == (2, 15, 1_772_366_460_000)
    assert [r.next_offset for r in batch.rows] == [12, 14]
    row_json = json.loads(batch.rows[0].json)
    instants = {"window_start": "2026-03-01T12:00:00Z", "window_end": "2026-03-01T12:01:00Z"}
    assert row_json == row | instants
    parts = len(pipeline.table.partition_key)
    assert batch.rows[0].key == ",".join(["é%2Cx"] * parts)

    [deletion] = deletions(pipeline, decoder.decode(records([value], 0)).columns)
    mixed = fetched(pipeline.result_topic, [deletion._replace(value=None), deletion._replace(headers=()), deletion])
    _, deleted = texts.of_columns(mixed, decoder.decode(mixed), 3).rows
    names = (*pipeline.key, "window_start", "window_end", "generation", "source_partition", "source_offset")
    assert (deleted.kind, deleted.key, deleted.next_offset) == ("delete", batch.rows[0].key, 3)
    assert json.loads(deleted.json) == {name: row_json[name] for name in names}
