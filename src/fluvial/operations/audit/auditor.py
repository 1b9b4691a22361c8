"""Audits: comparing the ledger with the log, and the rows with recomputed ones."""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics.progress import ProgressMeter, ProgressUpdate, ReportProgress
from fluvial.base.formats.columnar.records import EVERY_PARTITION
from fluvial.base.formats.division import SLOT_BITS
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord, read_deployment
from fluvial.base.transport.groups import GroupPosition, GroupProgress, Patience
from fluvial.deployment.ledger.balance import (
    AuditedLine,
    LedgerLine,
    LogAccount,
    SideTopicCount,
    check_account,
    compare_with_oracle,
    read_ledger,
)
from fluvial.deployment.ledger.split_keys import SplitTopic, find_split_topics, split_pipeline
from fluvial.deployment.monitoring.incomplete import find_incomplete_views
from fluvial.deployment.stores.losses import find_losses
from fluvial.deployment.stores.saved_views import SavedViews
from fluvial.errors import AuditError
from fluvial.operations.audit.log import AuditReader, SideTopicOffsets
from fluvial.operations.audit.options import AuditSelection, RowAuditOptions, WindowStarts
from fluvial.operations.audit.views.results import AuditedView
from fluvial.operations.audit.views.task_logs import TaskLog, read_router_generations
from fluvial.pipelines.audit.recompute import Recomputed, SourceRecompute
from fluvial.pipelines.audit.tables import (
    AuditedRows,
    AuditedTable,
    ReadView,
    compare_table,
    dead_lettered_rows,
    identity_schema,
    unwritten_rows,
    views,
)
from fluvial.pipelines.oracle.comparison import (
    AuditContext,
)
from fluvial.pipelines.oracle.split_windows import CombiningReplay
from fluvial.pipelines.plan.lineage import event_topics_of
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.settings import Settings
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX
from fluvial.stream_apps.log.replays import MissingReplaysError, ReplayRecord, ReplayRecords
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan, plan_topics
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from fluvial.stream_apps.views.deployment.shuffle_starts import ShuffleStart, read_shuffle_starts
from fluvial.stream_apps.worker.placement import key_fields

if TYPE_CHECKING:
    from fluvial.operations.audit.copies import AuditedCopy

LEDGER = ("records", "ticks", "aggregated", "duplicates", "late", "dead_lettered", "filtered")
# Uncommitted rows are kept in memory.
MAX_UNWRITTEN_ROWS = 1_000_000


def recomputed_ledger(recomputed: Recomputed, partition: int) -> dict[str, int] | None:
    """Return the recomputed ledger of a partition; None if only a sample of keys was processed."""
    if recomputed.sample is not None:
        return None
    for part in recomputed.parts:
        if part.partition == partition and partition not in recomputed.whole_from:
            return {name: getattr(part.result.ledger, name) for name in LEDGER}
    return None


@dataclass(frozen=True, slots=True)
class Audit:
    """The result of an audit. ``recomputed`` has differences to the recomputed ledger, by pipeline and partition."""

    lines: tuple[AuditedLine, ...]
    tables: tuple[AuditedRows, ...] = ()
    recomputed: Mapping[tuple[str, int], tuple[str, ...]] = field(default_factory=dict)
    split_topics: tuple[SplitTopic, ...] = ()
    copies: "tuple[AuditedCopy, ...]" = ()
    views: tuple[AuditedView, ...] = ()
    uncompared_views: tuple[str, ...] = ()

    @property
    def undecided_views(self) -> list[str]:
        """The views whose rows could not be verified."""
        return [view.view for view in self.views if view.doubts]

    def with_ledger_of(self, other: "Audit") -> "Audit":
        """Return this audit with the lines and split keys of one that has not recomputed any rows."""
        split_topics = {split.topic: split for split in (*other.split_topics, *self.split_topics)}
        return replace(self, lines=(*self.lines, *other.lines), split_topics=tuple(split_topics.values()))

    @property
    def ok(self) -> bool:
        """Whether no problems were found."""
        ledgers = any(line.problems for line in self.lines) or any(self.recomputed.values())
        differs = any(table.problems for table in self.tables) or any(copy.problems for copy in self.copies)
        return not ledgers and not self.split_topics and not differs and not any(view.problems for view in self.views)


