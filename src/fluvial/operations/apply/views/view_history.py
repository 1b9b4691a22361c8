"""What the table of a view is worth to a change. Importing this does not load DuckDB."""

from collections.abc import Mapping
from dataclasses import dataclass

from fluvial.base.transport.deployment import FrozenRows
from fluvial.deployment.provision.alterations import TableChange


@dataclass(frozen=True, slots=True)
class ViewHistory:
    """The results that a view has had so far.

    Attributes:
        table: what becomes of its table, as its frozen rows experience it. None if the view is new.
        is_readable: whether the table has all rows of the view, so that other views can begin with them.
        frozen_rows: those that its last rebuild did not compute. They may be missing, or follow from an earlier query.
        scanned_names: the views from whose rows all its own follow.
        null_columns: the new columns in which its frozen rows have null.
        dropped_before_ms: the rows with an earlier time have left its table under a former retention; 0 if none have.
    """

    table: TableChange | None = None
    is_readable: bool = False
    frozen_rows: FrozenRows | None = None
    scanned_names: frozenset[str] = frozenset()
    null_columns: tuple[str, ...] = ()
    dropped_before_ms: int = 0

    def trusts(self, scanned_name: str) -> bool:
        """Return whether it loses nothing if it replaces its rows by what follows from the table of another view."""
        return self.table is None or scanned_name in self.scanned_names


ViewHistories = Mapping[str, ViewHistory]
