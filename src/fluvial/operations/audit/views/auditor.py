"""Audits views: DuckDB runs each view's query over its input, and the result is compared with its Cassandra table.

The input is the log while that is whole, which also checks how workers deduplicate. Afterwards it is the stored table.

The views are audited together, in a "round". A round reads each table once, and waits once until Cassandra has all that follows
from these records. Events may keep arriving. If rows differ, the round therefore reads the later events, and waits once more. A
"group" is the rows with one key and time. It is only left out if later events change it, or if the view publishes it again
meanwhile. Only a view that needs another input for some table gets a further round.

A "doubt" is a reason why differences need not be errors, such as workers that are behind.
"""

import asyncio
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import Any

import duckdb
import pyarrow as pa

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.query.tables import stored_layouts
from fluvial.base.query.views.versions import scan_versions
from fluvial.base.results.rows import fields_to_cells, restore_rows
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.bad_ranges import BadRangeError
from fluvial.base.transport.deployment import APPLY_HINT, read_deployment
from fluvial.base.transport.groups import GroupPosition, GroupProgress, Patience
from fluvial.base.transport.pause_watch import PauseWatch
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.errors import CheckpointError, ViewMemoryError
from fluvial.operations.audit.options import RowAuditOptions
from fluvial.operations.audit.views.comparison import ViewComparison
from fluvial.operations.audit.views.deployed import DeployedView
from fluvial.operations.audit.views.inputs import TableInput
from fluvial.operations.audit.views.reference import ViewReference
from fluvial.operations.audit.views.results import AuditedView, ViewDifference
from fluvial.operations.audit.views.stored_input import SplitRowsInput, StoredInput
from fluvial.operations.running.publishing import PublishingProgress
from fluvial.operations.running.scanning import scan_log
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.reading import follow_checkpoints
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.plan.views.expiry.completeness import Completeness
from fluvial.stream_apps.plan.views.function_registry import describe_error, watch_memory
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.messages.epoch_numbers import time_of

UNSETTLED = "changed during the audit"
AMBIGUOUS = "depend on the order of the input, because of ties or estimates"


@dataclass(slots=True)
class _ViewAudit:
    """The progress of one view's audit.

    Attributes:
        stored_inputs: the class that reads each table whose log does not suffice.
        result: None until the audit has ended.
    """

    view: PlannedView
    stored_inputs: dict[str, type[StoredInput]] = field(default_factory=dict)
    doubts: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    result: AuditedView | None = None


def audit_views(
    settings: Settings, catalog: Catalog, views: Sequence[PlannedView], options: RowAuditOptions, report: ReportProgress
) -> dict[str, AuditedView]:
    """Return the result for each view. Blocking; raises a `FluvialError` if a server does not answer."""
    results: dict[str, AuditedView] = {}
    pending = [_ViewAudit(view) for view in views]
    while pending:
        with (
            connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session,
            open_registry(settings.registry) as registry,
            tempfile.TemporaryDirectory(prefix="fluvial-audit-") as folder,
            closing(open_database(settings.worker.view_memory_mb << 20, folder)) as database,
        ):
            audit_round = _Round(settings, catalog, options, report, session, registry, database, pending)
            audit_round.run()
            first_audits = [audit for audit in pending if audit.result and audit.view.name not in results]
            results |= {audit.view.name: audit.result for audit in pending if audit.result}
            pending = [audit for audit in pending if not audit.result]
            pending += filter(None, map(audit_round.plan_repetition, first_audits))
    return results


@contextmanager
def _ending_on_failure(*audits: _ViewAudit) -> Iterator[None]:
    """End some audits as undecided if their rows cannot be computed, so that the others go on."""
    try:
        with watch_memory():
            yield
        return
    except (CheckpointError, ViewMemoryError) as error:
        doubt = f"{error.message}; {error.hint}"
    except duckdb.OutOfMemoryException:
        doubt = "its SELECT needs more memory; raise worker.view_memory_mb for this command"
    except duckdb.Error as error:
        doubt = f"its SELECT fails, while workers leave out only the failing rows: {describe_error(error)}"
    for audit in audits:
        audit.result = AuditedView(audit.view.name, doubts=(doubt,))


def _unfinished(audits: Sequence[_ViewAudit]) -> list[_ViewAudit]:
    return [audit for audit in audits if audit.result is None]


