"""Plans the conversion of the pipelines of releases up to 0.6 into views.

It changes nothing on any server, and leaves the rows of the new tables in a local database.

Each pipeline continues as the view with its name. Its stored rows are copied into a table NAME_history. If events are gone, a
table NAME_carried gets what they have added to each row, and the view adds these carried rows to its own result.

The "baseline" is the view's result over the remaining events, and the "residuals" are what the stored rows have beyond it. A
`Carry` says how the view merges each column. Its `Cutoff` is the time up to which late events are ignored, because they may
repeat missing ones. A column is "partial" if it still misses deleted events.
"""

# ruff: noqa: S608 -- all names are quoted

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.formats.quoting import quote_name
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes import HarmlessLoss
from fluvial.deployment.upgrade.pipelines import RULE_PREFIX
from fluvial.operations.apply.changes import Change, ChangePlan
from fluvial.operations.audit.views.reference import ViewReference
from fluvial.operations.upgrade import rollups
from fluvial.operations.upgrade.events import Events, load_events, survey_events
from fluvial.operations.upgrade.id_columns import find_id_columns
from fluvial.operations.upgrade.leftovers import LATE_SUFFIX, Leftovers, name_lookup
from fluvial.operations.upgrade.merges import MergeFinder
from fluvial.operations.upgrade.old_rows import OldRows, define_columns, load_old_rows, load_versions
from fluvial.operations.upgrade.residuals import IS_FINAL, LACKS_EVENTS, store_residuals
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.reading import read_newest_manifests
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, View
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.upgrade import GENERATED_FILE
from fluvial.stream_apps.plan.upgrade.carried_rows import (
    END,
    START,
    Carry,
    Cutoff,
    apply_cutoff,
    list_names,
    merge_carried_rows,
)
from fluvial.stream_apps.plan.upgrade.conversion_record import Conversion, read_conversion
from fluvial.stream_apps.plan.upgrade.covered_gaps import describe_covered_gaps
from fluvial.stream_apps.plan.upgrade.lineage import find_clock_columns, list_read_columns, trace_columns
from fluvial.stream_apps.plan.views.function_calls import define_functions
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.references import find_references
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.plan.views.syntax import column_of, function_of, parse_query, walk

MAX_NAME_LENGTH = 48
# The markers of transactions can follow the last record that a row names.
_MARKER_OFFSETS = 4
_DRAINING = (
    "the last rows of the former release: run its `fluvial run --until-caught-up`. --incomplete does without them"
)
# The last column of the primary key of a carried table whose rows have ids in their values.
_HAS_IDS = "has_carried_ids"
_HEADER = "-- `fluvial apply` has generated these tables for the rows of the pipelines of an earlier release.\n"


@dataclass(frozen=True, slots=True)
class ConversionPlan:
    """What the user is shown, what is recorded, the query for each table that is filled, and the logs that it relies on."""

    shown: ChangePlan
    conversion: Conversion
    selects: dict[str, str]
    events: list[Events]


