"""Chooses the task of a record or a stored row: the partition that our producers would choose in a topic with one for each task.

Two routers that disagreed about a record would lose or double it, and one of them may have an older declaration. So only the
columns of the record key are decoded, without any constraint. The key that the producer has set only counts if that fails.
"""

from collections.abc import Mapping
from dataclasses import replace
from fractions import Fraction
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.avro.sql_types import MICROS, SQL_TABLE, TOMBSTONE, parse_sql_type
from fluvial.base.formats.avro.sql_values import encode_integer
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.arrow_columns import as_array, find_valid, spans_from_arrow
from fluvial.base.formats.columnar.columns import doubles, longs, spans_from_strings
from fluvial.base.formats.columnar.keys import record_keys
from fluvial.base.formats.columnar.records import I64, Column, Doubles, RecordColumns
from fluvial.base.transport.partitioner import partition_for
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.plan.views.table_schemas import NARROW_INTEGERS, list_record_key_columns, table_schema

_TOPIC_KEY_TYPES = ("VARCHAR", "BLOB", "BIGINT")


class TaskChooser:
    """Divides the keys of one table, whose records have an Avro schema, among some tasks.

    Attributes:
        has_guessed: is set when it meets a record whose schema is unknown, but may become known.
    """

    def __init__(self, table: SqlTable, schema: Mapping[str, Any], tasks: int) -> None:
        self.tasks = tasks
        self.has_guessed = False
        names = list_record_key_columns(table)
        by_name = {column.name: column for column in table.columns}
        if SQL_TABLE in schema:
            self._schema = _derive_key_schema(table, names)
            # Equal values of these types may have different bytes. The rest of a key keeps its rows together too.
            types = {name: parse_sql_type(by_name[name].type) for name in names}
            self._names = [name for name in names if not types[name].members and types[name].name != "INTERVAL"]
        else:
            self._names = [name for name in names if name == table.time or by_name[name].type in _TOPIC_KEY_TYPES]
            self._schema = {**schema, "fields": [field for field in schema["fields"] if field["name"] in self._names]}
        self._columns = [by_name[name] for name in self._names]
        rules = TableRules.of(self._schema)
        self._rules = rules and replace(rules, record_key=self._names)
        self._decoder: Decoder | None = None

    def for_records(self, records: RecordColumns, schemas: SchemaSource) -> I64:
        """Return the tasks of records.

        Raises:
            RegistryUnavailableError: a writer's schema is not known yet.
        """
        if self.tasks == 1 or not self._names or not len(records):
            return np.zeros(len(records), np.int64)
        if self._decoder is None:
            self._decoder = Decoder(self._schema, schemas)
        events = self._decoder.decode(records)
        columns = dict(events.columns)
        for column in self._columns:
            if column.type == "FLOAT" and isinstance(
                values := columns[column.name], Doubles
            ):  # as the table rounds them
                columns[column.name] = doubles(values.values.astype(np.float32), values.valid)
        tasks = self._hash(columns)
        if not events.ok.all():
            self.has_guessed |= any(error.error_type == "UnknownSchema" for error in events.errors)
            tasks[~events.ok] = partition_for(records.key.take(~events.ok), self.tasks).clip(min=0)
        return tasks

    def for_rows(self, rows: pa.Table) -> I64:
        """Return the tasks of stored rows. They need only the columns of the record key."""
        if self.tasks == 1 or not self._names or not len(rows):
            return np.zeros(len(rows), np.int64)
        columns = {column.name: _as_decoded(as_array(rows[column.name]), column) for column in self._columns}
        return self._hash(self._rules.split_time(columns) if self._rules else columns)

    def _hash(self, columns: Mapping[str, Column]) -> I64:
        keys = self._rules.record_keys(columns) if self._rules else record_keys(columns, self._names)
        return partition_for(keys, self.tasks)


def _as_decoded(values: pa.Array, column: SqlColumn) -> Column:
    """Convert stored values back to the form in which records are decoded, which reverses `events_to_arrow` for one column."""
    sql_type = parse_sql_type(column.type)
    if sql_type.is_decimal:
        unscaled = (None if one is None else int(Fraction(one) * 10**sql_type.scale) for one in values.to_pylist())
        return spans_from_strings([None if number is None else encode_integer(number) for number in unscaled])
    if sql_type.carrier in ("string", "bytes"):
        return spans_from_arrow(values.cast(pa.large_binary()))
    if pa.types.is_floating(values.type):
        return doubles(values.fill_null(0).to_numpy(), find_valid(values))
    integers = (values.cast(pa.int32()) if pa.types.is_date32(values.type) else values).cast(pa.int64())
    numbers = integers.fill_null(0).to_numpy()
    return longs(numbers // 1_000 if column.per_second == 1_000 else numbers, find_valid(values))


def _derive_key_schema(table: SqlTable, names: list[str]) -> dict[str, Any]:
    columns = tuple(
        replace(column, is_nullable=True, type="BIGINT" if column.type in NARROW_INTEGERS else column.type)
        for column in table.columns
    )
    schema = table_schema(replace(table, columns=columns, checks=()))
    rules = schema[SQL_TABLE]
    rules |= {"record_key": names, "not_null": [], "time": rules["time"] if rules["time"] in names else None}
    decoded_names = {*names, TOMBSTONE, *([MICROS] if rules["time"] else [])}
    return schema | {"fields": [field for field in schema["fields"] if field["name"] in decoded_names]}
