"""With ``on_expiry = 'freeze'``, an expired event keeps the matches that it had, and no state remains of it."""

import random
from collections import Counter
from dataclasses import replace
from datetime import timedelta
from decimal import Decimal

import duckdb
import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.base.transport.messages import columns_of
from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.messages.expiry_marks import RETENTION_HEADER
from fluvial.stream_apps.views.messages.marks import mark_record
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.testing import At, run
from support.dataflows import ORDERS, READINGS, START, assert_same_rows, list_node_stores, use_tiny_thresholds
from support.expiring import MINUTE_MS, RETENTION_MS, START_MS, ExpiringCluster
from support.frozen_matches import FrozenMatches
from support.moving import Resizable
from support.seeds import split_seeds

TABLES = (replace(READINGS, retention_ms=RETENTION_MS), ORDERS)
EVENT = "SELECT r.t, r.power, r.n"
SAME_METER = "o.meter = r.meter"
# Each has the columns t, power, n and amount.
JOINS = [
    f"{EVENT}, amount FROM readings r LEFT JOIN orders o USING (meter)",
    f"{EVENT}, p.amount FROM readings r JOIN orders o USING (meter) LEFT JOIN orders p ON p.id = o.version % 6",
    f"{EVENT}, amount FROM readings r ASOF JOIN orders o ON {SAME_METER} AND r.t >= placed",
    f"{EVENT}, 1 AS amount FROM readings r WHERE EXISTS (FROM orders o WHERE {SAME_METER} AND amount > power)",
    f"{EVENT}, amount FROM orders o JOIN readings r ON o.id = r.n",
    f"{EVENT}, 1 AS amount FROM readings r ANTI JOIN orders o USING (meter)",
    f"{EVENT}, (n IN (SELECT id FROM orders))::INT AS amount FROM readings r",
    f"{EVENT}, amount FROM readings r LEFT JOIN orders o ON {SAME_METER} AND power > amount",
    f"{EVENT}, 1 AS amount FROM readings r SEMI JOIN orders o ON o.id = r.n",
    f"{EVENT}, amount FROM orders o RIGHT JOIN readings r USING (meter)",
    f"{EVENT}, (SELECT max(amount) FROM orders o WHERE {SAME_METER}) AS amount FROM readings r",
    f"{EVENT}, amount FROM readings r JOIN orders o ON power < amount",
    f"{EVENT}, amount FROM readings r ASOF LEFT JOIN orders o ON {SAME_METER} AND r.t < placed",
    f"{EVENT}, 1 AS amount FROM readings r WHERE meter NOT IN (SELECT meter FROM orders WHERE amount > 0)",
]
QUERIES = [
    "SELECT n, amount FROM {}",
    "SELECT amount, date_trunc('hour', t) AS h, median(power) AS m FROM {} GROUP BY ALL",
    "SELECT amount, max(power) AS most, avg(power) AS mean, min(n) AS least FROM {} GROUP BY amount",
    "SELECT amount, date_trunc('hour', t) AS h, count(*) AS c, sum(power) AS p FROM {} GROUP BY ALL",
    "SELECT amount, count(*) AS c, count(DISTINCT n) AS d FROM {} GROUP BY amount",
    "SELECT t::DATE AS d, max(power * amount) AS most FROM {} GROUP BY d",
    "SELECT amount, stddev(power) AS deviation, arg_max(minute(t), t) AS latest FROM {} GROUP BY amount",
]
STEP_MINUTES = 20
STEPS = 7


def declare_query(join, query, kind):
    """Return the view v, which has its ``"own"`` join, or is the ``"reader"`` of a view with the join."""
    views = (View("v", query.format(f"({join})"), on_expiry="freeze"),)
    if kind == "reader":
        views = (View("joined", join, on_expiry="freeze"), View("v", query.format("joined")))
    return Declaration((), tables=TABLES, views=views)


