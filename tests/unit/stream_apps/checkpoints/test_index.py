"""Kafka may remove a tombstone while the checkpoint topic is being read."""

import pytest

from fluvial.stream_apps.checkpoints.index import KeyIndex, StoredRecord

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
    index = KeyIndex(lambda spans: iter(next(remaining_passes)))

    assert await index.read_exactly(0) == {OTHER.key: OTHER}
