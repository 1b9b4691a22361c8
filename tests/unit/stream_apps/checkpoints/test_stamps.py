"""Of all copies of a deployment's folder, only the one with its newest files is accepted."""

import asyncio
from copy import deepcopy
from functools import partial
from unittest.mock import AsyncMock

import pytest

from fluvial.errors import OutdatedStorageError, PublishError, StorageUnavailableError
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.stamps import KEPT_NUMBERS, StampWatcher
from fluvial.stream_apps.checkpoints.storage import FileStorage
from support.checkpoint_owners import CHECKPOINTS, Bucket, Kafka, Owner, SegmentInMemory


@pytest.fixture
def kafka():
    return Kafka()


@pytest.fixture
def bucket(kafka):
    bucket = Bucket()
    start(kafka, bucket).write(1, "a")
    return bucket


def start(kafka, bucket, url="s3://bucket"):
    owner = Owner(kafka, storage=FileStorage(url, bucket, "group/1"), component="table:t")
    owner.store.check_storage()
    return owner


def test_former_folder_is_refused_after_a_move_even_without_new_files(kafka, bucket):
    moved = deepcopy(bucket)
    start(kafka, moved, "s3://new").idle(1)
    with pytest.raises(OutdatedStorageError, match=r"s3://bucket/group/1 lacks .* s3://new"):
        start(kafka, bucket)
    bucket.files |= moved.files
    assert start(kafka, bucket).content() == b"a"


def test_one_folder_may_have_several_paths_and_keeps_few_stamps(kafka, bucket):
    for offset, name in enumerate("bcdef", 2):
        start(kafka, bucket, f"/mnt/{name}").write(offset, name)
    assert start(kafka, bucket).content() == b"f"
    assert sum("/_stamps/" in path for path in bucket.files) == KEPT_NUMBERS
    assert sum(b"stamp" in key for key, record in kafka.topics[CHECKPOINTS].items() if record.value) == KEPT_NUMBERS


def test_running_worker_stops_before_a_checkpoint_needs_the_former_folder(kafka, bucket):
    forgotten = start(kafka, bucket)
    forgotten.write(2, "ab")
    moved = deepcopy(bucket)
    start(kafka, moved).idle(1)
    for _ in range(2):  # the repetition has nothing left to upload
        with pytest.raises(OutdatedStorageError):
            forgotten.write(3, "abc")
    assert start(kafka, moved).content() == b"ab"


async def test_copy_from_between_two_partitions_is_refused(kafka, bucket):
    store = start(kafka, bucket).store
    places = [StateId("other", partition, 0) for partition in range(2)]
    for place in places:
        copy = deepcopy(bucket)
        await store.send(kafka, place, 1, {"components": {"view": {"arrays": {"x": SegmentInMemory(b"x")}}}})
    await store.confirm(kafka, places)
    with pytest.raises(OutdatedStorageError):
        start(kafka, copy)


def test_first_of_two_simultaneous_writers_decides(kafka, bucket):
    moved = deepcopy(bucket)
    kafka.interruptions[kafka.offset] = partial(start(kafka, moved).checkpoint, 2, "ab")
    with pytest.raises(OutdatedStorageError):
        start(kafka, bucket).idle(1)
    assert start(kafka, moved).content() == b"ab"


@pytest.mark.parametrize("names", ["b", "bcde"])
def test_delayed_writer_of_the_same_folder_continues(kafka, bucket, names):
    async def overtake():
        owner = start(kafka, bucket)
        for offset, name in enumerate(names, 2):
            await owner.checkpoint(offset, name)

    kafka.interruptions[kafka.offset] = overtake
    start(kafka, bucket).idle(1)
    assert start(kafka, bucket).content() == names[-1].encode()


def test_stamps_without_records_count_for_nothing(kafka, bucket):
    moved = deepcopy(bucket)
    for _ in range(4):
        kafka.interruptions[kafka.offset] = AsyncMock(side_effect=PublishError("no answer"))
        start(kafka, bucket).idle(1)
    start(kafka, moved).idle(1)
    with pytest.raises(OutdatedStorageError):
        start(kafka, bucket)


def test_storage_may_be_newer_than_kafka(kafka, bucket):
    earlier_kafka = deepcopy(kafka)
    for _ in range(5):
        start(kafka, bucket).idle(1)
    copy = deepcopy(bucket)
    start(earlier_kafka, bucket).idle(1)
    with pytest.raises(OutdatedStorageError):
        start(earlier_kafka, copy)


def test_adopted_copy_replaces_the_current_one(kafka, bucket):
    copy = deepcopy(bucket)
    start(kafka, bucket).idle(1)
    asyncio.run(Owner(kafka, storage=copy.open(), component="table:t").store.adopt_storage(kafka))
    assert start(kafka, copy).content() == b"a"
    with pytest.raises(OutdatedStorageError):
        start(kafka, bucket)


def test_unmounted_folder_is_not_outdated(kafka, bucket):
    store = start(kafka, bucket).store
    bucket.files = {}
    with pytest.raises(StorageUnavailableError):
        store.refuse_outdated_storage()


def test_running_reader_notices_a_move(kafka, bucket):
    watcher = StampWatcher(bucket.open(), partial(kafka.read, CHECKPOINTS))
    list(watcher.read({0: (0, None)}))
    watcher.check()
    offset = kafka.offset
    start(kafka, deepcopy(bucket)).idle(1)
    list(watcher.read({0: (offset, None)}))
    for _ in range(2):
        with pytest.raises(OutdatedStorageError):
            watcher.check()