class Auditor:
    """Audits pipelines and views of a deployment. Blocking."""

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        names: Sequence[str],
        report: ReportProgress,
        partitions: range = EVERY_PARTITION,
    ) -> None:
        """Select pipelines: the named ones, or all that the settings run; and the partitions of their sources.

        Raises:
            PipelineError: a name is unknown.
        """
        self._settings = settings
        self._catalog = catalog = read_deployed_catalog(settings, catalog)
        self._report = report
        self._partitions = partitions
        by_name = {p.name: p for p in catalog.select(",".join(names) or settings.worker.pipelines)}
        self._pipelines = (
            [by_name[n] for n in dict.fromkeys(names) if n in by_name] if names else list(by_name.values())
        )
        self._views = catalog.select_views(",".join(names) or settings.worker.pipelines)
        self._plans: dict[str, TopicPlan] = plan_topics(by_name.values(), views=self._views)
        # Each topic with one of its readers. A join's audit begins with the joined events, although both sides have a ledger too.
        self._readers = [(p.source, p.name) for p in self._pipelines]
        self._readers += [(topic, view.name) for view in self._views for topic in view.topics.values()]
        self._topics = list(dict.fromkeys(topic for topic, _ in self._readers))
        self._names = ",".join(dict.fromkeys(name for _, name in self._readers))
        self._progress = GroupProgress(settings.kafka)
        self._log = AuditReader(settings)

    @cached_property
    def _deployment(self) -> DeploymentRecord:
        return read_deployment(self._settings)

    @cached_property
    def _shuffle_starts(self) -> Mapping[str, ShuffleStart]:
        return read_shuffle_starts(self._settings, self._deployment) if self._views else {}

    def audit(self, rows: RowAuditOptions | None) -> Audit:
        """Compare the ledger with the log, copies with their sources and, if ``rows`` is given, the tables with recomputed rows.

        Raises:
            FluvialError: a server does not answer, or there is no checkpoint yet.
        """
        audit = self._audit_with_views(rows) if rows and self._views else self._audit_pipelines(rows)
        views = tuple(self._audit_views(rows))
        audited_names = {view.view for view in views}
        uncompared = tuple(view.name for view in self._views if view.name not in audited_names)
        return replace(audit, copies=self._audit_copies(), views=views, uncompared_views=uncompared)

    def _audit_with_views(self, rows: RowAuditOptions) -> Audit:
        audit = self._audit_part([p.name for p in self._pipelines], rows) if self._pipelines else Audit(())
        return audit.with_ledger_of(self._audit_part([view.name for view in self._views], None))

    def _audit_views(self, rows: RowAuditOptions | None) -> Iterator[AuditedView]:
        incomplete_views = {one.view: one for one in find_incomplete_views(self._settings, self._views)}
        lost_tables = self._find_lost_tables() if rows and 0 in self._partitions else {}
        for view in self._views:
            if loss := lost_tables.get(view.name):
                yield AuditedView(view.name, doubts=(loss,), notes=(APPLY_HINT,), is_incomplete=True)
            elif incomplete := incomplete_views.get(view.name):
                doubts = tuple(f"it lacks {lack}" for lack in incomplete.lacks)
                yield AuditedView(view.name, doubts=doubts, notes=(incomplete.hint,), is_incomplete=True)
            # A row can depend on all partitions, so one of several divided audits compares all rows.
            elif rows and 0 in self._partitions:
                from fluvial.operations.audit.views.auditor import ViewAuditor  # loads DuckDB

                yield ViewAuditor(self._settings, self._catalog, view, rows, self._report).audit()

    def _find_lost_tables(self) -> dict[str, str]:
        """Return what has happened to the tables with frozen rows, by view. No comparison would miss these rows."""
        saved_views = SavedViews(self._settings, self._views)
        names = {view.name for view in saved_views.views}
        losses = saved_views.add_losses(find_losses(self._settings, self._catalog)) if names else []
        return {loss.pipeline: loss.reason for loss in losses if loss.kind == "table lost" and loss.pipeline in names}

    def _audit_part(self, names: Sequence[str], rows: RowAuditOptions | None) -> Audit:
        return Auditor(self._settings, self._catalog, names, self._report, self._partitions)._audit_pipelines(rows)

    def _audit_copies(self) -> "tuple[AuditedCopy, ...]":
        names = {name for pipeline in self._pipelines for name in event_topics_of(pipeline, self._catalog.pipelines)}
        names |= {self._plans[topic].origin_topic for topic in self._topics}
        topics = [topic for topic in self._catalog.external_topics() if topic.name in names]
        # A copy has other partitions than its source, so one of several divided audits compares all of it.
        if not topics or 0 not in self._partitions:
            return ()
        from fluvial.operations.audit.copies import audit_copies  # slow to import

        return tuple(audit_copies(self._settings, self._catalog, topics, self._report))

    def _audit_pipelines(self, rows: RowAuditOptions | None) -> Audit:
        if rows is None:
            ledger, positions = self._ledger(), self._sources()
            accounts = self._check_accounts(ledger, positions, self._count_records(ledger, positions))
            return Audit(tuple(accounts), split_topics=self._split_topics(()))
        if any(pipeline.join for pipeline in self._pipelines):
            return self._audit_without_joins(rows)
        cassandra = self._settings.cassandra
        with connected(cassandra, "read", keyspace=cassandra.keyspace) as session:
            # Fail early if a node does not answer: recomputing takes long.
            looked_at = views(session, cassandra, consistency=rows.consistency, replicas=rows.replicas)
            ledger, positions = self._ledger(), self._sources()
            _require_together(ledger)
            behind = self._wait_for_sink(rows.wait_seconds)
            replays = {p.name: self._replays(session, p) for p in self._pipelines}
            recomputed = self._recomputed(ledger, positions, rows.selection, replays)
            tables = tuple(self._tables(session, looked_at, ledger, recomputed, behind, replays, rows))
        covered = {(topic, partition): line.covered for (topic, partition, _), line in ledger.items()}
        present = {
            (p.source, part.partition, covered[p.source, part.partition]): part.result.ledger.records
            for p, r in recomputed
            for part in r.parts
            if (p.source, part.partition) in covered
        }
        lines = tuple(self._check_accounts(ledger, positions, present))
        return Audit(lines, tables, dict(self._ledger_differences(ledger, recomputed)), self._split_topics(tables))

    def _audit_without_joins(self, rows: RowAuditOptions) -> Audit:
        """Check only the ledger of the pipelines that join lookups: the oracle has no versions."""
        joining, others = ([p.name for p in self._pipelines if bool(p.join) == joins] for joins in (True, False))
        if not others:
            raise AuditError(
                f"the rows of {joining[0]} cannot be recomputed, because it joins a lookup",
                hint=f"omit --recompute; `fluvial replay {joining[0]} --dry-run` compares its rows with the log",
            )
        recomputed = self._audit_part(others, rows)
        counted = self._audit_part(joining, None)
        note = "the rows of {} were not recomputed, because it joins a lookup"
        lines = [replace(line, notes=(*line.notes, note.format(line.pipeline))) for line in counted.lines]
        return recomputed.with_ledger_of(replace(counted, lines=tuple(lines)))

    def _split_topics(self, tables: Sequence[AuditedRows]) -> tuple[SplitTopic, ...]:
        """Return the topics with split keys that the checkpoints show, or else the recomputed windows."""
        worker = self._settings.worker.model_copy(update={"pipelines": self._names})
        settings = self._settings.model_copy(update={"worker": worker})
        by_topic = {split.topic: split for split in find_split_topics(settings, self._catalog)}
        windows = {table.pipeline: table.split for table in tables if table.split}
        for topic, key_field in key_fields(self._catalog, self._plans).items():
            pipelines = [p for p in self._plans[topic].pipelines if p.name in windows]
            if pipelines and topic not in by_topic:
                split = tuple(split_pipeline(p, key_field, windows[p.name]) for p in pipelines)
                by_topic[topic] = SplitTopic(topic, key_field, partition_counts(settings.kafka, {topic})[topic], split)
        return tuple(by_topic.values())

    def _sources(self) -> dict[tuple[str, int], GroupPosition]:
        return {(p.topic, p.partition): p for p in self._positions(self._topics) if p.partition in self._partitions}

    def _ledger(self) -> dict[tuple[str, int, str], LedgerLine]:
        names = self._names
        worker = self._settings.worker.model_copy(update={"pipelines": names})
        lines = read_ledger(self._settings.model_copy(update={"worker": worker}), self._catalog, self._partitions)
        ledger = {(n.topic, n.partition, n.pipeline): n for n in lines if (n.topic, n.pipeline) in self._readers}
        if not ledger and self._partitions != EVERY_PARTITION:
            raise AuditError(
                f"group {worker.group} has no checkpoint of {names} in these partitions",
                hint="check --partitions; `fluvial ledger --by-partition` lists those that have one",
            )
        if not ledger:
            raise AuditError(
                f"group {worker.group} has no checkpoint of {names} in generation {worker.generation} yet",
                hint="run `fluvial worker` or `fluvial run`; a worker writes one every few seconds",
            )
        return ledger

    def _positions(self, topics: Iterable[str], group: str | None = None) -> list[GroupPosition]:
        return self._progress.positions(group or self._settings.worker.group, topics)

    def _count_records(
        self, ledger: Mapping[tuple[str, int, str], LedgerLine], positions: Mapping[tuple[str, int], GroupPosition]
    ) -> dict[tuple[str, int, int], int]:
        """Return how many records a partition has before each offset at which a ledger begins or ends."""
        offsets: dict[tuple[str, int], set[int]] = {}
        for (topic, partition, _), line in sorted(ledger.items()):
            if not self._plans[topic].is_routed:
                offsets.setdefault((topic, partition), set()).update((self._find_seed_offset(line), line.covered))
        total = sum(max(max(own) - positions[place].begin, 0) for place, own in offsets.items())
        meter = ProgressMeter(self._report, "log", "offsets", total)
        present = {}
        for (topic, partition), own in offsets.items():
            at = positions[topic, partition]
            begin = at.begin
            count = 0
            for until in sorted(own):
                if (end := min(until, at.end)) > begin:
                    count += self._log.count(topic, partition, begin, end, meter)
                    begin = end
                present[topic, partition, until] = count
        meter.finish()
        return present

    def _find_seed_offset(self, line: LedgerLine) -> int:
        """Return the offset at which a view has begun with the stored table or in the shuffle topic, or else 0."""
        start = self._shuffle_starts.get(line.pipeline)
        if start is not None and start.topic == line.topic and line.partition < len(start.offsets):
            return start.offsets[line.partition]
        rebuild = self._deployment.rebuilds.get(line.pipeline)
        for table in rebuild.tables if rebuild else ():
            if table.seed and table.topic == line.topic and line.partition < len(table.first_offsets):
                return table.first_offsets[line.partition]
        return 0

    def _check_accounts(
        self,
        ledger: Mapping[tuple[str, int, str], LedgerLine],
        positions: Mapping[tuple[str, int], GroupPosition],
        present: Mapping[tuple[str, int, int], int],
    ) -> list[AuditedLine]:
        late, dead = self._side_topics()
        task_logs = self._read_task_logs(ledger, positions, dead)
        lines = []
        for source, name in self._readers:
            for (topic, partition), position in positions.items():
                if topic != source:
                    continue
                line = ledger.get((topic, partition, name))
                if line is not None and (task_log := task_logs.get((topic, partition))):
                    lines.append(self._check_task(line, position, task_log, late[topic], dead[topic]))
                    continue
                covered = line.covered if line else position.begin
                seeded = present.get((topic, partition, self._find_seed_offset(line)), 0) if line else 0
                account = LogAccount(
                    position.begin, position.end, covered, present.get((topic, partition, covered), 0), seeded
                )
                lines.append(
                    check_account(
                        (topic, partition, name),
                        line,
                        account,
                        late[topic].count(name, partition, covered),
                        dead[topic].count(name, partition, covered, shared=self._deployment.generation(name) > 0),
                    )
                )
        return lines

    def _read_task_logs(
        self,
        ledger: Mapping[tuple[str, int, str], LedgerLine],
        positions: Mapping[tuple[str, int], GroupPosition],
        dead: Mapping[str, SideTopicOffsets],
    ) -> dict[tuple[str, int], TaskLog]:
        lines = [line for line in ledger.values() if self._plans[line.topic].is_routed]
        if not lines:
            return {}
        generations = read_router_generations(self._settings)
        logs: dict[tuple[str, int], TaskLog] = {}
        for line in lines:
            place = (line.topic, line.partition)
            if place not in logs:
                logs[place] = TaskLog(generations.get(place, 0), {}, dead[line.topic].unite_pipelines())
            logs[place].counts |= {self._find_seed_offset(line): 0, line.covered: 0}
        total = sum(max(max(log.counts) - positions[place].begin, 0) for place, log in logs.items())
        meter = ProgressMeter(self._report, "tasks", "offsets", total)
        for place, log in logs.items():
            asyncio.run(log.read(self._settings.kafka, positions[place], meter))
        meter.finish()
        return logs

    def _check_task(
        self, line: LedgerLine, position: GroupPosition, log: TaskLog, late: SideTopicOffsets, dead: SideTopicOffsets
    ) -> AuditedLine:
        """Dead letters name a record of the table's topic, so only the packs show which task has counted them."""
        name = line.pipeline
        uncountable = (min(position.begin, line.covered) << SLOT_BITS) + log.former_records
        seeded = log.counts[self._find_seed_offset(line)]
        dead_count = sum(
            pack_offset < line.covered and offset in dead.offsets.get((name, partition), ())
            for (partition, offset), pack_offset in log.dead_packs.items()
        )
        return check_account(
            (line.topic, line.partition, name),
            line,
            LogAccount(position.begin, position.end, line.covered, log.counts[line.covered], seeded, uncountable),
            late.count(name, line.partition, line.covered),
            SideTopicCount(dead.topic, dead_count, dead.cut, shared=self._deployment.generation(name) > 0),
        )

    def _side_topics(self) -> tuple[dict[str, SideTopicOffsets], dict[str, SideTopicOffsets]]:
        of_late = {t: self._positions([self._plans[t].late_topic]) for t in self._topics}
        of_dead = {t: self._positions([self._plans[t].dead_letter_topic]) for t in self._topics}
        total = sum(p.end - p.begin for found in (*of_late.values(), *of_dead.values()) for p in found)
        meter = ProgressMeter(self._report, "side topics", "records", total)
        late = {t: self._log.late(self._plans[t].late_topic, of_late[t], self._deployment, meter) for t in self._topics}
        dead = {t: self._log.dead_letters(self._plans[t], of_dead[t], meter) for t in self._topics}
        meter.finish()
        return late, dead

    def _wait_for_sink(self, wait_seconds: float) -> dict[str, list[GroupPosition]]:
        """Wait until the sink has written all current rows; return the partitions where it is behind, by topic."""
        topics = [p.result_topic for p in self._pipelines]
        patience = Patience(total_seconds=wait_seconds)
        behind = asyncio.run(self._progress.wait_for_sink(self._settings.sink.group, topics, patience, self._report))
        rows = sum(position.lag for position in behind)
        if rows > MAX_UNWRITTEN_ROWS:
            raise AuditError(
                f"the sink is {rows:,} rows behind the result topics",
                hint="wait until it has caught up, or increase --wait",
            )
        self._report(ProgressUpdate.finished("sink", f"{f'{rows:,} rows not written yet' if rows else 'no lag'}"))
        return {t: [p for p in behind if p.topic == t] for t in topics}

    def _replays(self, session: Any, pipeline: PlannedPipeline) -> list[ReplayRecord]:
        """Return the replays whose rows replace the worker's."""
        try:
            records = ReplayRecords(session, self._settings.cassandra.keyspace).of(pipeline.name)
        except MissingReplaysError:
            return []  # without the table there were no replays
        return [r for r in records if r.generation > self._deployment.generation(pipeline.name)]

    def _recomputed(
        self,
        ledger: Mapping[tuple[str, int, str], LedgerLine],
        positions: Mapping[tuple[str, int], GroupPosition],
        selection: AuditSelection,
        replays: Mapping[str, Sequence[ReplayRecord]],
    ) -> list[tuple[PlannedPipeline, Recomputed]]:
        worker = self._settings.worker
        covered = {(topic, partition): line.covered for (topic, partition, _), line in ledger.items()}
        total = sum(max(covered[at] - positions[at].begin, 0) for at in covered)
        meter = ProgressMeter(self._report, "recompute", "records", total)
        found: dict[str, Recomputed] = {}
        for topic in self._topics:
            upstream = self._plans[topic].upstream
            source = SourceRecompute(
                topic,
                self._catalog.schema_of(topic),
                [p for p in self._pipelines if p.source == topic],
                partition_counts(self._settings.kafka, {upstream})[upstream] if upstream else 0,
                int(worker.max_ahead_seconds * 1000),
                self._deployment,
                selection,
                {name: [_span(r) for r in some if r.lateness == "unlimited"] for name, some in replays.items()},
                repaired={
                    (name, partition) for (_, partition, name), line in ledger.items() if self._has_repairs(line)
                },
            )
            source.forgets_from = {at[1:]: line.forgets_from for at, line in ledger.items() if at[0] == topic}
            source.forgets_until = {at[1:]: line.forgets_until for at, line in ledger.items() if at[0] == topic}
            source.identified_from = {at[1:]: line.identified_from for at, line in ledger.items() if at[0] == topic}
            for (name, partition), until in sorted(covered.items()):
                if name == topic:
                    source.read(self._log, partition, positions[name, partition].begin, until, meter)
            found |= {r.pipeline.name: r for r in source.recomputed()}
        meter.finish()
        return [(p, found[p.name]) for p in self._pipelines]

    def _has_repairs(self, line: LedgerLine) -> bool:
        # Retractions of upstream rows are only counted as filtered.
        reads_rows = any(p.name == line.pipeline and p.reads_rows for p in self._pipelines)
        return bool(line.repaired or line.repair_pending or (reads_rows and line.filtered))

    def _ledger_differences(
        self, ledger: Mapping[tuple[str, int, str], LedgerLine], recomputed: list[tuple[PlannedPipeline, Recomputed]]
    ) -> Iterable[tuple[tuple[str, int], tuple[str, ...]]]:
        for (_, partition, name), line in ledger.items():
            found = next(r for p, r in recomputed if p.name == name)
            if found.erased and name in self._deployment.rebuilds:
                continue  # a rebuild counts erased events as filtered
            account = recomputed_ledger(found, partition)
            if account is not None and (quarrels := compare_with_oracle(line, account)):
                yield (name, partition), tuple(quarrels)

    def _tables(
        self,
        session: Any,
        looked_at: Sequence[ReadView],
        ledger: Mapping[tuple[str, int, str], LedgerLine],
        recomputed: list[tuple[PlannedPipeline, Recomputed]],
        behind: Mapping[str, list[GroupPosition]],
        replays: Mapping[str, Sequence[ReplayRecord]],
        rows: RowAuditOptions,
    ) -> Iterable[AuditedRows]:
        for p, found in recomputed:
            count = partition_counts(self._settings.kafka, {p.source})[p.source]
            if count <= self._partitions.start:
                continue
            selected = partial(self._selects, range(count))
            schema = identity_schema(p, self._catalog.schema_of(p.result_topic))
            dead = self._positions([p.result_topic + DEAD_LETTER_SUFFIX])
            # A worker publishes rows of a partition before its first checkpoint.
            covered = {part: 0 for (topic, part), at in self._sources().items() if topic == p.source and at.end}
            covered |= {part: line.covered for (_, part, name), line in ledger.items() if name == p.name}
            circumstances = AuditContext(
                self._deployment.generation(p.name),
                covered,
                self._settings.clients.now_ms(),
                found.whole_from,
                unwritten_rows(self._log, p, schema, behind[p.result_topic]),
                dead_lettered_rows(self._log, p, schema, dead),
                {r.generation: r.lateness for r in replays[p.name] if not r.across_partitions},
                found.erased,
                {
                    r.generation: CombiningReplay(_span(r), r.ends)
                    for r in replays[p.name]
                    if r.across_partitions and r.into_result_topic
                },
                {part for (_, part, name), line in ledger.items() if name == p.name and line.holds_rows},
                {part for (_, part, name), line in ledger.items() if name == p.name and line.repair_due},
            )
            for view in looked_at:
                meter = ProgressMeter(self._report, p.name, f"rows read at {view.name}", 0)
                table = AuditedTable(session, self._settings.cassandra.keyspace, p, view)
                yield compare_table(table, view, rows.selection, found, circumstances, rows.limit, meter, selected)
                meter.finish()

    def _selects(self, existing: range, partition: int | None) -> bool:
        """Return whether to audit a source partition's rows. Invalid ones count as 0, so that one range checks them."""
        return (partition if partition in existing else 0) in self._partitions


def _require_together(ledger: Mapping[tuple[str, int, str], LedgerLine]) -> None:
    """Raise if a pipeline has read less of a partition than another one, because all are recomputed in one pass."""
    furthest: dict[tuple[str, int], int] = {}
    for (topic, partition, _), line in ledger.items():
        furthest[topic, partition] = max(furthest.get((topic, partition), 0), line.covered)
    for (topic, partition, name), line in ledger.items():
        if line.covered < furthest[topic, partition]:
            raise AuditError(
                f"{name} has processed {topic}[{partition}] up to offset {line.covered:,}, "
                f"others up to {furthest[topic, partition]:,}",
                hint="wait until it has caught up (see `fluvial ledger`), or audit the pipelines separately",
            )


def _span(replay: ReplayRecord) -> WindowStarts:
    return WindowStarts(*(ms_from_datetime(at) for at in (replay.range_begin, replay.range_end)))
