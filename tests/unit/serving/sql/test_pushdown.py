"""Conditions and the choice of columns decide what is read, and never change a result."""

from datetime import date, timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fluvial.serving.sql import Options, TooMuchToReadError
from fluvial.serving.sql import database as database_module
from support.sql_tables import START, CompleteTables, MemoryStore, memory_database, row_of, statements, unordered

ONE_DAY = "window_start >= '2026-03-29' AND window_start < '2026-03-30'"
# A view without any condition is scanned, and has no estimate.
THIS_YEAR = "window_start >= '2026-01-01'"
DAY = date(2026, 3, 29)


@pytest.fixture(scope="module")
def complete(shared_store):
    return CompleteTables(shared_store.rows)


@settings(max_examples=4 * settings().max_examples, deadline=None)
@given(statement=statements(), zone=st.sampled_from(["UTC", "Europe/Berlin", "Pacific/Kiritimati", "Etc/GMT+12"]))
def test_every_result_equals_that_over_the_complete_tables(database, complete, statement, zone):
    assert unordered(database.query(statement, zone=zone)) == unordered(complete.query(statement, zone))


@pytest.mark.parametrize(
    "statement",
    [
        f"SELECT mean FROM sensor_minute WHERE sensor_id = 'a/1' AND metric = 'heat' AND {ONE_DAY}",
        f"SELECT mean FROM (SELECT * FROM sensor_minute WHERE metric = 'heat') t WHERE sensor_id = 'a/1' AND {ONE_DAY}",
        f"WITH t AS (FROM Sensor_Minute WHERE {ONE_DAY}) SELECT mean FROM t WHERE sensor_id = 'a/' || 1 AND metric = 'heat'",
        "SELECT mean FROM sensor_minute WHERE sensor_id = 'a/1' AND metric = 'heat' "
        "AND date_trunc('day', window_start) = DATE '2026-03-30' - 1",
    ],
)
def test_one_key_and_day_is_one_read_of_the_used_columns(database, store, statement):
    database.query(statement)
    assert store.partitions == [("sensor_minute", "a/1", "heat", DAY)]
    assert store.columns == {"sensor_id", "metric", "window_start", "mean", "fluvial_exact"}
    assert store.listings == []


@pytest.mark.parametrize(
    ("condition", "sensors"),
    [
        ("sensor_id IN ('a/1', 'b/1')", {"a/1", "b/1"}),
        ("sensor_id LIKE 'a/%'", {"a/1", "a/2"}),
        ("sensor_id = 'a,b' AND metric = 'heat' OR sensor_id = 'ä' AND metric = 'rain'", {"a,b", "ä"}),
        ("sensor_id = 'a/1' AND sensor_id = 'a/2'", set()),
    ],
)
def test_only_the_keys_that_can_pass_are_read(database, store, condition, sensors):
    database.query(f"SELECT max(mean) FROM sensor_hour WHERE {condition}")
    assert {sensor for _, sensor, *_ in store.partitions} == sensors


def test_a_prefix_reads_only_its_part_of_the_catalogue(database, store):
    database.query("SELECT max(mean) FROM sensor_hour WHERE sensor_id LIKE 'a/%'")
    assert [listing.prefixes for listing in store.listings] == [["a/"]]


def test_a_condition_reaches_both_sides_of_a_join(database, store):
    database.query("FROM sensor_hour JOIN sensor_minute USING (sensor_id, metric) WHERE sensor_id = 'b/1'")
    assert {(table, sensor) for table, sensor, *_ in store.partitions} == {
        ("sensor_hour", "b/1"),
        ("sensor_minute", "b/1"),
    }


def test_a_local_date_limits_the_buckets(database, store):
    database.query("SELECT count(*) FROM sensor_minute WHERE window_start::DATE = '2026-03-28'")
    assert date(2026, 3, 28) <= max(bucket for *_, bucket in store.partitions) <= date(2026, 3, 30)


def test_now_is_the_same_in_the_plan_and_in_the_result(database, monkeypatch):
    demands, find_demands = [], database_module.find_demands
    monkeypatch.setattr(database_module, "find_demands", lambda *a: demands.append(find_demands(*a)) or demands[0])
    rows = database.query("SELECT epoch_us(now()) // 1000 AS ms, count(*) FROM sensor_hour WHERE window_start >= now()")
    assert demands[0]["sensor_hour"].condition[0].begin == rows["ms"][0].as_py()


