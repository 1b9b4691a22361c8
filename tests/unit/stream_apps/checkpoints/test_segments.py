"""Segments are uploaded once, survive former owners, and are deleted when no checkpoint needs them."""

import asyncio
import random
from collections import Counter
from functools import partial

import numpy as np
import pytest

from fluvial.errors import LostFileError
from fluvial.stream_apps.checkpoints.keys import SHARES_BLOCKS, StateId
from support.checkpoint_owners import CHECKPOINTS, HERE, SEGMENTS, Kafka, Owner, SegmentInMemory


@pytest.fixture
def kafka():
    return Kafka()


def test_segment_is_uploaded_once_through_rebalances_and_takeovers(kafka):
    owner = Owner(kafka)
    owner.write(1, "ab")
    owner.segments["a"].read = lambda: pytest.fail("an uploaded segment was read again")
    owner.write(2, "abc")
    owner.write(3, "abc")
    successor = Owner(kafka)
    for offset in (4, 5):
        successor.write(offset, "acd")
    assert kafka.uploaded_pieces == 4
    assert len(kafka.pieces()) == 3
    assert Owner(kafka).content() == b"acd"


def test_states_that_are_handed_over_together_share_few_reads_of_the_topic(kafka, monkeypatch):
    places = [StateId("readings", partition, 0) for partition in range(8)]
    for place in places:
        Owner(kafka, place).write(1, "a")
    store = Owner(kafka).store
    snapshots = store.load(places)
    reads = Counter()

    async def call_and_count_reads(function, *arguments):
        is_read = function.__name__ == "_update"
        reads["all"] += is_read
        reads["open"] += is_read
        reads["most"] = max(reads["most"], reads["open"])
        await asyncio.sleep(0)
        reads["open"] -= is_read
        return function(*arguments)

    async def hand_over():
        await asyncio.gather(*(store.send(kafka, place, 2, snapshots[place]) for place in places))
        assert await store.confirm(kafka, places) == []

    monkeypatch.setattr(asyncio, "to_thread", call_and_count_reads)
    asyncio.run(hand_over())
    assert reads["most"] == 1
    assert reads["all"] <= 3
    assert [Owner(kafka, place).content() for place in places] == [b"a"] * len(places)


def test_a_read_from_before_a_link_does_not_confirm_it(kafka):
    former = Owner(kafka)
    former.write(1, "a")
    former = Owner(kafka).cache_segments()
    former.write(2, "a")
    successor = Owner(kafka)
    for offset in (3, 4, 5):
        successor.write(offset, "x")
    former.write(9, "a")
    assert Owner(kafka).content() == b"a"


def test_records_stay_small_with_large_and_with_many_segments(kafka):
    owner = Owner(kafka)
    owner.segments["0"] = SegmentInMemory(random.Random(1).randbytes(1_200_000))
    owner.write(1, map(str, range(300)))
    assert Owner(kafka).content() == owner.content()
    assert max(len(record.value) for record in kafka.pieces()) < 1_000_000
    assert max(len(record.value) for key, record in kafka.topics[CHECKPOINTS].items() if b"manifest" in key) < 300


@pytest.mark.parametrize("records", range(14))
@pytest.mark.parametrize("interrupted", ["former", "successor"])
def test_former_owner_cannot_delete_what_its_successor_needs(kafka, interrupted, records):
    former = Owner(kafka)
    former.write(1, "ab")
    successor = Owner(kafka).cache_segments()
    former.write(2, "x")
    writes = {"former": partial(former.checkpoint, 3, "y"), "successor": partial(successor.checkpoint, 9, "abc")}
    first = writes.pop(interrupted)
    [kafka.interruptions[kafka.offset + records]] = writes.values()
    asyncio.run(first())
    if kafka.interruptions:
        asyncio.run(kafka.interruptions.popitem()[1]())
    former.write(4, "z")
    assert Owner(kafka).content() == b"abc"


@pytest.mark.parametrize("records", range(10))
def test_crash_leaves_a_checkpoint_and_no_garbage(kafka, records):
    async def crash():
        raise ConnectionError

    owner = Owner(kafka)
    owner.write(1, "ab")
    owner.write(2, "ac")
    kafka.interruptions[kafka.offset + records] = crash
    with pytest.raises(ConnectionError):
        owner.write(3, "ad")
    successor = Owner(kafka)
    assert successor.content() in (b"ac", b"ad")
    for offset in (4, 5):
        successor.write(offset, "a")
    assert len(kafka.pieces()) == 1


@pytest.mark.parametrize("value", [None, b"damaged"])
def test_damaged_segment_is_never_used(kafka, value):
    owner = Owner(kafka)
    owner.write(1, "a")
    owner.write(2, "ab")
    _, newer = kafka.pieces()
    kafka.topics[SEGMENTS][newer.key] = newer._replace(value=value)
    segments = Owner(kafka).segments
    assert segments["a"].read() == b"a"
    with pytest.raises(LostFileError, match=segments["b"].stored_file.name):
        segments["b"].read()


def test_new_generation_deletes_the_segments_of_the_old_one(kafka):
    Owner(kafka).write(1, "ab")
    Owner(kafka, StateId(HERE.topic, 0, 1)).write(1, "")
    assert kafka.pieces() == []


def test_checkpoints_of_a_topic_named_segment_are_not_taken_for_segments(kafka):
    place = StateId("segment", 0, 0)
    owner = Owner(kafka, place)
    for offset, names in enumerate("abc"):
        owner.write(offset, names)
    assert len(kafka.pieces()) == 2
    assert Owner(kafka, place).content() == b"c"


def test_ledgers_and_loads_read_no_segments(kafka):
    Owner(kafka).write(7, "ab")
    owner = Owner(kafka)
    del kafka.topics[SEGMENTS]
    assert owner.store.ledgers([HERE]) == {HERE: (7, {})}
    assert owner.store.load([HERE])[HERE]["components"]["view"]["arrays"].keys() == {"a", "b"}


def test_equal_arrays_of_views_are_stored_once(kafka):
    numbers = np.arange(12)
    arrays = {"flat": numbers, "square": numbers.reshape(3, 4), "doubles": numbers.view(np.float64)}
    store = Owner(kafka).store
    for offset, views, new_blocks in [(1, "ab", 3), (2, "bc", 0), (3, "de", 0)]:
        snapshot = {SHARES_BLOCKS: True, "components": {view: {"arrays": arrays} for view in views}}
        assert asyncio.run(store.write(kafka, HERE, offset, snapshot)).changed == new_blocks
    np.testing.assert_equal(store.load([HERE])[HERE], snapshot)
