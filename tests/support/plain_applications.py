"""The rows of an application in a plain DuckDB, which runs the statements of its file without fluvial's options."""

import re
from datetime import datetime

import duckdb
import pyarrow as pa

from fluvial.operations.audit.views.reference import list_rows


class PlainApplication:
    def __init__(self, sql: str) -> None:
        self._database = duckdb.connect(config={"threads": 1})
        self._database.execute("SET TimeZone = 'UTC'; CREATE MACRO clock() AS now()")
        plain = re.sub(r"\bWITH \([^)]*\)|MATERIALIZED", "", sql)
        self._database.execute(plain.replace("now()", "clock()"))

    def close(self) -> None:
        self._database.close()

    def set_clock(self, time: datetime) -> None:
        self._database.execute(f"CREATE OR REPLACE MACRO clock() AS TIMESTAMPTZ '{time.isoformat()}'")

    def insert(self, table: str, rows: list[dict[str, object]]) -> None:
        """Repeated rows count once."""
        self._database.register("new_rows", pa.Table.from_pylist(rows))
        self._database.execute(f"INSERT INTO {table} BY NAME SELECT DISTINCT * FROM new_rows")

    def read(self, view: str) -> list[tuple[object, ...]]:
        rows = self._database.sql(f"FROM {view}")
        if view == "edit_war":  # SQL leaves the order of its string_agg open
            rows = rows.select("* REPLACE (array_to_string(list_sort(split(editors, ', ')), ', ') AS editors)")
        return list_rows(rows.to_arrow_table())
