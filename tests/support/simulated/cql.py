"""The CQL that commands send, executed by the simulated Cassandra. Any other statement fails the test.

Reads and single writes go to a quorum of replicas. The schema, range tombstones and dropped columns reach all at once.
"""

import functools
import operator
import re
from collections import defaultdict, namedtuple
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from cassandra import InvalidRequest, Unauthorized, Unavailable, WriteTimeout, WriteType, cqltypes

from fluvial.stream_apps.plan.results import TableSpec
from fluvial.testing.cassandra import Cell, Key, RowCells, SimulatedCassandra

PROTOCOL = 5
COMPARISONS = {
    "=": operator.eq,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
    "IN": lambda value, values: value in values,
}
TABLE = r"(?:\w+\.)?(?P<table>\w+)"
Row = dict[str, Any]
# Its argument has the columns of the primary key.
Condition = Callable[[Row], bool]
# Its argument has the parameters.
Statement = Callable[[Iterator[Any]], "Result | None"]


@dataclass(frozen=True)
class Result:
    """Selected rows as named tuples, and the CQL type of each column."""

    rows: list[tuple]
    types: dict[str, str]

    def __iter__(self) -> Iterator[tuple]:
        return iter(self.rows)

    def one(self) -> tuple | None:
        return self.rows[0] if self.rows else None


@functools.cache
def driver_type(cql_type: str) -> Any:
    """Return the driver's codec of a type."""
    name, _, items = cql_type.removeprefix("frozen<").rstrip(">").partition("<")
    codec = cqltypes._cqltypes[name]
    return codec.apply_parameters([driver_type(item.strip()) for item in items.split(",")]) if items else codec


def encode(value: Any, cql_type: str) -> bytes:
    return driver_type(cql_type).to_binary(value, PROTOCOL)


@functools.lru_cache(maxsize=10_000)
def decode(data: bytes, cql_type: str) -> Any:
    return driver_type(cql_type).from_binary(data, PROTOCOL)


@functools.lru_cache(maxsize=64)
def _build_key_decoder(types: tuple[tuple[str, str], ...]) -> Callable[[Key], Row]:
    @functools.lru_cache(maxsize=4_000)
    def decode_key(key: Key) -> Row:
        return {name: decode(data, cql_type) for (name, cql_type), data in zip(types, key, strict=True)}

    return decode_key


@functools.cache
def _row_class(names: tuple[str, ...]) -> type:
    return namedtuple("Row", names, rename=True)


@functools.cache
def _normalize(query: str) -> str:
    """Names lose their quotes. Texts, such as the JSON in the comment of a view's table, stay as they are."""
    unquoted = re.sub(r"('[^']*')|\"", r"\1", query)
    return " ".join(unquoted.replace("%s", "?").split())


def _key_columns(table: TableSpec) -> tuple[str, ...]:
    return (*table.partition_key, *dict(table.clustering))


