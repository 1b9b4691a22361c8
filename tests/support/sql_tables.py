"""Views in memory for SQL, random rows and statements for them, and what DuckDB returns over complete tables."""

import itertools
import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from functools import cache
from typing import Any
from zlib import crc32

import duckdb
import pyarrow as pa
from hypothesis import strategies as st

from fluvial import Declaration
from fluvial.base.formats.columnar.arrow import arrow_type
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.query import Page, Query, QueryTable, key_text, parse_key
from fluvial.base.query.tables import SCHEMA, SHARDS
from fluvial.base.query.views.hints import TimeGrid
from fluvial.base.results.layout import ALL_EXACT, EXACT
from fluvial.base.web.keys import Grant
from fluvial.serving.api.access import series_by_id
from fluvial.serving.api.context import Api
from fluvial.serving.api.statements import StatementRunner
from fluvial.serving.sql import Database
from fluvial.serving.sql.results import table_schema
from fluvial.serving.sql.store import SERIES_SCHEMA, FindBuckets, Partitions, ScanOptions, SeriesFilter
from fluvial.settings import Settings, SqlSettings
from fluvial.stream_apps.plan.graph import Catalog
from support.api import HOURS, INSTANT, MINUTES, FakeReader, create_api, view_table

Row = dict[str, Any]

# The rows span the change to summer time in Europe, and the end of a month.
START = datetime(2026, 3, 28, tzinfo=UTC)
SENSORS = ("a/1", "a/2", "A/1", "a,b", "a%2C", "b/1", "b'1", "ä", "")
METRICS = ("heat", "rain")
_TYPES = {"count": "BIGINT", "machine": "BIGINT", "final": "BOOLEAN", "mean": "DOUBLE", "used": "DOUBLE"}
_TYPES |= {"window_start": INSTANT, "window_end": INSTANT}
_DAY_MS = 86_400_000
# The declarations decide what a prefix restricts, and where archives are. The views have fewer columns here.
DECLARATIONS = """
CREATE TABLE readings (sensor_id VARCHAR NOT NULL, metric VARCHAR, site VARCHAR, value DOUBLE, event_time TIMESTAMPTZ NOT NULL)
WITH (key = 'sensor_id', time = 'event_time');
CREATE TABLE meters (meter VARCHAR PRIMARY KEY, building VARCHAR);
CREATE MATERIALIZED VIEW sensor_minute AS
SELECT sensor_id, metric, date_trunc('minute', event_time) AS window_start, count(*) AS count FROM readings GROUP BY ALL;
CREATE MATERIALIZED VIEW sensor_hour AS
SELECT sensor_id, metric, date_trunc('hour', event_time) AS window_start, count(*) AS count FROM readings GROUP BY ALL;
CREATE MATERIALIZED VIEW sensor_latest AS SELECT sensor_id, metric, max(event_time) AS window_start FROM readings GROUP BY ALL;
"""


def _view(name: str, key: str, bucket: Any, step: TimeGrid | None, values: str = "count mean") -> QueryTable:
    """Return a view. If its windows are local days, it also has their zone as its option."""
    names = f"{key} window_start window_end {values} final".split()
    table = view_table(name, {column: _TYPES.get(column, "VARCHAR") for column in names}, key, bucket, step)
    return replace(table, hints=replace(table.hints, zone=step.zone if step else None))


_ALERT_COLUMNS = {"rule": "text", "day": "date", "window_start": "timestamp", "key": "text", "pipeline": "text"}
TABLES = {
    table.name: table
    for table in (
        QueryTable("k", "alerts", (("rule", "text"),), "day", "window_start", tuple(_ALERT_COLUMNS.items()), ("key",)),
        _view("fleet_hour", "", "month", HOURS),
        _view("machine_hour", "machine", "day", HOURS),
        _view("meter_day", "meter", "month", TimeGrid(_DAY_MS, zone="Europe/Berlin", window_ms=_DAY_MS), "used"),
        _view("sensor_hour", "sensor_id metric", "month", HOURS),
        _view("sensor_latest", "sensor_id metric", None, None),
        _view("sensor_minute", "sensor_id metric", "day", MINUTES),
        _view("site_day", "site", "day", TimeGrid(_DAY_MS, window_ms=_DAY_MS), "sensor_id metric count mean"),
    )
}


def row_of(start: datetime, length: timedelta = timedelta(minutes=1), **values: Any) -> Row:
    """Return a final row."""
    return {"window_start": start, "window_end": start + length, "final": True, **values}


