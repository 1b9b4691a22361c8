"""What `fluvial plan` decides about a stored table. Importing this does not load DuckDB."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from fluvial.deployment.changes.views.replayed_tables import ReplayedPartition
from fluvial.deployment.snapshots.model import RestoredTable
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TableStep

# What has become of the log that the stored rows are from. "copied": `fluvial apply` copies the external topic again.
LogFate = Literal["same", "truncated", "recreated", "copied"]


@dataclass(frozen=True, slots=True)
class TableRecipe:
    """What a table consists of after a change. It has no offsets, because workers go on while the user reads the plan.

    Attributes:
        is_rebuilt: whether it has a new generation. Only then may its rows differ from the stored ones.
        has_lost_task_log: whether its task topic has lost its newest records, even if it has grown again.
        restored: the rows that take the place of its stored ones.
        keeps_rows: False if only a new copy counts. A routed table needs seeds even then.
        rereads: whether the records that log and archive have replace the rows that follow from them.
        converts: whether its rows are converted from an edited declaration.
        redistributes: whether rows move to the partitions of their record keys.
        accepts_losses: the user has given ``--incomplete``.
        forgets_gaps: the user declares that the records of its accepted gaps were published again.
    """

    step: TableStep
    is_rebuilt: bool = False
    log: LogFate = "same"
    has_lost_task_log: bool = False
    restored: RestoredTable | None = None
    keeps_rows: bool = True
    rereads: bool = False
    converts: bool = False
    redistributes: bool = False
    accepts_losses: bool = False
    forgets_gaps: bool = False


@dataclass(frozen=True, slots=True)
class TableSeeds:
    """The seeds that are made from a recipe.

    Attributes:
        views: those that begin with its rows.
        is_recorded: whether the table has a new `TableRebuild`, so that workers take it from the seeds too.
        alters_rows: whether the plan has shown that its conversion removes or alters some rows.
        kept_until_ms: later events are dropped, because a new copy has them.
        replayed: its partitions at the ends of a snapshot's in-flight records; see `DeployedTable.prefer_replayed`.
        keeps_ids: whether views continue with its events, so that these must not be renumbered for another log.
    """

    recipe: TableRecipe
    views: tuple[PlannedView, ...]
    is_recorded: bool
    alters_rows: bool
    kept_until_ms: int | None
    replayed: Sequence[ReplayedPartition]
    keeps_ids: bool = False
