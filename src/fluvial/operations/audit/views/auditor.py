"""Audits a view: DuckDB runs the view's query over its input, and the result is compared with its Cassandra table.

The input is the log while that is whole, which also checks how workers deduplicate. Afterwards it is the stored table.

Events may keep arriving. The audit notes the ends of the log, and waits until the table has all that follows from them. A "group"
is the rows with one key and time. It is only left out if later events change it, or if the view publishes it again meanwhile.

A "doubt" is a reason why differences need not be errors, such as workers that are behind.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import duckdb
import pyarrow as pa

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.query.tables import stored_layouts
from fluvial.base.query.views.versions import scan_versions
from fluvial.base.results.rows import fields_to_cells, restore_rows
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.bad_ranges import BadRangeError
from fluvial.base.transport.deployment import APPLY_HINT, FrozenRows, read_deployment
from fluvial.base.transport.erased import read_marked_fields
from fluvial.base.transport.groups import GroupProgress, Patience
from fluvial.base.transport.pause_watch import PauseWatch
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.deployment.ledger.balance import has_published
from fluvial.errors import CheckpointError, ViewMemoryError
from fluvial.operations.audit.options import RowAuditOptions
from fluvial.operations.audit.views.comparison import ViewComparison
from fluvial.operations.audit.views.inputs import TableInput
from fluvial.operations.audit.views.results import AuditedView, ViewDifference
from fluvial.operations.audit.views.stored_input import SplitRowsInput, StoredInput
from fluvial.operations.audit.views.workspace import AuditWorkspace
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.frozen_states import has_later_columns
from fluvial.stream_apps.checkpoints.reading import follow_checkpoints
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.expiry.completeness import Completeness
from fluvial.stream_apps.plan.views.function_registry import describe_error, watch_memory
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import CLOCK_MS, TABLE_PREFIX
from fluvial.stream_apps.views.freshness.waits import WaitAnnouncer
from fluvial.stream_apps.views.routing.positions import has_routed
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.worker.shared_state import SHARES

POLL_SECONDS = 0.5
UNSETTLED = "changed during the audit"
AMBIGUOUS = "depend on the order of the input, because of ties or estimates"
_ESTIMATE = re.compile(r"\b(approx_\w+|reservoir_quantile)\s*\(", re.IGNORECASE)


class ViewAuditor:
    """Audits one view once. Blocking; raises a `FluvialError` if a server does not answer."""

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        view: PlannedView,
        options: RowAuditOptions,
        workspace: AuditWorkspace,
        report: ReportProgress,
    ) -> None:
        self._settings = settings
        self._catalog = catalog
        self._view = view
        self._options = options
        self._workspace = workspace
        self._report = report
        self._deployment = read_deployment(settings)
        self._rebuild = self._deployment.rebuilds.get(view.name)
        self._admin = KafkaAdmin.connect(settings.kafka)
        self._announcer = WaitAnnouncer(settings)
        self._checkpoints = follow_checkpoints(settings, view.topics.values())
        # The tables whose stored rows are the input.
        self._stored_names: set[str] = set()
        # The routed tables in which only the router knows the order of some records of one row.
        self._merged_names: set[str] = set()
        self._frozen_rows: FrozenRows | None = None

    def audit(self) -> AuditedView:
        """Compare the rows. If some are wrong, compare again with the stored rows of tables that may differ from their logs."""
        audited = self._audit_inputs()
        if not audited.problems:
            return audited
        names = {name for name in self._view.tables.keys() - self._stored_names if self._may_differ_from_log(name)}
        self._stored_names |= names
        return self._audit_inputs() if names or self._merged_names else audited

    def _may_differ_from_log(self, name: str) -> bool:
        """Return whether a correct table can have other rows than those that follow from the unerased records of its log."""
        table = self._view.tables[name]
        if self._deployment.table_rebuild(name).has_rewritten_rows:
            return True  # it may have rows from before its topic was replaced
        histories = [TableHistory.from_json(one["history"]) for one in self._read_states(TABLE_PREFIX + name) if one]
        if any(history.has_unrepeatable_deletion for history in histories):
            return True
        if table.primary_key and any(history.horizon_ms for history in histories):
            return True  # only its state says which keys had expired when their records arrived
        has_task_marks = any(history.horizon_ms or history.deletions for history in histories)
        if table.division.is_routed and has_task_marks:
            return True  # its topic does not show in which order the tasks have got records and marks
        is_recomputed = self._rebuild is not None or self._read_erased_fields(TABLE_PREFIX + name, table.topic)
        if is_recomputed and any(history.horizon_ms for history in histories):
            return True  # neither a rebuild nor an erasure has had the expired events
        # Without the erased record, the log offers another version or a repetition of its row.
        row_key = table.primary_key or table.identity_columns
        return bool(row_key and self._read_erased_fields(TABLE_PREFIX + name, table.topic) - set(row_key))

    def _read_states(self, step: str) -> list[Mapping[str, Any]]:
        return [manifest.values["components"].get(step, {}) for manifest in self._checkpoints.poll().values()]

    def _read_erased_fields(self, step: str, topic: str) -> set[str]:
        return read_marked_fields(self._settings.kafka, topic, step, self._deployment.generation(step))

    def _audit_inputs(self) -> AuditedView:
        view = self._view
        workspace = self._workspace
        cassandra = self._settings.cassandra
        with (
            connected(cassandra, "read", keyspace=cassandra.keyspace) as session,
            open_registry(self._settings.registry) as registry,
        ):
            if stored_layouts(session, cassandra.keyspace).get(view.name) != view.layout or not self._is_deployed():
                return AuditedView(
                    view.name, doubts=(f"its Cassandra table is not that of this declaration yet; {APPLY_HINT}",)
                )
            try:
                with workspace.open(), watch_memory():
                    selection = self._options.selection
                    now_ms = self._settings.clients.now_ms
                    comparison = ViewComparison(workspace.database, view, selection, now_ms, workspace.reference)
                    return self._compare(comparison, session, registry)
            except (CheckpointError, ViewMemoryError) as error:
                doubt = f"{error.message}; {error.hint}"
            except duckdb.OutOfMemoryException:
                doubt = "its SELECT needs more memory; raise worker.view_memory_mb for this command"
            except duckdb.Error as error:
                doubt = f"its SELECT fails, while workers leave out only the failing rows: {describe_error(error)}"
            return AuditedView(view.name, doubts=(doubt,))

    def _is_deployed(self) -> bool:
        if self._rebuild is not None:
            return self._rebuild.status == "done" and self._view.can_continue(self._rebuild.digest)
        return all(
            self._view.can_continue(state["fingerprint"]) for state in self._read_states(self._view.name) if state
        )

    def _open_logs(self, registry: Registry) -> dict[str, TableInput]:
        view = self._view
        plans = self._catalog.plans(view.name)
        archive = self._settings.worker.archive or (self._rebuild.archive if self._rebuild else "")
        return {
            name: TableInput(
                self._settings,
                view.tables[name],
                plans[topic],
                Decoder(self._catalog.schema_of(topic), registry),
                archive,
                self._report,
            )
            for name, topic in view.table_topics.items()
        }

    def _compare(self, comparison: ViewComparison, session: Any, registry: Registry) -> AuditedView:
        """Compute the expected rows, read the actual ones, and excuse the differences that later events or ties explain."""
        view = self._view
        manifests = self._checkpoints.poll()
        logs = self._open_logs(registry)
        # Any row may depend on any record, so with a part of the input, neither equal nor different rows mean anything.
        doubts = [doubt for log in logs.values() if (doubt := log.find_doubt(manifests))]
        if doubts:
            return AuditedView(view.name, doubts=tuple(doubts))
        self._stored_names |= {name for name, log in logs.items() if not log.is_whole}
        if any(map(has_later_columns, self._read_states(view.name))):  # the log would give these the expired events too
            self._stored_names |= {name for name, table in view.tables.items() if table.retention_ms}
        inputs: dict[str, TableInput | StoredInput] = dict(logs)
        for name in self._stored_names:
            inputs[name] = StoredInput(self._settings, self._catalog, view, name, self._report)
        for name, source in inputs.items():
            self._workspace.read_history(view.tables[name], source)
        split_names = self._merged_names - self._stored_names
        split_inputs = [SplitRowsInput(self._settings, self._catalog, view, name, self._report) for name in split_names]
        for split_input in split_inputs:
            split_input.read_history(comparison.reference)
        readers = [*inputs.values(), *split_inputs]
        horizons = {
            name: one.horizon_ms for name, one in inputs.items() if isinstance(one, StoredInput) and one.horizon_ms
        }
        if view.has_frozen_joins:  # even the whole log does not say which matches the expired events have
            horizons = self._read_latest_horizons(horizons)
        completeness = Completeness(view, horizons, {}, min(self._read_clocks()) or self._settings.clients.now_ms())
        self._frozen_rows = comparison.frozen_rows = completeness.find_incomplete_rows()
        if not completeness.is_whole and self._frozen_rows is None:
            note = f"no row is compared, because each may include expired events of {', '.join(horizons)}"
            return AuditedView(view.name, notes=(note,))
        if view.has_clock:
            doubts += self._wait_for_workers()
            comparison.reference.set_clock(min(self._read_clocks()))
        comparison.compute_expected()
        doubts = doubts or list(self._wait_for_workers())
        settled_ends = self._read_ends(view.result_topic)
        doubts += self._wait_for_sinks()
        self._report(ProgressUpdate(view.name, "reading its Cassandra table"))
        for cells in scan_versions(session, self._settings.cassandra.keyspace, view.layout, view.layout.cql_types):
            comparison.add_actual(restore_rows(view.layout, cells))
        equal, differences = comparison.compare()
        if not differences:
            return self._summarize(equal, [], {}, doubts)
        if view.division.is_routed:
            self._merged_names |= {
                name for name, one in view.tables.items() if comparison.reference.has_split_rows(one)
            }
        unsettled: set[str] = set()
        ambiguous = comparison.find_ambiguous_groups()
        if view.has_clock:  # running workers may be ahead of their checkpoints
            is_running = self._admin.describe_group(self._settings.worker.group).members
            comparison.reference.set_clock(self._settings.clients.now_ms() if is_running else max(self._read_clocks()))
        if sum(table.read_news(comparison.reference) for table in readers) or view.has_clock:
            unsettled |= comparison.find_changed_groups()
            # An event may have undone what the table showed. That is only seen once the workers have published it.
            doubts = doubts or list(self._wait_for_workers())
        unsettled |= asyncio.run(self._find_published_groups(comparison, settled_ends, registry))
        excuses = dict.fromkeys(unsettled, UNSETTLED) | dict.fromkeys(ambiguous, AMBIGUOUS)
        return self._summarize(equal, differences, excuses, [*doubts, *self._find_other_doubts()])

    def _read_latest_horizons(self, known: Mapping[str, int]) -> dict[str, int]:
        """Return the horizons that the tables may have reached. Running workers are ahead of their checkpoints."""
        horizons = {}
        for name, table in self._view.tables.items():
            states = filter(None, self._read_states(TABLE_PREFIX + name))
            stored = [TableHistory.from_json(state["history"]).horizon_ms for state in states]
            if horizon_ms := max([known.get(name, 0), *stored]):
                due_ms = self._settings.clients.now_ms() - table.retention_ms if table.retention_ms else 0
                horizons[name] = max(horizon_ms, due_ms)
        return horizons

    def _read_clocks(self) -> list[int]:
        """Return the value of ``now()`` in each partition, as of its checkpoint."""
        return [state.get(CLOCK_MS, 0) for state in self._read_states(self._view.name)] or [0]

    def _summarize(
        self, equal: int, differences: Sequence[ViewDifference], excuses: Mapping[str, str], doubts: Sequence[str]
    ) -> AuditedView:
        """Count the rows. ``excuses`` has the reason for each group that cannot be compared."""
        unexplained = [difference for difference in differences if difference.group not in excuses]
        return AuditedView(
            self._view.name,
            equal,
            dict(Counter(difference.kind for difference in unexplained)),
            tuple(unexplained[: self._options.limit]),
            dict(Counter(excuses[difference.group] for difference in differences if difference.group in excuses)),
            doubts=tuple(doubts) if unexplained else (),
            notes=(*(() if unexplained else doubts), *self._list_notes()),
        )

    def _list_notes(self) -> Iterator[str]:
        if self._stored_names:
            yield f"compared with the stored rows of {', '.join(sorted(self._stored_names))}, instead of the log"
        if (frozen := self._frozen_rows) is not None:
            yield f"rows whose {frozen.column} is before {iso_from_ms(frozen.before_ms)} are not compared: events have expired"
        selection = self._options.selection
        if self._view.time is None and (selection.begin_ms is not None or selection.end_ms is not None):
            yield "it has no time, so --from and --to do not apply"

    def _find_other_doubts(self) -> Iterator[str]:
        view = self._view
        ledgers = [manifest.ledger.get(view.name, {}) for manifest in self._checkpoints.poll().values()]
        if oversized := sum(ledger.get("oversized", 0) for ledger in ledgers):
            yield f"workers leave out rows or groups that exceed a limit ({oversized:,}); see `fluvial dead-letters list`"
        if estimate := _ESTIMATE.search(" ".join(one.select for one in (*view.upstream, view.declared))):
            yield f"{estimate[1]} is an estimate, which may differ between two runs"
        for name, topic in view.table_topics.items():
            exact_fields = view.tables[name].primary_key or view.fields_of(name)
            fields = self._read_erased_fields(view.name, view.tables[name].topic)
            if self._shares_table(topic):  # then only erasures that the table itself has not applied are in doubt
                fields -= self._read_erased_fields(TABLE_PREFIX + name, view.tables[name].topic)
            for field in sorted(fields - set(exact_fields)):
                yield f"records of {name} were erased by {field}, which the view only follows exactly after a rebuild"

    def _shares_table(self, topic: str) -> bool:
        manifests = [manifest for place, manifest in self._checkpoints.poll().items() if place.topic == topic]
        return all(SHARES in manifest.values["components"].get(self._view.name, {}) for manifest in manifests)

    def _wait_for_workers(self) -> Iterator[str]:
        """Wait until the workers have published all that follows from the log. Yield a doubt if they do not."""
        progress = GroupProgress(self._settings.kafka)
        for table in (table for table in self._view.tables.values() if table.division.is_routed):
            is_routed = partial(
                has_routed, progress, self._settings, table, dict(enumerate(self._read_ends(table.topic)))
            )
            if not self._wait_until(is_routed, f"the router of {table.name}"):
                yield f"workers have not caught up with {table.topic}; start them, or increase --wait"
                return
        ends = {topic: self._read_ends(topic) for topic in self._view.table_topics.values()}
        for topic in self._view.route:
            # The changes of one step are only complete when the step before it has published them.
            has_reached = partial(self._has_reached, topic, ends.get(topic) or self._read_ends(topic))
            if not self._wait_until(has_reached, f"the checkpoints of {topic}"):
                yield self._explain_lag(topic)
                return

    def _wait_until(self, condition: Callable[[], bool], subject: str) -> bool:
        """Return whether a condition comes true in time. There is no wait unless workers run."""
        deadline = self._settings.clients.clock() + self._patience_seconds(self._settings.worker.group)
        while not condition():
            if self._settings.clients.clock() >= deadline:
                return False
            self._announcer.announce([self._view])
            self._report(ProgressUpdate(self._view.name, f"waiting for {subject}"))
            self._settings.clients.sleep(POLL_SECONDS)
        return True

    def _has_reached(self, topic: str, ends: Sequence[int]) -> bool:
        ledgers = {
            at.partition: manifest.ledger.get(self._view.name, {})
            for at, manifest in self._checkpoints.poll().items()
            if at.topic == topic
        }
        return all(
            ledgers.get(partition, {}).get("covered", 0) >= end and has_published(ledgers.get(partition, {}), end)
            for partition, end in enumerate(ends)
        )

    def _wait_for_sinks(self) -> Iterator[str]:
        group = self._settings.sink.group
        patience = Patience(total_seconds=self._patience_seconds(group))
        waiting = GroupProgress(self._settings.kafka).wait_for_sink(
            group, [self._view.result_topic], patience, self._report
        )
        try:
            behind = asyncio.run(waiting)
        except BadRangeError as error:
            yield str(error)
            return
        if behind:
            yield f"sinks have not written {sum(at.lag for at in behind):,} of its changes; start them, or increase --wait"

    def _explain_lag(self, topic: str) -> str:
        kafka = self._settings.kafka
        positions = GroupProgress(kafka).positions(self._settings.worker.group, [topic])
        for bad_range in PauseWatch(kafka).measure_pauses(positions):
            return str(BadRangeError(bad_range))
        return f"workers have not caught up with {topic}; start them, or increase --wait"

    def _patience_seconds(self, group: str) -> float:
        return self._options.wait_seconds if self._admin.describe_group(group).members else 0.0

    def _read_ends(self, topic: str) -> tuple[int, ...]:
        return read_logs(self._settings, [topic])[topic].end_offsets

    async def _find_published_groups(
        self, comparison: ViewComparison, firsts: Sequence[int], registry: Registry
    ) -> set[str]:
        """Return the groups of the result topic's records from some offsets on."""
        layout = self._view.layout
        topic = self._view.result_topic
        decoder = Decoder(self._catalog.schema_of(topic), registry)
        groups = set()
        async with TopicSource(self._settings.kafka, topic) as source:
            async for batch in source.read(dict(enumerate(zip(firsts, self._read_ends(topic), strict=False)))):
                events = decoder.decode(batch.columns())
                cells = fields_to_cells(layout, events.columns).filter(pa.array(events.ok))
                groups |= comparison.list_groups(restore_rows(layout, cells))
        return groups
