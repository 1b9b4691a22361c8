"""Random edits of a table, each also made by DuckDB's ALTER TABLE.

Where that statement would fail, because rows break a new type or constraint, these rows are deleted first.
"""

import random
from dataclasses import dataclass, field
from decimal import Decimal

from fluvial.base.formats.duckdb_connections import connect_duckdb

# Each type with the one that it can become, and with some of its values.
TYPES = {
    "INTEGER": ("TINYINT", [-3, 0, 7, 100, 300]),
    "TINYINT": (None, [-3, 0, 7, 100]),
    "BIGINT": ("FLOAT", [-1, 5, 2**24 + 1, 2**40 + 3]),
    "FLOAT": ("DOUBLE", [-1.0, 5.0, 0.5]),
    "DOUBLE": (None, [-1.0, 5.0, 0.25]),
    "DECIMAL(8,3)": ("DECIMAL(4,1)", [Decimal(text) for text in ("1.5", "-2.25", "0.049", "12345.6")]),
    "DECIMAL(4,1)": (None, [Decimal("1.5"), Decimal("-2.3")]),
    "VARCHAR": ("ENUM('a', 'ü')", ["a", "ü", "other"]),
    "ENUM('a', 'ü')": (None, ["a", "ü"]),
}
FIRST_TYPES = ("INTEGER", "BIGINT", "DECIMAL(8,3)", "VARCHAR")
KEYS = 25


@dataclass
class Column:
    name: str
    type: str
    default: object = None
    forbidden: object = None
    is_required: bool = False
    former_names: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        default = "" if self.default is None else f" DEFAULT '{self.default}'"
        check = "" if self.forbidden is None else f" CHECK ({self.name} <> '{self.forbidden}')"
        return f"{self.name} {self.type}{' NOT NULL' * self.is_required}{default}{check}"


@dataclass(frozen=True)
class Loss:
    rows: int = 0
    values: int = 0


