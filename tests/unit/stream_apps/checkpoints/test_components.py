"""A follower of one component reads each record of the checkpoint topic once, whoever writes it."""

import asyncio

import numpy as np
import pytest

from fluvial.errors import CheckpointError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints import components
from fluvial.stream_apps.checkpoints.components import ComponentFollower
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.store import CheckpointStore, StoredRecord

PLACE = StateId("readings", 0, 0)


class FollowedTopic:
    """A checkpoint topic with one partition, its publisher, and a follower of the component ``table``."""

    def __init__(self):
        self.records = []
        self.followed_offsets = []
        self.follower = ComponentFollower(self.follow, self.open_store().segments, "table", [PLACE.topic], 0)

    async def publish_records(self, topic, records):
        for record in records:
            self.records.append(StoredRecord(0, len(self.records), record.key, record.value))
        delivery = asyncio.get_running_loop().create_future()
        delivery.set_result(None)
        return delivery

    def read(self, spans):
        for first, last in spans.values():
            yield from self.records[first : None if last is None else last + 1]

    def follow(self, spans):
        for record in self.read(spans):
            self.followed_offsets.append(record.offset)
            yield record

    def open_store(self):
        return CheckpointStore(KafkaSettings(), "checkpoints", 1, self.read)

    async def write(self, store, offset):
        arrays = {"constant": np.arange(3), "offset": np.array([offset])}
        component = {"generation": 0, "next_offset": offset, "arrays": arrays}
        await store.write(self, PLACE, offset, {"components": {"table": component, "view": component}})

    def load_offset(self):
        candidates = self.follower.poll({0: len(self.records)}, lambda: None)[0]
        [table] = self.follower.load(0, candidates)["components"].values()
        assert table["arrays"]["constant"].tolist() == [0, 1, 2]
        return table["arrays"]["offset"].item()


async def test_no_record_is_read_twice_and_a_former_owner_is_ignored():
    topic = FollowedTopic()
    former_owner = topic.open_store()
    owner = topic.open_store()
    for offset in range(1, 12):
        await topic.write(former_owner if offset < 6 else owner, offset)
        assert topic.load_offset() == offset
    await topic.write(former_owner, 7)
    assert topic.load_offset() == 11
    assert topic.followed_offsets == list(range(len(topic.records)))


async def test_chunks_beyond_the_buffer_are_read_again(monkeypatch):
    monkeypatch.setattr(components, "MAX_BUFFERED_BYTES", 0)
    topic = FollowedTopic()
    await topic.write(topic.open_store(), 5)
    assert topic.load_offset() == 5


async def test_a_damaged_checkpoint_is_not_an_empty_table():
    topic = FollowedTopic()
    await topic.write(topic.open_store(), 5)
    topic.records = [record._replace(value=b"?") if record.key.endswith(b"|0") else record for record in topic.records]
    with pytest.raises(CheckpointError, match="damaged"):
        topic.load_offset()
