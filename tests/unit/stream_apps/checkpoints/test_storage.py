"""Files in storage.url: who keeps them, who removes them, and what the list of a table saves."""

import asyncio
import threading
import time
from unittest.mock import Mock

import pytest

from fluvial.errors import LostFileError, StorageError, StorageUnavailableError
from fluvial.stream_apps.checkpoints import segments
from fluvial.stream_apps.checkpoints.index import write_keys
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.list_writer import LIST_SECONDS
from fluvial.stream_apps.checkpoints.removal import GRACE_SECONDS, SURVEY_SECONDS
from support.checkpoint_owners import CHECKPOINTS, HERE, Bucket, Kafka, Owner, SegmentInMemory


@pytest.fixture
def kafka():
    return Kafka()


@pytest.fixture
def bucket():
    return Bucket()


@pytest.fixture
def take_over(kafka, bucket):
    return lambda component="view", place=HERE: Owner(kafka, place, bucket.open(), component)


def read_listed(owner):
    return owner.store.load_listed_table("t", 0, "id").component["arrays"]


def test_takeover_transfers_no_file_and_writes_few_records(kafka, bucket, take_over):
    names = [str(number) for number in range(200)]
    take_over().write(1, names)
    bucket.requests.clear()
    first_offset = kafka.offset
    take_over().write(2, names)
    assert bucket.requests["upload"] == bucket.requests["download"] == 0
    assert kafka.offset - first_offset < 10


def test_large_upload_compresses_two_batches_at_a_time(bucket, take_over, monkeypatch):
    both_compressing = threading.Barrier(2, timeout=30)

    def compress(segment):
        both_compressing.wait()
        return segment.read()

    monkeypatch.setattr(segments, "BATCH_BYTES", 1)
    monkeypatch.setattr(SegmentInMemory, "compress", compress)
    owner = take_over()
    owner.write(1, "abcd")
    owner.idle(SURVEY_SECONDS)
    assert bucket.contents() == take_over().content() == b"abcd"


def test_large_upload_can_be_repeated_after_one_batch_has_failed(bucket, take_over, monkeypatch):
    def compress(segment):
        if segment.read() == b"c":
            raise StorageError("it is full", hint="make room")
        return segment.read()

    monkeypatch.setattr(segments, "BATCH_BYTES", 1)
    owner = take_over()
    with monkeypatch.context() as patch:
        patch.setattr(SegmentInMemory, "compress", compress)
        with pytest.raises(StorageError, match="full"):
            owner.write(1, "abcdef")
    owner.write(2, "abcdef")
    owner.idle(SURVEY_SECONDS)
    assert bucket.contents() == take_over().content() == b"abcdef"


def test_unused_file_stays_for_the_grace_period_and_during_a_lease(kafka, bucket, take_over):
    owner = take_over()
    owner.store.remover.grace_seconds = GRACE_SECONDS
    for offset, names in enumerate("abb"):
        owner.write(offset, names)
    owner.idle(GRACE_SECONDS - 1)
    assert bucket.contents() == b"ab"
    for remaining_seconds, contents in (100, b"ab"), (-1, b"b"):
        expiry = b"%d" % (time.time() + remaining_seconds)
        asyncio.run(write_keys(kafka, CHECKPOINTS, 0, [b"@lease|of-audit"], expiry))
        owner.idle(1)
        assert bucket.contents() == contents


def test_short_runs_continue_the_grace_periods_of_earlier_ones(kafka, bucket, take_over, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: 1e9 + kafka.now)
    for names, contents in ("a", b"a"), ("b", b"ab"), ("b", b"ab"), ("b", b"ab"), ("b", b"b"):
        kafka.now += 0.6 * GRACE_SECONDS
        run = take_over()
        run.store.remover.grace_seconds = GRACE_SECONDS
        run.write(int(kafka.now), names)
        asyncio.run(run.store.remover.leave_notes(kafka))
        assert bucket.contents() == contents


def test_late_upload_of_a_zombie_is_removed_but_no_file_of_another_deployment(bucket, take_over):
    Owner(Kafka(), storage=bucket.open("group/2")).write(1, "o")
    owner = take_over()
    owner.write(1, "a")
    bucket.files["group/1/state/partition=0/zombie-1.parquet"] = b"z"
    owner.idle(SURVEY_SECONDS)
    assert bucket.contents() == b"ao"


def test_fenced_owner_saves_the_files_that_it_has_evicted(take_over):
    zombie = take_over()
    zombie.store.remover.grace_seconds = GRACE_SECONDS
    zombie.write(1, "a")
    owner = take_over()
    assert asyncio.run(owner.store.find_unlinked([HERE])) == []
    for offset in (2, 3):
        zombie.write(offset, "z")
    assert asyncio.run(owner.store.find_unlinked([HERE])) == [HERE]
    owner.write(1, "a")
    zombie.idle(GRACE_SECONDS)
    assert owner.content() == b"a"


