"""Stand in for a shop's services: write three days of orders and payments to their JSON topics, with an ordinary producer."""

import json
import random
from datetime import datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from fluvial.base.transport.connection import librdkafka_config
from fluvial.settings import load_settings

ORDERS, PAYMENTS = "example-orders", "example-payments"
STOCK = "example-stock"
START = datetime(2026, 3, 2, tzinfo=ZoneInfo("Europe/Berlin"))
# For an hour, all payments in Hamburg are declined.
OUTAGE = START + timedelta(days=1, hours=12)

Record = dict[str, Any]


def generate_records() -> tuple[list[Record], list[Record]]:
    """Return the orders and the payments, each in the order in which their service writes them."""
    rng, orders, payments = random.Random(1), [], []
    for number in range(3 * 24 * 12):
        created, city = START + number * timedelta(minutes=5), ("Berlin", "Hamburg")[number % 2]
        total = f"{rng.randrange(500, 12_000) / 100:.2f}"
        order = {"id": f"A-{1000 + number}", "created_at": created.isoformat(), "store": {"city": city}, "total": total}
        orders += [order] * (2 if rng.random() < 0.02 else 1)  # a lost acknowledgement
        wait = timedelta(minutes=rng.uniform(20, 90) if rng.random() < 0.01 else rng.uniform(0, 5))
        is_declined = city == "Hamburg" and OUTAGE <= created < OUTAGE + timedelta(hours=1)
        payments.append(
            {
                "id": 7_000 + number,
                "order": order["id"],
                "time": int((created + wait).timestamp()),
                "status": "declined" if is_declined else "captured",
            }
        )
    return orders, sorted(payments, key=lambda payment: payment["time"])


def generate_stock_changes() -> list[Record]:
    """Return what Debezium writes for a snapshot, a sale, a new item and a discontinued one."""
    changes = [
        ("r", {"store": "Berlin", "item": "tea", "pieces": 10, "price": "4.90"}),
        ("r", {"store": "Hamburg", "item": "tea", "pieces": 40, "price": "4.90"}),
        ("r", {"store": "Hamburg", "item": "cup", "pieces": 5, "price": "12.00"}),
        ("u", {"store": "Hamburg", "item": "tea", "pieces": 37, "price": "4.90"}),
        ("c", {"store": "Hamburg", "item": "pot", "pieces": 3, "price": "29.95"}),
        ("d", {"store": "Hamburg", "item": "cup"}),
    ]
    return [
        {
            "op": operation,
            "before" if operation == "d" else "after": row,
            "source": {"connector": "postgresql", "lsn": lsn},
        }
        for lsn, (operation, row) in enumerate(changes, 1)
    ]


def publish() -> None:
    """Create the topics unless they exist, and write the records without keys."""
    config = librdkafka_config(load_settings().kafka)
    admin, producer = AdminClient(config), Producer(config)
    for topic, records in zip((ORDERS, PAYMENTS, STOCK), (*generate_records(), generate_stock_changes()), strict=True):
        if topic not in admin.list_topics(timeout=30).topics:
            admin.create_topics([NewTopic(topic, num_partitions=3)])[topic].result()
        for record in records:
            producer.produce(topic, json.dumps(record))
    if producer.flush(60):
        raise SystemExit("Kafka has not acknowledged all records")


if __name__ == "__main__":
    publish()