class _Round:
    """Ends the first of some audits, and all others that agree with it on the input of each table."""

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        options: RowAuditOptions,
        report: ReportProgress,
        session: Any,
        registry: Registry,
        database: Any,
        audits: Sequence[_ViewAudit],
    ) -> None:
        self._settings = settings
        self._catalog = catalog
        self._options = options
        self._report = report
        self._session = session
        self._registry = registry
        self._database = database
        self._audits = audits
        self._reference = ViewReference(database, ())
        self._groups = GroupProgress(settings.kafka)
        self._deployment = read_deployment(settings)
        self._checkpoints = follow_checkpoints(
            settings, {topic for one in audits for topic in one.view.topics.values()}
        )
        self._manifests = self._checkpoints.poll()
        self._logs: dict[str, TableInput] = {}
        # By table: what has given the reference its rows.
        self._inputs: dict[str, list[TableInput | StoredInput]] = {}
        # By view: the value of ``now()`` in each partition, as of the commits.
        self._committed_clocks: dict[str, list[int]] = {}

    def run(self) -> None:
        """Set the results of the audits that take part."""
        audits = self._choose_audits()
        for audit in audits:
            with _ending_on_failure(audit):
                self._read_tables(audit)
        if not (audits := _unfinished(audits)):
            return
        self._wait_for_workers(audits)
        settled_logs = read_logs(self._settings, [audit.view.result_topic for audit in audits])
        self._wait_for_sinks(audits)
        comparisons: dict[str, ViewComparison] = {}
        outcomes: dict[str, tuple[int, list[ViewDifference]]] = {}
        for audit in audits:
            name = audit.view.name
            with _ending_on_failure(audit):
                if comparison := self._compute_expected(audit):
                    comparisons[name] = comparison
                    equal, differences = outcomes[name] = self._compare(audit.view, comparison)
                    if not differences:
                        comparison.drop_tables()
                        self._finish(audit, equal, [], {})
        changed_names = self._read_news(_unfinished(audits))
        # An event may have undone what a table showed. That is only seen once the workers have published it.
        changed = [one for one in _unfinished(audits) if one.view.has_clock or changed_names & one.view.tables.keys()]
        self._wait_for_workers([audit for audit in changed if not audit.doubts])
        for audit in _unfinished(audits):
            view = audit.view
            equal, differences = outcomes[view.name]
            with _ending_on_failure(audit):
                comparison = comparisons[view.name]
                self._use_view(view, self._find_latest_clock(view))
                unsettled = self._find_published(view, comparison, settled_logs[view.result_topic].end_offsets)
                unsettled |= comparison.find_changed_groups() if audit in changed else set()
                excuses = dict.fromkeys(unsettled, UNSETTLED)
                if any(difference.group not in excuses for difference in differences):
                    excuses = dict.fromkeys(comparison.find_ambiguous_groups(), AMBIGUOUS) | excuses
                audit.doubts += self._describe(view).find_doubts()
                self._finish(audit, equal, differences, excuses)

    def plan_repetition(self, audit: _ViewAudit) -> _ViewAudit | None:
        """Return a second audit for a view with wrong rows, if the logs of its tables may be the cause."""
        if not (audit.result and audit.result.problems):
            return None
        view = audit.view
        stored_inputs = dict(audit.stored_inputs)
        for name in view.tables.keys() - stored_inputs.keys():
            if self._describe(view).may_differ_from_log(name):
                stored_inputs[name] = StoredInput
            elif view.division.is_routed and self._reference.has_split_rows(view.tables[name]):
                stored_inputs[name] = SplitRowsInput
        if stored_inputs != audit.stored_inputs or any(self._logs[name].has_new_removals() for name in view.tables):
            return _ViewAudit(view, stored_inputs)
        return None

    def _describe(self, view: PlannedView) -> DeployedView:
        manifests = {place: one for place, one in self._manifests.items() if place.topic in view.topics.values()}
        return DeployedView(self._settings, view, self._deployment, manifests)

    # --- the input

    def _choose_audits(self) -> list[_ViewAudit]:
        """Return the audits that take part, after ending those that cannot begin."""
        layouts = stored_layouts(self._session, self._settings.cassandra.keyspace)
        chosen_inputs: dict[str, type[StoredInput] | None] = {}
        chosen = []
        for audit in self._audits:
            view = audit.view
            deployed = self._describe(view)
            if layouts.get(view.name) != view.layout or not deployed.is_as_declared:
                doubts = [f"its Cassandra table is not that of this declaration yet; {APPLY_HINT}"]
            else:  # Any row may depend on any record, so with a part of the input, no outcome means anything.
                doubts = [doubt for name in view.tables if (doubt := self._open_log(name).find_doubt(self._manifests))]
            if doubts:
                audit.result = AuditedView(view.name, doubts=tuple(doubts))
                continue
            for name, table in view.tables.items():
                # The log would give later columns the expired events too.
                if not self._logs[name].is_whole or (table.retention_ms and deployed.has_later_columns):
                    audit.stored_inputs[name] = StoredInput
            inputs = {name: audit.stored_inputs.get(name) for name in view.tables}
            if all(chosen_inputs.get(name, kind) is kind for name, kind in inputs.items()):
                chosen_inputs |= inputs
                chosen.append(audit)
        return chosen

    def _open_log(self, name: str) -> TableInput:
        if name not in self._logs:
            table = self._catalog.tables[name]
            rebuilds = (self._deployment.rebuilds.get(one.view.name) for one in self._audits if name in one.view.tables)
            archive = self._settings.worker.archive or next(
                (one.archive for one in rebuilds if one and one.archive), ""
            )
            plan = self._catalog.plans(name)[table.task_topic]
            decoder = Decoder(self._catalog.schema_of(table.task_topic), self._registry)
            self._logs[name] = TableInput(self._settings, table, plan, decoder, archive, self._report)
        return self._logs[name]

    def _read_tables(self, audit: _ViewAudit) -> None:
        """Give the reference those tables of a view that it lacks."""
        view = audit.view
        for name in view.tables:
            if name not in self._inputs:
                kind = audit.stored_inputs.get(name)
                inputs: list[TableInput | StoredInput] = [] if kind is StoredInput else [self._logs[name]]
                inputs += [kind(self._settings, self._catalog, name, self._report)] if kind else []
                self._reference.define([view.tables[name]], ())
                self._reference.clear_records(name)  # an attempt that has failed may have left some
                for one in inputs:
                    one.read_history(self._reference)
                self._inputs[name] = inputs
            if isinstance(stored := self._inputs[name][-1], StoredInput):
                stored.require_fields(view.fields_of(name))

    def _read_news(self, audits: Sequence[_ViewAudit]) -> set[str]:
        """Give the reference the later records of some views' tables, and return the tables that have any."""
        changed_names = set()
        for name, inputs in self._inputs.items():
            if readers := [audit for audit in audits if name in audit.view.tables]:
                with _ending_on_failure(*readers):
                    if sum(one.read_news(self._reference) for one in inputs):
                        changed_names.add(name)
        return changed_names

    def _use_view(self, view: PlannedView, clock_ms: int) -> None:
        self._reference.define(view.tables.values(), (*view.upstream, view.declared))
        for name, table in view.tables.items():
            if self._logs[name] in self._inputs[name]:
                self._reference.store_rows(table)
        if view.has_clock:
            self._reference.set_clock(clock_ms)

    # --- the comparison

    def _compute_expected(self, audit: _ViewAudit) -> ViewComparison | None:
        """Return a comparison with the expected rows. If no row can be compared, end the audit instead."""
        view = audit.view
        deployed = self._describe(view)
        stored = {name: self._inputs[name][-1] for name, kind in audit.stored_inputs.items() if kind is StoredInput}
        horizons = {
            name: one.horizon_ms for name, one in stored.items() if isinstance(one, StoredInput) and one.horizon_ms
        }
        if view.has_frozen_joins:  # even the whole log does not say which matches the expired events have
            horizons = deployed.find_latest_horizons(horizons)
        now_ms = self._settings.clients.now_ms
        clock_ms = max(min(deployed.list_clocks()), min(self._committed_clocks[view.name], default=0))
        completeness = Completeness(view, horizons, {}, clock_ms or now_ms())
        frozen = completeness.find_incomplete_rows()
        if not completeness.is_whole and frozen is None:
            note = f"no row is compared, because each may include expired events of {', '.join(horizons)}"
            audit.result = AuditedView(view.name, notes=(note,))
            return None
        selection = self._options.selection
        if stored:
            audit.notes.append(f"compared with the stored rows of {', '.join(sorted(stored))}, instead of the log")
        if frozen is not None:
            time = iso_from_ms(frozen.before_ms)
            audit.notes.append(f"rows whose {frozen.column} is before {time} are not compared: events have expired")
        if view.time is None and (selection.begin_ms is not None or selection.end_ms is not None):
            audit.notes.append("it has no time, so --from and --to do not apply")
        self._use_view(view, clock_ms)
        comparison = ViewComparison(self._database, view, selection, now_ms, self._reference)
        comparison.frozen_rows = frozen
        comparison.compute_expected()
        return comparison

    def _compare(self, view: PlannedView, comparison: ViewComparison) -> tuple[int, list[ViewDifference]]:
        self._report(ProgressUpdate(view.name, "reading its Cassandra table"))
        for cells in scan_versions(
            self._session, self._settings.cassandra.keyspace, view.layout, view.layout.cql_types
        ):
            comparison.add_actual(restore_rows(view.layout, cells))
        return comparison.compare()

    def _find_latest_clock(self, view: PlannedView) -> int:
        """Return the value of ``now()`` that a view may have reached."""
        if view.has_clock and self._is_running(self._settings.worker.group):
            return self._settings.clients.now_ms()
        return max(*self._describe(view).list_clocks(), *self._committed_clocks[view.name], 0)

    def _find_published(self, view: PlannedView, comparison: ViewComparison, firsts: Sequence[int]) -> set[str]:
        """Return the groups of the result topic's records from some offsets on."""
        topic = view.result_topic
        ends = read_logs(self._settings, [topic])[topic].end_offsets
        decoder = Decoder(self._catalog.schema_of(topic), self._registry)
        groups: set[str] = set()

        def add(records: RecordColumns) -> None:
            events = decoder.decode(records)
            cells = fields_to_cells(view.layout, events.columns).filter(pa.array(events.ok))
            groups.update(comparison.list_groups(restore_rows(view.layout, cells)))

        scan_log(TopicSource(self._settings.kafka, topic), dict(enumerate(zip(firsts, ends, strict=False))), add)
        return groups

    def _finish(
        self, audit: _ViewAudit, equal: int, differences: Sequence[ViewDifference], excuses: Mapping[str, str]
    ) -> None:
        """Count the rows. ``excuses`` has the reason for each group that cannot be compared."""
        unexplained = [difference for difference in differences if difference.group not in excuses]
        audit.result = AuditedView(
            audit.view.name,
            equal,
            dict(Counter(difference.kind for difference in unexplained)),
            tuple(unexplained[: self._options.limit]),
            dict(Counter(excuses[difference.group] for difference in differences if difference.group in excuses)),
            doubts=tuple(audit.doubts) if unexplained else (),
            notes=(*(() if unexplained else audit.doubts), *audit.notes),
        )

    # --- waiting

    def _wait_for_workers(self, audits: Sequence[_ViewAudit]) -> None:
        """Wait until the workers have published all that follows from the log. A view gets a doubt if they do not."""
        if not audits:
            return
        progress = PublishingProgress(self._settings, [audit.view for audit in audits])
        behind = progress.wait(self._options.wait_seconds, self._report)
        self._manifests = self._checkpoints.poll()
        for audit in audits:
            self._committed_clocks[audit.view.name] = list(map(time_of, progress.list_epochs(audit.view.name)))
            if topic := behind.get(audit.view.name):
                pause = self._find_pause(self._groups.positions(self._settings.worker.group, [topic]))
                audit.doubts.append(pause or f"workers have not caught up with {topic}; start them, or increase --wait")

    def _wait_for_sinks(self, audits: Sequence[_ViewAudit]) -> None:
        group = self._settings.sink.group
        topics = [audit.view.result_topic for audit in audits]
        patience = Patience(total_seconds=self._options.wait_seconds if self._is_running(group) else 0.0)
        try:
            behind = asyncio.run(self._groups.wait_for_sink(group, topics, patience, self._report))
        except BadRangeError:  # only paused partitions are left
            behind = [at for at in self._groups.read_sink_positions(group, topics) if at.notes.bad_range]
        for audit in audits:
            if own := [at for at in behind if at.topic == audit.view.result_topic]:
                lag = f"sinks have not written {sum(at.lag for at in own):,} of its changes; start them, or increase --wait"
                audit.doubts.append(self._find_pause(own) or lag)

    def _find_pause(self, positions: Sequence[GroupPosition]) -> str | None:
        """Describe the bad range at which a service has paused, if there is one."""
        return next(
            (str(BadRangeError(one)) for one in PauseWatch(self._settings.kafka).measure_pauses(positions)), None
        )

    def _is_running(self, group: str) -> bool:
        return bool(KafkaAdmin.connect(self._settings.kafka).describe_group(group).members)
