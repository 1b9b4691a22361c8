"""A chain of shops with the views of ``compact_views.sql``, its random records, and DuckDB's rows for them."""

import random
import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import duckdb
import pyarrow as pa

from fluvial import Declaration
from fluvial.base.results.python_values import list_values
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import WINDOW_MACROS

START = datetime(2026, 6, 1, tzinfo=UTC)
LAST_HOUR = 100
_SQL = (Path(__file__).parents[1] / "unit/stream_apps/views/expiry/compact_views.sql").read_text()
_STATEMENTS = [text.strip() for text in re.sub(r"(?m)^--.*", "", _SQL).split(";\n") if text.strip()]
DEFINITIONS = [text for text in _STATEMENTS if "MATERIALIZED" not in text]
VIEWS = {text.split()[3]: text for text in _STATEMENTS if "MATERIALIZED" in text}
_KEYS = {
    "shops": ("shop", ["a", "b", "c", "closed"]),
    "products": ("sku", ["p", "q", "unsold"]),
    "towns": ("town", ["Ulm", "Bern", "Oslo"]),
    "rates": ("day", [START.date(), START.date() + timedelta(days=1)]),
    "fees": ("paid_by", ["cash", "card"]),
}


def list_statements(names):
    """Return the statements of the tables, of some views, and of those that these read."""
    read = {name for view in names for name in re.findall(r"FROM (\w+)", VIEWS[view])}
    return [*DEFINITIONS, *(text for name, text in VIEWS.items() if name in {*names, *read})]


def plan_catalog(statements):
    return Catalog([Declaration.from_sql(";\n".join(statements))])


class Shops:
    """Draws records, and keeps them all in DuckDB, whose clock is at `LAST_HOUR`."""

    def __init__(self, statements, seed):
        self._rng = random.Random(seed)
        self._seconds = set()
        self.database = duckdb.connect(config={"threads": 1})
        self.database.execute(f"SET TimeZone = 'UTC'; {WINDOW_MACROS}")
        for text in statements:
            plain = re.sub(r" WITH \(\w+ = [^)]*\)", "", text).replace("MATERIALIZED ", "")
            self.database.execute(plain.replace("now()", f"TIMESTAMPTZ '{START + timedelta(hours=LAST_HOUR)}'"))

    def draw_sales(self, count, first_hour, last_hour):
        """Return sales in a random order. No two of any call share a time."""
        rng = self._rng
        maybe = self._maybe
        seconds = [
            one for one in rng.sample(range(3600 * first_hour, 3600 * last_hour), count) if one not in self._seconds
        ]
        self._seconds.update(seconds)
        sales = [
            {
                "shop": rng.choice("abcz"),
                "sold": START + timedelta(seconds=second),
                "sku": maybe(rng.choice("pqz")),
                "customer": maybe(rng.randrange(3)),
                "items": maybe(rng.randrange(5)),
                "paid": maybe(Decimal(rng.randrange(-500, 9_000)) / 100),
                "kg": maybe(rng.uniform(-1, 5)),
                "paid_by": maybe(rng.choice(["cash", "card"])),
                "note": maybe(rng.choice(["7", "gift"])),
                "wei": maybe(Decimal(rng.randrange(-(10**27), 10**28))),
                "tokens": maybe(Decimal(rng.randrange(-(10**27), 10**27)).scaleb(-18)),
                "is_return": maybe(rng.random() < 0.3),
            }
            for second in seconds
        ]
        return self._insert("sales", sales)

    def draw_changes(self):
        """Return new, changed and deleted rows of the other tables, by table."""
        rng = self._rng
        changes = {}
        for table, (key, values) in _KEYS.items():
            rows = [{key: value, **self._draw_values(table)} for value in values if rng.random() < 0.8]
            if rows:
                changes[table] = self._insert(table, [row | {"gone": rng.random() < 0.15} for row in rows])
                self.database.execute(f"DELETE FROM {table} WHERE gone")
        return changes

    def list_rows(self, view):
        return list(zip(*map(list_values, self.database.sql(f"FROM {view}").to_arrow_table().columns), strict=True))

    def _draw_values(self, table):
        rng = self._rng
        price, cost = (Decimal(rng.randrange(100, 900)) / 100 for _ in range(2))
        values = {
            "shops": {
                "town": rng.choice(["Ulm", "Ulm", "Bern"]),
                "capacity": rng.choice([0.0, -2.5, 3.0, 7.7]),
                "opened": START + timedelta(hours=rng.randrange(60)),
                "tags": rng.sample("xyz", rng.randrange(3)),
                "kind": rng.choice(["mall", "street"]),
            },
            "products": {"brand": rng.choice("xy"), "price": price, "cost": cost, "rate": rng.random()},
            "towns": {"region": rng.choice(["north", "south"])},
            "rates": {"rate": price},
            "fees": {"fee": price},
        }
        return {name: self._maybe(value) for name, value in values[table].items()}

    def _maybe(self, value):
        return None if self._rng.random() < 0.1 else value

    def _insert(self, table, rows):
        self.database.register("new_rows", pa.Table.from_pylist(rows))
        self.database.execute(f"INSERT {'' if table == 'sales' else 'OR REPLACE'} INTO {table} BY NAME FROM new_rows")
        return rows