class EditedTable:
    """``kind`` is "changing" or "events". Either way, the column id decides which records are versions or repetitions."""

    def __init__(self, name: str, kind: str, seed: int) -> None:
        self.name = name
        self._is_changing = kind == "changing"
        self._random = random.Random(f"{kind} {seed}")
        self._names = (f"c{number}" for number in range(1000))
        self.columns = [Column(next(self._names), sql_type) for sql_type in FIRST_TYPES]
        # New columns take the names of these. The registry refuses another type.
        self._dropped_columns: list[Column] = []
        self._database = connect_duckdb()
        self._database.execute(f"CREATE TABLE t (id INTEGER, {', '.join(map(str, self.columns))})")

    @property
    def sql(self) -> str:
        renames = {column.name: column.former_names for column in self.columns if column.former_names}
        key, identity = ("PRIMARY KEY", "") if self._is_changing else ("NOT NULL", ", identity = 'id'")
        columns = ", ".join(map(str, self.columns))
        return f"CREATE TABLE {self.name} (id INTEGER {key}, {columns}) WITH (renamed_from = {renames}{identity});"

    def read_rows(self) -> list[dict]:
        return self._database.sql("FROM t ORDER BY id").to_arrow_table().to_pylist()

    def insert(self, count: int = 8) -> list[dict]:
        """Insert valid rows, and return them as records."""
        records = []
        for _ in range(count):
            key = self._random.randrange(KEYS)
            record = {"id": key} | {column.name: self._draw_value(column) for column in self.columns}
            if self._is_changing:
                self._delete(f"id = {key}")
            if not self._count(f"id = {key}"):
                self._database.execute(f"INSERT INTO t VALUES ({', '.join('?' * len(record))})", list(record.values()))
            records.append(record)
        return records

    def edit(self) -> Loss:
        """Make one edit, and return what it has removed or altered."""
        edits = [self._add, self._drop, self._rename, self._retype, self._set_default, self._add_check, self._require]
        edits += [self._drop, *[self._add_again] * 4, *[self._rename_to_dropped] * 3]
        while (loss := self._random.choice(edits)(self._random.choice(self.columns))) is None:
            continue
        return loss

    def _draw_value(self, column: Column) -> object:
        values = [value for value in TYPES[column.type][1] if value != column.forbidden]
        return self._random.choice(values if column.is_required else [*values, None])

    def _count(self, condition: str) -> int:
        return self._database.sql(f"SELECT count(*) FROM t WHERE {condition}").fetchall()[0][0]

    def _delete(self, condition: str) -> int:
        return self._database.execute(f"DELETE FROM t WHERE {condition}").fetchall()[0][0]

    def _alter(self, action: str) -> None:
        self._database.execute(f"ALTER TABLE t {action}")

    def _add(self, _: Column) -> Loss:
        return self._append(Column(next(self._names), self._random.choice(FIRST_TYPES)))

    def _add_again(self, _: Column) -> Loss | None:
        if not self._dropped_columns:
            return None
        dropped = self._dropped_columns.pop()
        return self._append(Column(self._random.choice([dropped.name, *dropped.former_names]), dropped.type))

    def _append(self, column: Column) -> Loss:
        column.default = self._draw_value(column)
        self.columns.append(column)
        self._alter(f"ADD COLUMN {column}")
        return Loss()

    def _drop(self, column: Column) -> Loss | None:
        # Without its constraints, the log would bring back the rows that these have removed.
        has_constraints = column.forbidden is not None or column.is_required or column.type not in FIRST_TYPES
        if has_constraints or len(self.columns) < 3:
            return None
        loss = Loss(values=self._count(f"{column.name} IS NOT NULL"))
        self.columns.remove(column)
        self._dropped_columns.append(column)
        self._alter(f"DROP COLUMN {column.name}")
        return loss

    def _rename(self, column: Column, name: str = "") -> Loss:
        column.former_names.insert(0, column.name)
        column.name = name or next(self._names)
        self._alter(f"RENAME COLUMN {column.former_names[0]} TO {column.name}")
        return Loss()

    def _rename_to_dropped(self, column: Column) -> Loss | None:
        """The other column was dropped before, or is dropped in the same edit."""
        other = self._random.choice(self.columns)
        loss = Loss() if self._dropped_columns else self._drop(other) if other is not column else None
        if loss is not None:
            self._rename(column, self._dropped_columns.pop().name)
        return loss

    def _retype(self, column: Column) -> Loss | None:
        new_type = TYPES[column.type][0]
        if new_type is None or column.forbidden is not None:
            return None
        rows = self._delete(f"{column.name} IS NOT NULL AND TRY_CAST({column.name} AS {new_type}) IS NULL")
        before = self.read_rows()
        self._database.execute("CREATE OR REPLACE TABLE t AS FROM t")  # DuckDB would cast the deleted rows too
        self._alter(f"ALTER {column.name} TYPE {new_type}")
        column.type = new_type
        column.default = None
        return Loss(rows, sum(old != new for old, new in zip(before, self.read_rows(), strict=True)))

    def _set_default(self, column: Column) -> Loss:
        column.default = self._draw_value(column)
        action = "DROP DEFAULT" if column.default is None else f"SET DEFAULT '{column.default}'"
        self._alter(f"ALTER {column.name} {action}")
        return Loss()

    def _add_check(self, column: Column) -> Loss | None:
        if column.forbidden is not None:
            return None
        column.forbidden = self._random.choice([value for value in TYPES[column.type][1] if value != column.default])
        return Loss(self._delete(f"{column.name} = '{column.forbidden}'"))

    def _require(self, column: Column) -> Loss | None:
        if not self._is_changing:  # the registry refuses that
            return None
        column.is_required = True
        loss = Loss(self._delete(f"{column.name} IS NULL"))
        self._alter(f"ALTER {column.name} SET NOT NULL")
        return loss
