"""A table after a command has replayed the records behind its checkpoints. Importing this does not load DuckDB."""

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
    """A partition at the end of the replay. Its ``table`` only has the frozen states of the replayed views.

    Those of other views follow it with the ``removals``, which are complete from ``first_offset`` on.
    """

    table: ListedTable
    first_offset: int
    removals: Removals
