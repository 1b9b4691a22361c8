"""Counts the stored rows that may change when an external topic is copied again after an edit of column defaults.

A new copy converts the old records again, so a record that lacks a field gets the present default instead of the earlier one.
`fluvial plan` shows the count as a loss.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

import numpy as np
import pyarrow as pa

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.transport.deployment import RecordedEdit
from fluvial.deployment.changes.views.edits.casts import cast_values
from fluvial.deployment.changes.views.edits.conversion import read_default
from fluvial.deployment.changes.views.edits.declarations import TableEdit
from fluvial.deployment.changes.views.edits.replay import undo_column_edit
from fluvial.stream_apps.declare.sql.definitions import SqlColumn
from fluvial.stream_apps.views.storage.hashing import fingerprint_rows
from fluvial.stream_apps.views.tables.stored import StoredTable


@dataclass(frozen=True, slots=True)
class ReplacedDefaults:
    """The other defaults that a column has had, each as one value of its stored type. Null stands for no default."""

    stored_name: str
    declared_name: str
    values: Sequence[pa.ChunkedArray]

    def count_matches(self, rows: pa.Table) -> int:
        """Return how many stored rows have one of these defaults in the column."""
        name = self.stored_name
        if name not in rows.schema.names:
            return 0
        defaults = pa.concat_tables(pa.table({name: value.cast(rows[name].type)}) for value in self.values)
        return int(np.isin(fingerprint_rows(rows, [name]), fingerprint_rows(defaults, [name])).sum())


def list_replaced_defaults(edit: TableEdit, earlier_edits: Sequence[RecordedEdit]) -> list[ReplacedDefaults]:
    """Return the replaced defaults of an edit, and of the earlier ones since the last new copy."""
    replaced_defaults = []
    for stored, declared in edit.column_pairs:
        definitions = accumulate(reversed(earlier_edits), undo_column_edit, initial=stored)
        values = [_cast_default(column, stored.type) for column in definitions if column.default != declared.default]
        if values:
            replaced_defaults.append(ReplacedDefaults(stored.name, declared.name, values))
    return replaced_defaults


def describe_replaced_defaults(columns: Sequence[ReplacedDefaults], partitions: Sequence[StoredTable]) -> Iterator[str]:
    """Yield a loss for each column in which a row has a previous default. Blocking: it reads all rows."""
    for column in columns:
        if count := sum(column.count_matches(rows) for table in partitions for rows in table.scan()):
            affected_rows = f"up to {count_of(count, 'stored row')}, if their source records lack it"
            remedy = "--keep-copies leaves them as they are"
            yield f"the previous default of {column.declared_name} in {affected_rows}. {remedy}"


def _cast_default(column: SqlColumn, sql_type: str) -> pa.ChunkedArray:
    if column.default is None:
        return pa.chunked_array([pa.nulls(1)])
    default = pa.chunked_array([read_default(column)])
    return default if column.type == sql_type else cast_values(default, column.type, sql_type)[0]
