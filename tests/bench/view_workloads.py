"""The tables and views of the benchmarks of views. Records are SQL functions of their numbers, so DuckDB can check any result."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

import duckdb
import pyarrow as pa
from expected_rows import WrongRowsError

CHUNK = 60_000
START_MS = 1_780_293_600_000  # 2026-06-01T06:00:00Z
TABLES = """
CREATE TABLE readings (meter VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, power DOUBLE, status BIGINT)
WITH (key = 'meter', time = 'event_time', identity = 'meter, event_time');
CREATE TABLE orders (id BIGINT PRIMARY KEY, revision BIGINT NOT NULL, is_deleted BOOLEAN NOT NULL, shop BIGINT, amount BIGINT)
WITH (version = 'revision', deleted = 'is_deleted');
"""


@dataclass(frozen=True, slots=True)
class Workload:
    """A view of one table, and whether the records after its history are late ones."""

    table: str
    select: str
    is_late: bool = False

    @property
    def declarations(self) -> str:
        """The text of a file that declares the view ``measured``."""
        return f"{TABLES}CREATE MATERIALIZED VIEW measured AS {self.select};"


_MEDIAN = """SELECT meter, time_bucket(INTERVAL 1 MINUTE, event_time) AS minute, median(power) AS typical,
    count(DISTINCT status) AS statuses FROM readings GROUP BY ALL"""
_LIVE = """SELECT meter, time_bucket(INTERVAL 1 {}, event_time) AS started, {}(power) AS power, max(event_time) AS newest
    FROM readings GROUP BY ALL"""
WORKLOADS: Mapping[str, Workload] = {
    "median": Workload("readings", _MEDIAN),
    "compiled": Workload(
        "readings",
        """SELECT meter, time_bucket(INTERVAL 1 MINUTE, event_time) AS minute, count(*) AS events, sum(power) AS total,
        avg(power) AS mean, min(power) AS least, max(power) AS most FROM readings GROUP BY ALL""",
    ),
    "late": Workload("readings", _MEDIAN, is_late=True),
    "changing": Workload(
        "orders", "SELECT shop, count(*) AS orders, sum(amount) AS total, max(amount) AS most FROM orders GROUP BY ALL"
    ),
    "totals": Workload("readings", "SELECT meter, count(*) AS events, sum(power) AS total FROM readings GROUP BY ALL"),
    "lag": Workload(
        "readings",
        "SELECT meter, event_time, power - lag(power) OVER (PARTITION BY meter ORDER BY event_time) AS rise FROM readings",
    ),
    "interval-join": Workload(
        "readings",
        """SELECT a.meter, a.event_time, b.power FROM readings AS a JOIN readings AS b
        ON a.meter = b.meter AND b.event_time BETWEEN a.event_time AND a.event_time + INTERVAL 5 SECOND
        WHERE a.status = 0 AND b.status > 4""",
    ),
    "key-join": Workload(
        "orders", "SELECT a.id, a.amount, b.shop FROM orders AS a JOIN orders AS b ON b.id = a.id + 1"
    ),
    "top": Workload("orders", "SELECT id, amount FROM orders ORDER BY amount DESC, id LIMIT 10"),
    # Their column ``newest`` shows which records have arrived.
    "live-minute": Workload("readings", _LIVE.format("MINUTE", "median")),
    "live-hour": Workload("readings", _LIVE.format("HOUR", "sum")),
    "live-hour-median": Workload("readings", _LIVE.format("HOUR", "median")),
    "live-changing": Workload(
        "orders",
        "SELECT shop, count(*) AS orders, sum(amount) AS total, max(revision) AS newest FROM orders GROUP BY ALL",
    ),
}


@cache
def _database() -> Any:
    database = duckdb.connect(config={"threads": 1})
    database.execute("SET GLOBAL TimeZone = 'UTC'")
    return database


@dataclass(frozen=True, slots=True)
class Log:
    """The records of a workload.

    Each of ``keys`` meters has a reading every second. The first ``history`` orders are new ones of so many shops; the others
    update a random order, or in one of ten cases delete it. Doubles are multiples of a quarter, so that sums are exact.
    """

    workload: Workload
    history: int
    keys: int = 1_000

    def read(self, first: int, end: int) -> Iterator[pa.Table]:
        """Yield some records in chunks."""
        with _database().cursor() as cursor:
            for begin in range(first, end, CHUNK):
                yield cursor.sql(self._select_records(begin, min(begin + CHUNK, end))).to_arrow_table()

    def compute_view(self, first: int, end: int) -> pa.Table:
        """Return DuckDB's result for some records."""
        rows = self._select_records(first, end)
        if self.workload.table == "orders":
            rows = f"""WITH log AS NOT MATERIALIZED ({rows})
                FROM log WHERE revision IN (SELECT max(revision) FROM log GROUP BY id) AND NOT is_deleted"""
        elif self.workload.is_late:
            rows = f"SELECT DISTINCT ON (meter, event_time) * FROM ({rows})"
        with _database().cursor() as cursor:
            return cursor.sql(f"WITH {self.workload.table} AS ({rows}) {self.workload.select}").to_arrow_table()

    def _select_records(self, first: int, end: int) -> str:
        numbers = f"FROM range({first}, {end}) AS numbers(n)"
        earlier = f"if(n < {self.history}, n, (hash(n) % {self.history})::BIGINT)"
        if self.workload.table == "orders":
            return f"""SELECT {earlier} AS id, n AS revision, n >= {self.history} AND n % 10 = 0 AS is_deleted,
                (hash(n + 1) % {self.keys})::BIGINT AS shop, (hash(n + 2) % 100000000)::BIGINT AS amount {numbers}"""
        place = earlier if self.workload.is_late else "n"
        shift = f"if(n < {self.history}, 0, 1)" if self.workload.is_late else "0"
        return f"""SELECT 'meter-' || place % {self.keys} AS meter,
                make_timestamptz(1000 * ({START_MS} + place * 1000 // {self.keys} + shift)) AS event_time,
                hash(place + shift) % 4001 / 4 AS power, (hash(place + shift) % 10)::BIGINT AS status
            FROM (SELECT {place} AS place, {shift} AS shift {numbers})"""


def sum_hashes(rows: pa.Table, columns: Sequence[str], sign: str = "1") -> int:
    """Return a checksum of rows in any order. Removed rows, with the sign −1, cancel their additions."""
    texts = ", ".join(
        f'epoch_us("{name}")' if pa.types.is_timestamp(rows[name].type) else f'"{name}"::VARCHAR' for name in columns
    )
    with _database().cursor() as cursor:
        return cursor.from_arrow(rows).aggregate(f"sum({sign} * hash({texts})::HUGEINT)").fetchall()[0][0] or 0


def require_equal(checksum: int, expected: pa.Table) -> None:
    """Raise `WrongRowsError` unless `sum_hashes` of a view's rows is that of the expected ones."""
    if not len(expected) or checksum != sum_hashes(expected, expected.schema.names):
        raise WrongRowsError(f"the view differs from the {len(expected):,} rows of SQL")
