"""The time to find checkpoints hardly grows with the manifests that Kafka has not compacted yet."""

from unittest import mock

import pytest

from fluvial.stream_apps.checkpoints import reading
from fluvial.stream_apps.checkpoints.format import Manifest, encode_manifest
from fluvial.stream_apps.checkpoints.index import StoredRecord
from fluvial.stream_apps.checkpoints.keys import StateId, manifest_key

PLACE = StateId("sales", 0, 0)


def scan(records):
    return reading.scan(lambda _: iter(records), {PLACE: 0}).values()


@pytest.mark.parametrize("find_checkpoints", [scan, reading.group_by_place])
def test_only_current_manifests_are_decoded(find_checkpoints):
    manifests = [encode_manifest(Manifest(offset, {"components": {}}, {})) for offset in range(100)]
    records = [StoredRecord(0, n, manifest_key(PLACE, "writer", n % 2), value) for n, value in enumerate(manifests)]

    with mock.patch.object(reading, "decode_manifest", wraps=reading.decode_manifest) as unpack:
        [stored] = find_checkpoints(records)

    assert [one.manifest.next_offset for one in stored.complete()] == [99, 98]
    assert unpack.call_count == 2
