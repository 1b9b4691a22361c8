"""Describes a partition of a table after `fluvial apply` has replayed the records that follow a snapshot's checkpoints.

The loader of stored states produces this value, and the rebuild of the table continues from it. The table's state includes the
frozen states of its views. Importing this does not load DuckDB.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fluvial.stream_apps.checkpoints.table_lists import ListedTable

if TYPE_CHECKING:
    from fluvial.stream_apps.views.runtime.table_updates import TableUpdate

#: The updates in which events have expired or were erased, each with the offset of its last record.
Removals = Sequence[tuple["TableUpdate", int]]


@dataclass(frozen=True, slots=True)
class ReplayedPartition:
    """A partition of a table at the end of the replay.

    Attributes:
        table: the state of the partition. It only has the frozen states of the views that took part in the replay.
        first_offset: the offset from which ``removals`` is complete.
        removals: the expiries and erasures of the replay, with which the frozen states of other views can catch up.
    """

    table: ListedTable
    first_offset: int
    removals: Removals
