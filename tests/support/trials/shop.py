"""Live orders and payments for examples/shop, as the JSON of its own services, and the SQL of its tables."""

import json
import random
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient, NewTopic

from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.settings import Settings
from support.all_tables import Event, local_window, window_of
from support.sql import query
from support.trials.plain_producer import SteadyProducer

DECLARATION = str(Path(__file__).parents[3] / "examples" / "shop" / "declaration.py")
ORDERS, PAYMENTS = "example-orders", "example-payments"
STORES = ("Berlin", "Hamburg", "Munich")
PAID_SHARE, LONGEST_WAIT_MS = 0.97, 16 * MINUTE_MS

_ORDERS = "(SELECT DISTINCT * FROM orders)"
_JOINED = f"""(SELECT *, EXISTS (
    FROM payments WHERE payments.order_id = o.order_id
        AND payments.event_time BETWEEN o.event_time AND o.event_time + {15 * MINUTE_MS}) AS matched FROM {_ORDERS} o)"""
STATEMENTS = {
    "store_day": f"SELECT store, {local_window('day')}, count(*) AS orders, sum(total) AS revenue FROM {_ORDERS} GROUP BY ALL",
    "store_hour": f"""SELECT store, {window_of(HOUR_MS)}, count(*) AS orders, count(*) FILTER (NOT matched) AS unpaid
        FROM {_JOINED} GROUP BY ALL""",
    "unpaid_orders": f"SELECT store, order_id, {window_of(MINUTE_MS)}, total FROM {_JOINED} WHERE NOT matched",
}


def expected_shop_tables(events: Mapping[str, Sequence[Event]]) -> dict[str, list[dict[str, Any]]]:
    """Return the rows of the shop's tables for the events of `ShopServices`."""
    return {name: query(sql, orders=events[ORDERS], payments=events[PAYMENTS]) for name, sql in STATEMENTS.items()}


class ShopServices(SteadyProducer):
    """Creates the two topics, and writes records without keys. ``unreliable_share`` as in `PlainProducer`."""

    def __init__(self, settings: Settings, rng: random.Random, unreliable_share: float) -> None:
        super().__init__(settings, (ORDERS, PAYMENTS), rng)
        self._unreliable_share = unreliable_share
        admin = AdminClient({"bootstrap.servers": settings.kafka.brokers})
        topics = [NewTopic(name, 2, settings.kafka.replication_factor) for name in self.sent]
        for created in admin.create_topics(topics).values():
            created.result(60)

    def step(self, now_ms: int) -> None:
        rng, order_id = self._rng, f"A-{now_ms}"
        order = {"order_id": order_id, "store": rng.choice(STORES), "total": rng.randrange(500, 12_000) / 100}
        self.send_unreliably(ORDERS, order | {"event_time": now_ms}, self._unreliable_share)
        if rng.random() < PAID_SHARE:
            # The example's payments have whole seconds.
            paid_ms = (now_ms + int(rng.triangular(0, LONGEST_WAIT_MS, 0))) // 1000 * 1000
            self.send_unreliably(PAYMENTS, {"order_id": order_id, "event_time": paid_ms}, self._unreliable_share)

    def encode(self, topic: str, event: Event) -> tuple[str, bytes | None, bytes]:
        order_id, time_ms = event["order_id"], event["event_time"]
        if topic == ORDERS:
            store, total = {"city": event["store"]}, f"{event['total']:.2f}"
            record = {"id": order_id, "created_at": iso_from_ms(time_ms), "store": store, "total": total}
        else:
            record = {"id": f"P{order_id}", "order": order_id, "time": time_ms // 1000, "status": "captured"}
        return topic, None, json.dumps(record).encode()
