"""Conversion of result records to live rows."""

import json

import pytest

from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.offsets import PartitionId
from fluvial.errors import TransportError
from fluvial.serving.api.live_topics import LiveViewEncoder, _TopicReader
from support.running_sink import CATALOG, SENSOR_MINUTE, decoder, fetched, minute_changes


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


def test_rows_and_deletions_are_encoded_and_other_records_are_skipped() -> None:
    topic, stored = SENSOR_MINUTE.result_topic, ("é,x", 1_772_366_400_000, 1.5, 2, 7)
    row, deletion = minute_changes([(stored, False), (stored, True)])
    records = fetched(topic, [row._replace(value=None), row, row._replace(value=b"\0\0\0\0\1"), deletion])
    encoder = LiveViewEncoder(CATALOG.views[0].layout, decoder(topic))

    batch = encoder.of_columns(records, decoder(topic).decode(records), 5)

    key = "é%2Cx,temperature"
    assert [(one.kind, one.key, one.next_offset) for one in batch.rows] == [("row", key, 2), ("delete", key, 4)]
    values, deleted = (json.loads(one.json) for one in batch.rows)
    assert (values["window_start"], values["mean"], values["fluvial_generation"]) == ("2026-03-01T12:00:00Z", 1.5, 2)
    names = ("sensor_id", "metric", "window_start", "fluvial_row", "fluvial_generation", "fluvial_offset")
    assert deleted == {name: values[name] for name in names}
