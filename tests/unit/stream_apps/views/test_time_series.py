"""`hold`, `increase` and `resample` equal DuckDB and plain loops, with late readings, a moving clock and expiry."""

import random
import statistics
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from itertools import groupby, pairwise
from pathlib import Path

import duckdb
import pytest

from fluvial import Declaration
from fluvial.errors import PipelineError
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import WINDOW_MACROS
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.testing import run
from support import real_data, series_loops
from support.dataflows import assert_same_rows, list_node_stores
from support.moving import Resizable
from support.seeds import split_seeds
from support.series_loops import HOUR, Grid
from support.view_runs import naming

TABLE = """CREATE TABLE readings (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, litres BIGINT)
WITH (key = 'meter', time = 't', identity = 'meter, t', retention = '4 days');"""
RETENTION = timedelta(days=4)
# The clocks of Madrid change on the third day.
STARTS = (datetime(2026, 3, 27, tzinfo=UTC), datetime(2026, 10, 23, tzinfo=UTC))
# Epochs end a few milliseconds after a test's clock. All readings have whole minutes.
DELAY = timedelta(milliseconds=300)
SHORT_GAP = timedelta(hours=20)


def declare(**selects):
    views = "".join(f"CREATE MATERIALIZED VIEW {name} AS {select};" for name, select in selects.items())
    return Declaration.from_sql(TABLE + views)


def draw_readings(rng, start, days, meters="abcd"):
    """Return counters that pause, step back, reset and send false readings. Many readings are on the edge of an hour."""
    rows = []
    for meter in meters:
        time, level = start, rng.randrange(1_000, 9_000)
        while (
            time := time + timedelta(minutes=rng.choice([15, 45, 60, 60, 120, 180] * 6 + [7, 1_500, 4_000]))
        ) < start + days:
            level = rng.choices([level, level + rng.randrange(90), max(0, level - 3), 2], [20, 70, 8, 1])[0]
            rows.append({"meter": meter, "t": time, "litres": rng.choices([level, 0, 10**6, None], [90, 2, 2, 2])[0]})
    return rows


def list_cases(hours, days):
    """Return each query, and a loop that yields its rows for one meter."""

    def add_up(rows):
        sums = defaultdict(lambda: [0.0, 0.0])
        for start, *values in rows:
            sums[start] = [total + value for total, value in zip(sums[start], values, strict=True)]
        return [(start, *totals) for start, totals in sums.items()]

    def weigh(rows):
        areas = add_up((start, value * seconds, seconds) for start, value, seconds in rows)
        return [(start, area / seconds) for start, area, seconds in areas]

    def weigh_short_gaps(rows, _):
        spans = ((since, until, value) for (since, value), (until, _) in pairwise(rows) if until - since <= SHORT_GAP)
        return weigh(
            (start, value, seconds) for since, until, value in spans for start, seconds in Grid(1).cut(since, until)
        )

    def subtract_plausible(rows, _):
        plausible = [row for row, following in pairwise([*rows, None]) if not following or row[1] <= following[1]]
        return [(time, value - before) for (_, before), (time, value) in pairwise(plausible)]

    by_meter = "OVER (PARTITION BY meter ORDER BY t)"
    counted = (
        "SELECT meter, window_start, sum(increase) AS used, sum(seconds) AS seconds "
        "FROM increase(readings, meter, t, litres"
    )
    known = "WITH known AS (FROM readings WHERE litres IS NOT NULL)"
    gap = "max_gap := INTERVAL 20 HOUR"
    return {
        "hourly": (f"{counted}, {hours}) GROUP BY ALL", lambda rows, _: add_up(series_loops.increase(rows, hours))),
        "daily": (
            f"{counted}, {days}, {gap}, max_rate := 200) GROUP BY ALL",
            lambda rows, _: add_up(series_loops.increase(rows, days, SHORT_GAP, 200)),
        ),
        "means": (
            f"{known} SELECT meter, window_start, weighted_avg(litres, seconds) AS mean "
            f"FROM hold(known, meter, t, {hours}, {gap}) GROUP BY ALL",
            lambda rows, now: weigh(series_loops.hold(rows, hours, now, SHORT_GAP)),
        ),
        "means_by_hand": (
            f"""{known}, spans AS (SELECT *, lead(t) {by_meter} AS till FROM known)
            SELECT meter, hour, weighted_avg(litres, epoch(least(till, hour + INTERVAL 1 HOUR) - greatest(t, hour))) AS mean
            FROM spans, unnest(range(date_trunc('hour', t), till, INTERVAL 1 HOUR)) AS u(hour)
            WHERE till - t <= INTERVAL 20 HOUR GROUP BY ALL""",
            weigh_short_gaps,
        ),
        "steps_by_hand": (
            f"""{known}, plausible AS (FROM known QUALIFY litres <= coalesce(lead(litres) {by_meter}, litres))
            SELECT meter, t, litres - lag(litres) {by_meter} AS step FROM plausible QUALIFY step IS NOT NULL""",
            subtract_plausible,
        ),
        "held": (
            f"{known} SELECT meter, window_start, litres, seconds FROM hold(known, meter, t, {days})",
            lambda rows, now: series_loops.hold(rows, days, now),
        ),
        "lasts": (
            f"SELECT meter, window_start, litres FROM resample(readings, meter, t, litres, {hours})",
            lambda rows, now: series_loops.resample(rows, hours, now, "last"),
        ),
        "lines": (
            f"SELECT meter, window_start, litres FROM resample(readings, meter, t, litres, {hours}, {gap}, method := 'linear')",
            lambda rows, now: series_loops.resample(rows, hours, now, "linear", SHORT_GAP),
        ),
    }


