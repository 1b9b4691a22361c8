"""The rows of a table in one partition: what tables of events and changing tables have in common.

A table applies records to its store, and returns the changes for its views. Workers do that through `runtime.table_updates`, and
commands and queries get tables from `deployment.table_reader`.
"""

import copy
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.change_fields import CHANGE_TYPES
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.errors import CheckpointError
from fluvial.stream_apps.checkpoints.snapshots import State, arrays_of, part_of, with_prefix
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage.changes import ADDED, REMOVED, take_rows, with_columns
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.expired_keys import LateChanges
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.views.tables.key_placement import ANY_KEY, FIRST_DIVISOR, include_keys
from fluvial.stream_apps.views.tables.repetitions import Conflicts
from fluvial.stream_apps.views.tables.widening import find_type_conflicts
from fluvial.stream_apps.worker.operators.protocol import Arrays

KEY_TYPES = {SCOPE: "BIGINT", POSITION: "BIGINT", ID: "BIGINT", SIGN: "TINYINT"}
# Columns of changes: the offset of the record that has caused the change, and its broker time in epoch ms. In a routed table, the
# offset is the record's slot: the offset of its pack, followed by its index there.
RECORD_OFFSET = "__record_offset"
RECORD_TIME = "__record_time"
# The names of the store with the rows, and of the array with the history.
ROWS = "rows"
HISTORY = "history"
# In a checkpoint, the name of the key column follows this prefix, because a divisor says nothing about another column.
KEY_DIVISOR = "key_divisor"
DOUBTS = "doubts"


class Received(NamedTuple):
    """The changes that some records cause, as `StoredTable.apply` returns them, and the records that are refused.

    ``replaced`` has the removals of the events that added events replace, if there are any.
    """

    changes: pa.Table
    conflicts: Sequence[Conflicts] = ()
    replaced: pa.Table | None = None
    late_changes: Sequence[LateChanges] = ()


