"""The stream join of the benchmark: orders that are paid within 15 minutes, per store and ten minutes."""

from datetime import timedelta

from fluvial import Count, Declaration, Join, Pipeline, Sum, Topic, Tumbling

ORDERS = Topic("shop.orders", event="bench.Order", key="order_id")
PAYMENTS = Topic("shop.payments", event="bench.Payment", key="order_id")
PAID = Pipeline(
    source=Join(ORDERS, PAYMENTS, on="order_id", within=timedelta(minutes=15)),
    key="store",
    window=Tumbling(timedelta(minutes=10)),
    aggregates={"orders": Count(), "paid": Count("right_amount"), "revenue": Sum("right_amount")},
    table="paid",
)


def _schema(name: str, **types: str) -> dict[str, object]:
    time = {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-millis"}}
    fields = [{"name": field, "type": kind} for field, kind in types.items()]
    return {"type": "record", "name": name, "namespace": "bench", "fields": [*fields, time]}


DECLARATION = Declaration(
    PAID,
    schemas=[
        _schema("Order", order_id="string", store="string"),
        _schema("Payment", order_id="string", amount="double"),
    ],
)
