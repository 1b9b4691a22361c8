"""The upkeep of files takes few requests, and removes nothing while it is unknown what is needed."""

import asyncio
from collections import Counter
from unittest.mock import Mock

import numpy as np
import pytest

from fluvial.errors import StorageUnavailableError
from fluvial.stream_apps.checkpoints import list_writer, recent_rows
from fluvial.stream_apps.checkpoints.index import write_keys
from fluvial.stream_apps.checkpoints.links import is_link
from fluvial.stream_apps.checkpoints.removal import GRACE_SECONDS, SURVEY_SECONDS, SWEEP_SECONDS
from support.checkpoint_owners import CHECKPOINTS, HERE, Bucket, Kafka, Owner

SWEEPS_PER_HOUR = int(3_600 / SWEEP_SECONDS)


@pytest.fixture
def kafka():
    return Kafka()


@pytest.fixture
def bucket():
    return Bucket()


async def test_requests_per_day_are_the_documented_ones(kafka, bucket, monkeypatch):
    monkeypatch.setattr(recent_rows, "compress_recent_rows", lambda segments: [b"rows"])
    store = Owner(kafka, storage=bucket.open()).store
    store.remover.grace_seconds = GRACE_SECONDS
    requests_per_day = {}
    for phase in ("starting", "busy", "stopping", "idle"):
        bucket.requests.clear()
        for _ in range(SWEEPS_PER_HOUR):
            kafka.now += SWEEP_SECONDS
            if phase in ("starting", "busy"):
                table = {"arrays": {"rows.0.0": np.zeros(1, np.uint8)}, "generation": 0, "next_offset": kafka.offset}
                await store.write(kafka, HERE, kafka.offset, {"components": {"table:t": table}})
            await store.remove_unused_files(kafka, [HERE])
        requests_per_day[phase] = Counter({kind: 24 * count for kind, count in bucket.requests.items()})

    assert requests_per_day["busy"] == Counter(list=5_880, write=2_880, upload=2_880, read=2_904, delete=5_760)
    assert requests_per_day["idle"] == Counter(list=144, read=48)
    assert sum("/_lists/" in path for path in bucket.files) == 2


def test_file_that_only_a_list_needs_is_removed_with_the_next_list(kafka, bucket):
    owner = Owner(kafka, storage=bucket.open(), component="table:t")
    for offset, names in enumerate("abb"):
        owner.write(offset, names)
    assert bucket.contents() == b"ab"
    owner.idle(list_writer.LIST_SECONDS)
    assert bucket.contents() == b"b"


def test_damaged_link_keeps_all_files(kafka, bucket, caplog):
    owner = Owner(kafka, storage=bucket.open())
    owner.write(1, "a")
    links = list(filter(is_link, kafka.topics[CHECKPOINTS]))
    asyncio.run(write_keys(kafka, CHECKPOINTS, 0, links, b"damaged"))
    owner.idle(SURVEY_SECONDS)
    assert bucket.contents() == b"a"
    assert "damaged link" in caplog.text


@pytest.mark.parametrize("answered_requests", range(7))
def test_listed_file_stays_whichever_request_fails(kafka, bucket, answered_requests):
    Owner(kafka, storage=bucket.open(), component="table:t").write(1, "a")
    successor = Owner(Kafka(), storage=bucket.open())  # it has no checkpoint, and so no link
    successor.store.storage.require_marker()
    bucket.before_request = Mock(side_effect=[*[None] * answered_requests, ConnectionError(), *[None] * 99])
    with pytest.raises(StorageUnavailableError):
        successor.idle(SURVEY_SECONDS)
    successor.idle(SWEEP_SECONDS)
    assert bucket.contents() == b"a"


def test_list_that_cannot_be_encoded_does_not_fail_its_checkpoint(kafka, bucket, monkeypatch, caplog):
    owner = Owner(kafka, storage=bucket.open(), component="table:t")
    with monkeypatch.context() as patch:
        patch.setattr(list_writer, "write_list", Mock(side_effect=NotImplementedError("a type")))
        owner.write(1, "a")
    assert "cannot write the list of table t[0]" in caplog.text
    owner.idle(1)
    assert owner.store.load_listed_table("t", 0, "id").component["arrays"].keys() == {"a"}
