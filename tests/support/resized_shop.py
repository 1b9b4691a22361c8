"""The application that is resized on simulated and real servers: its SQL, its traffic, and the checks of all that it publishes.

DuckDB computes each view for each *moment*: a broker time at which a record has arrived, or the clock has changed a row.
The checks know nothing of tasks or epochs.
"""

import random
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from itertools import groupby, product
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa

from fluvial.base.formats.avro.schema import load_schema, read_datum
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.deletions import DELETED_HEADER
from fluvial.base.transport.messages import PlainRecord
from fluvial.base.transport.partitioner import partition_for
from fluvial.operations.audit.views.reference import compare_rows, list_rows
from fluvial.stream_apps.declare.alerts import ALERT, ALERTS_TOPIC
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.testing.view_checks import check_versions

SILENCE_MS = 10_000
# Customers have no version, so the order of their records decides, also across partitions.
TABLES = """
CREATE TABLE orders (id BIGINT NOT NULL, customer VARCHAR NOT NULL, placed TIMESTAMPTZ NOT NULL, cents BIGINT NOT NULL)
WITH (key = 'customer', time = 'placed', identity = 'id', retention = '{retention}');
CREATE TABLE customers (customer VARCHAR PRIMARY KEY, region VARCHAR, credit BIGINT, has_left BOOLEAN)
WITH (deleted = 'has_left');
"""


class View(NamedTuple):
    """A view, whose first columns are the *label* of a row. No two rows have the same label."""

    select: str
    label_columns: int = 1
    is_alert: bool = False


VIEWS = {
    "spent": View("SELECT customer, count(*) AS n, sum(cents)::BIGINT AS cents FROM orders GROUP BY customer"),
    "large": View("SELECT id, customer, cents FROM orders WHERE cents > 500"),
    "credits": View("SELECT customer, credit FROM customers"),
    "minutely": View(
        """SELECT customer, date_trunc('minute', placed) AS begins, median(cents) AS middle, count(*) AS n
        FROM orders GROUP BY customer, begins""",
        label_columns=2,
    ),
    "regions": View(
        """SELECT region, sum(cents)::BIGINT AS cents, sum(credit)::BIGINT AS credit
        FROM spent JOIN customers USING (customer) GROUP BY region"""
    ),
    "strangers": View("SELECT customer, n FROM spent ANTI JOIN customers USING (customer)", is_alert=True),
    "silent": View(
        f"""SELECT customer, count(*) AS n FROM orders GROUP BY customer
        HAVING max(placed) < now() - INTERVAL {SILENCE_MS // 1000} SECOND""",
        is_alert=True,
    ),
}
ERASED_CUSTOMER = "erased-customer"
REGIONS = ("north", "east", "south", "west")
ACTIVE_CUSTOMERS = 8
# Enough for each partition of the alert views to have one.
STRANGERS = tuple(f"s{number}" for number in range(10))
_AT_EACH_MOMENT = f"""
SELECT moment, result.* FROM moments, LATERAL (
    WITH orders AS (
        SELECT DISTINCT id, customer, epoch_ms(placed) AS placed, cents FROM sent_orders
        WHERE arrived <= time_ms AND NOT (erases_orders AND customer = '{ERASED_CUSTOMER}')
    ), customers AS (
        SELECT customer, arg_max(region, arrived) AS region, arg_max(credit, arrived) AS credit FROM sent_customers
        WHERE arrived <= time_ms AND NOT (erases_customers AND customer = '{ERASED_CUSTOMER}')
        GROUP BY customer HAVING NOT arg_max(has_left, arrived)
    ), spent AS ({VIEWS["spent"].select})
    {{select}}
) AS result
"""

Fields = dict[str, Any]
Row = tuple[Any, ...]
ReadTopic = Callable[[str], Iterable[PlainRecord]]
# By label: the rows with it after each of their versions.
Histories = dict[Row, dict[int, list[Row]]]


class Moment(NamedTuple):
    """An erasure reaches each table on its own, and also applies to the records that a view has yet to read."""

    time_ms: int
    erases_orders: bool
    erases_customers: bool


def write_sql(retention: str) -> str:
    statements = [TABLES.format(retention=retention)]
    for name, view in VIEWS.items():
        options = "WITH (alert = true, key = 'customer')" if view.is_alert else ""
        statements.append(f"CREATE MATERIALIZED VIEW {name} {options} AS {view.select};")
    return "\n".join(statements)


