"""A stored table with any number of files. They only exist in its list, so reading one fails."""

import asyncio

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.list_writer import LIST_SECONDS
from fluvial.stream_apps.checkpoints.snapshots import StoredFile, part_of, with_prefix
from fluvial.stream_apps.checkpoints.table_lists import ListedTable, format_version, write_list
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage import run_list, sections
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import compute_statistics
from fluvial.stream_apps.views.storage.store import SEALED_ROWS, Store
from support.checkpoint_owners import HERE, Bucket, Kafka, Owner
from support.dataflows import shared_workspace

SCHEMA = pa.schema({SCOPE: pa.int64(), POSITION: pa.int64(), ID: pa.int64(), SIGN: pa.int8()})
MINUTE = 60_000_000
FILE_BYTES = 2 << 20


def use_small_groups(monkeypatch, pages=3):
    monkeypatch.setattr(sections, "GROUP_PAGES", pages)
    monkeypatch.setattr(run_list, "NEWEST_PAGES", pages // 3)
    monkeypatch.setattr(run_list, "LONG_RUN_PAGES", 2)


def make_rows(scopes, positions):
    return pa.table([scopes, positions, positions, [1] * len(scopes)], SCHEMA.names).cast(SCHEMA)


def describe_file(scope, position):
    """Return the statistics of a sealed file."""
    keys = tuple(np.array([[scope], [position], [position]]))
    statistics = np.frombuffer(compute_statistics(keys, 0, FILE_BYTES), np.int64).copy()
    statistics[0] = SEALED_ROWS
    return statistics


class ManyFiles:
    """It begins with a list in the format of 0.4, in which file n has the events of minute n."""

    def __init__(self, count):
        self.kafka = Kafka()
        self.bucket = Bucket()
        self.minute = count
        storage = self.bucket.open()
        folder = storage.table_folder("t", 0)
        arrays = {"rows.statistics": np.array([describe_file(0, number * MINUTE) for number in range(count)])}
        for number, checksum in enumerate(np.random.default_rng(0).integers(1 << 32, size=count).tolist()):
            name = f"{folder}/0123456789abcdef-{number}.parquet"
            arrays[f"rows.{number}.0"] = StoredFile(name, checksum, FILE_BYTES, checksum >> 12, None, storage)
        write_list(storage, ListedTable("t", 0, HERE.topic, "id", 1, {}, format_version(0, 0, 0), {"arrays": arrays}))
        self.checkpoints = Owner(self.kafka, storage=storage).store
        self.store = Store(shared_workspace(), SCHEMA, is_by_time=True)
        self.store.restore(part_of("rows", self.checkpoints.load_listed_table("t", 0, "id").component["arrays"]))
        self.checkpoint()
        for _ in range(2):
            self.add_batch()
            self.checkpoint()
            self.write_list()
            self.sweep()

    def add_batch(self):
        self.minute += 1
        self.store.write(make_rows([0], [self.minute * MINUTE]))
        self.fork = self.store.fork()

    def look_up_late_event(self):
        """Search for an event between the first files, together with a current one."""
        positions = np.array([MINUTE + 1, self.minute * MINUTE])
        assert len(self.store.read(Regions(np.zeros(2, np.int64), positions, positions))) == 1

    def expire(self):
        self.store.drop_before(self.store.runs[3].pages[0].least_position)

    def checkpoint(self):
        component = {"arrays": with_prefix("rows", self.store.state()), "generation": 0, "next_offset": self.minute}
        snapshot = {"topic_id": "id", "partitions": 1, "components": {"table:t": component}}
        asyncio.run(self.checkpoints.write(self.kafka, HERE, self.minute, snapshot))

    def write_list(self):
        self.kafka.now += LIST_SECONDS
        asyncio.run(self.checkpoints.confirm(self.kafka, [HERE]))

    def sweep(self):
        assert asyncio.run(self.checkpoints.find_unlinked([HERE])) == []
        asyncio.run(self.checkpoints.remove_unused_files(self.kafka, [HERE]))

    def list_steps(self):
        """Return what a worker does again and again, in its order."""
        return {
            "batch": self.add_batch,
            "late event": self.look_up_late_event,
            "checkpoint": self.checkpoint,
            "list": self.write_list,
            "sweep": self.sweep,
            "horizon step": self.expire,
            "checkpoint after the step": self.checkpoint,
            "list after the step": self.write_list,
            "sweep after the step": self.sweep,
        }

    def count_written_bytes(self, step):
        """Run a step, and return what it has written to Kafka and the storage."""
        first_offset = self.kafka.offset
        former_paths = set(self.bucket.files)
        step()
        records = [record for topic in self.kafka.topics.values() for record in topic.values()]
        values = [record.value or b"" for record in records if record.offset >= first_offset]
        values += [content for path, content in self.bucket.files.items() if path not in former_paths]
        return sum(map(len, values))
