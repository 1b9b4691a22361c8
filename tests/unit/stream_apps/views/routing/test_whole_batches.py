"""Record batches that routers forward as they are."""

import io
import random

import fastavro
import numpy as np
import pytest
from aiokafka.structs import TopicPartition

from fluvial.base.formats.division import MAX_PACK_RECORDS, PACK_SCHEMA
from fluvial.base.formats.packs import ENTRY, KEY, RECORD_BATCH, Pack, open_packs
from fluvial.base.formats.record_batches import TICK_HEADER, all_headers
from fluvial.base.transport.fetch import BatchRecords
from fluvial.base.transport.format_header import FORMAT_HEADER
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.stream_apps.views.routing import packing, whole_batches
from fluvial.stream_apps.views.routing.merging import RecordMerge
from support.record_batches import Rec, build
from support.routed_tasks import NOW_MS, Tasks

LZ4 = 3


@pytest.fixture(autouse=True)
def _forward_small_batches(monkeypatch):
    monkeypatch.setattr(whole_batches, "MIN_BATCH_RECORDS", 3)
    monkeypatch.setattr(whole_batches, "SAMPLED_RECORDS", 1)


def encode_batch(tasks, keys, first_offset, time_ms=NOW_MS):
    """Return the records of a batch. Their numbers are their offsets."""
    rows = [{"k": key, "n": first_offset + index} for index, key in enumerate(keys)]
    return [Rec(index, time_ms, one.key, one.value) for index, one in enumerate(tasks.encode(rows))]


def route(tasks, logs, first_offsets=None, parse=None):
    """Return the packs for the record batches of each partition."""
    first_offsets = first_offsets or [0] * len(logs)
    packer = tasks.new_packer(first_offsets)
    merge = RecordMerge("t", first_offsets)
    for partition, log in enumerate(logs):
        for fetched in BatchRecords(TopicPartition("t", partition), b"".join(log), [], first_offsets[partition], 1):
            merge.add(*(parse or packer.parse)(fetched.value))
    merge.set_ends(merge.fetched_offsets)
    return packer.pack_merged(merge.take())


def list_contents(packs, task):
    values = [pack.value for pack in packs if pack.partition == task]
    stored = [PlainRecord(offset, NOW_MS, None, value) for offset, value in enumerate(values)]
    packed, errors = open_packs(columns_of("t", task, stored, len(stored)), "t")
    assert not errors
    records = packed.records
    headers = [all_headers(records, row) for row in range(len(records))]
    origins = packed.entries[["partition", "offset", "timestamp"]].tolist()
    return list(zip(origins, records.key.tolist(), records.value.tolist(), headers, strict=True))


def count_whole_batches(packs):
    counts = []
    for pack in packs:
        fields = fastavro.schemaless_reader(io.BytesIO(pack.value[5:]), PACK_SCHEMA)
        counts.append(np.count_nonzero(np.frombuffer(fields["entries"], ENTRY)["lengths"][:, KEY] == RECORD_BATCH))
    assert all(pack.headers == ((FORMAT_HEADER, b"2"),) for pack in packs)
    return sum(counts)


