"""The SQL files of a small shop, its traffic, and the rows that its views must have. Nothing here uses fluvial."""

import itertools
import random
from collections.abc import Mapping
from typing import Any

from support.sql import query

TABLES = """
CREATE TABLE orders (id BIGINT NOT NULL, customer VARCHAR NOT NULL, placed TIMESTAMPTZ NOT NULL, cents BIGINT)
WITH (key = 'customer', time = 'placed', identity = 'id');
CREATE TABLE customers (customer VARCHAR PRIMARY KEY, revision BIGINT NOT NULL, region VARCHAR, has_left BOOLEAN)
WITH (version = 'revision', deleted = 'has_left');
"""
# Two variants of each view, which differ in rows or columns.
VIEWS = {
    "spent": (
        "SELECT customer, count(*) AS n, sum(cents)::BIGINT AS cents FROM orders GROUP BY ALL",
        "SELECT customer, count(*) AS n, sum(cents)::BIGINT AS cents FROM orders WHERE cents > 200 GROUP BY ALL",
    ),
    "by_region": (
        "SELECT region, sum(cents)::BIGINT AS cents FROM orders JOIN customers USING (customer) GROUP BY ALL",
        "SELECT region, sum(cents)::BIGINT AS cents, count(*) AS n FROM orders JOIN customers USING (customer) GROUP BY ALL",
    ),
    "regulars": (
        "SELECT customer, cents FROM spent WHERE n >= 2",
        "SELECT customer, cents FROM spent WHERE n % 2 = 1",
    ),
    "largest": (
        "SELECT row_number() OVER (ORDER BY cents DESC, id) AS place, customer, cents FROM orders QUALIFY place <= 3",
        "SELECT row_number() OVER (ORDER BY cents DESC, id) AS place, customer, cents FROM orders QUALIFY place <= 2",
    ),
}
# The column that names a row. Further orders can only raise the cents of that row.
LABELS = {"spent": "customer", "by_region": "region", "regulars": "customer", "largest": "place"}
# The view that another one reads.
UPSTREAM = {"regulars": "spent"}
# The rows of residents are written once, so nothing brings them back if Kafka deletes them.
RESIDENTS = ("a", "d")
TRAVELLERS = ("b", "e", "f")
# Their cents also shrink, when a traveller moves on.
VISITED_REGIONS = ("north", "south")

Row = dict[str, Any]
# The variant of each view that it declares.
SqlFile = Mapping[str, int]


def write_sql(file: SqlFile) -> str:
    views = [f"CREATE MATERIALIZED VIEW {name} AS {VIEWS[name][file[name]]};" for name in VIEWS if name in file]
    return "\n".join([TABLES, *views])


def write_select(file: SqlFile, view: str) -> str:
    """Return the query of a view, with that of the view that it reads."""
    select = VIEWS[view][file[view]]
    if upstream := UPSTREAM.get(view):
        return f"WITH {upstream} AS ({write_select(file, upstream)}) {select}"
    return select


class Shop:
    """Draws rows, and keeps its own record of them."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._order_ids = itertools.count()
        self._orders: list[Row] = []
        self._customers: dict[str, Row] = {}
        self.customer_names = [*RESIDENTS, *TRAVELLERS]

    def draw_order(self, now_ms: int) -> Row:
        order = {
            "id": next(self._order_ids),
            "customer": self._rng.choice(self.customer_names),
            "placed": now_ms - self._rng.choice([0, 0, 60_000]),
            "cents": self._rng.randint(1, 1_000),
        }
        self._orders.append(order)
        return order

    def draw_customer(self, name: str) -> Row:
        """Return the next version of a customer's row."""
        revision = self._customers[name]["revision"] + 1 if name in self._customers else 0
        self._customers[name] = {
            "customer": name,
            "revision": revision,
            "region": "home" if name in RESIDENTS else self._rng.choice(VISITED_REGIONS),
            "has_left": revision > 0 and self._rng.random() < 0.25,
        }
        return self._customers[name]

    def list_largest_orders(self) -> list[Row]:
        return sorted(self._orders, key=lambda order: -order["cents"])[:5]

    def erase(self, name: str) -> None:
        """Forget the rows of a customer, and draw no more until `readmit_customers`."""
        self.customer_names.remove(name)
        self._orders = [order for order in self._orders if order["customer"] != name]
        del self._customers[name]

    def take_back(self, remainder: int) -> list[Row]:
        """Forget every third order. Return some of them with other cents, which must be sent after their deletion."""
        deleted = [order for order in self._orders if order["id"] % 3 == remainder]
        corrected = [order | {"cents": self._rng.randint(1, 1_000)} for order in deleted[::2]]
        self._orders = [order for order in self._orders if order not in deleted] + corrected
        return corrected

    def draw_order_id(self) -> int:
        """Return an id between those of earlier and later orders."""
        return next(self._order_ids)

    def readmit_customers(self) -> list[str]:
        """Return the erased customers. Their further rows count as usual."""
        self.customer_names = [*RESIDENTS, *TRAVELLERS]
        return [name for name in self.customer_names if name not in self._customers]

    def compute_rows(self, file: SqlFile, view: str) -> list[Row]:
        """Return what DuckDB makes of a view's text."""
        return query(
            f"""
            WITH customers AS (FROM all_customers WHERE NOT has_left)
            FROM ({write_select(file, view)})
            """,
            orders=self._orders,
            all_customers=list(self._customers.values()),
        )