@dataclass
class Survey:
    """Makes one plan. Blocking; raises a `FluvialError` if a server does not answer, or a stored row cannot be converted."""

    settings: Settings
    catalog: Catalog
    leftovers: Leftovers
    session: Any
    registry: Registry
    database: Any
    report: ReportProgress
    accepts_incomplete: bool

    def __post_init__(self) -> None:
        self._admin = KafkaAdmin.connect(self.settings.kafka)
        self._progress = GroupProgress(self.settings.kafka)
        self._reference = ViewReference(self.database, ())
        self._statements: list[str] = []
        self._selects: dict[str, str] = {}
        self._generated_names: list[str] = []
        self._events: dict[str, Events] = {}
        self._defined_names: set[str] = set()
        # By the name of a view: the columns that miss deleted events, although its rows are carried.
        self._partial_columns: dict[str, set[str]] = {}
        self._carried_views: list[str] = []
        # The carried views that have got a table of carried rows.
        self._carrying_views: set[str] = set()
        self._old_rows: dict[str, OldRows] = {}
        self._generation = max(
            [self.settings.worker.generation, *(state.generation for state in self.leftovers.states)]
        )

    def plan(self) -> ConversionPlan:
        """Return the plan."""
        leftovers = self.leftovers
        changes = [self._plan_lookup(topic) for topic in leftovers.lookups]
        views = [view for view in self.catalog.views if view.name in leftovers.successors]
        for view in sorted(self.catalog.views, key=lambda view: len(view.upstream)):
            if view in views:
                changes.append(self._plan_view(view))
            elif self._completes_hashtag_hours(view):
                changes += self._plan_new_hashtag_hours(view)
        ended_names = sorted(leftovers.owners.intersection(leftovers.filled_names).difference(leftovers.successors))
        changes += map(_plan_ending, ended_names)
        rules = {
            state.name.removeprefix(RULE_PREFIX) for state in leftovers.states if state.name.startswith(RULE_PREFIX)
        }
        alert_views = [view for view in self.catalog.views if view.declared.alert and view.declared.rule_name in rules]
        changes += [
            Change(view.name, "convert", 0, effects=("continue the alerts of its rule",)) for view in alert_views
        ]
        owners = {*leftovers.owners, *leftovers.successors, *(view.name for view in alert_views)}
        generation = 1 + max(self._generation, *map(leftovers.deployment.generation, owners or [""]))
        has_all_events = not (self._carried_views or ended_names)
        obsolete_topics, notes = self._plan_topics(has_all_events=has_all_events)
        effects = [f"delete the topics {', '.join(obsolete_topics)}"] if obsolete_topics else []
        changes.append(
            Change(
                "the deployment",
                "convert",
                0,
                ("it has pipelines",),
                (*effects, "apply the declarations"),
                needs=tuple(self._list_needs()),
            )
        )
        notes += [
            f"No view is named {name}, so that Cassandra table stays as it is. Only CQL can read it."
            for name in sorted(set(leftovers.filled_names).difference(leftovers.successors, ended_names))
        ]
        earlier_sql = next(
            (one.sql.text for one in self.catalog.declarations if one.sql and one.sql.file == GENERATED_FILE), ""
        )
        readers = [*views, *alert_views]
        conversion = Conversion(
            "copying",
            sql="\n".join([earlier_sql or _HEADER, *self._statements]) if self._statements else earlier_sql,
            copy_topics=list(map(self.settings.kafka.topic, self._generated_names)),
            views=leftovers.successors,
            tables=sorted({*self._selects, *(name for view in readers for name in view.tables)}),
            generations=dict.fromkeys(sorted(owners), generation),
            checkpoint_topics=sorted(
                {one.topic for one in leftovers.states} - {one.topic for one in leftovers.states if one.has_neighbours}
            ),
            obsolete_topics=obsolete_topics,
        )
        shown = ChangePlan(changes=tuple(changes), notes=tuple(notes))
        return ConversionPlan(shown, conversion, self._selects, list(self._events.values()))

    def _list_needs(self) -> Iterator[str]:
        for group in (self.settings.worker.group, self.settings.sink.group):
            if not self.leftovers.is_upgraded and self._admin.describe_group(group).members:
                yield f"the end of all services in the group {group}: stop them"
        if self.settings.worker.pipelines:
            yield "all tables and views: leave out worker.pipelines"

    def _plan_topics(self, *, has_all_events: bool) -> tuple[list[str], list[str]]:
        """Return the topics that have nothing of their own, and notes on the others."""
        copy_topics = set(map(self.settings.kafka.topic, self.leftovers.copy_topics))
        late_topics = {state.topic + LATE_SUFFIX for state in self.leftovers.states}
        logs = read_logs(self.settings, (copy_topics | late_topics) - {topic.name for topic in self.catalog.topics})
        obsolete = [
            topic
            for topic, log in logs.items()
            if log.first_offsets == log.end_offsets or (has_all_events and topic in copy_topics)
        ]
        if kept := ", ".join(topic for topic in logs if topic not in obsolete):
            note = f"These topics may have the last copies of some events, so they stay, but no erasure reaches them: {kept}."
            return obsolete, [note]
        return obsolete, []

    def _plan_lookup(self, topic: str) -> Change:
        name = name_lookup(self.settings, topic)
        keeping_effect = f"keep the topic {topic}, which no erasure reaches any more"
        table = self.catalog.tables.get(name)
        if table is None or not table.primary_key:
            return Change(
                name, "convert", 0, ("it is a lookup, and no changing table has its name",), (keeping_effect,)
            )
        self._selects[name] = load_versions(
            self.database, self.settings, self.registry, topic, self.leftovers.lookups[topic], table
        )
        effect = f"copy {count_of(self._count(self._selects[name]), 'version')} into table {name}"
        return Change(name, "convert", 0, ("it is a lookup",), (effect, keeping_effect))

    def _plan_view(self, view: PlannedView) -> Change:
        change = Change(
            view.name, "convert", 0, ("it is a pipeline",), ("replace its Cassandra table and its result topic",)
        )
        if view.name not in self.leftovers.tables:
            return change
        self.report(ProgressUpdate(view.name, "reading its rows"))
        old = self._load_old_rows(view.name)
        if old.count:
            [(generation,)] = self.database.execute(f"SELECT coalesce(max(generation), 0) FROM {old.table}").fetchall()
            self._generation = max(self._generation, generation)
            history = self._name_table(view.name, "history")
            ids = find_id_columns(view, old.types, old.key)
            self._add_table(history, ids.stored_types, old.primary_key, ids.add_lists(f"FROM {old.table}"))
            effects = (f"copy its {count_of(old.count, 'row')} with all columns into table {history}", *change.effects)
            change = replace(
                change, effects=effects, losses=(HarmlessLoss("its rows in Cassandra until they are written again"),)
            )
        if self._completes_hashtag_hours(view):
            old = rollups.complete_hashtag_hours(self.database, old, self._load_old_rows(rollups.HASHTAG_MINUTES))
            change = replace(change, effects=(*change.effects, f"add the open rows of {rollups.HASHTAG_MINUTES}"))
        times = [events.lacking_until_ms for events in self._list_events(view) if events.lacking_until_ms is not None]
        times += [self.settings.clients.now_ms()] if self.leftovers.has_lost_log(view.name) else []
        change = (
            self._plan_carry(view, old, max(times), change)
            if times
            else _add(change, effects=["compute all rows again"])
        )
        self.report(ProgressUpdate.finished(view.name, "planned"))
        return change

    def _plan_new_hashtag_hours(self, view: PlannedView) -> list[Change]:
        """Let the shipped view that release 0.1 lacked begin with the sums of its minutes. The trends of hours read it."""
        times = [events.lacking_until_ms for events in self._list_events(view) if events.lacking_until_ms is not None]
        if not times or rollups.HASHTAG_MINUTES not in self.leftovers.successors:
            return []
        hours = rollups.complete_hashtag_hours(self.database, None, self._load_old_rows(rollups.HASHTAG_MINUTES))
        loss = (
            "the exact number of authors in the hours whose events are gone: they get the greatest number of a minute"
        )
        change = Change(view.name, "convert", 0, (f"it adds up the rows of {rollups.HASHTAG_MINUTES}",), losses=(loss,))
        return [self._plan_carry(view, hours, max(times), change)]

    def _load_old_rows(self, name: str) -> OldRows:
        if name not in self._old_rows:
            keyspace = self.settings.cassandra.keyspace
            self._old_rows[name] = load_old_rows(self.database, self.session, keyspace, self.leftovers.tables[name])
        return self._old_rows[name]

    def _plan_carry(self, view: PlannedView, old: OldRows, until_ms: int, change: Change) -> Change:
        types = {column.name: column.type for column in view.columns}
        carry = self._describe_carry(view, old)
        if missing := [name for name in (*carry.identity, START) if name not in types]:
            loss = (
                f"the rows whose events are gone, and their open windows, because the view has no column {missing[0]}"
            )
            return _add(change, losses=[loss] if old.count else [])
        self.report(ProgressUpdate(view.name, "comparing its rows with the remaining events"))
        self._define(view)
        partial_columns = self._find_partial_columns(view)
        carry, residuals = self._compare_with_events(view, carry, old, until_ms, partial_columns)
        self._carried_views.append(view.name)
        gaps = {one.table.name: one.missing_records for one in self._list_events(view) if one.missing_records}
        self._statements.append(describe_covered_gaps(view.name, gaps))
        self._partial_columns[view.name] = set(partial_columns or ())
        # After the upgrade, the former release cannot run any more, and the user has given up the open windows.
        if not (self.accepts_incomplete or self.leftovers.is_upgraded or self._is_drained(view, old, until_ms)):
            change = replace(change, needs=(_DRAINING,))
        if not (count := self._count(f"FROM {residuals}")):
            return _add(change, effects=["compute all rows again"])
        self._store_carried_rows(view, carry, residuals)
        new_columns = [name for name in types if name not in old.types]
        self._partial_columns[view.name].update(new_columns)
        effects = [
            f"continue {count_of(count, 'row')} whose events are gone, from table {carry.table}, and compute the others"
        ]
        effects += [f"compute {', '.join(new_columns)} of those rows from the remaining events"] if new_columns else []
        return _add(
            change, effects=effects, losses=list(self._list_inexact_values(view, carry, residuals, partial_columns))
        )

    def _compare_with_events(
        self, view: PlannedView, carry: Carry, old: OldRows, until_ms: int, partial_columns: set[str] | None
    ) -> tuple[Carry, str]:
        """Return the carry with its cutoff, and the name of a table with its rows.

        The first comparison shows which rows lack events. The cutoff follows from these, and changes what is carried.
        """
        select = view.declared.select
        if sources := self._list_computed_sources(view):
            select = rollups.leave_out_open_windows(select, {name: self._load_old_rows(name) for name in sources})
        types = {column.name: column.type for column in view.columns}
        partial_merges = partial_columns and partial_columns & carry.merges.keys()
        residuals = store_residuals(self.database, carry, old, types, until_ms, select, partial_columns=partial_merges)
        if cutoff := self._choose_cutoff(view, carry, residuals, reads_events=partial_columns is None):
            carry = replace(carry, cutoff=cutoff)
            select = apply_cutoff(select, cutoff, self._list_other_views(view))
            store_residuals(self.database, carry, old, types, until_ms, select, partial_columns=partial_merges)
        return carry, residuals

    def _completes_hashtag_hours(self, view: PlannedView) -> bool:
        is_shipped = view.name == rollups.HASHTAG_HOURS and "social_posts" in view.tables
        return is_shipped and rollups.HASHTAG_MINUTES in self.leftovers.tables

    def _list_computed_sources(self, view: PlannedView) -> list[str]:
        return [name for name in rollups.list_computed_sources(view.declared.select) if name in self.leftovers.tables]

    def _list_other_views(self, view: PlannedView) -> list[View]:
        return [one for one in view.upstream if one.name not in self._carrying_views]

    def _choose_cutoff(self, view: PlannedView, carry: Carry, residuals: str, *, reads_events: bool) -> Cutoff | None:
        """Return the cutoff of a view, or None if late events need no care.

        They need none if repetitions count by definition, and no column depends on their order.
        """
        events = [one for one in self._list_events(view) if any(one.read_offsets)]
        has_identity = any(one.table.identity for one in events)
        has_order = any(merge.kind in ("first", "last") for merge in carry.merges.values())
        lacking_rows = f"FROM {residuals} WHERE {LACKS_EVENTS}"
        if carry.shape == "latest" or not (has_identity or has_order) or not self._count(lacking_rows):
            return None
        times_ms = [one.newest_missing_ms for one in events if one.newest_missing_ms is not None]
        now_ms = self.settings.clients.now_ms()
        cutoff = Cutoff(now_ms if self.leftovers.has_lost_log(view.name) else max(times_ms, default=now_ms))
        is_closed = replace(carry, cutoff=cutoff).is_closed(END)
        [(since_ms,)] = self.database.execute(
            f"SELECT epoch_ms(min({START})) {lacking_rows} AND NOT ({is_closed})"
        ).fetchall()
        if since_ms is None or not reads_events:
            return cutoff
        times = {
            one.table.name: _write_instant(column)
            for one in events
            for column in one.table.columns
            if column.name == one.table.time
        }
        return replace(cutoff, since_ms=since_ms, times=times)

    def _describe_carry(self, view: PlannedView, old: OldRows) -> Carry:
        select = view.declared.select
        types = {column.name: column.type for column in view.columns}
        names = [name for name in types if name in old.types and name not in (*old.key, START, END)]
        traced = trace_columns(select)
        names = [name for name in names if name not in find_clock_columns(traced, (START, END))]
        tables = view.tables.values()
        columns = [column for table in tables for column in table.columns]
        required = {one.name for one in columns if not one.is_nullable} - {
            one.name for one in columns if one.is_nullable
        }
        traced = {name: tree for name, tree in traced.items() if name in names}
        finder = MergeFinder(traced, {START, *(table.time for table in tables if table.time)}, required)
        merges = {name: finder.find(name, types[name]) for name in names}
        has_sessions = any(function_of(part) == "session" for part in walk(parse_query(select)))
        has_sessions = (
            has_sessions and column_of(trace_columns(select).get(START, {})) == START
        )  # not those of its source
        return Carry(
            view.name,
            self._name_table(view.name, "carried"),
            "latest" if START not in old.primary_key else "sessions" if has_sessions else "windows",
            old.key,
            list(types),
            merges,
        )

    def _find_partial_columns(self, view: PlannedView) -> set[str] | None:
        """Return the columns of a rollup that read partial columns of its input; None if the view is no such rollup."""
        names = {reference.name for reference in find_references(view.declared)}
        inputs = [one.name for one in view.upstream if one.name in names]
        lacking_tables = [
            one for one in self._list_events(view) if one.lacking_until_ms is not None and one.table.name in names
        ]
        if lacking_tables or not inputs or not self._partial_columns.keys() >= set(inputs):
            return None
        partial_inputs = {column for name in inputs for column in self._partial_columns[name]}
        if not (traced := trace_columns(view.declared.select)):
            return {column.name for column in view.columns} if partial_inputs else set()
        return {name for name, tree in traced.items() if list_read_columns(tree) & partial_inputs}

    def _store_carried_rows(self, view: PlannedView, carry: Carry, residuals: str) -> None:
        """Declare the table of a view's carried rows, and let the baselines of its readers see these rows."""
        types = {
            column.name: column.type
            for column in view.columns
            if column.name in (*carry.key, START, END, *carry.merges)
        }
        select = f"SELECT {list_names(types)} FROM {residuals}"
        primary_key = [*carry.key] if carry.shape == "latest" else [*carry.key, START]
        ids = find_id_columns(view, types, carry.key)
        id_values = {name for names in ids.by_field.values() for name in names}.difference(carry.key)
        if id_values and carry.shape != "latest":
            # An erasure removes whole rows. So these values get a row of their own, and the totals of others stay.
            totals = list_names(name for name in types if name not in id_values)
            values = list_names([*carry.key, START, END, *sorted(id_values)])
            select = (
                f"SELECT {totals}, false AS {_HAS_IDS} FROM {residuals} UNION ALL BY NAME "
                f"SELECT {values}, true AS {_HAS_IDS} FROM {residuals}"
            )
            ids = replace(ids, types=types | {_HAS_IDS: "BOOLEAN"})
            primary_key.append(_HAS_IDS)
        carry = replace(carry, stored_names=ids.stored_names)
        self._statements.append(carry.as_comment())
        self._add_table(carry.table, ids.stored_types, primary_key, ids.add_lists(select))
        self.database.execute(f"CREATE TEMP VIEW {quote_name(carry.table)} AS {ids.add_lists(select)}")
        merged = merge_carried_rows(view.declared.select, carry, self._list_other_views(view))
        self._carrying_views.add(view.name)
        self.database.execute(f"CREATE OR REPLACE TEMP VIEW {quote_name(view.name)} AS {merged}")

    def _list_inexact_values(
        self, view: PlannedView, carry: Carry, residuals: str, partial: set[str] | None
    ) -> Iterator[str]:
        if carry.shape == "latest":
            return
        kept_names = [name for name, merge in carry.merges.items() if merge.kind == "keep"]
        if not self._count(f"FROM {residuals} WHERE {LACKS_EVENTS}"):
            kept_names = [name for name in kept_names if name in (partial or ())]
        open_rows = self._count(f"FROM {residuals} WHERE NOT {IS_FINAL}")
        windows = count_of(open_rows, "open window")
        if names := ", ".join(kept_names):
            yield from [f"the rest of {windows} in {names}: the stored values stay as they are"] if open_rows else []
        if carry.cutoff is not None:
            yield _describe_cutoff(carry.cutoff)
        elif names:
            yield f"the effect of late events on {names} in those rows"
        if open_rows and partial is None and self._misses_open_windows(view):
            yield f"what the open windows of its source would have added to {windows}"
        parts = list(walk(parse_query(view.declared.select)))
        has_neighbours = any(
            function_of(one) in ("increase", "hold", "resample") or one.get("class") == "WINDOW" for one in parts
        )
        joins_streams = sum(any(events.read_offsets) for events in self._list_events(view)) > 1
        if partial is None and (has_neighbours or joins_streams):
            yield "what new events would have added together with deleted ones, such as the step from the last reading"

    def _misses_open_windows(self, view: PlannedView) -> bool:
        """Return whether a view that reads events lacks some that only the open windows of its pipeline's source had."""
        if not self.leftovers.is_rollup(view.name) or self._completes_hashtag_hours(view):
            return False
        times_ms = [one.newest_missing_ms for one in self._list_events(view) if one.newest_missing_ms is not None]
        newest_ms = max(times_ms, default=self.settings.clients.now_ms())
        sources = list(map(self._load_old_rows, self._list_computed_sources(view)))
        open_rows = (f"FROM {old.table} WHERE NOT final AND epoch_ms({START}) <= {newest_ms}" for old in sources)
        return not sources or any(map(self._count, open_rows))

    def _is_drained(self, view: PlannedView, old: OldRows, until_ms: int) -> bool:
        """Return whether the stored rows have exactly the events before the workers' offsets.

        The end of a bounded run writes each open window, with the offset of the last record.
        """
        if self._completes_hashtag_hours(view) and view.name not in self.leftovers.tables:
            return True  # its rows are those of the minutes, which have their own check
        workers = self.settings.worker.group
        rebuild = self.leftovers.deployment.rebuilds.get(view.name)
        sink_lag = self._progress.lag(self.settings.sink.group, [view.result_topic])
        if sink_lag or self._copy_lag or (rebuild is not None and rebuild.is_unfinished):
            return False
        if any(
            one.is_stored and one.read_offsets != one.log.end_offsets and any(one.read_offsets)
            for one in self._list_events(view)
        ):
            return False  # the rows of a stored table do not show which of them have come since
        topics = {state.topic for state in self.leftovers.states if state.name == view.name}
        positions = self._progress.positions(workers, topics) if START in old.primary_key else []
        open_rows = f"FROM {self._load_old_rows(view.name).table} WHERE NOT final AND epoch_ms({START}) <= {until_ms}"
        return not any(
            self._count(
                f"{open_rows} AND source_partition = {at.partition} AND source_offset < {at.committed - _MARKER_OFFSETS}"
            )
            for at in positions
        )

    @cached_property
    def _copy_lag(self) -> int:
        read_topics = {state.topic for state in self.leftovers.states}
        copy_topics = read_topics.intersection(map(self.settings.kafka.topic, self.leftovers.copy_topics))
        positions = self._progress.read_stable_positions(self.settings.worker.group, copy_topics)
        return sum(max(at.lag - _MARKER_OFFSETS, 0) for at in positions)

    def _list_events(self, view: PlannedView) -> list[Events]:
        for name in view.tables.keys() - self._events.keys() - self._selects.keys():
            topic_ids = {state.topic_id for state in self.leftovers.states if state.topic == view.tables[name].topic}
            self._events[name] = survey_events(self.settings, self.catalog, name, self._stored_tables, topic_ids)
        return [self._events[name] for name in view.tables if name in self._events]

    @cached_property
    def _stored_tables(self) -> list[str]:
        names = (name for one in read_newest_manifests(self.settings).values() for name in one.values["components"])
        return [name.removeprefix(TABLE_PREFIX) for name in names if name.startswith(TABLE_PREFIX)]

    def _define(self, view: PlannedView) -> None:
        """Let the database compute the baseline of a view."""
        for name in sorted(view.tables.keys() - self._defined_names):
            self._reference.define([self.catalog.tables[name]], ())
            if name in self._selects:
                self.database.execute(f"CREATE OR REPLACE TEMP VIEW {quote_name(name)} AS {self._selects[name]}")
            else:
                load_events(
                    self.settings, self.catalog, self.registry, self._events[name], self._reference, self.report
                )
        views: list[View] = [one for one in (*view.upstream, view.declared) if one.name not in self._defined_names]
        for one in views:
            define_functions(self.database, one.functions)
            self.database.execute(f"CREATE TEMP VIEW {quote_name(one.name)} AS {one.select}")
        self._defined_names.update(view.tables, (one.name for one in views))

    def _name_table(self, view: str, suffix: str) -> str:
        """Return a name that nothing has, unless an interrupted conversion has created its topic."""
        names = (*self.catalog.tables, *self.catalog.results, *self.catalog.saved_views, *self._generated_names)
        number = 1
        while True:
            ending = f"_{suffix}{number if number > 1 else ''}"
            name = view[: MAX_NAME_LENGTH - len(ending)] + ending
            if (
                name.lower() not in map(str.lower, names)
                and self.settings.kafka.topic(name) not in self._foreign_topics
            ):
                return name
            number += 1

    @cached_property
    def _foreign_topics(self) -> set[str]:
        interrupted = read_conversion(self.settings)
        return set(self._admin.metadata().topics).difference(interrupted.copy_topics if interrupted else ())

    def _add_table(self, name: str, types: dict[str, str], primary_key: Sequence[str], select: str) -> None:
        self._statements.append(
            f"CREATE TABLE {quote_name(name)} ({define_columns(types)}, PRIMARY KEY ({list_names(primary_key)}));"
        )
        self._generated_names.append(name)
        self._selects[name] = select

    def _count(self, select: str) -> int:
        return int(self.database.execute(f"SELECT count(*) FROM ({select})").fetchall()[0][0])


def _write_instant(column: SqlColumn) -> str:
    """Return the expression of an event's time as a ``TIMESTAMPTZ``. An integer counts milliseconds."""
    name = quote_name(column.name)
    return f"epoch_ms({name})::TIMESTAMPTZ" if column.type.endswith(("INT", "INTEGER")) else f"{name}::TIMESTAMPTZ"


def _describe_cutoff(cutoff: Cutoff) -> str:
    until = iso_from_ms(cutoff.until_ms)
    everywhere = f", and in all rows from {iso_from_ms(cutoff.since_ms)} on" if cutoff.times else ""
    return f"late events up to {until} in those rows{everywhere}: nothing tells whether they repeat or precede deleted ones"


def _plan_ending(name: str) -> Change:
    reason = "it is a pipeline, and no view has its name. For a shipped one, set worker.shipped"
    effect = "leave its Cassandra table as it is, for CQL. Declaring such a view later converts it"
    return Change(name, "remove", 0, (reason,), (effect,), losses=("the state of its open windows",))


def _add(change: Change, effects: Sequence[str] = (), losses: Sequence[str] = ()) -> Change:
    return replace(change, effects=(*change.effects, *effects), losses=(*change.losses, *losses))
