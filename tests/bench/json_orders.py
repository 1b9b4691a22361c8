"""The declaration of the benchmark of JSON topics: revenue per store and minute."""

from datetime import timedelta

from fluvial import Count, Declaration, External, Pipeline, Sum, Topic, Tumbling

SOURCE = "bench-json.orders"
SCHEMA = {
    "type": "record",
    "name": "JsonOrder",
    "fields": [
        {"name": "order_id", "type": "string"},
        {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {"name": "store", "type": "string"},
        {"name": "customer", "type": "long"},
        {"name": "total", "type": "double"},
        {"name": "items", "type": "int"},
    ],
}
ORDERS = Topic(
    "orders",
    event="JsonOrder",
    key="store",
    source=External(SOURCE, fields={"event_time": "created_at", "store": "store.id"}),
)
REVENUE = Pipeline(
    source=ORDERS,
    key="store",
    window=Tumbling(timedelta(minutes=1)),
    aggregates={"orders": Count(), "revenue": Sum("total")},
    table="revenue",
)
DECLARATION = Declaration(REVENUE, schemas=SCHEMA)
