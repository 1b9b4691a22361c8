"""The options of `fluvial plan` and `fluvial apply`, the plan that they make, and the result of carrying it out.

The planner fills these classes, the command prints them, and the steps read them. A "copy" here is that of an external topic.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.deployment.changes import ChangeError, HarmlessLoss
from fluvial.deployment.changes.views.table_changes import TableSeeds
from fluvial.deployment.provision.alterations import TableChange
from fluvial.deployment.snapshots.model import RestoredTable
from fluvial.operations.apply.executor import PlanAgain, Step
from fluvial.operations.apply.histories import Continuation, ViewHistories
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.plan.applied import AppliedDeclarations
from fluvial.stream_apps.views.saved.folder import SavedView

if TYPE_CHECKING:
    from fluvial.operations.apply.loading.loader import StateLoader
    from fluvial.operations.apply.loading.snapshots import SnapshotViews
    from fluvial.operations.backups.restore import Survey
    from fluvial.stream_apps.views.messages.marks import ErasureMark


# "finish": an earlier `fluvial apply`, or workers with a raised generation, have begun the rebuild.
# "copy": the declaration of an external topic has changed.
# "alter": the columns of a table that is declared in SQL have changed.
# "configure": topics need a longer retention, or more replicas in sync.
# "restore": the Cassandra table of a view gets the rows back that Cassandra has lost. "resize": the state of all tables and views
# moves into other tasks. "resolve": a rule that is no longer declared has alerts that fire. "skip": sinks continue after records
# that Kafka has deleted. "convert": the deployment is of an earlier release; see `fluvial.operations.upgrade`.
Action = Literal[
    "convert",
    "resize",
    "configure",
    "restore",
    "copy",
    "alter",
    "add",
    "rebuild",
    "finish",
    "remove",
    "resolve",
    "skip",
]


@dataclass(frozen=True, slots=True)
class RestoredRows:
    """The saved rows of a view in a snapshot, and the marks of the erasures that have followed it."""

    saved: SavedView
    erasures: "Sequence[ErasureMark]" = ()


@dataclass(frozen=True, slots=True)
class PlanOptions:
    """The choices of the user.

    Attributes:
        incomplete: also compute the views that lack deleted events.
        rebuild: views and tables to rebuild, and external topics to copy again, although they have not changed.
        forgets_gaps: the user has chosen ``rebuild``, and so may declare the gaps of these tables repaired.
        drop_removed: drop the tables of removed views, and the rows of removed tables.
        waits: `fluvial apply` stays until the end, so tables can keep their rows until the new ones are complete.
        keep_copies: changes of external topics only apply to records that are not copied yet.
        fills_tables: rebuild the stored tables that lack something of the archive, even if no view needs it.
        restored: the tables that `fluvial storage restore` rebuilds from other rows, by name.
        restored_rows: the views whose frozen rows return to those of a snapshot.
        snapshot_views: the states in a snapshot that rebuilt views can continue. Only one run can use them.
        survey: what `fluvial storage restore` has found out about the deployment and its backup.
    """

    incomplete: bool = False
    rebuild: tuple[str, ...] = ()
    drop_removed: bool = False
    waits: bool = True
    keep_copies: bool = False
    forgets_gaps: bool = False
    fills_tables: bool = False
    restored: Mapping[str, RestoredTable] = field(default_factory=dict)
    restored_rows: Mapping[str, RestoredRows] = field(default_factory=dict)
    snapshot_views: "SnapshotViews | None" = None
    survey: "Survey | None" = None

    @property
    def forgets_named_gaps(self) -> bool:
        """Whether the accepted gaps of the tables in ``rebuild`` count as repaired.

        With ``incomplete`` or ``fills_tables``, the user has chosen another remedy.
        """
        return self.forgets_gaps and not (self.incomplete or self.fills_tables)


@dataclass(frozen=True, slots=True)
class Change:
    """What happens to a view, a table, or the copy of an external topic.

    Attributes:
        name: the name of the view, table or topic.
        action: the kind of change.
        generation: the generation of its rows after the change.
        reasons: what differs.
        effects: what `fluvial apply` does.
        losses: what cannot be restored afterwards.
        needs: what the user must do first. `fluvial apply` refuses the whole plan until then.
    """

    name: str
    action: Action
    generation: int
    reasons: tuple[str, ...] = ()
    effects: tuple[str, ...] = ()
    losses: tuple[str, ...] = ()
    needs: tuple[str, ...] = ()

    @property
    def is_edit(self) -> bool:
        """Whether it gives the services something new to compute, or takes something away."""
        return self.action not in ("finish", "configure", "restore", "resize", "resolve", "skip")

    @property
    def loses_data(self) -> bool:
        """Whether it removes or alters stored data."""
        return any(not isinstance(loss, HarmlessLoss) for loss in self.losses)


@dataclass(frozen=True, slots=True)
class NewCopy:
    """A copy that replaces the present one.

    Attributes:
        source: the range of offsets in the external topic that it will contain, at the time of the plan.
        lacks_until_ms: the latest event time at which the new copy may lack events; None if it lacks none.
    """

    source: Log
    lacks_until_ms: int | None


@dataclass(frozen=True, slots=True)
class CopyChange:
    """What happens to the copy ``topic``.

    Without a ``new_copy``, it keeps its events. ``effects``, ``losses``, ``reasons`` and ``needs`` are texts for the user, as in
    `Change`.

    Attributes:
        first_offsets: copiers skip to these offsets of the source, by partition.
        forgets_gaps: whether the records that they have skipped so far count as sent again.
    """

    topic: Topic
    effects: tuple[str, ...] = ()
    losses: tuple[str, ...] = ()
    new_copy: NewCopy | None = None
    reasons: tuple[str, ...] = ()
    needs: tuple[str, ...] = ()
    first_offsets: Mapping[int, int] = field(default_factory=dict)
    forgets_gaps: bool = False


@dataclass(frozen=True, slots=True)
class Refill:
    """How the table of a view gets the rows back that Cassandra has lost.

    Attributes:
        generation: the generation of the rows in the storage and the result topic.
        writes_rows: whether those rows fit the declaration, and so are written to Cassandra.
        has_gap: whether they may lack changes.
        is_exact: whether the table is right afterwards. Otherwise a rebuild follows.
        is_only_behind: whether the table only lacks the changes that Kafka has deleted before the sinks had written them.
    """

    view: str
    generation: int
    writes_rows: bool
    has_gap: bool
    is_exact: bool
    is_only_behind: bool


@dataclass(frozen=True, slots=True)
class SeedPlan:
    """What the new and rebuilt tables and views begin with.

    Attributes:
        tables: how to make their seeds, and those of the views over them.
        continued_topics: the topics of the running views with whose states new readers begin.
        histories: the earlier results of each view, by name. New readers begin with the frozen rows in their tables.
        continuations: the views that continue a stored state instead of computing it, by name.
        snapshot_candidates: the views that should continue a snapshot, because a gap keeps some from their present state.
        replayed_views: the loaded states of a snapshot that views continue. None if they continue the workers' checkpoints, which
            `fluvial apply` only reads when it begins.
    """

    tables: tuple[TableSeeds, ...] = ()
    continued_topics: tuple[str, ...] = ()
    histories: ViewHistories = field(default_factory=dict)
    continuations: Mapping[str, Continuation] = field(default_factory=dict)
    snapshot_candidates: frozenset[str] = frozenset()
    replayed_views: "StateLoader | None" = None

    @property
    def restored_tables(self) -> dict[str, RestoredTable]:
        """The tables that get other rows than their stored ones, by name."""
        return {one.recipe.step.table.name: one.recipe.restored for one in self.tables if one.recipe.restored}


@dataclass(frozen=True, slots=True)
class Alterations:
    """What happens while the services pause, apart from the rebuilds.

    Attributes:
        lost_topics: the topics whose checkpoints do not fit their logs, or are no longer needed.
        dropped_tables: the Cassandra tables of removed views.
        dropped_topics: the topics of these views, and the task topics of dropped stored tables.
        released_topics: the topics that outlive their dropped table or view, and whose records Kafka may then expire.
        copies: what happens to the changed external topics.
        tables_to_validate: the tables that get a NOT NULL without a rebuild; see `edits.required_columns`.
        blocked_views: the views that cannot be read while their rows are switched.
    """

    lost_topics: tuple[str, ...] = ()
    dropped_tables: tuple[str, ...] = ()
    dropped_topics: tuple[str, ...] = ()
    released_topics: tuple[str, ...] = ()
    copies: tuple[CopyChange, ...] = ()
    tables_to_validate: tuple[str, ...] = ()
    blocked_views: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class KeptRows:
    """What happens to the rows that cannot be computed again.

    Attributes:
        saved_views: the views whose events expire, so that their rows belong in the storage.
        refills: one for each of these views whose Cassandra table has lost rows.
        restored: the rows of a snapshot to which the frozen rows of a view return, by view.
    """

    saved_views: tuple[str, ...] = ()
    refills: tuple[Refill, ...] = ()
    restored: Mapping[str, RestoredRows] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ChangePlan:
    """All changes. The user is shown the first five attributes, and the ``steps``, which follow from the others.

    Attributes:
        changes: each after those that it depends on.
        unchanged: the views that continue.
        notes: what the user should know about the unchanged views.
        incomplete_tables: what each stored table lacks afterwards, if anything.
        left_out_tables: the stored rows of each table that is no longer declared, and not dropped.
        deployment: the deployment record with the planned rebuilds, still in the current revision. It lacks the offsets of these
            rebuilds until the seeds are made.
        new_declarations: what services will run, unless they do already.
    """

    changes: tuple[Change, ...] = ()
    unchanged: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    incomplete_tables: Mapping[str, list[str]] = field(default_factory=dict)
    left_out_tables: Mapping[str, int] = field(default_factory=dict)
    deployment: DeploymentRecord = field(default_factory=DeploymentRecord)
    new_declarations: AppliedDeclarations | None = None
    seeds: SeedPlan = field(default_factory=SeedPlan)
    alterations: Alterations = field(default_factory=Alterations)
    rows: KeptRows = field(default_factory=KeptRows)
    steps: tuple[Step[Any], ...] = ()

    @property
    def has_losses(self) -> bool:
        """Whether something cannot be restored afterwards."""
        return any(change.losses for change in self.changes)

    @property
    def is_partial(self) -> bool:
        """Whether another plan must follow."""
        return PlanAgain() in self.steps

    def describe_steps(self) -> tuple[str, ...]:
        """Return a few words for each step."""
        return tuple(step.describe() for step in self.steps)

    def require_applicable(self) -> None:
        """Check that no change needs anything.

        Raises:
            ChangeError: one does.
        """
        for change in self.changes:
            if change.needs:
                hint = f"it needs {change.needs[0]}"
                if self.seeds.restored_tables:
                    hint = "see NEEDS. To accept these losses, repeat this command with --incomplete"
                raise ChangeError(f"cannot {change.action} {change.name}, so nothing was changed", hint=hint)


def table_effects(table: TableChange) -> Iterator[str]:
    """Yield what `fluvial apply` does to the Cassandra table of a view."""
    if table.is_missing:
        yield "create its Cassandra table"
    if table.replaced_because:
        yield f"drop its Cassandra table and create it again, because {table.replaced_because}"
    added: Mapping[str, str] = table.added
    yield from (f"add column {name} ({kind})" for name, kind in added.items())
    yield from (f"drop column {name}" for name in table.dropped)


@dataclass(slots=True)
class Applied:
    """The result of `fluvial apply`: the numbers of deleted rows by view, and what the user should know or do."""

    deleted_rows: dict[str, int] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