def random_rows(seed: int = 1) -> dict[str, list[Row]]:
    """Return sparse rows of all `TABLES` in six days. Many are at the edges of buckets."""
    rng = random.Random(seed)

    def rows(keys: Iterable[Row], step: timedelta, most: int) -> Iterator[Row]:
        per_day = timedelta(days=1) // step
        for key in keys:
            days = rng.sample(range(6), rng.randint(1, 6))
            steps = {
                rng.choice(days) * per_day + rng.choice([0, per_day - 1, rng.randrange(per_day)]) for _ in range(most)
            }
            for n in sorted(steps):
                mean = rng.choice([None, rng.randrange(-40, 40) / 4, rng.randrange(-40, 40) / 4])
                yield row_of(START + n * step, step, **key, count=rng.randrange(1, 9), mean=mean)

    series = [{"sensor_id": sensor, "metric": metric} for sensor, metric in itertools.product(SENSORS, METRICS)][:-1]
    minute, hour, day = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)
    alerts = [
        {"rule": rule, "key": key_text([s["sensor_id"], "heat"]), "pipeline": pipeline}
        for s in series[::2]
        for rule, pipeline in (("hot", "sensor_minute"), ("busy", "site_day"))
    ]
    berlin = {d: datetime(2026, 3, d, 23 if d < 29 else 22, tzinfo=UTC) for d in range(26, 32)}
    return {
        "alerts": list(rows(alerts, minute, 2)),
        "fleet_hour": list(rows([{}], hour, 30)),
        "machine_hour": list(rows([{"machine": n} for n in (-1, 0, 7, 10, 2**40)], hour, 8)),
        "meter_day": [
            row_of(berlin[d], berlin.get(d + 1, berlin[d] + day) - berlin[d], meter="flat-1", used=float(n))
            for n, d in enumerate((26, 27, 28, 30, 31), 1)
        ],
        "sensor_hour": list(rows(series, hour, 10)),
        "sensor_latest": list(rows(series, minute, 1)),
        "sensor_minute": list(rows(series, minute, 14)),
        "site_day": list(rows([{"site": f"site-{n % 2}", **s} for n, s in enumerate(series)], day, 3)),
    }


def bucket_of(table: QueryTable, row: Row) -> date | None:
    """Return the bucket of a row."""
    return _bucket_at(row[table.time], table.bucket)


@cache
def _bucket_at(time: datetime, bucket: str | None) -> date | None:
    day = time.astimezone(UTC).date()
    return {None: None, "day": day, "month": day.replace(day=1)}[bucket]


def catalogue_of(table: QueryTable, rows: Iterable[Row]) -> list[Row]:
    """Return the entries that a sink writes for some rows."""
    hours: dict[str, list[datetime]] = {}
    for row in rows:
        hour = row[table.time].replace(minute=0, second=0, microsecond=0)
        hours.setdefault(key_text([row[name] for name, _ in table.key]), []).append(hour)
    return [{"key": key, "first_seen": min(times), "last_seen": max(times)} for key, times in hours.items()]


