"""What `fluvial plan` decides about a stored table. Importing this does not load DuckDB."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from fluvial.deployment.snapshots.model import RestoredTable
from fluvial.stream_apps.checkpoints.table_lists import ListedTable
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TableStep

# What has become of the log that the stored rows are from. "copied": `fluvial apply` copies the external topic again.
LogFate = Literal["same", "truncated", "recreated", "copied"]


@dataclass(frozen=True, slots=True)
class TableRecipe:
    """How the seeds of a table are made. It has no offsets, because workers go on while the user reads the plan.

    Attributes:
        views: those that begin with its rows.
        is_recorded: whether the table has a new `Rebuild`, so that workers take it from the seeds too.
        is_rebuilt: whether that has a new generation. Only then may its rows differ from the stored ones.
        rereads: whether the records that log and archive have replace the rows that follow from them.
        keeps_rows: False if only a new copy counts. A routed table needs seeds even then.
        has_lost_task_log: whether its task topic has lost its newest records, even if it has grown again.
        redistributes: whether rows move to the partitions of their record keys.
        kept_until_ms: later events are dropped, because a new copy has them.
        accepts_losses: the user has given ``--incomplete``.
        converts: whether its rows are converted from an edited declaration.
        alters_rows: whether the plan has shown that this removes or alters some of them.
        forgets_gaps: the user declares that the records of its accepted gaps were published again.
        restored: the rows that take the place of its stored ones.
        replayed: its partitions at the ends of a snapshot's in-flight records; see `FormerTable.prefer_replayed`.
        keeps_ids: whether views continue with its events, so that these must not be renumbered for another log.
    """

    step: TableStep
    views: tuple[PlannedView, ...] = ()
    is_recorded: bool = False
    is_rebuilt: bool = False
    log: LogFate = "same"
    rereads: bool = False
    keeps_rows: bool = True
    has_lost_task_log: bool = False
    redistributes: bool = False
    kept_until_ms: int | None = None
    accepts_losses: bool = False
    converts: bool = False
    alters_rows: bool = False
    forgets_gaps: bool = False
    restored: RestoredTable | None = None
    replayed: Sequence[ListedTable] = ()
    keeps_ids: bool = False