class ResizedShop:
    """Draws records, and keeps its own journal of them. No two may arrive in the same millisecond.

    Attributes:
        partition_counts: all that the tables' topics have had. Each is still used by some producer.
        is_erased: whether the erasure of `ERASED_CUSTOMER` has begun.
    """

    def __init__(self, seed: int, partitions: int) -> None:
        self._rng = random.Random(f"shop {seed}")
        self._names = [f"c{number}" for number in range(ACTIVE_CUSTOMERS)]
        self._journal: dict[str, list[Fields]] = {"orders": [], "customers": []}
        self.partition_counts = [partitions]
        self.is_erased = False

    # --- traffic

    def draw_first_records(self, placed_ms: int) -> Iterator[tuple[str, Fields]]:
        """A new view fires no alerts until it has caught up. So further records must wait for `have_alerts_begun`."""
        for name in (ERASED_CUSTOMER, *self._names):
            yield "customers", self._draw_customer(name)
        for name in (ERASED_CUSTOMER, *self._names, *STRANGERS):
            yield "orders", self._draw_order(name, placed_ms)

    def draw_records(self, now_ms: int) -> Iterator[tuple[str, Fields]]:
        """Yield the next records and their tables."""
        name = self._rng.choice(self._names[-ACTIVE_CUSTOMERS:] if self._rng.random() < 0.8 else self._names)
        match self._rng.choice(["order", "order", "order", "repeat", "move", "move", "leave", "join"]):
            case "order":
                yield "orders", self._draw_order(name, now_ms)
            case "repeat":
                order = self._rng.choice(self._journal["orders"][-ACTIVE_CUSTOMERS:])
                yield "orders", {column: value for column, value in order.items() if column != "arrived"}
            case "move":
                yield "customers", self._draw_customer(name)
                yield "customers", self._draw_customer(name)
            case "leave":
                yield "customers", self._draw_customer(name) | {"has_left": True}
            case "join":  # a stranger, unless both tables are read up to the same moment
                self._names.append(name := f"c{len(self._names)}")
                yield "customers", self._draw_customer(name)
                yield "orders", self._draw_order(name, now_ms)

    def choose_partition(self, key: bytes, max_partitions: int) -> int:
        count = min(self._rng.choice(self.partition_counts), max_partitions)
        return int(partition_for(spans_from_strings([key]), count)[0])

    def note_arrival(self, table: str, fields: Fields, broker_ms: int) -> None:
        self._journal[table].append(fields | {"arrived": broker_ms})

    def _draw_order(self, name: str, now_ms: int) -> Fields:
        return {"id": self._rng.getrandbits(40), "customer": name, "placed": now_ms, "cents": self._rng.randint(1, 999)}

    def _draw_customer(self, name: str) -> Fields:
        region = self._rng.choice(REGIONS)
        return {"customer": name, "region": region, "credit": self._rng.randrange(10_000), "has_left": False}

    # --- checks

    def have_alerts_begun(self, catalog: Catalog, read_topic: ReadTopic) -> bool:
        """Each partition begins by itself. Until then, an erasure drops the alerts of the rows that have left."""
        alerts = _read_alerts(catalog, read_topic)
        rules = ("strangers", "silent")
        fired = {(alert["rule"], alert["key"]) for alert in alerts}
        begun = {(alert["rule"], alert["source_partition"]) for alert in alerts}
        partitions = range(self.partition_counts[0])
        return fired.issuperset(product(rules, STRANGERS)) and begun.issuperset(product(rules, partitions))

    def compute_final_rows(self) -> dict[str, list[Row]]:
        """Return the rows of each view once all customers are silent."""
        results = self._compute(self._list_moments()[-1:])
        return {name: list_rows(rows.drop_columns("moment")) for name, rows in results.items()}

    def check_published(self, catalog: Catalog, read_topic: ReadTopic) -> Iterator[str]:
        """Yield what is wrong with any result or alert that was ever published."""
        moments = self._list_moments()
        true_rows = self._compute(moments)
        alerts = _read_alerts(catalog, read_topic)
        for view in catalog.views:
            schema = catalog.result_schemas[view.result_topic]
            results = [(one, read_datum(one.value, schema)) for one in read_topic(view.result_topic) if one.value]
            if {fields["generation"] for _, fields in results} != {0}:
                yield f"{view.name} was rebuilt, or has published nothing"
            yield from check_versions(view, results)
            histories = _trace_labels(view, results)
            yield from _check_histories(view.name, histories, moments, true_rows[view.name])
            if VIEWS[view.name].is_alert:
                yield from _check_alerts(view.name, histories, [one for one in alerts if one["rule"] == view.name])

    def _list_moments(self) -> list[Moment]:
        times = {fields["arrived"] for records in self._journal.values() for fields in records}
        times.update(order["placed"] + SILENCE_MS + 1 for order in self._journal["orders"])
        erasures = sorted({False, self.is_erased})
        return [Moment(*values) for values in product([0, *sorted(times)], erasures, erasures)]

    def _compute(self, moments: list[Moment]) -> dict[str, pa.Table]:
        with duckdb.connect(config={"threads": 1}) as database:
            numbered = [{"moment": number, **moment._asdict()} for number, moment in enumerate(moments)]
            database.from_arrow(pa.Table.from_pylist(numbered)).create("moments")
            for table, records in self._journal.items():
                database.from_arrow(pa.Table.from_pylist(records)).create(f"sent_{table}")
            selects = {name: view.select.replace("now()", "epoch_ms(time_ms)") for name, view in VIEWS.items()}
            return {name: pa.table(database.sql(_AT_EACH_MOMENT.format(select=one))) for name, one in selects.items()}


