"""Turns the changes of a table, which have all its columns, into the input of one view."""

from collections.abc import Sequence

import pyarrow as pa

from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.storage.changes import consolidate
from fluvial.stream_apps.views.tables.stored import StoredTable


class Projection:
    """Selects the columns that a view needs.

    Attributes:
        fields: the columns of the table that the view reads.
        names: the columns of its results.
        compared: the columns in which two tables must agree in order to give the same results.
        only_selects: whether it only selects columns, so that the table's changes can be queued instead of its results.
    """

    only_selects = True

    def __init__(self, fields: Sequence[str]) -> None:
        self.fields = fields
        self.names = [ID, SIGN, *fields]
        self.compared = [ID, *fields]

    def project(self, changes: pa.Table) -> pa.Table:
        """Return the input for some changes."""
        return changes.select(self.names)

    def project_erasure(self, removals: pa.Table, table: StoredTable) -> pa.Table:
        """Return the input for rows that were erased from a table."""
        del table
        return self.project(removals)

    def consolidate(self, inputs: pa.Table) -> pa.Table:
        """Return the net effect of successive inputs, in an order that does not depend on how they were cut into batches."""
        return consolidate(inputs)
