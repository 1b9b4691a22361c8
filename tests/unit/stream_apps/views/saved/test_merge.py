"""A merge has the same results in the shared database, in its own, and after a move from one to the other."""

from unittest import mock

import pyarrow as pa
import pytest

from fluvial.base.query.views.versions import VERSION
from fluvial.settings import Settings
from fluvial.stream_apps.views.saved import merging
from fluvial.stream_apps.views.saved.entries import DELETED_MS, KEY_DIGEST


def build_entries(keys, version, deleted_ms=None):
    rows = [{"key": key, KEY_DIGEST: bytes([key]) * 16, VERSION: version, DELETED_MS: deleted_ms} for key in keys]
    return pa.Table.from_pylist(rows)


def list_versions(parts):
    return [(row["key"], row[VERSION]) for part in parts for row in part.to_pylist()]


@pytest.mark.parametrize(("max_shared_entries", "own_databases"), [(0, 1), (3, 1), (6, 1), (8, 0)])
def test_only_a_large_merge_opens_a_database(max_shared_entries, own_databases, monkeypatch):
    connect = mock.Mock(wraps=merging.connect_duckdb)
    monkeypatch.setattr(merging, "connect_duckdb", connect)
    monkeypatch.setattr(merging, "MAX_SHARED_ENTRIES", max_shared_entries)

    with merging.open_merge(Settings()) as merge, merging.open_merge(Settings()) as other:
        merge.add(build_entries([1, 2, 255], version=1))
        merge.add_table_rows(build_entries([1, 2, 4], version=1))
        merge.add(build_entries([255], version=2))
        merge.add(build_entries([2], version=1, deleted_ms=5))

        assert merge.count_newest() == 3
        assert list_versions(merge.read_rows()) == [(1, 1), (255, 2)]
        assert list_versions(merge.read_deleted_rows()) == [(2, 1)]
        assert list_versions(merge.read_unknown_rows()) == [(4, 1)]
        assert other.count_newest() == 0
    assert connect.call_count == own_databases