def find_differences(expected: Mapping[str, list[Row]], stored: Mapping[str, list[Row]]) -> Iterator[str]:
    for name, rows in expected.items():
        if difference := compare_rows(rows, map(_to_row, stored[name])):
            yield f"{name} differs from SQL: {difference}"


def _read_alerts(catalog: Catalog, read_topic: ReadTopic) -> list[Fields]:
    records = read_topic(catalog.kafka.topic(ALERTS_TOPIC))
    return [read_datum(record.value, load_schema(ALERT)) for record in records if record.value]


def _to_row(values: Iterable[Any]) -> Row:
    return tuple(value.replace(tzinfo=None) if isinstance(value, datetime) else value for value in values)


def _trace_labels(view: PlannedView, results: list[tuple[PlainRecord, Fields]]) -> Histories:
    """Apply the results in the order of their versions, as Cassandra does."""
    layout = view.layout
    labels: dict[Row, Row] = {}
    live_rows = defaultdict[Row, dict[Row, Row]](dict)
    histories: Histories = defaultdict(dict)
    for record, fields in sorted(results, key=lambda result: result[1]["source_offset"]):
        primary_key = tuple(fields[layout.fields[name]] for name in (*layout.partition_key, *layout.clustering))
        if DELETED_HEADER not in dict(record.headers):
            row = _to_row(fields[layout.fields[column.name]] for column in view.columns)
            label = labels.setdefault(primary_key, row[: VIEWS[view.name].label_columns])
            live_rows[label][primary_key] = row
        elif (label := labels.get(primary_key)) is not None:
            live_rows[label].pop(primary_key, None)
        else:
            continue
        histories[label][fields["source_offset"]] = list(live_rows[label].values())
    return histories


def _check_histories(name: str, histories: Histories, moments: list[Moment], true_rows: pa.Table) -> Iterator[str]:
    """Check that each version of a row, and each deletion, was true at a moment that is not before that of the last one."""
    rows_by_label = defaultdict[Row, dict[int, Row]](dict)
    for number, *values in zip(*true_rows.to_pydict().values(), strict=True):
        rows_by_label[tuple(values[: VIEWS[name].label_columns])][number] = tuple(values)
    for label, history in histories.items():
        time_ms = 0
        for version, rows in history.items():
            if len(rows) > 1:
                yield f"{name} has a doubled row in version {version}: {rows}"
                break
            row = rows[0] if rows else None
            later_moments = range(bisect_left(moments, (time_ms,)), len(moments))
            number = next((number for number in later_moments if rows_by_label[label].get(number) == row), None)
            if number is None:
                yield f"{name} has published a row that was not true in version {version}: {history}"
                break
            time_ms = moments[number].time_ms


def _check_alerts(name: str, histories: Histories, alerts: list[Fields]) -> Iterator[str]:
    """Check that an alert has fired once whenever a row has appeared, and has ended once whenever it has left."""
    versions_by_key = defaultdict[str, dict[int, Fields]](dict)
    for alert in alerts:
        first = versions_by_key[alert["key"]].setdefault(alert["source_offset"], alert)
        if repr(first) != repr(alert):  # some fields are NaN
            yield f"this version of an alert was also published with other values: {alert}"
    for key in sorted(versions_by_key.keys() | {label[0] for label in histories}):
        versions = [alert for _, alert in sorted(versions_by_key[key].items())]
        expected = [has_row for has_row, _ in groupby(map(bool, histories.get((key,), {}).values()))]
        if [alert["state"] == "firing" for alert in versions] != expected:
            states = {alert["source_offset"]: alert["state"] for alert in versions}
            yield f"the alerts of {name} for {key} are {states}, but its rows were {histories.get((key,))}"
        for firing, ending in zip(versions[::2], versions[1::2], strict=False):
            if firing["window_start"] != ending["window_start"]:
                yield f"{name} has ended another alert than it has fired: {firing}, {ending}"
