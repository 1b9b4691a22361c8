"""Finds the reasons for rebuilds, by comparing the declarations with what is deployed.

The reasons are edits, options such as ``--rebuild``, new copies of external topics, and losses of checkpoints, records or
Cassandra rows. Each is a text for the user. The planner of `fluvial apply` calls the methods of `Findings`, and then plans the
rebuilds.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from functools import cached_property

from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.compare import lost_checkpoints
from fluvial.deployment.changes.deployed import read_deployed
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.deployment.changes.views.deployed_tables import DeployedCheckpoints
from fluvial.deployment.provision.deployment import check_new_sources
from fluvial.deployment.stores.losses import StoreCheck
from fluvial.deployment.stores.saved_views import SavedViews
from fluvial.errors import StorageUnavailableError
from fluvial.operations.apply.changes import Change, CopyChange, NewCopy, PlanOptions
from fluvial.operations.apply.planning.copies import INTERRUPTED, CopyPlanner
from fluvial.operations.apply.planning.sink_gaps import SinkGaps
from fluvial.operations.apply.planning.trusted_views import list_trusted_views
from fluvial.operations.apply.sources import Damage, PlanSources
from fluvial.operations.apply.views.lost_table import LostTable
from fluvial.operations.apply.views.plan import ViewPlanner
from fluvial.operations.apply.views.tables import TablePlanner
from fluvial.producers.external.positions import read_positions
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.set_back import find_set_back_topics, refuse_lost_resize
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX, TableStep
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog


class Findings:
    """The deployed state, and the reasons for rebuilding each view that the methods have found so far. Blocking.

    Attributes:
        rows: reads the tables of views in Cassandra.
        views: the planner of each view, by name.
        lost_topics: the topics whose checkpoints no longer fit their logs.
        lost_generations: for each view that has lost rows or records, the generation of these.
        lost_tables: the views with saved rows whose Cassandra table has lost rows, by name.
        copies: the planned changes of external topics. ``new_copies`` has those that are copied again.
        sink_gaps: the results that Kafka has deleted before sinks had written them.
    """

    def __init__(
        self, settings: Settings, catalog: Catalog, options: PlanOptions, registry: Registry, rows: KeyspaceReader
    ) -> None:
        self.settings = settings
        self.catalog = catalog
        self.options = options
        self.rows = rows
        self.plans = catalog.plans(settings.worker.pipelines)
        views = catalog.select_views(settings.worker.pipelines)
        self._running_plans = read_deployed_catalog(settings, catalog).plans(settings.worker.pipelines)
        table_topics = [table.topic for table in catalog.select_tables(settings.worker.pipelines)]
        self.deployed = read_deployed(settings, list(dict.fromkeys([*self.plans, *self._running_plans, *table_topics])))
        self.deployment = self.deployed.deployment
        self._reasons: dict[str, list[str]] = defaultdict(list)
        self.lost_topics: list[str] = []
        # Event topics whose events are gone, and those that have got more partitions.
        self.emptied: set[str] = set()
        self.widened: set[str] = set()
        self.lost_generations: dict[str, int] = {}
        self.sources = PlanSources(settings, catalog, registry, self.deployed, rows)
        self._external = {topic.name: topic for topic in catalog.external_topics(settings.worker.pipelines)}
        self.copies: list[CopyChange] = []
        self.new_copies: dict[str, NewCopy] = {}
        self.saved_views = SavedViews(settings, views, self.deployed.manifests.values())
        is_repair = options.rebuild or options.restored
        trusted_names = set() if is_repair else list_trusted_views(views, self.deployed)
        trusted_names -= {view.name for view in self.saved_views.views}
        with closing(StoreCheck(settings, catalog, self.deployment, rows.session, registry)) as check:
            losses = check.find_losses(trusted_names=trusted_names)
            if losses and trusted_names:  # their cause may have reached the others too
                losses = check.find_losses()
        self.sink_gaps = SinkGaps(settings, catalog, self.deployment)
        self._store_losses = [*self.saved_views.add_losses(losses), *self.sink_gaps.list_losses()]
        self.lost_tables = dict(self._examine_lost_tables())
        self.views = {
            view.name: ViewPlanner(view, self.sources, options, self.lost_tables.get(view.name)) for view in views
        }
        self.added_views = {name for name, planner in self.views.items() if planner.comparison.is_added}

    @cached_property
    def checkpoints(self) -> "DeployedCheckpoints":
        """The checkpoints that the workers have written."""
        return DeployedCheckpoints(self.settings, self.deployment)

    def is_beginning(self, view: str) -> bool:
        """Return whether a view is new or rebuilt."""
        return view in self._reasons or view in self.added_views

    def add_readers(self, readers: Collection[str]) -> None:
        """Give a reason to views that read a view of ``--rebuild``, unless the workers leave them out."""
        for name in sorted(readers):
            if not any(state.is_left_out for state in self.deployed.current(name)):
                self._add_reason(name, "it shares the work of a view that --rebuild names")

    def compare_stored_tables(self, damage: Damage) -> "dict[str, TablePlanner]":
        """Return the planner of each table, by its name. The views of a table that is rebuilt get a reason."""
        declared = self.catalog.select_tables(self.settings.worker.pipelines)
        if not declared:
            return {}
        tables = {
            one.name: TablePlanner(TableStep(one), self.sources, self.checkpoints, self.options, damage)
            for one in declared
        }
        examined: dict[str, list[PlannedView]] = {}
        # A join that is rebuilt with one table may need more of another.
        while pending := [name for name in tables if examined.get(name) != self.list_beginning_views(tables[name])]:
            table = tables[pending[0]]
            examined[pending[0]] = self.list_beginning_views(table)
            table.provide_for(examined[pending[0]])
            for view in self.plans[table.step.table.task_topic].views if table.reasons else ():
                self._add_reason(view.name, f"table {table.step.table.name} is rebuilt")
            self._restart_interrupted_rebuilds()
        return tables

    def list_beginning_views(self, table: "TablePlanner") -> list[PlannedView]:
        """Return the new and rebuilt views of a table."""
        views = self.plans[table.step.table.task_topic].views
        return [view for view in views if self.is_beginning(view.name)]

    def plan_copies(self) -> list[Change]:
        """Return the changes of external topics. The readers of a new copy get a reason."""
        check_new_sources(self.sources.catalog)
        changes = []
        for name, position in read_positions(self.settings.kafka, self._external).items():
            planner = CopyPlanner(self.sources, self._external[name], position)
            is_named = name in self._named_topics().values()
            reasons = planner.find_reasons() + (["--rebuild names it"] if is_named else [])
            if not reasons and self._awaits_new_copy(name):
                reasons.append(INTERRUPTED)
            keeps_copy = self.options.keep_copies or (planner.changes_only_defaults and not self._awaits_new_copy(name))
            copy = CopyChange(self._external[name])
            if reasons:
                copy = planner.plan_kept_copy() if keeps_copy and not is_named else planner.plan_new_copy()
            if copy.new_copy is None and name in self._list_repaired_topics():
                copy = planner.forget_gaps(copy)
            if copy.new_copy is None:
                copy = planner.skip_gaps(copy)
            if not (reasons := [*reasons, *copy.reasons]):
                continue
            self.copies.append(copy)
            needs = () if self.options.incomplete else copy.needs
            changes.append(Change(name, "copy", 0, tuple(reasons), copy.effects, losses=copy.losses, needs=needs))
            if copy.new_copy is not None:
                self.new_copies[name] = copy.new_copy
                self.lost_topics.append(name)
                views = [planner.view for planner in self.views.values()]
                for view in (view for view in views if any(table.topic == name for table in view.tables.values())):
                    self._add_reason(view.name, f"{name} is copied again")
        return changes

    def _list_repaired_topics(self) -> set[str]:
        """Return the topics of the tables whose accepted gaps the user declares repaired."""
        names = self.options.rebuild if self.options.forgets_named_gaps else ()
        return {table.topic for table in self.catalog.tables.values() if TABLE_PREFIX + table.name in names}

    def _awaits_new_copy(self, topic: str) -> bool:
        """Return whether a rebuild is recorded whose first offsets were to come from a new copy."""
        paused = [rebuild for rebuild in self.deployment.rebuilds.values() if rebuild.status == "paused"]
        parts = [part for rebuild in paused for part in rebuild.inputs if part.topic == topic]
        return any(part.end_offsets and not part.first_offsets for part in parts)

    def _named_topics(self) -> dict[str, str]:
        """Return the full names of the external topics among those to rebuild. A view of the same name comes first."""
        names = {name: self.settings.kafka.topic(name) for name in self.options.rebuild if name not in self.views}
        return {name: topic for name, topic in names.items() if topic in self._external}

    def _examine_lost_tables(self) -> "Iterator[tuple[str, LostTable]]":
        for view in self.saved_views.views:
            losses = [loss for loss in self._store_losses if loss.view == view.name]
            if any(loss.is_of_table for loss in losses):
                yield view.name, LostTable(self.settings, self.saved_views.storage, view, losses)

    def find_lost_stores(self) -> None:
        """Add the reasons that follow from lost checkpoints, records and tables."""
        for topic in self.plans | self._running_plans:
            if (lost := lost_checkpoints(topic, self.deployed)) is not None:
                self.lost_topics.append(topic)
                self._note_lost_topic(topic, lost[0], self.emptied if lost[1] else self.widened)
        set_back_topics = self._find_set_back_topics()
        if not self.options.restored:
            refuse_lost_resize(set_back_topics, self.deployment)
        for topic in set_back_topics:
            if topic in self._running_plans and topic not in self.emptied:
                self.lost_topics.append(topic)
                self._note_lost_topic(topic, "Kafka was set back", self.emptied)
        origins = {table.topic for table in self.catalog.routed_tables.values()}
        for loss in self._store_losses:
            self.lost_generations[loss.view] = max(loss.generation, self.lost_generations.get(loss.view, 0))
            if loss.is_of_table and loss.view in self.lost_tables:
                continue  # it may need no rebuild
            if loss.kind != "partitions added" and loss.topic in origins:
                self.emptied.add(loss.topic)
            # Other views may have begun in the shared topic after the loss.
            if loss.topic not in self._running_plans or loss.topic == self.catalog.shuffle_topic:
                self._add_reason(loss.view, loss.reason)
            elif loss.topic not in self.lost_topics:
                self.lost_topics.append(loss.topic)
                self._note_lost_topic(
                    loss.topic, loss.reason, self.widened if loss.kind == "partitions added" else self.emptied
                )
        for name, reason in self.sink_gaps.list_alert_reasons().items():
            self._add_reason(name, reason)

    def _find_set_back_topics(self) -> list[str]:
        if self.settings.storage.url and self.catalog.tables:
            with suppress(StorageUnavailableError):  # most plans need no file
                return find_set_back_topics(self.settings, self.checkpoints.store.storage, self.deployment)
        return []

    def _note_lost_topic(self, topic: str, reason: str, event_topics: set[str]) -> None:
        plan = self._running_plans.get(topic)
        if plan is None:
            return
        for name in (view.name for view in plan.views):
            if name in self.views:
                self._add_reason(name, reason)
        if plan.upstream is None:
            event_topics.add(topic)

    def find_changed_declarations(self) -> None:
        """Add the reasons that follow from edits and options."""
        named = [name.removeprefix(TABLE_PREFIX) for name in self.options.rebuild if name not in self._named_topics()]
        self.catalog.check_names(",".join(named))
        for name, planner in self.views.items():
            for reason in planner.comparison.find_reasons():
                self._add_reason(name, reason)

    def _restart_interrupted_rebuilds(self) -> None:
        if self._reasons or self.added_views or self.copies:
            for name, rebuild in self.deployment.rebuilds.items():
                # New seeds replace those of an earlier run.
                is_preparing = rebuild.is_waiting or (rebuild.archive and rebuild.is_unfinished)
                if is_preparing and name in self.views and name not in self._reasons:
                    self._add_reason(name, "its last rebuild was interrupted")

    def _add_reason(self, name: str, reason: str) -> None:
        if reason not in self._reasons[name]:
            self._reasons[name].append(reason)

    def extend_reasons(self) -> dict[str, list[str]]:
        """Return the reasons of all views that are rebuilt, including those whose last rebuild was interrupted."""
        self._restart_interrupted_rebuilds()
        return {name: own for name, own in self._reasons.items() if name in self.views}