def test_files_pass_through_a_seed_without_an_upload(bucket, take_over):
    seed_place = StateId("readings@1@archive", 0, 0)
    take_over("table:t").write(1, "ab")
    seed = take_over("table:t", seed_place)
    seed.segments = take_over("table:t").segments
    seed.write(2, "abc")
    assert read_listed(seed).keys() == {"a", "b"}
    owner = take_over("table:t")
    owner.segments = take_over("table:t", seed_place).segments
    owner.write(3, "abc")
    assert bucket.requests["upload"] == 3


def test_files_move_from_kafka_some_at_a_time(kafka, bucket, take_over, monkeypatch):
    monkeypatch.setattr(segments, "MOVED_BYTES", 2)
    Owner(kafka, component="table:t").write(1, "abc")
    owner = take_over("table:t")
    for contents in b"ab", b"abc", b"abc":
        assert owner.store.is_moving_files(HERE)
        owner.write(1, "abc")
        assert bucket.contents() == contents
    assert not owner.store.is_moving_files(HERE)
    assert kafka.pieces() == []
    owner.idle(LIST_SECONDS)
    assert list(read_listed(owner)) == list("abc")


def test_missing_or_unshared_storage_is_refused(kafka, take_over):
    without_storage = Owner(kafka)
    other_bucket = Bucket()
    unshared = Owner(kafka, storage=other_bucket.open())
    take_over().write(1, "a")
    with pytest.raises(StorageError, match="is not set, but this deployment keeps its files in s3://bucket"):
        without_storage.store.check_storage()
    with pytest.raises(StorageError, match="is not set"):
        Owner(kafka)
    with pytest.raises(StorageError, match="lacks the files of this deployment"):
        unshared.write(2, "b")
    assert other_bucket.files == {}
    assert take_over().content() == b"a"


@pytest.mark.parametrize("outage", ["refused", "unmounted"])
def test_outage_is_not_taken_for_a_loss(bucket, take_over, outage, monkeypatch):
    owner = take_over("table:t")
    owner.write(1, "a")
    with monkeypatch.context() as patch:
        if outage == "refused":
            patch.setattr(bucket, "before_request", Mock(side_effect=ConnectionRefusedError))
        else:
            patch.setattr(bucket, "files", {})
        for action in take_over("table:t").content, lambda: owner.write(2, "ab"), lambda: read_listed(owner):
            with pytest.raises(StorageUnavailableError):
                action()
    owner.write(2, "ab")
    assert take_over("table:t").content() == b"ab"


def test_damaged_and_missing_files_are_named(bucket, take_over):
    take_over().write(1, "a")
    file = take_over().segments["a"].stored_file
    bucket.files[file.name] = b"x"
    with pytest.raises(LostFileError, match=f"s3://bucket/{file.name} is damaged"):
        file.fetch()
    del bucket.files[file.name]
    with pytest.raises(LostFileError, match=f"s3://bucket/{file.name} is missing"):
        file.fetch()


def test_list_is_not_set_back_by_a_zombie_and_follows_after_a_crash(take_over):
    zombie = take_over("table:t")
    zombie.write(1, "a")
    zombie.write(2, "b")
    owner = take_over("table:t")
    owner.write(8, "c")
    zombie.idle(LIST_SECONDS - 1)
    owner.write(9, "d")
    zombie.idle(1)
    zombie.write(3, "z")
    zombie.idle(LIST_SECONDS)
    assert read_listed(owner)["c"].read() == b"c"
    take_over("table:t").idle(0)
    assert read_listed(owner)["d"].read() == b"d"


def test_listed_files_outlive_their_checkpoints(kafka, bucket, take_over):
    take_over("table:t").write(1, "ab")
    kafka.topics[CHECKPOINTS].clear()
    owner = take_over("table:t")
    owner.idle(SURVEY_SECONDS)
    owner.segments = read_listed(owner)
    owner.write(2, "ab")
    assert take_over("table:t").content() == b"ab"
    assert bucket.requests["upload"] == 2


def test_table_outlives_its_checkpoint_topic(bucket, take_over):
    take_over("table:t").write(1, "ab")
    owner = Owner(Kafka(), storage=bucket.open("group/2"), component="table:t")
    assert owner.store.load_listed_table("t", 0, "of another cluster") is None
    owner.segments = read_listed(owner)
    owner.write(2, "ab")
    assert all(segment.stored_file.name.startswith("group/2/") for segment in read_listed(owner).values())
    assert bucket.contents() == b"aabb"
