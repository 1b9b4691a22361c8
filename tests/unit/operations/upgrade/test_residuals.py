"""A view with carried rows equals its query over all events, including those that are gone."""

import random
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest

from fluvial.errors import PipelineError
from fluvial.operations.audit.views.reference import compare_rows, list_rows
from fluvial.operations.upgrade.merges import MergeFinder
from fluvial.operations.upgrade.old_rows import OldRows
from fluvial.operations.upgrade.residuals import store_residuals
from fluvial.stream_apps.plan.upgrade.carried_rows import Carry, Cutoff, apply_cutoff, merge_carried_rows
from fluvial.stream_apps.plan.upgrade.lineage import trace_columns
from fluvial.stream_apps.plan.views.database import open_database

START = datetime(2026, 1, 1, tzinfo=UTC)
BOUNDS = ("k", "window_start", "window_end")
STATISTICS = """
count(*) AS n, count(v) AS measured, sum(v) AS total, avg(v) AS mean, stddev_pop(v) AS spread, stddev_samp(v) AS sample,
min(v) AS least, max(v) AS peak, first(t ORDER BY t) AS began, last(t ORDER BY t) AS ended,
first(v ORDER BY t) FILTER (v IS NOT NULL) AS opening, last(v ORDER BY t) FILTER (v IS NOT NULL) AS closing
"""
SELECTS = {
    "windows": f"SELECT k, window_start, window_end, {STATISTICS} FROM tumble(events, t, INTERVAL 1 HOUR) GROUP BY ALL",
    "sessions": f"SELECT k, window_start, window_end, {STATISTICS} FROM session(events, k, t, INTERVAL 20 MINUTE) GROUP BY ALL",
    "latest": "SELECT k, t AS window_start, t AS window_end, v FROM events QUALIFY t = max(t) OVER (PARTITION BY k)",
}


def find_merges(select, types):
    finder = MergeFinder(trace_columns(select), {"t"}, required={"t", "k"})
    return {name: finder.find(name, sql_type) for name, sql_type in types.items() if name not in BOUNDS}


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("shape", SELECTS)
@pytest.mark.parametrize("level", [20, 1_000_000])
def test_view_with_carried_rows_equals_its_query_over_all_events(level, shape, seed):
    """That holds although deleted events are sent again, and late events arrive between the remaining ones."""
    rng = random.Random(seed)
    events = [
        {
            "k": rng.choice("abcdefgh"),
            "t": START + timedelta(minutes=minute),
            "v": rng.choice([None, *[rng.gauss(level, 5)] * 3]),
        }
        for minute in range(400)
    ]
    deleted = rng.randrange(200, 300)
    processed = deleted + rng.randrange(12)
    select = SELECTS[shape]
    with closing(open_database(1 << 28)) as database:

        def set_events(rows):
            database.register("events", pa.Table.from_pylist(rows, pa.Table.from_pylist(events).schema))

        late = set(rng.sample(range(deleted, processed), (processed - deleted) // 2))
        remaining = [events[number] for number in range(deleted, processed) if number not in late]
        set_events(events[:deleted] + remaining)
        database.execute(f"CREATE TEMP TABLE old_rows AS SELECT *, false AS final FROM ({select})")
        relation = database.sql(select)
        types = dict(zip(relation.columns, map(str, relation.types), strict=True))
        start_ms = int(START.timestamp()) * 1000
        open_minute = 0 if shape == "sessions" else (deleted - 1) // 60 * 60
        cutoff = Cutoff(start_ms + (deleted - 1) * 60_000, start_ms + open_minute * 60_000, {"events": "t"})
        cutoff = None if shape == "latest" else cutoff
        carry = Carry("result", "carried", shape, ["k"], list(types), find_merges(select, types), cutoff)
        set_events(remaining)
        old_rows = OldRows("old_rows", types, (), 0)
        baseline = apply_cutoff(select, cutoff, ())
        residuals = store_residuals(
            database, carry, old_rows, types, cutoff.until_ms if cutoff else 1 << 60, baseline, partial_columns=None
        )
        database.execute(f"CREATE TEMP VIEW carried AS FROM {residuals}")

        for fresh in (remaining, events[deleted:processed], events[deleted:]):
            set_events(events[:deleted] + fresh)
            expected = list_rows(database.sql(select).to_arrow_table())
            for repeated in ([], rng.sample(events[:deleted], 100)):
                set_events(repeated + fresh)
                actual = list_rows(database.sql(merge_carried_rows(select, carry)).to_arrow_table())
                assert not compare_rows(expected, actual)


@pytest.mark.parametrize(
    "column",
    [
        "count(DISTINCT v)",
        "median(v)",
        "avg(v)",
        "avg(if(k = 'a', t, NULL))",
        "first(v ORDER BY v)",
        "first(v ORDER BY t DESC)",
        "first(v ORDER BY t) FILTER (v > 0)",
        "sum(v) + 1",
    ],
)
def test_value_that_cannot_be_merged_exactly_is_kept(column):
    select = f"SELECT k, count(*) AS n, {column} AS x FROM events GROUP BY ALL"
    assert find_merges(select, {"x": "DOUBLE"})["x"].kind == "keep"


def test_filtered_mean_is_weighted_by_the_count_with_the_same_filter():
    totals = "count(*) AS n, count(*) FILTER (ok AND v IS NOT NULL) AS good, avg(if(ok, v, NULL)) AS x"
    select = f"SELECT totals.k, n, good, x FROM (SELECT k, {totals} FROM events GROUP BY ALL) AS totals"
    assert find_merges(select, {"x": "DOUBLE"})["x"].count == "good"


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("sum(v) AS total", "max(v) AS total", "continues values of sum"),
        ("count(v) AS measured, ", "", "needs its column measured"),
    ],
)
def test_edit_that_would_change_the_meaning_of_carried_rows_is_refused(old, new, problem):
    select = SELECTS["windows"]
    carry = Carry("result", "carried", "windows", ["k"], [], find_merges(select, {"total": "DOUBLE", "mean": "DOUBLE"}))
    with pytest.raises(PipelineError, match=problem):
        merge_carried_rows(select.replace(old, new), carry)