class StoredTable(ABC):
    """The stored rows of a table in one partition. It is not thread-safe.

    Its rows are a function of the log, but its files also depend on how the log was fetched.

    Attributes:
        schema: the schema of the records that `apply` takes.
        stores: the store with the rows, under the name `ROWS`, and any indexes.
        key_divisor: tells which keys this partition can have, as `key_placement` explains.
        doubts: how many rows may differ from an external source, by `Doubt`. It is never changed in place, because forks share
            it.
    """

    def __init__(self, table: SqlTable, workspace: Workspace, partition: int) -> None:
        self.declared = table
        self.partition = partition
        self._workspace = workspace
        types = {column.name: column.type for column in table.columns}
        self.history = TableHistory(types, retention_ms=table.retention_ms)
        self.schema = self._derive_schema({**self.history.types, **self._hidden_record_types})
        self.stores = self._open_stores()
        self.key_divisor = ANY_KEY
        self.doubts: Mapping[str, int] = {}

    @property
    def store(self) -> Store:
        """The store with the rows."""
        return self.stores[ROWS]

    @property
    def _hidden_record_types(self) -> dict[str, str]:
        return {}

    def _derive_schema(self, types: Mapping[str, str]) -> pa.Schema:
        return self._workspace.schema_of(list(types), types)

    @abstractmethod
    def _open_stores(self) -> dict[str, Store]:
        """Return empty stores for all columns of the history."""

    @abstractmethod
    def apply(self, records: pa.Table, offsets: I64) -> pa.Table:
        """Store the next records, and return their changes with their `RECORD_OFFSET`. The changes of one id are in order."""

    @abstractmethod
    def receive(self, records: pa.Table, offsets: I64) -> Received:
        """Store records from the log, and return their changes and the records that are refused.

        The records may have the optional columns that `sender_columns` defines.
        """

    @abstractmethod
    def erase(self, find_erased: Callable[[pa.Table], Mask]) -> pa.Table:
        """Remove rows from the files as if their records had never come, and return the changes."""

    @abstractmethod
    def expire(self, horizon_ms: int) -> None:
        """Drop the rows before a later horizon. Views get no changes for that."""

    @abstractmethod
    def scan_before(self, horizon_ms: int) -> Iterator[pa.Table]:
        """Yield the rows that `expire` would drop, in an order that does not depend on the files."""

    @abstractmethod
    def count_parts(self) -> int:
        """Return in how many parts the rows are read. Each has about the size of a file."""

    @abstractmethod
    def read_part(self, number: int, fields: Sequence[str] | None = None) -> pa.Table:
        """Return one part of the rows as additions, with all columns or only ``fields``.

        The files decide where the parts end, but not the order of the rows.
        """

    def read_stored_part(self, number: int, fields: Sequence[str] | None = None) -> pa.Table:
        """Return one part of the rows as additions, in any order. That can save the sort of `read_part`."""
        return self.read_part(number, fields)

    def _add_hidden_column(self, name: str, sql_type: str) -> None:
        """Store a further column from now on, like one that is no longer declared. Other tables do not pay for it."""
        if name in self.history.types:
            return
        states = {store_name: arrays_of(store.state()) for store_name, store in self.stores.items()}
        self.history = replace(self.history, types={**self.history.types, name: sql_type})
        self.stores = self._open_stores()
        for store_name, arrays in states.items():
            self.stores[store_name].restore(arrays)

    def number_at(self, offset: int) -> int:
        """Return the least number that an event at an offset of the log can have. An event's id is derived from its number."""
        return self.history.event_base + (offset << self.declared.division.slot_bits)

    def offset_of(self, number: int) -> int:
        """Return the log offset of the event with a number. It is negative if the event is from an earlier log."""
        return (number - self.history.event_base) >> self.declared.division.slot_bits

    def note_keys(self, rows: pa.Table) -> None:
        """Include the keys of rows in `key_divisor`. Call it before the rows are stored."""
        if self.declared.key in rows.schema.names:
            divisor = self.key_divisor if self.store.runs else FIRST_DIVISOR
            self.key_divisor = include_keys(divisor, rows[self.declared.key], self.partition)

    def count_rows(self) -> int:
        """Return how many rows `scan` yields."""
        return self.store.count_rows()

    def scan(self) -> Iterator[pa.Table]:
        """Yield all parts that have rows."""
        return (rows for rows in map(self.read_part, range(self.count_parts())) if len(rows))

    def fork(self) -> Self:
        """Return a table with the same files, which changes independently of this one."""
        fork = copy.copy(self)
        fork.stores = {name: store.fork() for name, store in self.stores.items()}
        return fork

    def has_same_rows(self, other: "StoredTable", columns: Sequence[str]) -> bool:
        """Return whether both agree in some columns. It reads only the files that they do not share."""
        if self.history.horizon_ms != other.history.horizon_ms:
            return False
        # With other origin offsets, they would take different records from the next packs.
        if len({(table.history.origin_offsets, table.history.router_generation) for table in (self, other)}) > 1:
            return False
        hidden = [name for name in self._hidden_record_types if name not in CHANGE_TYPES]
        return self.store.has_same_rows(other.store, [*columns, *hidden])

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {HISTORY: np.frombuffer(json.dumps(self.history.to_json()).encode(), np.uint8)}
        if self.key_divisor != ANY_KEY:
            state[f"{KEY_DIVISOR}.{self.declared.key}"] = np.array([self.key_divisor], np.int64)
        if self.doubts:
            state[DOUBTS] = np.frombuffer(json.dumps(self.doubts, sort_keys=True).encode(), np.uint8)
        for name, store in self.stores.items():
            state |= with_prefix(name, store.state())
        return state

    def reset(self, history: TableHistory) -> None:
        """Drop all rows, and prepare to restore rows that were stored with the given history.

        Raises:
            CheckpointError: the stored values cannot be converted to the declared types.
        """
        for conflict in find_type_conflicts(self.declared, history):
            raise CheckpointError(conflict, hint=f"use the current declarations, or {APPLY_HINT}")
        declared_types = {column.name: column.type for column in self.declared.columns}
        self.history = replace(history, types={**history.types, **declared_types})
        self.doubts = {}
        self.stores = self._open_stores()

    def restore(self, arrays: Arrays) -> None:
        """Restore the result of `state`, even if the columns have changed. Columns no longer declared keep their values."""
        self.reset(TableHistory.from_json(json.loads(arrays[HISTORY].tobytes())))
        self.key_divisor = int(arrays.get(f"{KEY_DIVISOR}.{self.declared.key}", [ANY_KEY])[0])
        if DOUBTS in arrays and self.declared.has_external_changes:
            self.doubts = json.loads(arrays[DOUBTS].tobytes())
        for name, store in self.stores.items():
            store.restore(part_of(name, arrays))


def match_names(rows: pa.Table, schema: pa.Schema) -> pa.Table:
    """Return rows with the columns of a schema. Added columns are null, and widened ones are converted."""
    if rows.schema == schema:
        return rows
    stored = dict(zip(rows.schema.names, rows.columns, strict=True))
    columns = [stored[field.name] if field.name in stored else pa.nulls(len(rows), field.type) for field in schema]
    return pa.Table.from_arrays(list(map(_widen, columns, schema.types, strict=False)), schema=schema)


def _widen(values: pa.ChunkedArray, target: pa.DataType) -> pa.ChunkedArray:
    if values.type == target:
        return values
    if values.null_count == len(values):  # a column without values may get any type
        return pa.chunked_array([pa.nulls(len(values), target)])
    # Like Avro, it rounds a large integer that becomes a double. `can_widen` has excluded all other losses.
    return values.cast(options=pc.CastOptions(target, allow_float_truncate=True))


def list_updates(versions: pa.Table, old_rows: I64, new_rows: I64, offsets: I64) -> pa.Table:
    """Return the changes by which the records at some offsets replace one version with another. −1 is no old version."""
    rows = np.column_stack([old_rows, new_rows]).ravel()
    exists = rows >= 0
    signs = np.tile(np.array([REMOVED, ADDED], np.int8), len(offsets))
    return with_columns(
        take_rows(versions, rows[exists]), {SIGN: signs[exists], RECORD_OFFSET: offsets.repeat(2)[exists]}
    )
