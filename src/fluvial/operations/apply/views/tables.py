"""Plans what happens to a stored table. Its rows may be the only ones left, so each change begins with them.

A table is rebuilt if its rows must be converted or moved, or if its log has been lost or replaced. The rebuild keeps the stored
rows, and reads the log or the archive again only where that adds something. All views of the table are rebuilt with it.

The "fate" of the log is "same", "truncated", "recreated", or "copied" again from an external topic. A `TableRecipe` says what the
rebuild does with the rows, and `TableInputs` has the stored rows and the records that it uses. The "snapshots" of a deployed
table are its states in the checkpoints.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import cached_property

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.formats.avro.sql_types import (
    SQL_TABLE,
)
from fluvial.base.formats.durations import format_duration
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.deployment import (
    AcceptedLoss,
    DeploymentRecord,
    Rebuild,
    RebuildInput,
)
from fluvial.deployment.changes import ChangeError, HarmlessLoss
from fluvial.deployment.changes.compare import (
    describe_changes,
)
from fluvial.deployment.changes.views.deployed_tables import DeployedCheckpoints, DeployedTable
from fluvial.deployment.changes.views.edits.counts import EditCounts
from fluvial.deployment.changes.views.edits.declarations import rename_columns
from fluvial.deployment.changes.views.routed_inputs import choose_inputs_class
from fluvial.deployment.changes.views.routed_rows import choose_rows_class
from fluvial.deployment.changes.views.table_changes import LogFate, TableRecipe, TableSeeds
from fluvial.deployment.changes.views.table_inputs import TableInputs
from fluvial.deployment.changes.views.table_rows import TableRows
from fluvial.deployment.provision.table_subjects import (
    list_unfitting_columns,
)
from fluvial.errors import LostFileError
from fluvial.operations.apply.changes import Change, NewCopy, PlanOptions
from fluvial.operations.apply.edits.defaults import describe_replaced_defaults, list_replaced_defaults
from fluvial.operations.apply.sources import Damage, PlanSources
from fluvial.operations.apply.views.expired_events import ExpiredEvents
from fluvial.stream_apps.plan.views.nodes import POSITION
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.plan.views.table_schemas import describe_routing
from fluvial.stream_apps.views.messages.expiry_marks import compute_horizon
from fluvial.stream_apps.views.storage.changes import numbers_of
from fluvial.stream_apps.views.tables.history import Period, TableHistory, find_accepted_retention
from fluvial.stream_apps.views.tables.origin_offsets import count_between
from fluvial.stream_apps.views.tables.widening import find_type_conflicts

ALL_RECORDS = "an archive of the deleted records (--archive). `fluvial apply --incomplete` computes it without them"


_IDENTITY = (
    "an identity, by which stored events are recognized in the new copy; or --keep-copies. --incomplete drops them"
)


class TablePlanner:
    """Compares one table with what is deployed, and plans its rebuild.

    Its methods block, and raise a `FluvialError` if a server does not answer.

    Attributes:
        reasons: why it is rebuilt, together with its views.
        regroups_keys: whether rows that were in different partitions get the same record key, or have it.
        loses_view_state: whether the change discards the state of a view in its topic.
    """

    def __init__(
        self,
        step: TableStep,
        sources: PlanSources,
        checkpoints: DeployedCheckpoints,
        options: PlanOptions,
        damage: Damage,
    ) -> None:
        self.step = step
        self.loses_view_state = False
        self._table = step.table
        self._topic = step.table.topic
        self._is_routed = step.table.division.is_routed
        self._sources = sources
        self._options = options
        self._damage = damage
        self._deployment = sources.deployed.deployment
        self._restored = options.restored.get(step.table.name)
        self._new_copy: NewCopy | None = damage.new_copies.get(self._topic)
        self._deployed = DeployedTable(
            checkpoints, sources.catalog.plans()[self._table.task_topic], step, sources.registry, self._restored
        )
        if step.table.task_topic in damage.emptied:
            self._deployed.prefer_newer_lists()
        self._loader = options.snapshot_views.loader if options.snapshot_views else None
        self._replayed = self._loader.tables[step.table.name] if self._loader else []
        self._deployed.prefer_replayed(self._replayed)
        self._last = self._deployed.last_rebuild
        self._edit = self._deployed.edit
        self._is_named = not {step.name, step.table.name}.isdisjoint(options.rebuild)
        self._require_own_division()
        self._require_same_arrival_time()
        self._fate = self._find_fate()
        regroupings = list(self._find_regroupings())
        self.regroups_keys = bool(regroupings)
        self._moves = [*self._find_other_tasks(), *regroupings]
        unchanged = TableRecipe(step, is_rebuilt=True, log=self._fate)
        self._deployed_rows = self._open_rows(self._open_inputs(unchanged))
        self._has_lost_files = False
        self._conversion_counts = self._count_conversion()
        self._edit_reasons = list(self._find_edit_reasons())
        self.reasons = list(dict.fromkeys([*self._moves, *self._find_reasons()]))
        self._inputs = self._choose_inputs(TableRecipe(step, is_rebuilt=bool(self.reasons)))

    def provide_for(self, views: Sequence[PlannedView]) -> None:
        """Decide whether the table must be rebuilt for some views that begin with it.

        That is the case if it has a gap, or if the log or the archive has records or columns that they need and that it lacks.
        """
        is_read = bool(views) or self._options.fills_tables
        if not self.reasons and (is_read or self._deployed.snapshots) and (obstacle := self._inputs.find_obstacle()):
            self.reasons.append(obstacle)
            self._inputs = self._choose_inputs(TableRecipe(self.step, is_rebuilt=True))
        if not is_read:
            return
        fields = {name for view in views for name in view.fields_of(self._table.name)}
        columns = None if self._options.fills_tables else fields
        if lacks := self._inputs.find_lacks().describe(columns):
            inputs = self._choose_inputs(TableRecipe(self.step, is_rebuilt=True, rereads=True))
            remaining = inputs.find_lacks().describe(columns)
            if restored := [lack for lack in lacks if lack not in remaining]:
                self.reasons += [f"it lacks {lack}" for lack in restored]
                self._inputs = inputs

    @property
    def inputs(self) -> TableInputs:
        """The stored rows and the records of which the table consists after the change."""
        return self._inputs

    @property
    def old_names(self) -> dict[str, str]:
        """The names that its stored rows have for the renamed columns, by their new ones."""
        return {new: old for old, new in self._edit.new_names.items()}

    @property
    def has_rows(self) -> bool:
        """Whether it has stored any records."""
        return any(partition.history.periods for partition in self._deployed.partitions)

    @property
    def has_state(self) -> bool:
        """Whether its rows are known, even if there are none."""
        return bool(self._deployed.snapshots) or self.has_rows

    @property
    def redistributes(self) -> bool:
        """Whether the rows of each record key come together."""
        return self._inputs.recipe.redistributes

    @property
    def forgets_gaps(self) -> bool:
        """Whether the user declares its accepted gaps repaired. Nothing can check that, so the plan lists it as a loss."""
        return self._options.forgets_named_gaps and self._is_named and self._fate == "same"

    def find_expired_events(self) -> ExpiredEvents:
        """Return what is left of its expired events. A new copy has them again."""
        return ExpiredEvents(self._inputs, None if self._keeps_rows else {})

    def plan_retention(self) -> Change | None:
        """Return the change of its retention, if there is one."""
        return _plan_retention(
            self._deployed, self._deployed_rows, self._deployment, self._sources.settings.clients.now_ms()
        )

    def list_edit_losses(self) -> list[str]:
        """Return the stored rows and values that its new declaration removes or alters."""
        losses = list(self._counts.describe_losses(self._edit))
        if self._has_lost_files:
            losses.append("any rows and values that do not fit its declaration. A lost file prevents counting them")
        elif self._new_copy is not None and (defaults := list_replaced_defaults(self._edit, self._last.edits)):
            try:
                losses += describe_replaced_defaults(defaults, self._deployed_rows.unedited)
            except LostFileError:
                losses.append("any previous defaults in its rows. A lost file prevents counting them")
        return losses

    def list_required_columns(self) -> list[str]:
        """Return the columns that an edit has made NOT NULL, for the deployment record after the change."""
        names = {*self._deployment.required_columns.get(self._table.name, ()), *self._newly_required_names}
        return sorted(
            one.name for one in self._table.columns if not one.is_nullable and not names.isdisjoint(one.names)
        )

    @property
    def needs_validation(self) -> bool:
        """Whether workers may store a null that the plan has not counted. A rebuild discards what they store meanwhile."""
        return bool(self._newly_required_names) and not self.reasons and not self._has_lost_files

    @property
    def _newly_required_names(self) -> set[str]:
        """The columns that become NOT NULL while workers go on storing rows.

        If the table gets another digest, workers that have the deployed declaration leave it out anyway.
        """
        return self._edit.newly_required_names if TableStep(self._edit.deployed).digest == self.step.digest else set()

    def describe_lacks(self) -> list[str]:
        """Return a text for each kind of records or columns that the table lacks after the change."""
        return self._inputs.find_lacks().describe() if self._keeps_rows else []

    def find_losses(self, view: PlannedView) -> Iterator[AcceptedLoss]:
        """Yield what a view lacks if it begins with the table."""
        if self._keeps_rows:
            for lack in self._inputs.find_lacks(view).describe(view.fields_of(self._table.name)):
                yield AcceptedLoss("deleted", self._topic, lack)
        elif self._new_copy is not None and self._new_copy.lacks_until_ms is not None:
            until = iso_from_ms(self._new_copy.lacks_until_ms)
            yield AcceptedLoss(
                "lost", self._topic, f"records of {self._topic} that Kafka has deleted, with times until {until}"
            )

    def list_known_gaps(self, view: PlannedView) -> list[AcceptedLoss]:
        """Return the records that a view would lack because the table already does, unless this change adds to them."""
        if not self._keeps_rows or self._inputs.skipped_records:
            return []
        return [AcceptedLoss("deleted", self._topic, lack) for lack in self._inputs.find_lacks(view).describe(())]

    def is_intact_for(self, views: Sequence[PlannedView]) -> bool:
        """Return whether workers just continue it, and all the ``views`` begin with its rows rather than with private copies."""
        return not self._is_recorded() and not any(map(self._inputs.choose_forks, views))

    def plan_seeds(self, views: Sequence[PlannedView], continued_topics: Collection[str]) -> TableSeeds | None:
        """Return how to make the seeds of the table and of some views; None if they all begin with the first record."""
        is_recorded = self._is_recorded()
        if not (views or is_recorded) or not (self._keeps_rows or self._is_routed):
            return None
        has_edited_records = bool(self._edit_reasons or self._last.edits or self._is_named) and self._has_input
        has_first_state = self.has_rows or self._restored or self._table.task_topic in continued_topics
        has_first_state = has_first_state or (self._is_routed and (is_recorded or self._last.differs_from_log))
        if not (has_first_state or self.redistributes or has_edited_records or any(self._deployed.log.first_offsets)):
            return None
        lacks_until_ms = self._new_copy.lacks_until_ms if self._new_copy else None
        return TableSeeds(
            replace(self._inputs.recipe, keeps_rows=self._keeps_rows),
            tuple(views),
            is_recorded=is_recorded,
            alters_rows=self._counts.changes_rows or self._has_lost_files,
            kept_until_ms=None if self._last.keeps_below else lacks_until_ms,
            replayed=self._replayed,
        )

    def plan_input(self) -> RebuildInput:
        """Return what a rebuild reads of the topic if it has no seed. The offsets of a new copy are not known yet."""
        log = self._deployed.log
        return RebuildInput(
            self._table.task_topic, () if self._new_copy else (0,) * len(log.end_offsets), log.end_offsets
        )

    def plan(self) -> tuple[Rebuild, Change] | None:
        """Return its rebuild and the description of that; None if workers just continue it."""
        if not self._is_recorded():
            return None
        last = self._last
        generation = self._deployment.generation(self.step.name)
        rebuild = replace(last, digest=self.step.digest, inputs=(self.plan_input(),))
        if not self.reasons:
            reason = "the workers have no checkpoint of it in this generation"
            status = last.status if last.is_unfinished else "log"
            return replace(rebuild, status=status), Change(
                self.step.name, "rebuild", generation, (reason,), ("keep its rows",)
            )
        generation = 1 + max([generation, *(one["generation"] for one in self._deployed.own_components)])
        has_lost_log = self._keeps_rows and self.has_rows and (self._fate != "same" or last.keeps_below)
        rebuild = replace(
            rebuild,
            status="paused",
            losses=(),
            former_tasks=(),
            raised_by=generation - self._deployment.worker_generation,
            edits=last.edits if self._fate == "same" else (),
            keeps_below=generation if has_lost_log else 0,
            combines_partitions=self._fate in ("same", "truncated")
            and (self.redistributes or last.combines_partitions),
        )
        if self._is_routed:
            # Until its first offsets are recorded, the new copy is incomplete.
            copies = [RebuildInput(self._topic, (), self._deployed.origin_log.end_offsets)] if self._new_copy else []
            rebuild = replace(rebuild, combines_partitions=True, inputs=(*rebuild.inputs, *copies))
        losses = dict(self._list_losses())
        needs = () if self._options.incomplete else tuple(filter(None, losses.values()))
        effects = tuple(self._list_effects())
        return rebuild, Change(
            self.step.name, "rebuild", generation, tuple(self.reasons), effects, tuple(losses), needs
        )

    # --- reasons

    @property
    def _has_input(self) -> bool:
        return any(self._deployed.origin_log.end_offsets) or self.has_rows

    def _find_edit_reasons(self) -> Iterator[str]:
        """Yield why its rows must be converted. That includes the records that no worker has stored yet."""
        deployed = self._deployed
        unedited = TableStep(self._edit.deployed)
        has_other_rules = any(component["fingerprint"] != self.step.digest for component in deployed.own_components)
        if has_other_rules:
            yield from describe_changes(deployed.description, self.step.describe())
        elif self._has_input and (unedited.digest != self.step.digest or self._edit.changes_keys):
            yield from describe_changes(unedited.describe(), self.step.describe())
        histories = [TableHistory.from_json(component["history"]) for component in deployed.own_components]
        if self._has_input:  # workers may store these columns at any moment
            types = {column.name: column.type for column in self._edit.deployed.columns}
            histories.append(TableHistory(types, (Period(tuple(types)),)))
        conflicts = [conflict for history in histories for conflict in find_type_conflicts(self._table, history)]
        yield from conflicts
        for name in sorted(self._edit.cleared_names) if self._has_input else ():
            yield f"column {name} has the name of a dropped one, whose values must not return"
        if self._conversion_counts.changes_rows and not (has_other_rules or conflicts):
            yield "some of its rows do not fit the new declaration"

    def _find_fate(self) -> LogFate:
        """Return what has become of the log from which its rows were read."""
        deployed = self._deployed
        if self._new_copy is not None:
            return "copied"
        if deployed.has_other_origin if self._is_routed else deployed.has_other_topic:
            return "recreated"
        is_truncated = self._is_origin_truncated() if self._is_routed else self._is_log_truncated()
        return "truncated" if is_truncated else "same"

    def _is_origin_truncated(self) -> bool:
        ends = self._deployed.origin_log.end_offsets
        is_ahead = any(count_between(ends, one.history.origin_offsets) for one in self._deployed.partitions)
        is_ahead |= self._restored is not None and self._restored.is_log_truncated
        # If the task topic was set back, all of Kafka may have been.
        is_set_back = not self._deployed.has_other_topic and self._is_log_truncated()
        return is_ahead or is_set_back or self._topic in self._damage.emptied

    def _is_log_truncated(self) -> bool:
        deployed = self._deployed
        ends = dict(enumerate(deployed.log.end_offsets))
        offsets = zip(deployed.snapshots, deployed.own_components, strict=True)
        is_ahead = any(component["next_offset"] > ends.get(number, 0) for number, component in offsets)
        is_ahead |= self._restored is not None and self._restored.is_log_truncated
        return is_ahead or (self._table.task_topic in self._damage.emptied and self.has_rows)

    def _require_own_division(self) -> None:
        deployed = self._deployed
        tasks = self._table.division.tasks
        if self._is_routed and len(deployed.log.end_offsets) not in (0, tasks):
            raise ChangeError(
                f"topic {self._table.task_topic} has {len(deployed.log.end_offsets)} partitions, but there are {tasks} tasks",
                hint="delete that topic, and run `fluvial apply`. Only worker.parallelism changes the number of tasks",
            )
        if not self._is_routed and any("origin_offsets" in one["history"] for one in deployed.own_components):
            raise ChangeError(
                f"table {self._table.name} is stored in {deployed.partition_count} tasks, which the deployment does not have",
                hint="stop the workers, and run `fluvial storage restore`",
            )

    def _require_same_arrival_time(self) -> None:
        """Refuse to turn a column with sent values into the time of arrival, or the reverse.

        The value of an event would depend on whether it comes from the stored rows or from the log.
        """
        if self._has_input and self._restored is None and (names := self._edit.switched_arrival_names):
            raise ChangeError(
                f"column {names[0]} of table {self._table.name} would have both sent values and times of arrival",
                hint="add or remove the option arrival_time only together with its column",
            )

    def _find_other_tasks(self) -> Iterator[str]:
        """Yield why its rows are divided among other partitions than the deployed ones."""
        deployed = self._deployed
        count = len(deployed.log.end_offsets)
        if self._is_routed:
            # The loader has levelled the horizons of the views that continue with these rows.
            follows_views = bool(self._restored and self._replayed and self._loader and self._loader.is_divided)
            has_other_count = deployed.partition_count not in (0, self._table.division.tasks)
            if deployed.was_unrouted or has_other_count or follows_views:
                yield "its rows are of other tasks"
        elif count and (deployed.partition_count != count or self._table.task_topic in self._damage.widened):
            yield f"topic {self._table.task_topic} has {count} partitions now"

    def _find_regroupings(self) -> Iterator[str]:
        """Yield why the rows of a record key are not in one partition."""
        deployed = self._deployed
        if self._is_routed:
            before = describe_routing(rename_columns(deployed.keyed_table, self._edit.new_names))
            after = describe_routing(self._table)
            if any(before[name] != after[name] for name in before.keys() & after.keys()):
                yield "the types of its record key change"
        record_key = self.step.describe()["record key"]
        old_key = deployed.record_key or self._read_registered_key() or record_key
        if old_key != record_key:
            yield f"record key changes from {old_key} to {record_key}"
        losses = [loss for rebuild in self._deployment.rebuilds.values() for loss in rebuild.losses]
        is_reported = self._is_named and any((loss.kind, loss.topic) == ("split", self._topic) for loss in losses)
        if is_reported or self._deployed.has_split_keys:
            yield "some keys have rows in several partitions"

    def _read_registered_key(self) -> str | None:
        if not any(self._deployed.origin_log.end_offsets):
            return None
        schema = self._sources.catalog.schema_of(self._topic)
        comparison = self._sources.registry.compare_with_latest(f"{self._topic}-value", schema)
        rules = comparison[0].get(SQL_TABLE) if comparison else None
        return self._edit.describe_key(f"({', '.join(rules['record_key'])})") if rules else None

    def _find_reasons(self) -> Iterator[str]:
        deployed = self._deployed
        last = self._last
        if self._fate != "same":
            events = {
                "truncated": "has lost records",
                "recreated": "was lost or created again",
                "copied": "is copied again",
            }
            yield f"{self._topic} {events[self._fate]}"
        if self._restored is not None:
            yield f"it is restored from {self._restored.origin}"
            yield from self._edit_reasons
            return
        if self._is_routed and (deployed.has_other_topic or self._is_log_truncated()):
            yield f"{self._table.task_topic} was lost, or has lost records"
        if last.status == "removed":
            yield "it is declared again"
        elif not self._edit_reasons and last.digest not in ("", self.step.digest):
            yield from describe_changes(deployed.description, self.step.describe())
        yield from self._edit_reasons
        if self._is_named:
            yield "--rebuild names it"
        if any(one["generation"] > self._deployment.generation(self.step.name) for one in deployed.own_components):
            yield "the record of its last rebuild is lost"
        if any(table.seed and len(deployed.snapshots) < len(table.first_offsets) for table in last.inputs):
            yield "some of its checkpoints are lost"

    def _is_recorded(self) -> bool:
        """Return whether the deployment gets a record of a rebuild for it, even if only to give it a new seed."""
        deployed = self._deployed
        if self.reasons or deployed.is_out_of_reach:
            return True
        # Workers discard the state of a replaced view, and with it a private copy from which no worker has made the table.
        return self.loses_view_state and any(
            one.history.periods and one.number not in deployed.snapshots for one in deployed.partitions
        )

    # --- its rows

    @property
    def _keeps_rows(self) -> bool:
        """Whether the rebuild begins with the stored rows. After a new copy, only if these have more, and can be recognised."""
        if self._new_copy is None:
            return True
        return self._has_more_than_copy and bool(self._table.identity or self._table.primary_key)

    @property
    def _has_more_than_copy(self) -> bool:
        if self._new_copy is None or not self.has_rows:
            return False
        return self._new_copy.lacks_until_ms is not None or bool(self._last.keeps_below)

    def _choose_inputs(self, recipe: TableRecipe) -> TableInputs:
        """Return the inputs of a recipe, after deciding whether its rows are converted, moved or read again."""
        last = self._last
        converts = bool(self._edit_reasons)
        needs_log = recipe.rereads or self._is_named or self._deployed.has_split_keys
        needs_log = needs_log or (converts and self._edit.may_admit_records)
        has_undone_rows = (
            self._restored is not None and bool(self._restored.revived_ms) and not self._deployed.is_undone
        )
        rereads = self._fate == "same" and (needs_log or has_undone_rows)
        recipe = replace(
            recipe,
            log=self._fate,
            rereads=rereads,
            converts=converts,
            redistributes=bool(self._moves) or (recipe.is_rebuilt and last.combines_partitions and not self._is_routed),
            accepts_losses=self._options.incomplete,
            forgets_gaps=self.forgets_gaps,
            restored=self._restored,
        )
        inputs = self._open_inputs(recipe)
        if converts and self._fate == "same" and inputs.find_lacks().complete_after:
            return self._open_inputs(replace(recipe, rereads=True))  # records had a column before it was declared
        return inputs

    def _open_inputs(self, recipe: TableRecipe) -> TableInputs:
        sources = self._sources
        schema = sources.catalog.schema_of(self._topic)
        if self._table.primary_key and any(one.history.horizon_ms for one in self._deployed.partitions):
            # An earlier version of an expired row may have a later time. It would come back, and count twice.
            recipe = replace(recipe, rereads=False)
        recipe = replace(recipe, has_lost_task_log=self._is_routed and self._is_log_truncated())
        return choose_inputs_class(self._table)(
            sources.settings, sources.registry, schema, self._deployed, self._last, recipe
        )

    def _open_rows(self, inputs: TableInputs) -> TableRows:
        plan = self._sources.catalog.plans()[self._table.task_topic]
        return choose_rows_class(self._table)(inputs, plan, self._deployment.generation(self.step.name) + 1)

    def _count_conversion(self) -> EditCounts:
        try:
            return self._deployed_rows.count_conversion()
        except LostFileError:
            self._has_lost_files = True
            return EditCounts()

    @cached_property
    def _counts(self) -> EditCounts:
        """The rows and values that the edit changes. Read this after `provide_for`, which may decide to read the log again."""
        rows = self._open_rows(self._inputs)
        if self._has_input and rows.may_displace_rows:
            try:
                return self._deployed_rows.add_differences(self._conversion_counts, rows.preview())
            except LostFileError:
                self._has_lost_files = True
        return self._conversion_counts

    # --- descriptions

    def _list_effects(self) -> Iterator[str]:
        if not self._keeps_rows:
            yield "store the records of the new copy"
            return
        inputs = self._inputs
        log = self._deployed.origin_log
        if any(one.history.periods for one in inputs.partitions):
            rows = "the restored rows" if self._restored else "its stored rows"
            yield f"convert {rows}" if self._counts.changes_rows else f"keep {rows}"
            if self._edit_reasons and self._edit.may_admit_records:
                yield "still lack the records that its previous declaration has dropped, where only stored rows are left"
        for later_name, name in self._deployed.undone_renames.new_names.items():
            yield f"keep the later values of {later_name} as {name}"
        for write in self._restored.undone_writes if self._restored else ():
            yield f"take back {write.describe()}"
        if self._counts.new_rows:
            yield f"get rows or versions that it does not have now: {self._counts.new_rows:,}"
        if (offsets := inputs.list_origin_starts()) is not None:
            is_archived = any(offset < first for offset, first in zip(offsets, log.first_offsets, strict=False))
            archive = f", beginning with the archive in {self._sources.settings.worker.archive}" if is_archived else ""
            yield f"read {max(sum(log.end_offsets) - sum(offsets), 0):,} records of {self._topic}{archive}"
        elif not self._table.identity and not self._table.primary_key and self.has_rows:
            yield "count events twice if you publish them again, because it has no identity"
        if self.redistributes and self._is_routed:
            yield "move its rows to the tasks of their record keys"
        elif self.redistributes:
            yield "move its rows to the partitions of their record keys"
        yield from (f"lack {lack}" for lack in inputs.find_lacks().describe())

    def _count_forgotten_records(self) -> int:
        """Return the size of the accepted gaps that the user declares repaired, without those that an archive fills."""
        if not self.forgets_gaps or not any(one.history.missing_records for one in self._deployed.partitions):
            return 0
        with_gaps = self._open_inputs(replace(self._inputs.recipe, forgets_gaps=False))
        return with_gaps.find_lacks().missing_records - self._inputs.find_lacks().missing_records

    def _list_losses(self) -> Iterator[tuple[str, str]]:
        """Yield each loss, and what it needs unless it is accepted. With an empty text, a confirmation suffices."""
        yield from ((loss, "") for loss in self.list_edit_losses())
        if not self._keeps_rows:
            if self._has_more_than_copy:
                yield "the stored rows that the new copy lacks", _IDENTITY
            return
        if count := self._count_forgotten_records():
            advice = "Only accept this if they were all published again; --incomplete keeps the warning"
            yield HarmlessLoss(f"the warning that it lacks up to {count:,} records. {advice}"), ""
        if count := self._inputs.skipped_records:
            when = "since the restored rows" if self._restored else "before they were stored"
            yield f"up to {count:,} records that Kafka has deleted {when}", ALL_RECORDS
        for deletion in self._inputs.list_missed_deletions():
            statement = f"the DELETE of {count_of(deletion.events, 'event')} at {iso_from_ms(deletion.time_ms)}"
            yield f"the effect of {statement}, if that is newer than its rows; repeat it afterwards", ""
        keeps_restored_rows = self._deployed.is_undone or any(one.history.periods for one in self._inputs.partitions)
        for time_ms in self._restored.revived_ms if self._restored and keeps_restored_rows else ():
            yield (
                f"the undo of the statement or import at {iso_from_ms(time_ms)}, which the restored rows still have",
                "",
            )
        if self._deployed.is_undone:
            schema = self._sources.catalog.schema_of(self._topic)
            new_names = self._deployed.undone_renames.new_names
            if columns := list_unfitting_columns(self._sources.registry, f"{self._topic}-value", schema, new_names):
                yield (
                    f"any values of {', '.join(columns)} in later records that do not fit the restored declaration",
                    "",
                )
            for name in sorted(new_names.keys() & {column.name for column in self._table.columns}):
                loss = f"the values of {new_names[name]} that producers still write as {name} from now on"
                yield f"{loss}, because that name is another column again. Stop them first", ""
        if self._fate == "truncated" and self.has_rows and not self._table.identity:
            yield "any records that were published since at the offsets of lost ones, because it has no identity", ""
        elif (
            self._fate == "truncated"
            and self._is_routed
            and any(one.history.deletions for one in self._deployed.partitions)
        ):
            yield "any records that were published since at the offsets of lost ones; publish them again", ""
        if self._fate in ("recreated", "truncated") and self.has_rows:
            newest_ms = max(
                period.newest_ms or 0 for one in self._deployed.partitions for period in one.history.periods
            )
            yield f"any lost records that it had not stored yet; its newest row is of {iso_from_ms(newest_ms)}", ""


def _plan_retention(
    deployed: DeployedTable, rows: TableRows, deployment: DeploymentRecord, now_ms: int
) -> Change | None:
    """Return the change of a table's retention, if there is one. Workers only apply a shorter one once that is recorded."""
    table = deployed.step.table
    histories = [partition.history for partition in deployed.partitions]
    accepted_ms = find_accepted_retention(table.name, histories, deployment)
    if accepted_ms == table.retention_ms or not (histories or table.name in deployment.retentions):
        return None
    before, after = (format_duration(one) if one else "unlimited" for one in (accepted_ms, table.retention_ms))
    reasons = (f"retention changes from {before} to {after}",)
    if not table.retention_ms or 0 < accepted_ms < table.retention_ms:
        effects = ["keep its rows for longer"]
        if horizon_ms := max((history.horizon_ms for history in histories), default=0):
            effects.append(f"still lack and refuse the events before {iso_from_ms(horizon_ms)}")
        return Change(table.name, "alter", 0, reasons, tuple(effects))
    horizon_ms = compute_horizon(now_ms, table.retention_ms)
    effect = f"drop events {after} after their {table.time}, and make older arrivals dead letters; no view changes"
    loss = f"its events before {iso_from_ms(horizon_ms)}: {_count_rows_before(rows, horizon_ms):,} stored rows"
    return Change(table.name, "alter", 0, reasons, (effect,), losses=(loss,))


def _count_rows_before(rows: TableRows, horizon_ms: int) -> int:
    """Count the rows before a horizon. It only reads the files that the horizon divides."""
    horizon = 1000 * horizon_ms
    runs = (run for table in rows.unedited for run in table.store.runs)
    count = 0
    for page in (page for run in runs for page in run.pages):
        if page.greatest_position < horizon:
            count += page.rows
        elif page.least_position < horizon:
            count += int((numbers_of(page.open([POSITION]), POSITION) < horizon).sum())
    return count
