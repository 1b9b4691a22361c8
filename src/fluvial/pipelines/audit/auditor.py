"""Audits the rows of pipelines, by recomputing them with the oracle."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics.progress import ProgressMeter, ProgressUpdate
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.groups import GroupPosition, Patience
from fluvial.deployment.ledger.balance import (
    LedgerLine,
    compare_with_oracle,
)
from fluvial.deployment.ledger.split_topics import SplitTopic
from fluvial.errors import AuditError
from fluvial.operations.audit.auditor import Auditor
from fluvial.operations.audit.options import AuditSelection, RowAuditOptions, WindowStarts
from fluvial.operations.audit.results import Audit, ReadView
from fluvial.pipelines.audit.recompute import Recomputed, SourceRecompute
from fluvial.pipelines.audit.split_keys import split_pipeline
from fluvial.pipelines.audit.tables import (
    AuditedTable,
    ComparedRows,
    compare_table,
    dead_lettered_rows,
    identity_schema,
    unwritten_rows,
    views,
)
from fluvial.pipelines.oracle.comparison import AuditContext
from fluvial.pipelines.oracle.split_windows import CombiningReplay
from fluvial.pipelines.plan.planned import PlannedPipeline, as_planned
from fluvial.pipelines.plan.topics import pipelines_in
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX
from fluvial.stream_apps.log.replays import MissingReplaysError, ReplayRecord, ReplayRecords
from fluvial.stream_apps.worker.placement import key_fields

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


class PipelineAuditor(Auditor):
    """An `Auditor` of nothing but pipelines."""

    @cached_property
    def _planned(self) -> list[PlannedPipeline]:
        return [as_planned(pipeline) for pipeline in self._pipelines]

    def audit_rows(self, rows: RowAuditOptions) -> Audit:
        """Compare the ledger with the log, and the tables with recomputed rows."""
        if any(pipeline.join for pipeline in self._planned):
            return self._audit_without_joins(rows)
        cassandra = self._settings.cassandra
        with connected(cassandra, "read", keyspace=cassandra.keyspace) as session:
            # Fail early if a node does not answer: recomputing takes long.
            looked_at = views(session, cassandra, consistency=rows.consistency, replicas=rows.replicas)
            ledger, positions = self._ledger(), self._sources()
            _require_together(ledger)
            behind = self._wait_for_sink(rows.wait_seconds)
            replays = {p.name: self._replays(session, p) for p in self._planned}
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
        return Audit(lines, tables, dict(self._ledger_differences(ledger, recomputed)), self._add_split_windows(tables))

    def _select(self, names: Sequence[str]) -> "PipelineAuditor":
        return PipelineAuditor(self._settings, self._catalog, names, self._report, self._partitions)

    def _add_split_windows(self, tables: Sequence[ComparedRows]) -> tuple[SplitTopic, ...]:
        """Return the topics with split keys that the checkpoints show, or else the recomputed windows."""
        by_topic = {split.topic: split for split in self._split_topics()}
        windows = {table.pipeline: table.split for table in tables if table.split}
        for topic, key_field in key_fields(self._catalog, self._plans).items():
            pipelines = [p for p in pipelines_in(self._plans[topic]) if p.name in windows]
            if pipelines and topic not in by_topic:
                split = tuple(split_pipeline(p, key_field, windows[p.name]) for p in pipelines)
                by_topic[topic] = SplitTopic(
                    topic, key_field, partition_counts(self._settings.kafka, {topic})[topic], split
                )
        return tuple(by_topic.values())

    def _audit_without_joins(self, rows: RowAuditOptions) -> Audit:
        """Check only the ledger of the pipelines that join lookups: the oracle has no versions."""
        joining, others = ([p.name for p in self._planned if bool(p.join) == joins] for joins in (True, False))
        if not others:
            raise AuditError(
                f"the rows of {joining[0]} cannot be recomputed, because it joins a lookup",
                hint=f"omit --recompute; `fluvial replay {joining[0]} --dry-run` compares its rows with the log",
            )
        recomputed = self._select(others).audit_rows(rows)
        counted = self._select(joining).audit_ledger()
        note = "the rows of {} were not recomputed, because it joins a lookup"
        lines = [replace(line, notes=(*line.notes, note.format(line.pipeline))) for line in counted.lines]
        return recomputed.with_ledger_of(replace(counted, lines=tuple(lines)))

    def _wait_for_sink(self, wait_seconds: float) -> dict[str, list[GroupPosition]]:
        """Wait until the sink has written all current rows; return the partitions where it is behind, by topic."""
        topics = [p.result_topic for p in self._planned]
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
                [p for p in self._planned if p.source == topic],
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
        return [(p, found[p.name]) for p in self._planned]

    def _has_repairs(self, line: LedgerLine) -> bool:
        # Retractions of upstream rows are only counted as filtered.
        reads_rows = any(p.name == line.pipeline and p.reads_rows for p in self._planned)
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
    ) -> Iterable[ComparedRows]:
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
