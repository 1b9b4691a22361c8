"""Orders and payments, pipelines over their join, and what SQL makes of them."""

import random
from datetime import timedelta

import pyarrow as pa

from fluvial import Count, Declaration, Join, Max, Pipeline, Session, Sum, Topic, Tumbling
from support.sql import query

MINUTE, HOUR = 60_000, 3_600_000
WITHIN_MS = 15 * MINUTE
START = 1_772_409_600_000  # 2026-03-02
TIMESTAMP = {"type": "long", "logicalType": "timestamp-millis"}


def record(name, **fields):
    return {
        "type": "record",
        "name": name,
        "namespace": "trade",
        "fields": [{"name": n, "type": t} for n, t in fields.items()],
    }


SCHEMAS = [
    record(
        "Order",
        number="long",
        order_id=["null", "string"],
        store="string",
        event_time=TIMESTAMP,
        amount="double",
        items={"type": "array", "items": "string"},
    ),
    record(
        "Payment", payment_id="string", reference=["null", "string"], paid_at=TIMESTAMP, method="string", paid="double"
    ),
]
ORDERS = Topic("trade.orders", event="trade.Order", key="store", identity="number")
PAYMENTS = Topic("trade.payments", event="trade.Payment", key="method", event_time="paid_at", identity="payment_id")
PAID = Join(ORDERS, PAYMENTS, on={"order_id": "reference"}, within=timedelta(minutes=15))


def is_unpaid(events):
    return events["matched"] == 0


def over_join(table, **arguments):
    defaults = {"source": PAID, "key": "store", "window": Tumbling(HOUR), "aggregates": {"orders": Count()}}
    return Pipeline(**defaults | arguments, table=table)


STORE_HOUR = over_join(
    "store_hour",
    aggregates={
        "orders": Count(),
        "unpaid": Count(where=is_unpaid),
        "payments": Sum("matches"),
        "paid": Sum("right_paid"),
        "last_payment": Max("right_paid_at"),
    },
)
# A correction changes the key, removes the event, or changes several copies.
METHOD_HOUR = over_join("method_hour", key="right_method", where=lambda events: events["matched"] == 1)
UNPAID = over_join("unpaid", key="number", where=is_unpaid)
ITEM_HOUR = over_join("item_hour", key="items", explode="items", aggregates={"payments": Sum("matches")})
UNPAID_SPELLS = over_join("unpaid_spells", where=is_unpaid, window=Session(10 * MINUTE))
STORE_DAY = Pipeline(
    source=STORE_HOUR, key="store", window=Tumbling(24 * HOUR), aggregates={"unpaid": Sum("unpaid")}, table="store_day"
)
PIPELINES = (STORE_HOUR, METHOD_HOUR, UNPAID, ITEM_HOUR, UNPAID_SPELLS, STORE_DAY)

# Payments at the same time are equal here, so it does not matter which is the first.
_JOINED = f"""
    WITH o AS (SELECT DISTINCT * FROM orders), p AS (SELECT DISTINCT * FROM payments)
    SELECT o.*, event_time // {HOUR} * {HOUR} AS window_start, count(payment_id) AS matches, min(paid_at) AS right_paid_at,
           arg_min(method, paid_at) AS right_method, arg_min(paid, paid_at) AS right_paid
    FROM o LEFT JOIN p ON order_id = reference AND paid_at BETWEEN event_time - {{before_ms}} AND event_time + {{within_ms}}
    GROUP BY ALL
"""
_TABLES = {
    "store_hour": """SELECT store, window_start, count(*) AS orders, count(*) FILTER (matches = 0) AS unpaid,
                     sum(matches)::DOUBLE AS payments, sum(right_paid) AS paid FROM joined GROUP BY ALL""",
    "method_hour": "SELECT right_method, window_start, count(*) AS orders FROM joined WHERE matches > 0 GROUP BY ALL",
    "unpaid": "SELECT number, window_start, count(*) AS orders FROM joined WHERE matches = 0 GROUP BY ALL",
    "item_hour": """SELECT items, window_start, sum(matches)::DOUBLE AS payments
                    FROM (SELECT unnest(items) AS items, window_start, matches FROM joined) GROUP BY ALL""",
    "unpaid_spells": f"""
        SELECT store, start AS window_start, count(*) AS orders FROM (
            SELECT *, max(CASE WHEN opens THEN event_time END) OVER (PARTITION BY store ORDER BY event_time) AS start FROM (
                SELECT *, coalesce(event_time - lag(event_time) OVER (PARTITION BY store ORDER BY event_time)
                                   > {10 * MINUTE}, true) AS opens FROM joined WHERE matches = 0)) GROUP BY ALL""",
    "store_day": f"""SELECT store, event_time // {24 * HOUR} * {24 * HOUR} AS window_start,
                     count(*) FILTER (matches = 0)::DOUBLE AS unpaid FROM joined GROUP BY ALL""",
}
_PAYMENT = pa.schema(
    {
        "payment_id": pa.string(),
        "reference": pa.string(),
        "paid_at": pa.int64(),
        "method": pa.string(),
        "paid": pa.float64(),
    }
)


def declare(*pipelines, alerts=()):
    return Declaration(pipelines, alerts=alerts, schemas=SCHEMAS)


def table_by_sql(name, orders, payments, within_ms=WITHIN_MS, before_ms=0):
    payments = pa.Table.from_pylist(payments, _PAYMENT)
    joined = _JOINED.format(within_ms=within_ms, before_ms=before_ms)
    return query(f"WITH joined AS ({joined}) {_TABLES[name]}", orders=orders, payments=payments)


def order(number, at, order_id=..., store="north"):
    order_id = f"o{number}" if order_id is ... else order_id
    items = ["tea", "rice", "tea"][: number % 4]
    return {
        "number": number,
        "order_id": order_id,
        "store": store,
        "event_time": START + at,
        "amount": 1.5,
        "items": items,
    }


def payment(number, at, reference):
    method = ("card", "cash", "app")[at // 1000 % 3]
    return {"payment_id": f"p{number}", "reference": reference, "paid_at": START + at, "method": method, "paid": at / 8}


def random_events(rng: random.Random, count, span_ms=3 * HOUR):
    """Return orders and payments about in the order of their times, with repeated, late and unrelated ones."""
    orders, payments = [], []
    for number in range(count):
        at = rng.randrange(span_ms // MINUTE) * MINUTE + rng.choice([0, 0, 1, 7_000])
        order_id = rng.choice([f"o{number}"] * 6 + ["hot", "hot", "", None])
        orders.append(order(number, at, order_id, rng.choice(["north", "south", "east"])))
        for _ in range(rng.choice([0, 1, 1, 1, 2, 3])):
            delay = rng.choice([-1, 0, 1, WITHIN_MS, WITHIN_MS + 1, *(rng.randrange(WITHIN_MS) for _ in range(4))])
            payments.append(payment(len(payments), at + delay, order_id))
    late_share = rng.choice([0, 0.05, 0.2, 1])

    def arrange(events, time):
        def arrival(event):
            return event[time] + (rng.randrange(rng.choice([5 * MINUTE, span_ms])) if rng.random() < late_share else 0)

        return sorted([*events, *rng.sample(events, len(events) // 8)], key=arrival)

    return arrange(orders, "event_time"), arrange(payments, "paid_at")