def draw_records(rng, step):
    """Return readings that are new, late or close to the horizon, and changes of all orders."""
    now = START + timedelta(minutes=step * STEP_MINUTES)
    readings = [
        {
            "meter": rng.choice("abcd"),
            "t": now - timedelta(minutes=rng.choice([1, 15, 27, 28, 29, 47, 48])),
            "power": rng.choice([None, *(quarters / 4 for quarters in range(-4, 9))]),
            "n": rng.choice([None, *range(7)]),
        }
        for _ in range(8)
    ]
    orders = [
        {
            "id": rng.randrange(6),
            "version": 4 * step + number,
            "gone": rng.random() < 0.2,
            "meter": rng.choice([None, *"aabc"]),
            "placed": now - timedelta(minutes=rng.randrange(90), seconds=4 * step + number),
            "amount": Decimal(rng.randrange(-1, 3)),
        }
        for number in range(4)
    ]
    return list({(row["meter"], row["t"]): row for row in readings}.values()), orders


def count_stored_rows(cluster):
    return sum(store.count_rows() for one in cluster.list_operators(ViewOperator) for store in list_node_stores(one))


@pytest.mark.parametrize("seed", split_seeds(range(len(JOINS)), default=2, unit=0, ci=5))
def test_views_equal_the_oracle_through_resizes(seed, monkeypatch):
    if seed % 4 == 1:
        use_tiny_thresholds(monkeypatch)
    rng = random.Random(seed)
    join = JOINS[seed % len(JOINS)]
    query = QUERIES[(seed + 2 + seed // len(JOINS)) % len(QUERIES)]
    cluster = Resizable(Catalog([declare_query(join, query, "reader" if seed % 5 in (1, 3) else "own")]), 2, seed)
    oracle = FrozenMatches({"joined": join})

    def check():
        cluster.settler.drain()
        assert not cluster.failures
        assert_same_rows(list(cluster.rows["v"].values()), oracle.compute(query.format("joined")))

    def expire(horizon_ms):
        cluster.expire("readings", horizon_ms)
        oracle.expire(horizon_ms)

    for step in range(STEPS):
        cluster.now_ms = START_MS + step * STEP_MINUTES * MINUTE_MS
        horizon_ms = cluster.now_ms - RETENTION_MS
        readings, orders = draw_records(rng, step)
        cluster.send("readings", readings)
        oracle.add_readings(readings)
        cluster.send("orders", orders)
        oracle.add_orders(orders)
        expire(horizon_ms)
        check()
        if step in (3, 5):
            cluster.resize(3 if step == 3 else 1)
        if step == 6:
            cluster.delete("readings", "meter", "a")
            oracle.remove_readings("a")
    expire(cluster.now_ms + MINUTE_MS)
    check()


@pytest.mark.extended
@pytest.mark.parametrize(("number", "kind"), [(1, "own"), (2, "own"), (2, "reader"), (3, "own")])
def test_state_does_not_grow_with_the_expired_events(number, kind):
    join = f"{EVENT}, amount FROM readings r JOIN orders o USING (meter)"
    cluster = Resizable(Catalog([declare_query(join, QUERIES[number], kind)]), 1)
    cluster.send("orders", [{"id": 1, "version": 1, "meter": "a", "amount": Decimal(1)}])
    sizes = []
    for hour in range(6):
        cluster.now_ms = START_MS + (hour + 1) * 60 * MINUTE_MS
        times = (START + timedelta(hours=hour, minutes=minute) for minute in range(0, 60, 5))
        cluster.send("readings", [{"meter": "a", "t": time, "power": 1.5, "n": 1} for time in times])
        cluster.expire("readings", cluster.now_ms - RETENTION_MS)
        cluster.settler.drain()
        sizes.append(count_stored_rows(cluster))
    assert len(set(sizes[1:])) == 1


class RecordingCluster(ExpiringCluster):
    """Reads each log in batches of random lengths, and notes all that its views publish."""

    def __init__(self, declaration, rng):
        super().__init__(declaration)
        self.rng = rng
        self.published = Counter()

    def read_batch(self, place):
        stage = self._stages[place]
        records = self._logs[place][stage.next_offset :][: self.rng.randint(1, 12)]
        output = stage.process(columns_of(*place, records, records[-1].offset + 1))
        for changes in output.changes:
            rows = changes.rows.to_pylist()
            self.published.update((place, changes.view.name, changes.offset, *row.values()) for row in rows)
        return output

    def _process(self, place):
        output = self.read_batch(place)
        self._write_rows(output)
        self._append_output(self._stages[place], output)

    def read_some(self):
        for _ in range(self.rng.randrange(25)):
            if places := self.list_unread():
                self._process(self.rng.choice(places))


@pytest.mark.parametrize("seed", split_seeds([1], default=0, unit=0))
def test_tasks_with_different_horizons_agree_and_a_replay_publishes_the_same(seed):
    rng = random.Random(seed)
    query = QUERIES[1 + seed % 3]
    declaration = declare_query(JOINS[1], query, "reader")
    cluster = RecordingCluster(declaration, rng)
    plan = cluster.deployment.plans["readings"]
    for step in range(STEPS):
        cluster.now_ms = START_MS + step * STEP_MINUTES * MINUTE_MS
        readings, orders = draw_records(rng, step)
        cluster.publish_events("readings", readings)
        for order, partition in zip(orders, rng.sample([0, 1, 2, 0], 4), strict=True):
            mark = mark_record(plan, partition, RETENTION_HEADER, b"%d" % RETENTION_MS)
            cluster._append(("readings", partition), mark.key, None, mark.headers)
            cluster.publish_events("orders", [order])
            cluster.read_some()
            cluster._mark_views()
    cluster.read_logs()
    tables = cluster.run().tables
    with duckdb.connect() as database:
        database.register("joined", pa.Table.from_pylist(tables["joined"]))
        expected = database.sql(query.format("joined")).to_arrow_table().to_pylist()
    assert_same_rows(*([tuple(row.values()) for row in rows] for rows in (tables["v"], expected)))

    replay = RecordingCluster(declaration, rng)
    replay._logs = cluster._logs
    while places := replay.list_unread():
        replay.read_batch(places[0])
        if rng.random() < 0.05:
            replay.restart(places[0])
    assert replay.published == cluster.published


SHOP = """
CREATE TABLE orders (shop VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, id INT) WITH (key = 'shop', time = 't', retention = '2 days');
CREATE TABLE payments (id INT NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'id', time = 't', retention = '2 days');
CREATE TABLE shops (shop VARCHAR PRIMARY KEY, city VARCHAR);
CREATE MATERIALIZED VIEW shop_day AS SELECT shop, t::DATE AS day, count(*) AS orders FROM orders GROUP BY ALL;
CREATE MATERIALIZED VIEW city_day WITH (on_expiry = 'freeze') AS
SELECT city, day(day) AS day, sum(orders)::INT AS orders FROM shop_day JOIN shops USING (shop) GROUP BY ALL;
CREATE MATERIALIZED VIEW paid WITH (on_expiry = 'freeze') AS SELECT id FROM orders JOIN payments USING (id);
CREATE MATERIALIZED VIEW unpaid WITH (on_expiry = 'freeze') AS
SELECT id FROM orders o WHERE NOT EXISTS (FROM payments p WHERE p.id = o.id AND p.t >= o.t);
CREATE MATERIALIZED VIEW recent WITH (time = 't', retention = '2 days') AS SELECT id, t, city FROM orders JOIN shops USING (shop);
"""


def test_totals_freeze_by_buckets_and_events_stop_matching_other_events():
    def order(number, time):
        return At(time, {"orders": [{"shop": "a", "t": time, "id": number}]})

    def payment(number, time):
        return At(time, {"payments": [{"id": number, "t": time}]})

    timeline = [
        At("2026-01-01", {"shops": [{"shop": "a", "city": "Bern"}]}),
        order(1, "2026-01-01T08:00:00Z"),
        order(2, "2026-01-01T09:00:00Z"),
        payment(1, "2026-01-01T10:00:00Z"),
        order(3, "2026-01-04T08:00:00Z"),
        order(4, "2026-01-04T20:00:00Z"),
        payment(2, "2026-01-06T12:00:00Z"),
        At("2026-01-06T13:00:00Z", {"shops": [{"shop": "a", "city": "Oslo"}]}),
        payment(4, "2026-01-06T14:00:00Z"),
    ]
    tables = run(Declaration.from_sql(SHOP), timeline).tables
    assert sorted(tuple(row.values()) for row in tables["city_day"]) == [("Bern", 1, 2), ("Oslo", 4, 2)]
    assert sorted(row["id"] for row in tables["paid"]) == [1, 4]
    assert sorted(row["id"] for row in tables["unpaid"]) == [2, 3]
    assert [(row["id"], row["city"]) for row in tables["recent"]] == [(4, "Oslo")]