@dataclass
class MemoryStore:
    """Implements `fluvial.serving.sql.store.Store`. It returns nothing that was not requested, and records the requests."""

    rows: Mapping[str, Sequence[Row]]
    definitions: Mapping[str, QueryTable] = field(default_factory=lambda: TABLES)
    partitions: list[tuple[Any, ...]] = field(default_factory=list)
    columns: set[str] = field(default_factory=set)
    listings: list[SeriesFilter] = field(default_factory=list)
    rows_read: int = 0
    # By table. Its rows must not change after the first request.
    _catalogues: dict[str, list[Row]] = field(default_factory=dict)
    _buckets: dict[str, dict[date | None, list[Row]]] = field(default_factory=dict)

    def tables(self) -> Sequence[QueryTable]:
        return list(self.definitions.values())

    def series(self, table: QueryTable, selection: SeriesFilter) -> Iterator[pa.Table]:
        self.listings.append(selection)
        if table.name not in self._catalogues:
            self._catalogues[table.name] = catalogue_of(table, self.rows[table.name])
        entries = self._catalogues[table.name]
        if selection.keys is not None:
            yield pa.Table.from_pylist([e for e in entries if e["key"] in selection.keys], SERIES_SCHEMA)
            return
        entries = [e for prefix in selection.prefixes for e in entries if e["key"].startswith(prefix)]
        for shard in range(SHARDS):
            yield pa.Table.from_pylist(
                [e for e in entries if crc32(e["key"].encode()) % SHARDS == shard], SERIES_SCHEMA
            )

    def count(self, table: QueryTable, partitions: Sequence[Partitions]) -> int:
        return sum(len(self._rows(table, group)) for group in partitions)

    def read(self, reading: ScanOptions, partitions: Iterable[Partitions]) -> Iterator[pa.RecordBatch]:
        self.columns |= set(reading.columns)
        for group in partitions:
            rows = self._rows(reading.table, group)
            self.partitions += [(reading.table.name, *key, group.bucket) for key in group.keys]
            self.rows_read += len(rows)
            reading.done(len(group.keys))
            yield _to_cells(reading.table, rows, reading.columns or [reading.table.time])

    def pages(self, query: Query) -> Iterator[Page]:
        return FakeReader({name: list(rows) for name, rows in self.rows.items()}).pages(query, None)

    def scan(self, table: QueryTable, columns: Sequence[str]) -> Iterator[tuple[pa.Table, float]]:
        self.columns |= set(columns)
        buckets = self._group_by_bucket(table)
        for number, (bucket, rows) in enumerate(buckets.items(), 1):
            self.partitions += dict.fromkeys(
                (table.name, *(row[name] for name, _ in table.key), bucket) for row in rows
            )
            self.rows_read += len(rows)
            yield pa.table(_to_cells(table, rows, columns)), number / len(buckets)

    def find_keys(self, table: QueryTable, cells: tuple[Any, ...]) -> Sequence[tuple[Any, ...]]:
        return [cells]

    def open_bucket_index(self, table: QueryTable) -> FindBuckets:
        return lambda key, first, last: None

    def require_readable(self, table: QueryTable) -> None:
        """No view is blocked."""

    def forget(self) -> None:
        """Forget the requests so far."""
        self.partitions, self.columns, self.listings, self.rows_read = [], set(), [], 0

    def _group_by_bucket(self, table: QueryTable) -> dict[date | None, list[Row]]:
        if table.name not in self._buckets:
            buckets: dict[date | None, list[Row]] = {}
            for row in self.rows[table.name]:
                buckets.setdefault(bucket_of(table, row), []).append(row)
            self._buckets[table.name] = buckets
        return self._buckets[table.name]

    def _rows(self, table: QueryTable, group: Partitions) -> list[Row]:
        keys = set(group.keys)
        assert len({(*key[: group.varying], *key[group.varying + 1 :]) for key in keys}) == 1
        return [
            row
            for row in self._group_by_bucket(table).get(group.bucket, ())
            if tuple(row[name] for name, _ in table.key) in keys
            and (table.bucket is None or group.begin <= ms_from_datetime(row[table.time]) < group.end)
        ]


def _to_cells(table: QueryTable, rows: Sequence[Row], columns: Sequence[str]) -> pa.RecordBatch:
    """The values of these rows all fit into their cells."""
    schema = pa.schema([(name, arrow_type(table.cell_types[name])) for name in columns])
    return pa.RecordBatch.from_pylist([row | {EXACT: ALL_EXACT} for row in rows], schema)


@cache
def sensor_catalog() -> Catalog:
    """Return the catalog of `DECLARATIONS`."""
    return Catalog([Declaration.from_sql(DECLARATIONS)])


def memory_database(store: MemoryStore, **limits: Any) -> Database:
    """Return a database of tables in memory; ``limits`` are settings of the section ``sql``."""
    return Database(None, Settings(sql=SqlSettings(**limits)), sensor_catalog(), store=store)


class CompleteTables:
    """DuckDB with all rows, and without its optimizer, whose decisions the product relies on."""

    def __init__(self, rows: Mapping[str, Sequence[Row]]) -> None:
        self._connection = duckdb.connect(config={"threads": 1})
        for name, table in TABLES.items():
            self._connection.register("rows", pa.Table.from_pylist(rows[name], table_schema(table)))
            self._connection.execute(f"CREATE TABLE {name} AS FROM rows")
        self._connection.execute("PRAGMA disable_optimizer")

    def query(self, statement: str, zone: str) -> pa.Table:
        """Return the result of a statement."""
        self._connection.execute(f"SET TimeZone = '{zone}'")
        return self._connection.sql(statement).to_arrow_table()


def unordered(rows: pa.Table) -> list[str]:
    """Return rows in a form that is equal if they are, in any order. Sums of integers may have different types."""
    columns = [c.cast(pa.int64()) if pa.types.is_decimal(c.type) else c for c in rows.columns]
    return sorted(map(repr, zip(*(column.to_pylist() for column in columns), strict=True)))


