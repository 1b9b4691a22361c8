"""The decisions of `fluvial plan` about a stored table, as plain values that `fluvial apply` carries out.

A "recipe" says from which rows and records the table is made. `fluvial apply` computes the seeds of the table and of its new
views from it. Importing this does not load DuckDB.
"""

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
        is_rebuilt: whether the table gets a new generation. Only then may its rows differ from the stored ones.
        has_lost_task_log: whether its task topic has lost its newest records, even if that topic has grown again since.
        restored: the rows from a backup or snapshot that take the place of its stored ones.
        keeps_rows: False if the stored rows are discarded, because an external topic is copied again. A routed table needs seeds
            even then.
        rereads: whether the records that are still in Kafka or the archive are read again, and replace the rows made from them.
        converts: whether its rows are converted from an edited declaration.
        redistributes: whether rows move to the partitions of their record keys.
        accepts_losses: the user has given ``--incomplete``.
        forgets_gaps: the user declares that the records which the table is known to lack were published again.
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
    """Says which seeds to make from a recipe.

    Attributes:
        views: the views that begin with the table's rows.
        is_recorded: whether the deployment record gets a new rebuild of the table, so that workers take the table from the seeds
            too.
        alters_rows: whether the plan has shown that the conversion removes or alters some rows.
        kept_until_ms: events after this time are dropped, because a new copy of the external topic has them. None keeps all.
        replayed: the table's partitions after a replay of the records that follow a snapshot's checkpoints. They replace stored
            partitions that are behind them.
        keeps_ids: whether views continue with the table's events, so that these must not be renumbered for another log.
    """

    recipe: TableRecipe
    views: tuple[PlannedView, ...]
    is_recorded: bool
    alters_rows: bool
    kept_until_ms: int | None
    replayed: Sequence[ReplayedPartition]
    keeps_ids: bool = False
