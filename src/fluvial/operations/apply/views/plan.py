"""Decides how `fluvial apply` rebuilds one view: from which state, and with which plan.

Any row of a view may depend on any record, so a view is replaced as a whole. It normally computes its rows from the stored
tables, because that also repairs a wrong state. It continues a stored state instead during a restore, or if it is unchanged and
computing would lose the results of expired events.

`comparison` says whether a view needs a rebuild, and `rebuilds` works out the consequences of the decisions here.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from fluvial.base.transport.deployment import PRESENT_STATE, Rebuild
from fluvial.deployment.changes.views.plan_versions import choose_sharing_version
from fluvial.operations.apply.changes import Change, PlanOptions
from fluvial.operations.apply.histories import Continuation, Obstacle, ViewHistories, ViewHistory
from fluvial.operations.apply.sources import Damage, PlanSources
from fluvial.operations.apply.views.comparison import ViewComparison
from fluvial.operations.apply.views.continuation import plan_continuation, would_lose_results
from fluvial.operations.apply.views.lost_table import LostTable
from fluvial.operations.apply.views.plan_choice import choose_plan
from fluvial.operations.apply.views.rebuilds import RebuildPlanner
from fluvial.operations.apply.views.tables import TablePlanner
from fluvial.operations.apply.views.unchanged_views import DeployedVersion, PresentStates
from fluvial.stream_apps.plan.views.planned import PlannedView

BLOCKED_READERS = "refuse queries while its rows are switched; CQL can find old and new rows then, or only some"


class ViewPlanner:
    """Makes the decisions for one view. Wherever a method takes ``tables``, these are the plans of the view's own tables.

    All methods block, and raise a `FluvialError` if a server does not answer.

    Attributes:
        view: the view as it is declared.
        comparison: how it differs from what is deployed.
        continuation: how it continues a stored state, once that is decided; None if it computes its rows.
    """

    def __init__(
        self, view: PlannedView, sources: PlanSources, options: PlanOptions, lost_table: LostTable | None = None
    ) -> None:
        self.view = view
        self.comparison = ViewComparison(view, sources, options, lost_table)
        self.continuation: Continuation | None = None
        self._obstacle: Obstacle | None = None
        self._sources = sources
        self._options = options
        self._accepts_losses = options.incomplete and view.name in options.rebuild

    def choose_continuation(self, tables: Sequence[TablePlanner]) -> None:
        """Decide whether a restore takes the view's state from a snapshot."""
        if self._options.snapshot_views is not None:
            self.follow(plan_continuation(self._options.snapshot_views, self.view.name, tables, self._sources))
        elif self._options.restored:
            self.follow(Obstacle("no snapshot has its state"))

    def needs_present_state(self, tables: Sequence[TablePlanner]) -> bool:
        """Return whether computing the view again would lose anything that the user has not given up."""
        if self.comparison.is_new or self._accepts_losses:
            return False
        if self.comparison.last.unpublished_state == PRESENT_STATE:
            return True
        expired = [table.find_expired_events() for table in tables]
        if not any(one.horizon_ms for one in expired):
            return False
        return would_lose_results(self.choose_version(tables, ()), expired, self._sources.settings.clients.now_ms())

    def plan_present_state(
        self, states: PresentStates, damage: Damage, tables: Sequence[TablePlanner]
    ) -> Continuation | Obstacle | None:
        """Return how the view would continue its checkpoints, or why it cannot. Return None if it is new or changed."""
        comparison = self.comparison
        can_continue = comparison.has_state and not self._accepts_losses
        version = states.find_deployed_version(self.view, tables) if can_continue else None
        if version is None:
            return None
        is_refilled = comparison.lost_table is not None and comparison.lost_table.refill.is_exact
        if not self._has_table_of(version) or (self.view.name in damage.generations and not is_refilled):
            return Obstacle("some of its rows or records are lost")
        return states.plan_continuation(version, tables)

    def _has_table_of(self, version: DeployedVersion) -> bool:
        """Return whether its Cassandra table is the one that its deployed state has written."""
        comparison = self.comparison
        if comparison.last.unpublished_state == PRESENT_STATE and self.view.declared.renames:
            return not comparison.table.is_missing  # the seeds of the interrupted run have all rows, with the new names
        if version.deployed_view is not None and comparison.old_names:
            return comparison.edit is not None and comparison.edit.deployed == version.deployed_view.layout
        return not (comparison.table.alters or comparison.table.is_missing)

    def follow(self, outcome: Continuation | Obstacle | None) -> None:
        """Let the view continue a state, or remember why it cannot, so that its plan can say so."""
        if isinstance(outcome, Continuation):
            self.continuation = outcome
        else:
            self._obstacle = outcome

    def choose_version(
        self, tables: Sequence[TablePlanner], digests: Collection[str], histories: Mapping[str, ViewHistory] = {}
    ) -> PlannedView:
        """Return the view with the plan that it gets. ``digests`` are those of the running views that it reads.

        That is the plan which loses the least of the expired events, unless the user accepts the loss. If no events expire, it
        is the plan that shares the most work with the running views.
        """
        if self.continuation is not None:
            return self.continuation.view
        expired = [table.find_expired_events() for table in tables]
        has_expired_events = any(table.horizon_ms for table in expired)
        if not self.view.has_expiring_input and not has_expired_events:
            return choose_sharing_version(self.view, digests)
        if self._accepts_losses or self.view.variant or not has_expired_events:
            return self.view
        table = None if self.comparison.is_new else self.comparison.table_of_frozen_rows
        return choose_plan(self.view, table, expired, histories, digests, self._sources.settings.clients.now_ms())

    def plan(
        self,
        reasons: Sequence[str],
        damage: Damage,
        tables: Sequence[TablePlanner],
        histories: ViewHistories,
        shared_names: Collection[str],
    ) -> tuple[Rebuild, Change]:
        """Return the view's rebuild, and its description. It shares the running views in ``shared_names``."""
        planner = RebuildPlanner(self.comparison, tables, damage, reasons)
        if self.continuation is None:
            rebuild, change = planner.plan_computed(self._obstacle, histories, shared_names)
        else:
            rebuild, change = planner.plan_continued(self.continuation)
        if self.comparison.has_foreign_table:  # no option overrides this, because no snapshot has these rows
            need = f"another name: the Cassandra table {self.view.name} is not that of a view. If you do not need it, drop it"
            change = replace(change, effects=(), losses=(), needs=(need,))
        return rebuild, change
