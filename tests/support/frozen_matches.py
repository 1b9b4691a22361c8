"""The meaning of ``on_expiry = 'freeze'`` in plain SQL, for the tables of `support.dataflows`. It uses no code of fluvial.

When readings expire, their join with the present orders is computed once, and added to a list that never changes.
The rows of the join are that list, and the join of the remaining readings with the present orders.
"""

from datetime import UTC, datetime

import duckdb
import pyarrow as pa

_INSTANT = pa.timestamp("us", "UTC")
_READINGS = pa.schema(
    {"meter": pa.string(), "t": _INSTANT, "site": pa.string(), "power": pa.float64(), "n": pa.int32()}
)
_ORDERS = pa.schema(
    {
        "id": pa.int64(),
        "version": pa.int64(),
        "gone": pa.bool_(),
        "meter": pa.string(),
        "placed": _INSTANT,
        "amount": pa.decimal128(12, 2),
        "weight": pa.float64(),
    }
)


class FrozenMatches:
    """``joins`` has queries by name. Each reads the readings once, and treats each of them on its own."""

    def __init__(self, joins):
        self._joins = joins
        self._database = duckdb.connect(config={"threads": 1})
        self._database.execute("SET TimeZone = 'UTC'")
        self._horizon = datetime.min.replace(tzinfo=UTC)
        self._readings = {}
        self._orders = {}
        self._frozen = {name: [] for name in joins}

    def add_readings(self, rows):
        for row in rows:
            if row["t"] >= self._horizon:
                self._readings.setdefault((row["meter"], row["t"]), row)

    def add_orders(self, rows):
        for row in rows:
            if row["version"] >= self._orders.get(row["id"], row)["version"]:
                self._orders[row["id"]] = row

    def remove_readings(self, meter):
        """Take back those that have not expired."""
        self._readings = {identity: row for identity, row in self._readings.items() if row["meter"] != meter}

    def expire(self, horizon_ms):
        self._horizon = datetime.fromtimestamp(horizon_ms / 1000, UTC)
        expired = [row for row in self._readings.values() if row["t"] < self._horizon]
        self._readings = {identity: row for identity, row in self._readings.items() if row["t"] >= self._horizon}
        for name, rows in self._join(expired).items():
            self._frozen[name].append(rows)

    def compute(self, select):
        """Return the rows of a query over the joins."""
        for name, rows in self._join(list(self._readings.values())).items():
            self._database.register(name, pa.concat_tables([*self._frozen[name], rows]))
        return [tuple(row.values()) for row in self._database.sql(select).to_arrow_table().to_pylist()]

    def _join(self, readings):
        orders = [row for row in self._orders.values() if not row.get("gone")]
        self._database.register("readings", pa.Table.from_pylist(readings, _READINGS))
        self._database.register("orders", pa.Table.from_pylist(orders, _ORDERS))
        return {name: self._database.sql(select).to_arrow_table() for name, select in self._joins.items()}
