"""Kafka may remove a tombstone while the checkpoint topic is being read."""

import pytest

from fluvial.stream_apps.checkpoints import index as index_module
from fluvial.stream_apps.checkpoints.index import RecordKeyIndex, StoredRecord
from fluvial.stream_apps.checkpoints.keys import MANIFEST

LINK = StoredRecord(0, 0, b"link", b"1")
TOMBSTONE = StoredRecord(0, 1, b"link", None)
OTHER = StoredRecord(0, 2, b"other", b"1")


@pytest.mark.parametrize(
    "passes",
    [([LINK, OTHER], [OTHER]), ([LINK, TOMBSTONE, OTHER], [LINK, OTHER])],
    ids=["during the first pass", "during the second pass"],
)
async def test_an_exact_read_has_no_deleted_key(passes):
    remaining_passes = iter(passes)
    index = RecordKeyIndex(lambda spans: iter(next(remaining_passes)))

    assert await index.read_exactly(0) == {OTHER.key: OTHER}


async def test_each_manifest_is_parsed_once(monkeypatch):
    parsed_values = []
    monkeypatch.setattr(index_module, "require_known_manifest", lambda value, _: parsed_values.append(value))
    key = f"t|0|{MANIFEST}".encode()
    remaining_passes = iter([[StoredRecord(0, 0, key, b"first")], [], [StoredRecord(0, 1, key, b"second")], []])
    index = RecordKeyIndex(lambda spans: iter(next(remaining_passes)))

    for _ in range(4):
        await index.read([0])

    assert parsed_values == [b"first", b"second"]
