"""Chooses the new task of each key of a table during a resize, and checks in which partitions its producers have put the keys.

Without a router, a producer's partitioner (its hash of the record key) decides the partition. Producers with different
partitioners can split a key among partitions, and the views of such a table must be rebuilt.
"""

from collections.abc import Mapping
from typing import Any

import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.errors import MoveError
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.views.nodes.logical_partitions import MURMUR2, list_fitting_partitioners
from fluvial.stream_apps.views.routing.keys import TaskChooser


class SplitKeysError(MoveError):
    """A table without a router may have stored a key in several partitions."""

    def __init__(self, table: SqlTable) -> None:
        super().__init__(
            f"cannot move table {table.name}: its producers have used an unknown partitioner, or several",
            hint="stop those that do not use murmur2, until `fluvial apply` has rebuilt the table and given it a router",
        )
        self.table = table


class KeyPlacement:
    """The previous and the new places of the keys of one table.

    Attributes:
        needs_partitioner: whether the logical partitions of a view follow from the partitioner of the actual producers.
        allows_split_keys: whether the table and its views are rebuilt after the move, if it `has_split_keys`.
        has_split_keys: whether a key may be in several partitions. The moved state of its views is then wrong.
    """

    def __init__(self, table: SqlTable, schema: Mapping[str, Any], old_count: int) -> None:
        self.table = table
        self.needs_partitioner = False
        self.allows_split_keys = False
        self.has_split_keys = False
        self._has_misplaced_keys = False
        self._old_chooser = TaskChooser(table, schema, old_count)
        self._chooser = TaskChooser(table, schema, table.division.tasks)
        self._old_count = old_count
        self._partitioners: set[str] | None = None

    @property
    def partitioner(self) -> str:
        """A partitioner that explains the previous partitions of all keys so far."""
        return max(self._partitioners or [MURMUR2])

    def choose_tasks(self, rows: pa.Table, partition: int) -> I64:
        """Return the tasks of rows of a previous partition. It may raise `SplitKeysError`."""
        if self.needs_partitioner and not self.has_split_keys:
            fitting = list_fitting_partitioners(rows[self.table.key], partition, self._old_count)
            self._partitioners = fitting if self._partitioners is None else self._partitioners & fitting
            if not self._partitioners:
                self.note_split_keys()
        return self._chooser.for_rows(rows)

    def may_be_scattered(self, rows: pa.Table, partition: int) -> bool:
        """Return whether these or any earlier rows are not where fluvial's producers would have put them."""
        self._has_misplaced_keys |= bool((self._old_chooser.for_rows(rows) != partition).any())
        return self._has_misplaced_keys

    def note_split_keys(self) -> None:
        """Set `has_split_keys`.

        Raises:
            SplitKeysError: `allows_split_keys` is false.
        """
        if not self.allows_split_keys:
            raise SplitKeysError(self.table)
        self.has_split_keys = True