def _literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def _one_of(*templates: str, **parts: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    return st.builds(lambda template, **values: template.format(**values), st.sampled_from(templates), **parts)


_COMPARISONS = st.sampled_from(["=", "=", "<", "<=", ">", ">=", "<>"])
_IDS = st.sampled_from([*SENSORS, "a", "a/", "b", "none"]).map(_literal)
_DAYS = st.integers(-1, 6).map(lambda n: f"{START + timedelta(days=n):%Y-%m-%d}")
_TIMES = _one_of(
    "'{day}'",
    "DATE '{day}'",
    "'{day} 00:00:00Z'",
    "'{day} 23:59:00Z'",
    "'{day} 00:00:00.0004Z'",
    "TIMESTAMP '{day} 01:00'",
    "TIMESTAMPTZ '{day} 00:00:00Z' - INTERVAL 1 MINUTE",
    "TIMESTAMPTZ '{day} 00:00:00Z' - INTERVAL 1 MICROSECOND",
    "now() + INTERVAL 100 YEAR",
    "'-infinity'",
    "NULL",
    day=_DAYS,
)


def conditions(alias: str) -> st.SearchStrategy[str]:
    """Return conditions on a table of sensors."""
    simple = _one_of(
        *["{t}.window_start {op} {time}", "{t}.sensor_id {op} {id}"] * 3,
        "{time} {op} {t}.window_start",
        "{t}.window_start BETWEEN {time} AND {other_time}",
        "{t}.window_start IN ({time}, {other_time})",
        "{t}.window_start::DATE {op} '{day}'",
        "{t}.window_start::TIMESTAMP {op} '{day} 01:59'",
        "date_trunc('day', {t}.window_start) {op} '{day}'",
        "{t}.window_start + INTERVAL 1 DAY {op} {time}",
        "{t}.window_end {op} {time}",
        "{id} {op} {t}.sensor_id",
        "{t}.sensor_id IN ({id}, {other_id})",
        "{t}.sensor_id IN ({id}, NULL, 'p', 'q', 'r', 's', 't', {other_id})",
        "{t}.sensor_id NOT IN ({id}, {other_id})",
        "{t}.sensor_id BETWEEN {id} AND {other_id}",
        "{t}.sensor_id LIKE {id} || '%'",
        "{t}.sensor_id LIKE '%' || {id}",
        "{t}.sensor_id LIKE 'a_1'",
        "{t}.sensor_id ILIKE 'a/%'",
        "contains({t}.sensor_id, {id})",
        "contains({id}, {t}.sensor_id)",
        "starts_with({t}.sensor_id, {id})",
        "regexp_full_match({t}.sensor_id, 'a/[12]')",
        "{t}.sensor_id {op} {id} COLLATE NOCASE",
        "{t}.sensor_id COLLATE NOCASE IN ({id}, {other_id})",
        "lower({t}.sensor_id) = {id}",
        "{t}.sensor_id IS NOT DISTINCT FROM {id}",
        "{t}.sensor_id IS NULL",
        "({t}.sensor_id, {t}.metric) IN (({id}, 'heat'), ({other_id}, 'rain'))",
        "{t}.sensor_id = {id} AND {t}.metric = 'heat'",
        "{t}.metric {op} 'heat'",
        "{t}.mean {op} 0",
        "{t}.mean IS NULL",
        "{t}.mean BETWEEN '-inf' AND 'nan' AND {t}.metric <> 'nan'",
        "{t}.count {op} 4",
        "{t}.sensor_id IN (SELECT sensor_id FROM sensor_latest WHERE mean > 0 AND sensor_id {op} {id})",
        t=st.just(alias),
        op=_COMPARISONS,
        time=_TIMES,
        other_time=_TIMES,
        day=_DAYS,
        id=_IDS,
        other_id=_IDS,
    )
    combined = ("({a} AND {b})", "({a} AND {b})", "({a} OR {b})", "NOT ({a})")
    return st.recursive(simple, lambda inner: _one_of(*combined, a=inner, b=inner), max_leaves=4)


def statements() -> st.SearchStrategy[str]:
    """Return statements whose conditions can be applied early, and those where that would change the result."""
    tables = st.sampled_from(["sensor_minute", "sensor_hour", "sensor_latest", "site_day"])
    return _one_of(
        *["SELECT * FROM {x} a WHERE {a}"] * 3,
        "SELECT count(*) FROM {x} a WHERE {a}",
        "SELECT metric, sum(count), min(mean), max(window_start) FROM {x} a WHERE {a} GROUP BY ROLLUP (metric)",
        "SELECT sensor_id, COLUMNS('^(mean|count)$') FROM (FROM {x} b WHERE {b}) a WHERE {a}",
        "SELECT a.count, b.mean FROM {x} a {join} JOIN {y} b USING (sensor_id, metric) WHERE {a}",
        "SELECT a.count, b.mean FROM {x} a {join} JOIN {y} b ON a.sensor_id = b.sensor_id AND {b} WHERE {a}",
        "SELECT a.mean, b.count FROM {x} a {join} JOIN {y} b ON a.window_start = b.window_start WHERE {a} AND {b}",
        "SELECT a.count, b.window_start FROM {x} a ASOF JOIN {y} b USING (sensor_id, metric, window_start) WHERE {a} AND {b}",
        "SELECT mean FROM {x} a WHERE {a} UNION ALL SELECT mean FROM {x} b WHERE {b}",
        "SELECT sensor_id FROM {x} a WHERE {a} EXCEPT SELECT sensor_id FROM {y} b WHERE {b}",
        "WITH h AS (FROM {x}) SELECT count FROM h a WHERE {a} UNION ALL SELECT count FROM h b WHERE {b}",
        "WITH {y} AS (FROM {x} b WHERE {b}) SELECT mean, window_start FROM {y} a WHERE {a}",
        "FROM (SELECT *, lag(mean) OVER (PARTITION BY sensor_id, metric ORDER BY window_start) FROM {x}) a WHERE {a}",
        "SELECT mean FROM {x} a WHERE {a} QUALIFY 1 = row_number() OVER (PARTITION BY sensor_id, metric ORDER BY window_start)",
        "SELECT count FROM (FROM {x} ORDER BY window_start, sensor_id, metric LIMIT 20) a WHERE {a}",
        "SELECT count FROM (SELECT * REPLACE (window_end AS window_start, metric AS sensor_id) FROM {x}) a WHERE {a}",
        "SELECT count FROM {x} a WHERE NOT EXISTS (FROM {y} b WHERE b.sensor_id = a.sensor_id AND {b}) AND {a}",
        "SELECT count FROM {x} a WHERE mean > (SELECT min(mean) FROM {x} b WHERE b.metric = a.metric AND {b}) AND {a}",
        "SELECT count FROM {x} a WHERE sensor_id NOT IN (SELECT if(mean NOT NULL, sensor_id, NULL) FROM {y} b WHERE {b})",
        "SELECT count(mean), count(*), sum(count + 1) FROM {x} a WHERE {a}",
        "SELECT a FROM {x} a WHERE {a}",
        "FROM machine_hour WHERE machine {op} {number} AND window_start {op} {time}",
        "FROM machine_hour WHERE machine IN ({number}, 7) OR machine::VARCHAR LIKE '1%'",
        "FROM machine_hour WHERE machine IN ({number}, 10)",
        "FROM fleet_hour WHERE window_start {op} {time}",
        "FROM alerts WHERE rule {op} 'hot' AND window_start {op} {time} AND key LIKE 'a%'",
        x=tables,
        y=tables,
        a=conditions("a"),
        b=conditions("b"),
        join=st.sampled_from(["", "LEFT", "RIGHT", "FULL"]),
        op=_COMPARISONS,
        number=st.sampled_from(["-1", "7", "7.5", "'10'", "1099511627776", "99999999999999999999"]),
        time=_TIMES,
    )


def sql_api(
    database: Database, store: MemoryStore, grants: Mapping[str, Grant] | None, pool: ThreadPoolExecutor
) -> Api:
    """Return an API with SQL over tables in memory. ``grants`` are by key; None: it needs no keys."""
    catalog = sensor_catalog()
    reader = StoreReader({name: list(rows) for name, rows in store.rows.items()})
    api = create_api(reader, grants=None if grants is None else grants.get, by_id=series_by_id(catalog, ""), pool=pool)
    api.sql = StatementRunner(database)
    return api


class StoreReader(FakeReader):
    """Reads `TABLES` for the routes of rows."""

    def tables(self) -> Sequence[QueryTable]:
        return list(TABLES.values())

    def series(self, table: str, prefix: str, after: str | None, limit: int, consistency: str | None) -> pa.Table:
        entries = sorted(catalogue_of(TABLES[table], self.rows[table]), key=lambda entry: entry["key"])
        listed = [entry | {"key": parse_key(entry["key"])} for entry in entries if entry["key"].startswith(prefix)]
        return pa.Table.from_pylist(listed[:limit], SCHEMA)
