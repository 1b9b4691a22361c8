"""Several workers believe that they own a partition. Whatever the order of their records, no written checkpoint is lost.

Each worker runs in a thread, and only one runs at a time. The seed decides which continues after each record that is written or
read, when Kafka compacts, and which writes fail. Unused files are removed without a grace period.
"""

import asyncio
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import numpy as np
import pytest

from fluvial.errors import CheckpointError, PublishError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints import segments
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.links import read_linked_names
from fluvial.stream_apps.checkpoints.segments import segment_topic
from fluvial.stream_apps.checkpoints.snapshots import Immutable, SegmentGroup
from fluvial.stream_apps.checkpoints.store import CheckpointStore, StoredRecord
from support.checkpoint_owners import Bucket, SegmentInMemory

HERE = StateId("readings", 0, 0)
CHECKPOINTS = "checkpoints"
SEGMENTS = segment_topic(CHECKPOINTS)
WORKERS = 3


class Race:
    """Both topics, their publisher, and the scheduler of the workers."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.topics = {CHECKPOINTS: [], SEGMENTS: []}
        self.next_offset = 0
        self.written_through = 0
        self.switch_rate = self.rng.choice([0, 0.01, 0.05, 0.2])
        self.compaction_rate = self.rng.choice([0, 0.05, 1])
        self.failure_rate = self.rng.choice([0, 0.02])
        self.turns = [threading.Semaphore(0) for _ in range(WORKERS)]
        self.current_turn = None
        self.is_undisturbed = False
        self.bucket = Bucket() if seed % 2 else None
        if self.bucket:
            self.bucket.before_request = self.disturb

    def run(self):
        with ThreadPoolExecutor(WORKERS) as pool:
            workers = [pool.submit(self.run_worker, turn) for turn in self.turns]
            self.pass_turn()
        for worker in workers:
            worker.result()
        self.is_undisturbed = True

    def run_worker(self, turn):
        turn.acquire()
        try:
            for _ in range(2):
                with suppress(CheckpointError):
                    asyncio.run(self.own_partition(self.rng.randint(1, 5)))
        finally:
            self.turns.remove(turn)
            self.pass_turn()

    def pass_turn(self):
        if self.turns:
            self.current_turn = self.rng.choice(self.turns)
            self.current_turn.release()

    def disturb(self, least_switch_rate=0.0):
        if self.is_undisturbed:
            return
        if self.rng.random() < max(self.switch_rate, least_switch_rate):
            turn = self.current_turn
            self.pass_turn()
            turn.acquire()
        if self.rng.random() < self.compaction_rate:
            self.compact()

    def compact(self):
        """Remove replaced records, and all tombstones too, as if the readers had been suspended for long."""
        for records in self.topics.values():
            newest = {record.key: record for record in records}
            records[:] = sorted(record for record in newest.values() if record.value is not None)

    async def publish_records(self, topic, records):
        for record in records:
            self.disturb()
            self.topics[topic].append(StoredRecord(0, self.next_offset, record.key, record.value))
            self.next_offset += 1
            if not self.is_undisturbed and self.rng.random() < self.failure_rate:
                raise PublishError("written, but not acknowledged")
        return asyncio.gather()

    def read(self, topic, spans):
        for offset, last in spans.values():
            position = offset
            while True:
                self.disturb()
                remaining = [record for record in self.topics[topic] if record.offset >= position]
                if not remaining or (last is not None and position > last):
                    break
                fetched = remaining if self.is_undisturbed else remaining[: self.rng.choice([1, 5, 100])]
                yield from fetched
                position = fetched[-1].offset + 1

    def recover(self):
        """Return a new store, and the offset and arrays that it has loaded."""
        read_checkpoints, read_segments = (partial(self.read, topic) for topic in self.topics)
        store = CheckpointStore(
            KafkaSettings(),
            CHECKPOINTS,
            1,
            read_checkpoints,
            self.rng,
            read_segments=read_segments,
            storage=self.bucket and self.bucket.open(),
        )
        store.remover.grace_seconds = 0
        least_offset = self.written_through
        snapshot = store.load([HERE]).get(HERE)
        offset = snapshot["offset"] if snapshot else 0
        assert offset >= least_offset
        arrays = snapshot["components"]["view"]["arrays"] if snapshot else state_at(0)
        if self.is_undisturbed:
            assert as_bytes(arrays) == as_bytes(state_at(offset))
        cached_arrays = state_at(offset)
        for name, part in arrays.items():
            if isinstance(part, Immutable):
                cached_arrays[name].stored_file = part.stored_file
            elif isinstance(part, SegmentGroup):
                cached_arrays[name].stored = part.stored
                for segment, loaded in zip(cached_arrays[name].segments, part.segments, strict=True):
                    segment.stored_file = loaded.stored_file
            else:
                assert part.tobytes() == cached_arrays[name].tobytes()
        return store, offset, cached_arrays

    def check_recovery(self):
        was_undisturbed = self.is_undisturbed
        self.is_undisturbed = True
        self.recover()
        self.is_undisturbed = was_undisturbed

    async def own_partition(self, checkpoints):
        self.disturb(least_switch_rate=0.5)
        store, offset, arrays = self.recover()
        for _ in range(checkpoints):
            self.disturb(least_switch_rate=0.5)
            offset += self.rng.choice([0, 1, 1, 2, 9])
            arrays = {name: arrays.get(name, part) for name, part in state_at(offset).items()}
            with suppress(PublishError):
                await store.write(self, HERE, offset, {"offset": offset, "components": {"view": {"arrays": arrays}}})
                self.written_through = max(self.written_through, offset)
                await store.remove_unused_files(self, [HERE])
            self.check_recovery()


def state_at(offset):
    """Return blocks, segments and groups that change always, sometimes and never. The name of each determines its content."""
    arrays = {}
    for period in (1, 7, 10_000):
        name = f"{offset // period} of {period}"
        arrays[f"block {name}"] = np.frombuffer(name.encode(), np.uint8).copy()
        arrays[f"segment {name}"] = SegmentInMemory(name.encode())
        if period > 1:
            arrays[f"group {name}"] = SegmentGroup((arrays[f"segment {name}"], SegmentInMemory(b"member")), b"")
    return arrays


def as_bytes(arrays):
    def read(part):
        if isinstance(part, SegmentGroup):
            return list(map(read, part.segments))
        return part.read() if isinstance(part, Immutable) else part.tobytes()

    return {name: read(part) for name, part in arrays.items()}


async def call_directly(function, *arguments):
    return function(*arguments)


@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 100), marks=pytest.mark.trial)], ids=str)
def test_no_order_of_records_loses_a_checkpoint_or_leaves_garbage(seeds, monkeypatch):
    monkeypatch.setattr(asyncio, "to_thread", call_directly)
    monkeypatch.setattr(segments, "MAX_SMALL_LINKS", 2)
    for seed in seeds:
        print(f"seed {seed}")
        race = Race(seed)
        race.run()
        asyncio.run(race.own_partition(3))
        store, _, _ = race.recover()
        asyncio.run(store.remove_unused_files(race, [HERE]))
        race.compact()
        assert sum(b"manifest" in record.key for record in race.topics[CHECKPOINTS]) == 2
        names = {record.key.decode().partition("|")[0] for record in race.topics[SEGMENTS]}
        names |= {path for path in race.bucket.files if path.endswith(".parquet")} if race.bucket else set()
        assert names == {name for name in read_linked_names(race.topics[CHECKPOINTS]) if "/_groups/" not in name}


@pytest.mark.parametrize("moment", ["recovery", "first checkpoint"])
def test_checkpoint_is_replaced_and_compacted_away_while_a_successor_takes_over(moment):
    race = Race(0)
    race.is_undisturbed = True

    def write(store, offset, arrays):
        asyncio.run(store.write(race, HERE, offset, {"offset": offset, "components": {"view": {"arrays": arrays}}}))
        race.written_through = offset

    def replace_checkpoint():
        for offset in (2, 3):
            write(former, offset, state_at(offset))
        asyncio.run(former.remove_unused_files(race, [HERE]))
        race.compact()

    def read_and_interrupt(topic, spans):
        yield from Race.read(race, topic, spans)
        if moment == "recovery" and race.written_through == 1:
            replace_checkpoint()

    former, _, _ = race.recover()
    write(former, 1, state_at(1))
    race.read = read_and_interrupt
    successor, _, arrays = race.recover()
    if moment == "first checkpoint":
        replace_checkpoint()
    write(successor, 4, {name: arrays.get(name, part) for name, part in state_at(4).items()})
    race.check_recovery()