@pytest.mark.parametrize("task_count", [1, 3])
@pytest.mark.parametrize("seed", range(4))
def test_tasks_get_the_same_records_in_the_same_order_and_once(seed, task_count, monkeypatch):
    monkeypatch.setattr(packing, "MAX_PACK_RECORDS", 12)
    rng = random.Random(seed)
    tasks = Tasks(tasks=task_count)
    logs = [[], [], []]
    ends = [0, 0, 0]
    for number in range(40):
        partition = rng.randrange(3)
        keys = rng.choices(rng.choice(["a", "b", "c", "abcdefg"]), k=rng.randint(1, 8))
        records = encode_batch(tasks, keys, ends[partition], NOW_MS + number // 5)
        records[-1] = Rec(len(keys) - 1, records[0].timestamp, records[0].key, records[-1].value, (("trace", b"1"),))
        logs[partition].append(build(records, base_offset=ends[partition], codec=rng.choice([0, LZ4])))
        ends[partition] += len(keys)

    packs = route(tasks, logs)
    copies = route(tasks, logs, parse=lambda batch: (batch.columns(), None))

    assert count_whole_batches(packs) > 5
    assert not count_whole_batches(copies)
    for task in range(task_count):
        assert list_contents(packs, task) == list_contents(copies, task)
    # A router ends after any pack, and the next begins again.
    tasks.deliver(packs[: rng.randrange(len(packs))])
    tasks.deliver([repeated for pack in packs for repeated in (pack, pack)])
    tasks.deliver(copies)
    assert tasks.read("n") == sorted(number for end in ends for number in range(end))
    assert not tasks.letters
    assert {table.history.origin_offsets for table in tasks.tables} == {tuple(ends)}


@pytest.mark.parametrize(
    "last_record",
    [
        lambda tasks: Rec(20, NOW_MS, b"a", None, ((TICK_HEADER, b"1"),)),
        lambda tasks: Rec(20, NOW_MS + 1, b"a", encode_batch(tasks, "a", 20)[0].value),
        lambda tasks: Rec(20, NOW_MS, b"a", encode_batch(tasks, "b", 20)[0].value),
    ],
    ids=["a tick of an earlier release", "another time", "another task than that of its record key"],
)
def test_batch_is_divided_for_one_record(last_record):
    tasks = Tasks()
    records = encode_batch(tasks, "a" * 20, 0)
    assert count_whole_batches(route(tasks, [[build(records)]])) == 1
    assert not count_whole_batches(route(tasks, [[build([*records, last_record(tasks)])]]))


def test_batch_is_divided_if_the_router_begins_inside_it():
    tasks = Tasks()
    tasks.deliver(route(tasks, [[build(encode_batch(tasks, "aaaaaa", 0))]], [2]))
    assert tasks.read("n") == [2, 3, 4, 5]


def test_batch_is_divided_if_no_pack_can_hold_it():
    tasks = Tasks()
    packs = route(tasks, [[build(encode_batch(tasks, "a" * (MAX_PACK_RECORDS + 1), 0))]])
    assert not count_whole_batches(packs)
    assert sum(len(Pack.decode(pack.value).entries) for pack in packs) == MAX_PACK_RECORDS + 1


@pytest.mark.parametrize("damage", [lambda batch: batch[:-1] + b"?", lambda batch: batch[:-1], lambda batch: 2 * batch])
def test_damaged_batch_is_no_pack(damage):
    tasks = Tasks(tasks=1)
    batch = build(encode_batch(tasks, "aaa", 0))
    [record] = route(tasks, [[batch]])
    pack = Pack.decode(record.value)
    entry = pack.entries[:1].copy()
    entry["lengths"] = (RECORD_BATCH, len(damage(batch)), 0)
    damaged = Pack(0, "", 0, pack.first_offsets, pack.next_offsets, entry, np.frombuffer(damage(batch), np.uint8))
    with pytest.raises(ValueError, match="record batch"):
        Pack.decode(damaged.encode(1))

    values = [record.value, damaged.encode(1), record.value]
    stored = [PlainRecord(offset, NOW_MS, None, value) for offset, value in enumerate(values)]
    packed, errors = open_packs(columns_of("t", 0, stored, len(stored)), "t")
    assert [error.row for error in errors] == [1]
    assert (packed.records.offset // MAX_PACK_RECORDS).tolist() == [0, 0, 0, 2, 2, 2]


def test_oversized_record_between_batches_becomes_a_dead_letter(monkeypatch):
    monkeypatch.setattr(packing, "MAX_PACK_BYTES", 3_000)
    tasks = Tasks(tasks=1)
    keys_by_offset = {0: "aaa", 3: ["b" * 3_000], 4: "ccc"}
    log = [build(encode_batch(tasks, keys, offset), base_offset=offset) for offset, keys in keys_by_offset.items()]
    packs = route(tasks, [log])
    tasks.deliver(packs)

    assert count_whole_batches(packs) == 2
    assert tasks.read("n") == [0, 1, 2, 4, 5, 6]
    assert len(tasks.letters) == 1
