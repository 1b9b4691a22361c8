"""Describes what a rebuilt view keeps of its past: the rows in its Cassandra table, or its whole stored state.

The planner of `fluvial apply` decides this, and the code that makes seeds acts on it. Importing this module does not load DuckDB.
"""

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
        table: the change of its Cassandra table, as far as it affects the frozen rows. It is None if the view is new.
        is_readable: whether the table has all rows of the view, so that other views can begin with them.
        frozen_rows: the rows that its last rebuild did not compute. They may be missing, or follow from an earlier query.
        scanned_names: the views from whose rows all of its own rows follow.
        null_columns: the new columns in which its frozen rows have null.
        dropped_before_ms: the rows with an earlier time have left its table under a retention; 0 if none have.
    """

    table: TableChange | None = None
    is_readable: bool = False
    frozen_rows: FrozenRows | None = None
    scanned_names: frozenset[str] = frozenset()
    null_columns: tuple[str, ...] = ()
    dropped_before_ms: int = 0

    def trusts(self, scanned_name: str) -> bool:
        """Return whether this view can be computed again from the Cassandra table of a view that it reads, without a loss."""
        return self.table is None or scanned_name in self.scanned_names


ViewHistories = Mapping[str, ViewHistory]


@dataclass(frozen=True, slots=True)
class Continuation:
    """How a rebuilt view continues a stored state, instead of computing its rows.

    Attributes:
        view: the view with the plan that has written that state.
        snapshot_id: the snapshot with the state, or `PRESENT_STATE` for the checkpoints of the workers.
        rebuild: its last rebuild before that state, which says what the state lacks.
        gaps: by table, the events that the view may miss. That happens if Kafka has deleted the records since the snapshot, and
            events have expired meanwhile.
        deployed_tables: the declarations with which workers have read the tables that are converted now, by name.
        is_resumed: whether it continues the seeds of an interrupted run instead.
        deployed_view: its plan with the names that the columns have in that state, if some are renamed now.
    """

    view: PlannedView
    snapshot_id: str
    rebuild: ViewRebuild
    gaps: Mapping[str, str]
    deployed_tables: Mapping[str, SqlTable] = field(default_factory=dict)
    is_resumed: bool = False
    deployed_view: PlannedView | None = None

    @property
    def stored_view(self) -> PlannedView:
        """The plan with which its state is loaded."""
        return self.deployed_view or self.view


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a view cannot continue a stored state. In a message, ``reason`` follows "because"."""

    reason: str