def group_by_meter(rows):
    known = sorted((row["meter"], row["t"], row["litres"]) for row in rows if row["litres"] is not None)
    return {meter: [row[1:] for row in own] for meter, own in groupby(known, lambda row: row[0])}


def set_clock(cluster, now):
    cluster.now_ms = int(1000 * (now + DELAY).timestamp())


@pytest.mark.parametrize("seed", split_seeds(range(12), unit=0, default=0, ci=2))
def test_views_equal_duckdb_and_loops(seed):
    rng = random.Random(seed)
    start = STARTS[seed % 2]
    cases = list_cases(Grid(rng.choice([1, 1, 3])), Grid(zone="Europe/Madrid"))
    catalog = Catalog([declare(**{name: select for name, (select, _) in cases.items()})])
    cluster = Resizable(catalog, 2, seed)
    readings = draw_readings(rng, start, timedelta(days=14), "abc") + draw_readings(rng, start, timedelta(days=2), "d")
    arrivals = [(row["t"] + rng.choice([0] * 6 + [5, 30, 70]) * HOUR, row) for row in readings]
    sent = []
    before = start
    for number, hours in enumerate((31, 70.5, 150, 171, 260.25, 400)):
        now = start + hours * HOUR
        batch = [row for arrival, row in arrivals if before < arrival <= now]
        rng.shuffle(batch)
        set_clock(cluster, now)
        cluster.send("readings", batch)
        sent += batch
        if number == 1:
            deleted = rng.choice([row["litres"] for row in sent if row["litres"]])
            cluster.delete("readings", "litres", deleted)
            sent = [row for row in sent if row["litres"] != deleted]
        cluster.expire("readings", cluster.now_ms - RETENTION // timedelta(milliseconds=1))
        cluster.settler.drain()
        if number == 3:
            cluster.resize(3)
        before = now

        assert not cluster.failures
        for view in catalog.views:
            loop = cases[view.name][1]
            looped = [(meter, *row) for meter, rows in group_by_meter(sent).items() for row in loop(rows, now + DELAY)]
            with naming(view):
                assert looped
                assert_same_rows(list(cluster.rows[view.name].values()), looped)
                assert_same_rows(query_duckdb(view, sent, now + DELAY), looped)


def query_duckdb(view, rows, now):
    with duckdb.connect(config={"threads": 1}) as database:
        database.execute(f"SET TimeZone = 'UTC'; {WINDOW_MACROS}")
        values = ", ".join(
            f"('{row['meter']}', '{row['t']}', {'NULL' if row['litres'] is None else row['litres']})" for row in rows
        )
        database.execute(
            f"CREATE TABLE readings (meter VARCHAR, t TIMESTAMPTZ, litres BIGINT); INSERT INTO readings VALUES {values}"
        )
        return database.execute(view.declared.select.replace("now()", f"TIMESTAMPTZ '{now}'")).fetchall()


@pytest.mark.extended
def test_state_does_not_grow_with_time():
    cases = list_cases(Grid(1), Grid(zone="Europe/Madrid"))
    catalog = Catalog(
        [declare(**{name: cases[name][0] for name in ("daily", "means", "lines", "means_by_hand", "steps_by_hand")})]
    )
    cluster = Resizable(catalog, 1)
    readings = draw_readings(random.Random(0), STARTS[0], 10 * RETENTION, "abcdefghijkl")
    sizes = []
    for number in range(10):
        since, now = (STARTS[0] + count * RETENTION for count in (number, number + 1))
        set_clock(cluster, now)
        cluster.send("readings", [row for row in readings if since < row["t"] <= now])
        cluster.expire("readings", cluster.now_ms - RETENTION // timedelta(milliseconds=1))
        cluster.settler.drain()
        stores = (store for operator in cluster.list_operators(ViewOperator) for store in list_node_stores(operator))
        sizes.append(sum(store.count_rows() for store in stores))
    print(sizes)
    assert max(sizes[5:]) < 1.3 * max(sizes[:5])


@pytest.mark.extended
def test_real_meters_are_billed_what_they_have_counted():
    source = f"read_csv('{real_data.water_meters()}', timestampformat = '%d/%m/%Y %H:%M:%S')"
    with duckdb.connect() as database:
        database.execute(f"SET TimeZone = 'UTC'; {WINDOW_MACROS}")
        database.execute(
            f"""CREATE TABLE readings AS SELECT "user key" AS meter, datetime AT TIME ZONE 'Europe/Madrid' AS t,
            "meter reading" AS litres FROM {source}"""
        )
        for name, grid in {"hours": Grid(1), "days": Grid(zone="Europe/Madrid")}.items():
            call = f"increase(readings, meter, t, litres, {grid})"
            select = f"SELECT meter, window_start, sum(increase) AS used FROM {call} GROUP BY ALL"
            database.execute(f"CREATE TABLE {name} AS {Catalog([declare(v=select)]).views[0].declared.select}")

        def fetch(query):
            return database.execute(query).fetchall()

        counted = dict(fetch("SELECT meter, arg_max(litres, t) - arg_min(litres, t) FROM readings GROUP BY ALL"))
        # A series may end with a small step back.
        assert dict(fetch("SELECT meter, sum(used) FROM days GROUP BY ALL")) == pytest.approx(counted, rel=0.001)
        assert fetch("SELECT count(*) FROM hours WHERE used NOT BETWEEN 0 AND 10_000") == [(0,)]
        by_day = "SELECT meter, time_bucket(INTERVAL 1 DAY, window_start, 'Europe/Madrid'), sum(used) FROM hours GROUP BY ALL"
        assert_same_rows(fetch(by_day), fetch("FROM days"))


@pytest.mark.extended
def test_questions_of_a_utility_and_a_feed_need_no_option_and_fit_real_sensors():
    bench = Path(__file__).parents[3] / "bench"
    utility, feed = (
        Catalog([Declaration.from_sql((bench / name).read_text())]) for name in ("utility.sql", "posts.sql")
    )
    assert utility.notices == feed.notices == ()
    now = datetime(2017, 3, 19, 0, 30, tzinfo=UTC)
    query = f"""SELECT series, unix_time, min(value) FROM '{real_data.smart_home()}'
        WHERE unix_time < {now.timestamp()} AND series SIMILAR TO 'Kitchen_B.*|.*Setpoint.*' GROUP BY ALL ORDER BY ALL"""
    readings = [
        (series, datetime.fromtimestamp(time, UTC), value) for series, time, value in duckdb.sql(query).fetchall()
    ]
    cluster = Resizable(utility, 1)
    set_clock(cluster, now)
    cluster.send("sensors", [dict(zip(("series", "event_time", "value"), row, strict=True)) for row in readings])
    cluster.settler.drain()

    areas = defaultdict(list)
    for series, own in groupby(readings, lambda row: row[0]):
        for start, value, seconds in series_loops.hold([row[1:] for row in own], Grid(1), now):
            areas[series, start].append((value, seconds))
    means = [(*place, statistics.fmean(*zip(*pieces, strict=True))) for place, pieces in areas.items()]
    assert_same_rows(list(cluster.rows["held_hour"].values()), means)
    assert all(cluster.rows[name] for name in ("state_hour", "quarters", "p95_month"))
    assert not cluster.failures


def test_an_open_door_counts_until_the_last_edge():
    sql = """CREATE TABLE doors (site VARCHAR, door INTEGER, at TIMESTAMPTZ NOT NULL, state VARCHAR) WITH (time = 'at');
    CREATE MATERIALIZED VIEW v AS
    SELECT state, sum(seconds) AS seconds FROM hold(doors, (site, door), "at", INTERVAL 1 HOUR) GROUP BY ALL"""
    doors = [
        {"site": None, "door": 1, "at": f"2026-03-01T{at}:00Z", "state": state}
        for at, state in (("08:10", "shut"), ("08:30", "open"))
    ]

    rows = run(
        Declaration.from_sql(sql.replace(" at ", ' "at" ')), {"doors": doors}, until="2026-03-01T11:59:00Z"
    ).tables["v"]

    assert {row["state"]: row["seconds"] for row in rows} == {"shut": 1_200, "open": 9_000}


def test_own_macro_with_the_name_of_a_function_stays():
    sql = f"{TABLE} CREATE MACRO hold(n) AS TABLE SELECT meter, n AS k FROM readings; CREATE MATERIALIZED VIEW v AS FROM hold(7)"
    assert [column.name for column in Catalog([Declaration.from_sql(sql)]).views[0].columns] == ["meter", "k"]


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        ("hold(readings, meter, t)", "lacks its size"),
        ("hold(readings, meter, t, INTERVAL 1 HOUR, INTERVAL 1 DAY)", "too many arguments"),
        ("hold(readings, meter, t, INTERVAL 1 HOUR, max_age := 1)", "no parameter max_age"),
        ("hold(readings, meter, t, INTERVAL 0 HOUR)", "cannot have the size"),
        ("hold(readings, meter, t, INTERVAL 1 DAY, zone := 'Madrid')", "cannot have the zone"),
        ("hold(readings, meter, time, INTERVAL 1 HOUR)", '"time" not found'),
        ("increase((FROM readings), meter, t, litres, INTERVAL 1 HOUR)", "needs the name of a table"),
        ("increase(readings, meter, t, litres, INTERVAL 1 HOUR, max_rate := litres)", "cannot have the max_rate"),
        ("resample(readings, meter, t, litres, INTERVAL 1 HOUR, method := 'cubic')", "only the methods"),
    ],
)
def test_wrong_call_is_refused_at_its_place(call, problem):
    with pytest.raises(PipelineError, match=problem) as refusal:
        Catalog([declare(v=f"\nFROM {call}")])
    assert refusal.value.message.startswith("<sql>:3:")