def test_buckets_are_hidden(database):
    assert "day" not in database.query("DESCRIBE sensor_minute")["column_name"].to_pylist()
    assert "month" not in database.query("FROM sensor_hour LIMIT 1").column_names


@pytest.fixture(scope="module")
def dense():
    rows = [
        row_of(START + timedelta(minutes=n), sensor_id=f"s{sensor}", metric="heat", count=1, mean=1.0)
        for sensor in range(3)
        for n in range(3 * 1_440)
        if sensor == 0 or n % 1_440 == 0
    ]
    store = MemoryStore({"sensor_minute": rows})
    with memory_database(store, max_read=1_000) as database:
        yield database, store


def test_too_much_is_refused_before_reading_with_an_estimate_and_a_limit_that_allows_it(dense):
    database, store = dense
    store.forget()
    with pytest.raises(TooMuchToReadError, match="would read about 4,300 rows; the limit is 1,000") as refusal:
        database.collect(
            f"SELECT count(*) FROM sensor_minute WHERE {THIS_YEAR}", Options(max_read_option="--max-read {}")
        )
    assert (
        refusal.value.hint
        == "restrict window_start or sensor_id of sensor_minute in WHERE, or allow it with --max-read 5200"
    )
    assert store.partitions == []
    assert database.query(f"SELECT count(*) AS n FROM sensor_minute WHERE {THIS_YEAR}", max_read=5_200).to_pylist() == [
        {"n": 4_326}
    ]


def test_sparse_series_are_not_estimated_by_their_windows(dense):
    database, _ = dense
    assert database.query("SELECT count(*) AS n FROM sensor_minute WHERE sensor_id IN ('s1', 's2')").to_pylist() == [
        {"n": 6}
    ]


def test_a_limit_ends_the_reading_and_needs_no_estimate(dense):
    database, store = dense
    store.forget()
    assert len(database.query("FROM sensor_minute LIMIT 5")) == 5
    assert store.rows_read < 4_326
    with pytest.raises(TooMuchToReadError, match="without reaching its LIMIT"):
        database.query("FROM sensor_minute WHERE mean > 1 LIMIT 5")
    with pytest.raises(TooMuchToReadError, match="would read about"):
        database.query(f"FROM sensor_minute WHERE {THIS_YEAR} ORDER BY mean LIMIT 5")


def test_the_estimate_of_many_series_needs_only_part_of_the_catalogue(monkeypatch):
    monkeypatch.setattr("fluvial.serving.sql.results.SAMPLED_SERIES", 50)
    rows = [row_of(START, sensor_id=f"s{n}", metric="heat") for n in range(1_600)]
    store, shards = MemoryStore({"sensor_hour": rows}), []
    series = store.series
    monkeypatch.setattr(store, "series", lambda *a: (shards.append(shard) or shard for shard in series(*a)))
    with memory_database(store, max_read=1_000) as database:
        # Each series has its month, and the last possible one, in which infinite times are.
        with pytest.raises(TooMuchToReadError, match=r"about (2[89]|3[0-6]),000 rows") as refusal:
            database.query(f"SELECT count(*) FROM sensor_hour WHERE {THIS_YEAR}")
        assert len(shards) == 2
        counted = database.query(
            f"SELECT count(*) AS n FROM sensor_hour WHERE {THIS_YEAR}", max_read=refusal.value.sufficient
        )
    assert counted.to_pylist() == [{"n": 1_600}]


@pytest.mark.extended
def test_long_scans_report_their_progress(database, monkeypatch):
    monkeypatch.setattr(database_module, "QUIET_SECONDS", 0)
    monkeypatch.setattr(database_module, "REPORT_SECONDS", 0)
    steps = []
    rows, _ = database.collect("FROM sensor_minute", Options(report=steps.append))
    done = [step.done for step in steps[:-1]]
    assert done == sorted(done)
    assert done[0] < 50 < done[-1]
    assert (steps[-1].subject, steps[-1].message) == ("sensor_minute", f"ready: {len(rows)} rows read")
