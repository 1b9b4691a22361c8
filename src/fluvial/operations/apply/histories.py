"""What a rebuilt view keeps of its past: the rows in its table, or its whole state. Importing this does not load DuckDB."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from fluvial.base.transport.deployment import FrozenRows, ViewRebuild
from fluvial.deployment.provision.alterations import TableChange
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.planned import PlannedView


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


@dataclass(frozen=True, slots=True)
class Continuation:
    """How one view continues.

    Attributes:
        view: it has the plan of the snapshot.
        snapshot_id: `PRESENT_STATE` if it continues its checkpoints; see `unchanged_views`.
        rebuild: its last one before the snapshot, which says what its state lacks.
        gaps: what it may miss of each table whose records since the snapshot are gone, if events have expired since.
        former_tables: the declarations with which workers have read those of its tables that are converted now, by name.
        is_resumed: whether it continues the seeds of an interrupted run instead.
        former_view: its plan with the names that the columns have in that state, if some are renamed now.
    """

    view: PlannedView
    snapshot_id: str
    rebuild: ViewRebuild
    gaps: Mapping[str, str]
    former_tables: Mapping[str, SqlTable] = field(default_factory=dict)
    is_resumed: bool = False
    former_view: PlannedView | None = None

    @property
    def stored_view(self) -> PlannedView:
        """The plan with which its state is loaded."""
        return self.former_view or self.view


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a view cannot continue a stored state. In a message, ``reason`` follows "because"."""

    reason: str
