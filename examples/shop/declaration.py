"""Revenue and unpaid orders, from the JSON topics of a shop's own services."""

from datetime import timedelta
from pathlib import Path

from fluvial import (
    AlertRule,
    Calendar,
    Count,
    Declaration,
    External,
    Join,
    Pipeline,
    Sum,
    Table,
    Threshold,
    Topic,
    Tumbling,
)

ORDERS = Topic(
    "shop.orders",
    event="shop.Order",
    key="store",
    identity="order_id",
    source=External("example-orders", fields={"order_id": "id", "event_time": "created_at", "store": "store.city"}),
)
PAYMENTS = Topic(
    "shop.payments",
    event="shop.Payment",
    key="order_id",
    identity="payment_id",
    source=External(
        "example-payments",
        fields={"payment_id": "id", "event_time": "time", "order_id": "order"},
        where={"status": "captured"},
    ),
)
PAID_IN_TIME = Join(ORDERS, PAYMENTS, on="order_id", within=timedelta(minutes=15))


def is_unpaid(orders):
    return orders["matched"] == 0


STORE_DAY = Pipeline(
    source=ORDERS,
    key="store",
    window=Calendar("day", "Europe/Berlin"),
    aggregates={"orders": Count(), "revenue": Sum("total")},
    table="store_day",
)
STORE_HOUR = Pipeline(
    source=PAID_IN_TIME,
    key="store",
    window=Tumbling(timedelta(hours=1)),
    aggregates={"orders": Count(), "unpaid": Count(where=is_unpaid)},
    table="store_hour",
)
# A row for each unpaid order. Those of a store are in one partition, so that one query lists them.
UNPAID_ORDERS = Pipeline(
    source=PAID_IN_TIME,
    where=is_unpaid,
    key=("store", "order_id"),
    window=Tumbling(timedelta(minutes=1)),
    aggregates={"total": Sum("total")},
    table=Table("unpaid_orders", partition_key="store", clustering="order_id"),
)
PAYMENTS_FAIL = AlertRule("payments-fail", "store_hour", Threshold(above=3), column="unpaid", severity="critical")

DECLARATION = Declaration(
    (STORE_DAY, STORE_HOUR, UNPAID_ORDERS), schema_dir=Path(__file__).parent, alerts=PAYMENTS_FAIL
)
