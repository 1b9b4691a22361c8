"""The tables and views of the lifecycle test, and the edits that they can have."""

from dataclasses import dataclass

RETENTION_DAYS = 10
# Its totals are shared, so an erasure cannot take expired orders out of them.
SHARED_VIEW = "totals"
# Its rows name the orders that count.
LISTING_VIEW = "daily"


@dataclass(frozen=True)
class Declarations:
    """One version of the SQL file. The last of some names is the present one."""

    has_identity: bool = False
    cents_limit: int | None = 900
    added_columns: int = 0
    cents_names: tuple[str, ...] = ("cents",)
    #: That of a column which no view reads. None if another column has taken its name.
    fee_type: str | None = "INTEGER"
    count_names: tuple[str, ...] = ("n",)
    totals_offset: int = 0
    join_offset: int = 0
    has_totals: bool = True
    has_daily_maximum: bool = True

    def accepts(self, cents: int) -> bool:
        return self.cents_limit is None or cents < self.cents_limit

    def write_selects(self) -> dict[str, str]:
        """Return the query of each view, after those that it reads."""
        cents = self.cents_names[-1]
        count = self.count_names[-1]
        maximum = f", max({cents}) AS most" if self.has_daily_maximum else ""
        selects = {
            # It has frozen rows.
            LISTING_VIEW: f"SELECT customer, placed::DATE AS day, string_agg(id::VARCHAR, ' ' ORDER BY id) AS ids, "
            f"count(*) AS {count}{maximum} FROM orders GROUP BY ALL",
            "by_customer": f"SELECT customer, sum({count})::BIGINT AS n FROM {LISTING_VIEW} GROUP BY ALL",
            # It joins frozen totals with a changing table.
            "by_region": f"SELECT region, (sum({cents}) + {self.join_offset})::BIGINT AS spent "
            "FROM orders JOIN customers USING (customer) GROUP BY ALL",
        }
        if self.has_totals:
            # It has frozen totals behind a shuffle.
            selects[SHARED_VIEW] = (
                f"SELECT id % 3 AS kind, count(*) + {self.totals_offset} AS n, max({cents}) AS most "
                "FROM orders GROUP BY ALL"
            )
        return selects

    def write_sql(self) -> str:
        statements = [
            self._write_orders(),
            "CREATE TABLE customers (customer VARCHAR PRIMARY KEY, changed TIMESTAMPTZ NOT NULL, region VARCHAR) "
            "WITH (version = 'changed')",
        ]
        for name, select in self.write_selects().items():
            is_renamed = name == LISTING_VIEW and len(self.count_names) > 1
            options = f"WITH ({_write_renaming(self.count_names)}) " if is_renamed else ""
            statements.append(f"CREATE MATERIALIZED VIEW {name} {options}AS {select}")
        return "".join(f"{statement};\n" for statement in statements)

    def _write_orders(self) -> str:
        cents = self.cents_names[-1]
        columns = ["id BIGINT NOT NULL", "customer VARCHAR NOT NULL", "placed TIMESTAMPTZ NOT NULL", f"{cents} BIGINT"]
        columns += [f"fee {self.fee_type} DEFAULT 7"] if self.fee_type else []
        columns += [f"note_{number} VARCHAR DEFAULT 'none'" for number in range(self.added_columns)]
        if self.cents_limit is not None:
            columns.append(f"CHECK ({cents} < {self.cents_limit})")
        options = ["key = 'customer'", "time = 'placed'", f"retention = '{RETENTION_DAYS} days'"]
        if self.has_identity:
            options.append("identity = 'id'")
        if len(self.cents_names) > 1:
            options.append(_write_renaming(self.cents_names))
        return f"CREATE TABLE orders ({', '.join(columns)}) WITH ({', '.join(options)})"


def _write_renaming(names: tuple[str, ...]) -> str:
    *former_names, name = names
    return f"renamed_from = { ({name: former_names[::-1]}) }"
