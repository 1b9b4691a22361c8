"""The rows to write: grouping, newest rows, expiry, routing keys and batches."""

import datetime
import struct
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from cassandra import cqltypes
from cassandra.policies import DCAwareRoundRobinPolicy
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.columns import longs, spans_from_strings
from fluvial.base.formats.columnar.records import Column, Doubles
from fluvial.errors import SinkError
from fluvial.sinks.row_kernels import SHARED_BYTES, SHARED_PARTITIONS
from fluvial.sinks.rows import (
    BATCH_BYTES,
    UNSET,
    RowBatches,
    composite_keys,
    result_timestamps,
    row_batches,
    writable_rows,
)
from fluvial.sinks.tables import add_day, replica_owner
from support.sink_rows import MINUTE_MS, SMALL, Row, columns_of, expiring_rows, read_batches

DAY_MS = 86_400_000
NOW_MS = 1_760_000_000_000

rows_strategy = st.lists(
    st.tuples(
        st.sampled_from(["a", "b", "ä", ""]),
        st.integers(-3, 3000).map(lambda m: NOW_MS - NOW_MS % MINUTE_MS - m * MINUTE_MS),
        st.floats(allow_nan=False),
        st.integers(0, 2),
        st.integers(0, 50),
    ),
    max_size=60,
)


def batches_of(rows: list[Row], *, most: int = 100, now_ms: int = NOW_MS, **owner) -> RowBatches:
    columns, stamps = expiring_rows(rows, 90)
    return row_batches(SMALL, columns, np.arange(len(rows)), stamps, now_ms=now_ms, rows_per_batch=most, **owner)


def stamp(row: Row) -> int:
    return row[3] << 44 | row[4]


def test_empty_fetch_gives_no_batches() -> None:
    assert len(batches_of([])) == 0


