"""What an import is told about events that are older than the retention."""

from unittest import mock

import numpy as np

from fluvial import Declaration
from fluvial.base.formats.columnar.columns import longs
from fluvial.base.transport.partitioner import partition_for
from fluvial.errors import CheckpointError
from fluvial.operations.imports.horizon_check import HorizonCheck
from fluvial.settings import DEFAULT_CLIENTS
from fluvial.stream_apps.plan.graph import Catalog
from support.table_producers import NOW_MS, validator_of
from support.table_rows import records_of

TABLE = Declaration.from_sql(
    "CREATE TABLE readings (meter VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL) "
    "WITH (key = 'meter', time = 'event_time', retention = '1 day')"
)
KEYS = records_of([b""] * 8, [b"m%d" % number for number in range(8)]).key


def check_events(time_ms, *answers):
    """Return the rejected rows and the notes. ``answers`` are the horizons before and after publishing."""
    catalog = Catalog([TABLE])
    check = HorizonCheck(
        catalog, catalog.tables["readings"], None, mock.Mock(side_effect=answers), DEFAULT_CLIENTS.now_ms
    )
    rejections = check.rejections(KEYS, KEYS, {"event_time": longs(np.full(len(KEYS), time_ms))})
    return [row for row, _ in rejections], " ".join(check.list_notes())


def test_each_event_is_compared_with_the_horizon_of_its_partition():
    in_second_partition = np.flatnonzero(partition_for(KEYS, 2)).tolist()
    assert 0 < len(in_second_partition) < len(KEYS)
    assert check_events(1000, [1000, 1001], [1000, 1001]) == (in_second_partition, "")


def test_first_import_counts_in_full():
    assert check_events(-5, [0, 0], [0, 0]) == ([], "")


def test_horizon_that_overtakes_an_import_is_reported():
    rejected_rows, notes = check_events(1000, [0, 0], [2000, 2000])
    assert rejected_rows == []
    assert "has moved to 1970-01-01T00:00:02" in notes


def test_unreadable_horizon_is_reported_for_old_events_only():
    error = CheckpointError("no permission")
    assert "horizon cannot be read: no permission" in check_events(1000, error, error)[1]
    assert check_events(1 << 50, error) == ([], "")


def test_changing_table_refuses_old_rows_but_no_deletions():
    sql = "CREATE TABLE posts (id INT PRIMARY KEY, t TIMESTAMPTZ NOT NULL) WITH (time = 't', retention = '1 day')"
    catalog = Catalog([Declaration.from_sql(sql)])
    table = catalog.tables["posts"]
    horizon_ms = NOW_MS - 1000
    times_ms, deletions = np.array([horizon_ms, horizon_ms - 1, horizon_ms - 1]), [False, False, True]

    check = HorizonCheck(catalog, table, None, lambda: [horizon_ms], DEFAULT_CLIENTS.now_ms)
    keys = KEYS.take(np.arange(3))
    columns = {"t": longs(1000 * times_ms), "__deleted": longs(np.array(deletions))}
    assert [row for row, _ in check.rejections(keys, keys, columns)] == [1]

    gateway = validator_of(table)
    gateway.horizon_ms, gateway.row_time = horizon_ms, "t"
    rows = [{"id": 1, "t": int(time), "__deleted": flag} for time, flag in zip(times_ms, deletions, strict=True)]
    batch = gateway.from_objects([*rows, {"id": 1, "__deleted": True}], NOW_MS)
    assert [rejected.index for rejected in batch.rejected] == [1]
