from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import pytest

from fluvial import Declaration
from fluvial.testing import run

from .declaration import DECLARATION
from .generate import OUTAGE, STOCK, generate_records, generate_stock_changes

ORDER_RECORDS, PAYMENT_RECORDS = generate_records()
# Tests without servers take events, as the copier makes them of the records.
ORDERS = [
    {"order_id": r["id"], "event_time": r["created_at"], "store": r["store"]["city"], "total": float(r["total"])}
    for r in ORDER_RECORDS
]
PAYMENTS = [
    {"payment_id": str(r["id"]), "event_time": datetime.fromtimestamp(r["time"], UTC), "order_id": r["order"]}
    for r in PAYMENT_RECORDS
    if r["status"] == "captured"
]


@pytest.fixture(scope="module")
def tables():
    return run(DECLARATION, {"shop.orders": ORDERS, "shop.payments": PAYMENTS}, until="2026-04-01").tables


def test_revenue_counts_each_order_once_on_its_local_day(tables):
    distinct = {order["order_id"]: order for order in ORDERS}.values()
    expected = [
        sum(o["total"] for o in distinct if o["store"] == store and o["event_time"].startswith(f"2026-03-0{day}"))
        for store in ("Berlin", "Hamburg")
        for day in (2, 3, 4)
    ]
    assert [row["revenue"] for row in tables["store_day"]] == pytest.approx(expected)


def test_the_list_has_the_orders_without_a_payment_within_15_minutes(tables):
    paid_at = {payment["order_id"]: payment["event_time"] for payment in PAYMENTS}
    never = datetime(2100, 1, 1, tzinfo=UTC)
    expected = {
        o["order_id"]
        for o in ORDERS
        if paid_at.get(o["order_id"], never) - datetime.fromisoformat(o["event_time"]) > timedelta(minutes=15)
    }
    assert {row["order_id"] for row in tables["unpaid_orders"]} == expected
    assert sum(row["unpaid"] for row in tables["store_hour"]) == len(expected)


def test_only_the_outage_is_beyond_the_bound_of_the_alert(tables):
    hours = [(row["store"], row["window_start"]) for row in tables["store_hour"] if row["unpaid"] > 3]
    assert hours == [("Hamburg", OUTAGE)]


def test_the_alert_fires_after_the_hour_of_the_outage():
    result = run(DECLARATION, {"shop.orders": ORDERS, "shop.payments": PAYMENTS}, until=OUTAGE + timedelta(minutes=80))
    assert [(alert["rule"], alert["key"], alert["value"]) for alert in result.alerts] == [
        ("payments-fail", "Hamburg", 6)
    ]


def test_the_value_of_the_stock_has_only_current_rows():
    declaration = Declaration.from_sql(Path(__file__).with_name("stock.sql").read_text())
    rows = run(declaration, {STOCK: generate_stock_changes()}).rows
    assert {row["store"]: row["worth"] for row in rows} == {"Berlin": 49, "Hamburg": Decimal("271.15")}