@given(rows_strategy, st.integers(1, 7))
def test_only_the_newest_row_of_each_primary_key_is_written(rows: list[Row], most: int) -> None:
    made = batches_of(rows, most=most)
    newest: dict[tuple[str, int], Row] = {}
    for row in rows:
        if (row[0], row[1]) not in newest or stamp(newest[row[0], row[1]]) <= stamp(row):
            newest[row[0], row[1]] = row
    written = {}
    for batch in read_batches(made):
        for sensor, _day, start, end, mean, generation, offset, written_at, ttl in batch:
            key = (sensor.decode(), *struct.unpack(">q", start))
            assert key not in written
            assert struct.unpack(">q", end) == (key[1] + MINUTE_MS,)
            assert struct.unpack(">q", written_at) == (stamp(newest[key]),)
            expires = key[1] + MINUTE_MS + 90 * DAY_MS
            assert struct.unpack(">i", ttl) == ((expires - NOW_MS) // 1000,)
            written[key] = (
                *key,
                *struct.unpack(">d", mean),
                *struct.unpack(">i", generation),
                *struct.unpack(">q", offset),
            )
    assert written == newest
    assert (made.rows, made.superseded) == (len(newest), len(rows) - len(newest))


@given(rows_strategy, st.integers(1, 7))
def test_batch_has_one_partition_or_stays_below_cassandras_warnings(rows: list[Row], most: int) -> None:
    made = batches_of(rows, most=most)
    for i, batch in enumerate(read_batches(made)):
        partitions = list(dict.fromkeys((row[0], row[1]) for row in batch))
        if len(partitions) == 1:
            assert len(batch) <= most or made.bounds[i + 1] - made.bounds[i] <= SHARED_BYTES
        else:
            assert len(partitions) <= SHARED_PARTITIONS
            assert made.bounds[i + 1] - made.bounds[i] <= SHARED_BYTES


def test_rows_of_a_partition_keep_their_order_and_are_split_into_batches() -> None:
    rows = [("a", NOW_MS - i * MINUTE_MS, 1.0, 0, i) for i in range(250)]
    day = NOW_MS - NOW_MS % DAY_MS
    same_day = [r for r in rows if r[1] >= day]
    assert len(same_day) > 200
    made = batches_of(same_day, most=100)
    assert made.counts[:2] == [100, 100]
    offsets = [struct.unpack(">q", row[6])[0] for batch in read_batches(made) for row in batch]
    assert offsets == list(range(len(same_day)))


def test_batches_of_long_rows_stay_below_cassandras_limit() -> None:
    plan = replace(SMALL, columns=(*SMALL.columns, ("note", "text")))
    columns, stamps = expiring_rows([("a", NOW_MS, 1.0, 0, i) for i in range(40)], 90)
    times = longs([NOW_MS - NOW_MS % DAY_MS + i for i in range(40)])
    columns = {**columns, "window_start": times, "note": spans_from_strings(["x" * 100_000] * 40)}
    made = row_batches(plan, columns, np.arange(40), stamps, now_ms=NOW_MS, rows_per_batch=100)
    assert made.counts == [10] * 4
    assert max(np.diff(made.bounds)) <= BATCH_BYTES


def test_small_partitions_share_batches() -> None:
    made = batches_of([(f"sensor-{i}", NOW_MS, 1.0, 0, i) for i in range(100)])
    assert made.counts == [10] * 10


def test_partitions_with_different_replicas_do_not_share_a_batch() -> None:
    rows = [(f"sensor-{i}", NOW_MS, 1.0, 0, i) for i in range(100)]
    made = batches_of(rows, owner=lambda routing_key: routing_key[9] % 2)
    for key, batch in zip(made.routing, read_batches(made), strict=True):
        for row in batch:
            assert row[0] is not None
            assert row[0][7] % 2 == key[9] % 2
    assert sum(made.counts) == 100


def test_only_results_with_nulls_delete_their_earlier_versions() -> None:
    """An alert that is raised again under a higher generation must not keep the time at which it was resolved before."""
    plan = replace(SMALL, delete=replace(SMALL, query_id=b"delete", columns=SMALL.columns[:3], expires=False))
    columns, stamps = expiring_rows([("a", NOW_MS, 1.0, 0, 7), ("b", NOW_MS, 1.0, 0, 9)], 90)
    columns = {**columns, "mean": Doubles(np.zeros(2), np.array([True, False]))}
    results = row_batches(plan, columns, np.arange(2), stamps, now_ms=NOW_MS, rows_per_batch=2)
    assert [results.count_statements(row, 1) for row in range(2)] == [1, 2]
    sparse_row = bytes(results.body[results.starts[1] :])
    assert sparse_row.startswith(plan.delete.prefix + struct.pack(">iq", 8, 9 - 1))
    assert struct.pack(">iii", UNSET, 4, 0) in sparse_row  # before the generation, an int of 0

    readings = row_batches(
        plan, columns, np.arange(2), replace(stamps, replaces=False), now_ms=NOW_MS, rows_per_batch=2
    )
    assert readings.count_statements(0, 2) == 2


def test_expired_rows_are_skipped_and_counted() -> None:
    kept = ("a", NOW_MS - 90 * DAY_MS - MINUTE_MS + 1000, 1.0, 0, 1)
    gone = ("b", NOW_MS - 90 * DAY_MS - MINUTE_MS + 999, 1.0, 0, 1)
    made = batches_of([kept, gone])
    assert (made.rows, made.expired) == (1, 1)
    [[row]] = read_batches(made)
    assert row[0] == b"a"
    assert row[-1] == struct.pack(">i", 1)


def test_table_without_retention_has_no_expiry() -> None:
    assert result_timestamps(columns_of([("a", 0, 1.0, 3, 7)])).expires_ms is None


@given(st.integers(0, 2**19 - 1), st.integers(0, 2**44 - 1), st.integers(0, 2**19 - 1), st.integers(0, 2**44 - 1))
def test_higher_generation_wins_and_then_the_higher_offset(g: int, o: int, g2: int, o2: int) -> None:
    first, second = result_timestamps(columns_of([("a", 0, 1.0, g, o), ("a", 0, 1.0, g2, o2)])).written.tolist()
    assert (first < second) == ((g, o) < (g2, o2))
    assert first >= 0


@given(st.lists(st.integers(-(10**13), 10**13)))
def test_buckets_are_utc_days(times: list[int]) -> None:
    epoch = datetime.datetime(1970, 1, 1)
    dates = [(epoch + datetime.timedelta(milliseconds=t)).date() for t in times]
    array = np.array(times, np.int64)
    assert add_day({"window_start": longs(array)})["day"].values.tolist() == [(d - epoch.date()).days for d in dates]


@given(st.lists(st.binary(max_size=300), min_size=1, max_size=4))
def test_routing_keys_have_cassandras_composite_format(parts: list[bytes]) -> None:
    [key] = [composite_keys([spans_from_strings([p]) for p in parts], np.array([0])).bytes_at(0)]
    if len(parts) == 1:
        assert key == parts[0]
    else:
        assert key == b"".join(struct.pack(">H", len(p)) + p + b"\0" for p in parts)


def test_row_with_a_null_or_too_long_key_is_rejected() -> None:
    columns: dict[str, Column] = {
        "sensor_id": spans_from_strings(["a", None, "x" * 65_536, "x" * 65_535, "x" * 65_500]),
        "day": longs([1] * 5),
        "window_start": longs([1] * 5),
    }
    assert writable_rows(columns, SMALL).tolist() == [True, False, False, False, True]


def test_too_long_partition_key_is_rejected() -> None:
    plan = replace(SMALL, partition_key=("sensor_id", "metric", "day"))
    text = spans_from_strings(["x" * 40_000, "x" * 20_000])
    columns: dict[str, Column] = {
        "sensor_id": text,
        "metric": text,
        "day": longs([1, 1]),
        "window_start": longs([1, 1]),
    }
    assert writable_rows(columns, plan).tolist() == [False, True]


@pytest.mark.parametrize("time_ms", [-(2**63), -(9 * 10**15) - 1, 9 * 10**15 + 1, 2**63 - 1 - MINUTE_MS])
def test_row_with_a_time_out_of_range_is_rejected(time_ms: int) -> None:
    columns, stamps = expiring_rows([("a", NOW_MS, 1.0, 0, 1), ("b", time_ms, 1.0, 0, 2)], 1)
    good = writable_rows(columns, SMALL)
    assert good.tolist() == [True, False]
    made = row_batches(SMALL, columns, np.flatnonzero(good), stamps, now_ms=NOW_MS, rows_per_batch=10)
    assert made.source.tolist() == [0]


def test_day_column_is_the_bucket_of_the_window_start() -> None:
    [[row]] = read_batches(batches_of([("a", NOW_MS, 1.0, 0, 1)]))
    day = datetime.datetime.fromtimestamp(NOW_MS / 1000, datetime.UTC).date()
    assert row[1] == cqltypes.SimpleDateType.serialize(day, 5)


def test_missing_column_is_named() -> None:
    columns, stamps = expiring_rows([("a", NOW_MS, 1.0, 0, 1)], 90)
    with pytest.raises(SinkError, match=r"table tests.small has a column mean that its rows lack"):
        row_batches(
            SMALL,
            {k: v for k, v in columns.items() if k != "mean"},
            np.arange(1),
            stamps,
            now_ms=NOW_MS,
            rows_per_batch=10,
        )


def test_partitions_are_grouped_by_one_local_replica() -> None:
    hosts = [SimpleNamespace(endpoint=n, datacenter="remote" if n < 2 else "local") for n in range(6)]
    metadata = SimpleNamespace(all_hosts=lambda: hosts, get_replicas=lambda _, key: [hosts[n] for n in key])
    profile = SimpleNamespace(load_balancing_policy=DCAwareRoundRobinPolicy("local"))
    session = SimpleNamespace(cluster=SimpleNamespace(metadata=metadata), get_execution_profile=lambda _: profile)
    owner = replica_owner(session, "ks")
    assert owner is not None
    assert owner(bytes([0, 2, 3])) == owner(bytes([4, 1, 2])) != owner(bytes([0, 4, 5]))
