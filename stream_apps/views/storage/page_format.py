"""The current schema of a store. Pages that were written before a change of the declarations may have another schema.

`PageFormat` converts older pages when they are read.
"""

from collections.abc import Callable

import pyarrow as pa

from fluvial.base.formats.columnar.flat_rows import find_flat_schema
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage.changes import find_variable_columns, measure_rows
from fluvial.stream_apps.views.storage.file_format import deserialize_rows

# Every stored row begins with these.
KEY_COLUMNS = (SCOPE, POSITION, ID, SIGN)
# Gives stored rows the current schema of their store.
Adapt = Callable[[pa.Table, pa.Schema], pa.Table]


def match_positions(rows: pa.Table, schema: pa.Schema) -> pa.Table:
    """Return rows with the names of a schema. An edit that keeps a view's digest may renumber its columns."""
    return rows if rows.schema.names == schema.names else rows.rename_columns(schema.names)


class PageFormat:
    """The schema of a store's pages, and the function that converts older pages to it. A page is stored as an Arrow stream."""

    def __init__(self, schema: pa.Schema, adapt: Adapt) -> None:
        self.schema = schema
        self.names: list[str] = schema.names
        self.adapt = adapt
        self.flat = find_flat_schema(schema) if tuple(self.names[: len(KEY_COLUMNS)]) == KEY_COLUMNS else None
        self._variable_columns = find_variable_columns(schema)

    def measure(self, rows: pa.Table) -> int:
        """Return the approximate size of rows in bytes, without searching the schema for columns of variable size again."""
        return measure_rows(rows, self._variable_columns)

    def deserialize(self, content: pa.Buffer) -> pa.Table:
        """Return the rows of a page in the current schema."""
        return self.conform(deserialize_rows(content))

    def conform(self, rows: pa.Table) -> pa.Table:
        """Return stored rows in the current schema."""
        return rows if rows.schema.equals(self.schema) else self.adapt(rows, self.schema)