class CqlCassandra(SimulatedCassandra):
    """A cluster with one keyspace."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._tombstones: dict[str, list[tuple[Condition, int]]] = defaultdict(list)
        self._dropped_at: dict[str, dict[str, int]] = defaultdict(dict)
        self._last_timestamp = 0
        self._prepared: dict[str, Statement] = {}

    def execute(self, query: str, parameters: Any = ()) -> Result | None:
        """Execute a statement at once, and return the rows of a SELECT or the outcome of a conditional write."""
        text = _normalize(query)
        if text.startswith(("USE ", "CREATE KEYSPACE ")):
            return None
        if text.startswith("LIST "):
            raise Unauthorized("You have to be logged in and not anonymous to perform this request")
        if text not in self._prepared:
            self._prepared[text] = self._prepare(text)
        return self._prepared[text](iter(parameters or ()))

    def _prepare(self, text: str) -> Statement:
        handlers = {
            r"SELECT (?P<columns>.+) FROM system\w*\.(?P<table>\w+).*": self._select_schema,
            rf"SELECT (?P<distinct>DISTINCT )?(?P<columns>.+) FROM {TABLE}(?: WHERE (?P<where>.+?))?"
            r"(?: ORDER BY \w+ (?P<order>ASC|DESC))?(?: LIMIT (?P<limit>\S+))?": self._select,
            rf"INSERT INTO {TABLE} \((?P<columns>.+)\) VALUES \(.+\)(?P<if_new> IF NOT EXISTS)?": self._insert,
            rf"UPDATE {TABLE} SET (?P<assignments>.+) IF EXISTS": self._update,
            rf"DELETE FROM {TABLE}(?P<has_timestamp> USING TIMESTAMP \?)? WHERE (?P<where>.+)": self._delete,
            rf"CREATE TABLE IF NOT EXISTS {TABLE} \( ?(?P<columns>.+), PRIMARY KEY \((?P<key>.+?)\) ?\)"
            r"(?P<options> WITH .+)": self._create_table,
            rf"ALTER TABLE {TABLE} ADD (?:IF NOT EXISTS )?(?P<column>\w+) (?P<cql_type>.+)": self._add_column,
            rf"ALTER TABLE {TABLE} DROP (?P<column>\w+) USING TIMESTAMP (?P<timestamp>\d+)": self._drop_column,
            rf"ALTER TABLE {TABLE} WITH (?P<options>.+)": self._alter_options,
            rf"DROP TABLE (?:IF EXISTS )?{TABLE}": self._drop_table,
        }
        for pattern, handler in handlers.items():
            if match := re.fullmatch(pattern, text):
                return functools.partial(handler, **match.groupdict())
        raise AssertionError(f"the simulation does not know this statement: {text}")

    def read(self, table: str, replicas: Any, is_selected: Condition = lambda key: True) -> dict[Key, RowCells]:
        """Return the live rows, without the cells that statements have deleted or dropped."""
        spec = self.tables[table]
        dropped_at = self._dropped_at[table]
        decode_key = _build_key_decoder(tuple((name, spec.columns[name]) for name in _key_columns(spec)))
        stored = self._merge_and_repair(table, replicas)
        selected = {key: cells for key, cells in stored.items() if is_selected(decode_key(key))}
        rows = {}
        for key, cells in self.live(selected).items():
            named = decode_key(key)
            deleted_at = max((at for covers, at in self._tombstones[table] if covers(named)), default=-(1 << 63))
            live = {
                name: cell
                for name, cell in cells.items()
                if name in spec.columns and cell.written > max(deleted_at, dropped_at.get(name, deleted_at))
            }
            if live:
                rows[key] = live
        return rows

    # --- rows

    def _select(self, parameters, *, distinct, columns, table, where, order, limit) -> Result:
        spec = self._find_table(table)
        rows = self._read_in_order(spec, self._parse_conditions(spec, where, parameters))
        if order and order.lower() != spec.clustering[0][1]:
            rows.reverse()
        names = [column.split(" AS ")[0] for column in columns.split(", ")]
        aliases = tuple(column.split(" AS ")[-1] for column in columns.split(", "))
        if unknown := [name for name in names if name not in spec.columns and not name.startswith("WRITETIME(")]:
            raise InvalidRequest(f"Undefined column name {unknown[0]} in table {table}")
        selected = [_row_class(aliases)(*map(row.get, names)) for row in rows]
        if distinct:
            selected = list(dict.fromkeys(selected))
        if limit:
            selected = selected[: next(parameters) if limit == "?" else int(limit)]
        types = [spec.columns.get(name, "bigint") for name in names]
        return Result(selected, dict(zip(aliases, types, strict=True)))

    def _read_in_order(self, spec: TableSpec, is_selected: Condition) -> list[Row]:
        rows = [
            {name: decode(cell.value, spec.columns[name]) for name, cell in cells.items()}
            | {f"WRITETIME({name})": cell.written for name, cell in cells.items()}
            for cells in self.read(spec.name, self._draw_quorum(), is_selected).values()
        ]
        for name in reversed(_key_columns(spec)):
            rows.sort(key=operator.itemgetter(name), reverse=(name, "desc") in spec.clustering)
        return rows

    def _insert(self, parameters, *, table, columns, if_new) -> Result:
        spec = self._find_table(table)
        row = dict(zip(columns.split(", "), parameters, strict=False))  # a last value may be now(), which nothing reads
        is_applied = not (if_new and self._exists(spec, row))
        if is_applied:
            self._write(spec, row)
        return Result([(is_applied,)], {})

    def _update(self, parameters, *, table, assignments) -> None:
        spec = self._find_table(table)
        row = dict(zip(re.findall(r"(\w+) = \?", assignments), parameters, strict=True))
        if self._exists(spec, row):
            self._write(spec, row)

    def _delete(self, parameters, *, table, has_timestamp, where) -> None:
        self._draw_quorum()
        timestamp = next(parameters) if has_timestamp else self._last_timestamp
        self._tombstones[table].append((self._parse_conditions(self._find_table(table), where, parameters), timestamp))
        self._acknowledge()

    def _exists(self, spec: TableSpec, row: Row) -> bool:
        return self._encode_key(spec, row) in self.read(spec.name, self._draw_quorum())

    def _write(self, spec: TableSpec, row: Row) -> None:
        self._last_timestamp += 1
        cells = {
            name: Cell(self._last_timestamp, encode(value, spec.columns[name]), None, is_null=value is None)
            for name, value in row.items()
        }
        for replica in self._draw_quorum():
            replica.merge(spec.name, self._encode_key(spec, row), cells)
        self._acknowledge()

    def _acknowledge(self) -> None:
        """Let some writes time out after they were applied."""
        if self.rng.random() < self.conditions.lost / 10:
            raise WriteTimeout("simulated", write_type=WriteType.SIMPLE)

    def _encode_key(self, spec: TableSpec, row: Row) -> Key:
        return tuple(encode(row[name], spec.columns[name]) for name in _key_columns(spec))

    def _parse_conditions(self, spec: TableSpec, where: str | None, parameters) -> Condition:
        def as_stored(value, name):
            return decode(encode(value, spec.columns[name]), spec.columns[name])

        conditions = []
        for condition in where.split(" AND ") if where else ():
            name, comparison, marker = condition.split(" ", 2)
            assert marker == "?", f"the simulation does not know this condition: {condition}"
            value = next(parameters)
            value = [as_stored(item, name) for item in value] if comparison == "IN" else as_stored(value, name)
            conditions.append((name, COMPARISONS[comparison], value))

        def is_selected(row: Row) -> bool:
            for name, compare, value in conditions:  # noqa: SIM110 -- a generator for each row of the table is slow
                if not compare(row[name], value):
                    return False
            return True

        return is_selected

    def _draw_quorum(self) -> list[Any]:
        up = [replica for replica in self.replicas if replica.up]
        if len(up) < 2:
            raise Unavailable("simulated", required_replicas=2, alive_replicas=len(up))
        return self.rng.sample(up, 2)

    # --- schema

    def _find_table(self, name: str) -> TableSpec:
        if name not in self.tables:
            raise InvalidRequest(f"table {name} does not exist")
        return self.tables[name]

    def _create_table(self, parameters, *, table, columns, key, options) -> None:
        types = dict(re.findall(r"(\w+) (\w+(?:<.+?>+)?)", columns))
        partition_key, _, clustering = key.partition(")" if key.startswith("(") else ",")
        order = tuple((name, "desc" if f"{name} DESC" in options else "asc") for name in re.findall(r"\w+", clustering))
        comment = _parse_comment(options)
        self.tables.setdefault(table, TableSpec(table, types, tuple(re.findall(r"\w+", partition_key)), order, comment))

    def _alter_options(self, parameters, *, table, options) -> None:
        spec = self._find_table(table)
        self.tables[table] = replace(spec, note=_parse_comment(options) or spec.note)

    def _drop_table(self, parameters, *, table) -> None:
        for by_table in (self.tables, self._tombstones, self._dropped_at, *(replica.rows for replica in self.replicas)):
            by_table.pop(table, None)

    def _add_column(self, parameters, *, table, column, cql_type) -> None:
        spec = self._find_table(table)
        self.tables[table] = replace(spec, columns={**spec.columns, column: cql_type})

    def _drop_column(self, parameters, *, table, column, timestamp) -> None:
        spec = self._find_table(table)
        self.tables[table] = replace(
            spec, columns={name: kind for name, kind in spec.columns.items() if name != column}
        )
        self._dropped_at[table][column] = int(timestamp)

    def _select_schema(self, parameters, *, columns, table) -> Result:
        """Answer a query of a system table. Its parameters are the keyspace, and perhaps a table."""
        selected = list(parameters)[1:]
        specs = [spec for spec in self.tables.values() if not selected or spec.name in selected]
        rows = {
            "local": [{"release_version": "5.0"}],
            "keyspaces": [],
            "dropped_columns": [],
            "tables": [{"table_name": spec.name, "comment": spec.note, "compaction": {}} for spec in specs],
            "columns": [_describe_column(spec, name) for spec in specs for name in spec.columns],
        }[table]
        names = tuple(columns.split(", "))
        return Result([_row_class(names)(*(row[name] for name in names)) for row in rows], {})


def _parse_comment(options: str) -> str:
    match = re.search(r"comment = '((?:[^']|'')*)'", options)
    return match[1].replace("''", "'") if match else ""


def _describe_column(spec: TableSpec, name: str) -> Row:
    order = dict(spec.clustering)
    row = {
        "table_name": spec.name,
        "column_name": name,
        "type": spec.columns[name],
        "clustering_order": order.get(name, "none"),
    }
    if name in spec.partition_key:
        return row | {"kind": "partition_key", "position": spec.partition_key.index(name)}
    if name in order:
        return row | {"kind": "clustering", "position": list(order).index(name)}
    return row | {"kind": "regular", "position": -1}
