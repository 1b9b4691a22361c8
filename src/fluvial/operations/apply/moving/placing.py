"""Chooses the tasks of a table's keys, and checks where its producers have put them."""

from collections.abc import Mapping
from typing import Any

import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.errors import MoveError
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.views.nodes.logical_partitions import MURMUR2, list_fitting_partitioners
from fluvial.stream_apps.views.routing.keys import TaskChooser


class KeyPlacement:
    """The former and the new places of the keys of one table.

    Attributes:
        needs_partitioner: whether the logical partitions of a view follow from the partitioner of the actual producers.
    """

    def __init__(self, table: SqlTable, schema: Mapping[str, Any], former_count: int) -> None:
        self.table = table
        self.needs_partitioner = False
        self._has_misplaced_keys = False
        self._former_chooser = TaskChooser(table, schema, former_count)
        self._chooser = TaskChooser(table, schema, table.division.tasks)
        self._former_count = former_count
        self._partitioners: set[str] | None = None

    @property
    def partitioner(self) -> str:
        """A partitioner that explains the former partitions of all keys so far."""
        return max(self._partitioners or [MURMUR2])

    def choose_tasks(self, rows: pa.Table, partition: int) -> I64:
        """Return the tasks of rows of a former partition.

        Raises:
            MoveError: no known partitioner explains the keys.
        """
        if self.needs_partitioner:
            fitting = list_fitting_partitioners(rows[self.table.key], partition, self._former_count)
            self._partitioners = fitting if self._partitioners is None else self._partitioners & fitting
            if not self._partitioners:
                raise self.explain_misplaced_keys()
        return self._chooser.for_rows(rows)

    def may_be_scattered(self, rows: pa.Table, partition: int) -> bool:
        """Return whether these or any earlier rows are not where fluvial's producers would have put them."""
        self._has_misplaced_keys |= bool((self._former_chooser.for_rows(rows) != partition).any())
        return self._has_misplaced_keys

    def explain_misplaced_keys(self) -> MoveError:
        """Return the error for keys whose rows cannot be brought together."""
        name = self.table.name
        return MoveError(
            f"cannot move table {name}: its producers have used an unknown partitioner, or several",
            hint=f"let them use Kafka's default partitioner, and run `fluvial apply --rebuild {name}` before the resize",
        )
