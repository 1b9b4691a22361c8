"""The checkpoint topics and a storage in memory, and workers that write checkpoints with segments there."""

import asyncio
import time
from collections import Counter
from functools import partial

from fluvial.base.archive.objects import StoredObject
from fluvial.settings import Clients, KafkaSettings
from fluvial.stream_apps.checkpoints.kafka_files import segment_topic
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.snapshots import Immutable
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.store import CheckpointStore, StoredRecord

HERE = StateId("readings", 0, 0)
CHECKPOINTS = "checkpoints"
SEGMENTS = segment_topic(CHECKPOINTS)


class SegmentInMemory(Immutable):
    """A segment that is its own file."""

    def __init__(self, content):
        self.size_bytes = len(content)
        self._content = content

    def read(self):
        return self._content


class Kafka:
    """Both topics, compacted at once but for their tombstones, and a publisher."""

    def __init__(self):
        self.topics = {CHECKPOINTS: {}, SEGMENTS: {}}
        self.offset = 0
        self.now = 0.0
        self.uploaded_pieces = 0
        self.interruptions = {}

    async def publish_records(self, topic, records):
        for record in records:
            if interrupt := self.interruptions.pop(self.offset, None):
                await interrupt()
            self.topics[topic][record.key] = StoredRecord(0, self.offset, record.key, record.value)
            self.offset += 1
            self.uploaded_pieces += topic == SEGMENTS and record.value is not None
        return asyncio.gather()

    def read(self, topic, spans):
        first, _ = spans.get(0, (self.offset, None))
        return (record for record in sorted(self.topics[topic].values()) if record.offset >= first)

    def pieces(self):
        return [record for record in self.topics[SEGMENTS].values() if record.value is not None]


class Bucket:
    """A `FileClient`. ``before_request`` may raise, or let others go first."""

    def __init__(self):
        self.files = {}
        self.requests = Counter()
        self.before_request = lambda: None

    def open(self, root="group/1"):
        return FileStorage("s3://bucket", self, root)

    def contents(self):
        """Return the sorted contents of the files of segments."""
        return b"".join(sorted(content for path, content in self.files.items() if path.endswith(".parquet")))

    def folders(self, path):
        inner_paths = [file.path.removeprefix(f"{path}/") for file in self.objects(path)]
        return sorted({inner.partition("/")[0] for inner in inner_paths if "/" in inner})

    def objects(self, path):
        self._request("list")
        return [StoredObject(name, len(data), "") for name, data in self.files.items() if name.startswith(f"{path}/")]

    def chunks(self, path):
        self._request("download" if path.endswith(".parquet") else "read")
        if path not in self.files:
            raise FileNotFoundError(path)
        yield self.files[path]

    def create(self, path, data, _metadata):
        self._request("upload" if path.endswith(".parquet") else "write")
        is_new = path not in self.files
        self.files.setdefault(path, data.read())
        return is_new

    def delete(self, path):
        self._request("delete")
        self.files.pop(path, None)

    def _request(self, kind):
        self.before_request()
        self.requests[kind] += 1


class Owner:
    """A worker that has loaded the partition. The content of each segment is its name."""

    def __init__(self, kafka, place=HERE, storage=None, component="view"):
        self._kafka = kafka
        self._place = place
        self._component = component
        self.store = CheckpointStore(
            KafkaSettings().with_clients(Clients(wall_clock=lambda: time.time())),
            CHECKPOINTS,
            1,
            partial(kafka.read, CHECKPOINTS),
            read_segments=partial(kafka.read, SEGMENTS),
            storage=storage,
            clock=lambda: kafka.now,
        )
        self.store.remover.grace_seconds = 0
        snapshot = self.store.load([place]).get(place)
        self.segments = snapshot["components"][component]["arrays"] if snapshot else {}

    def cache_segments(self):
        for name, segment in self.segments.items():
            self.segments[name] = SegmentInMemory(segment.read())
            self.segments[name].mark_stored(segment.stored_file)
        return self

    async def checkpoint(self, offset, names):
        self.segments = {name: self.segments.get(name) or SegmentInMemory(name.encode()) for name in names}
        component = {"arrays": self.segments, "generation": 0, "next_offset": offset}
        snapshot = {"topic_id": "id", "partitions": 1, "components": {self._component: component}}
        await self.store.write(self._kafka, self._place, offset, snapshot)
        await self.store.remove_unused_files(self._kafka, [self._place])

    def write(self, offset, names):
        asyncio.run(self.checkpoint(offset, names))

    def idle(self, seconds):
        self._kafka.now += seconds
        asyncio.run(self.store.confirm(self._kafka, [self._place]))
        asyncio.run(self.store.remove_unused_files(self._kafka, [self._place]))

    def content(self):
        return b"".join(segment.read() for segment in self.segments.values())
