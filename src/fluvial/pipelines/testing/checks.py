"""Compares the pipelines of a simulated run with the oracle; see `fluvial.testing.checks`."""

import math
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cache
from typing import Any
from uuid import UUID

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.transport.dead_letters import EXPRESSION_ERROR, ROW_TOO_LARGE
from fluvial.base.transport.deletions import DELETED_HEADER
from fluvial.operations.audit.plain_reading import parse
from fluvial.pipelines.oracle.batch import batch_rows
from fluvial.pipelines.oracle.comparison import WRITETIME, as_table, bits, identity
from fluvial.pipelines.oracle.from_kafka import decode
from fluvial.pipelines.oracle.oracle import Oracle, OracleResult, Record, Row, run
from fluvial.pipelines.oracle.previews import with_previews
from fluvial.pipelines.plan.graph import graph_of, plan_topics
from fluvial.pipelines.plan.planned import PlannedPipeline, as_planned
from fluvial.pipelines.plan.previews import previews_in
from fluvial.pipelines.plan.topics import pipelines_in
from fluvial.testing.cassandra import RowCells, python_value
from fluvial.testing.checks import Checks
from fluvial.testing.memory import Deployment
from fluvial.testing.simulation import PARTITIONS, Simulation, Views

# The time to live is in whole seconds, and it is computed when a batch is prepared but starts when the row is written.
EXPIRY_SECONDS = 12.0
MAX_AHEAD_MS = 300_000
_ORIGIN = ("generation", "source_partition", "source_offset")
_NOT_IN_BATCH = ("final", *_ORIGIN)
# What a ledger says about repairs depends on when they were done, and whether it holds rows back on the backlog (R33).
_TIMED_COUNTS = ("repaired", "repair_pending", "unrepairable", "repair_due", "holds_rows")


class PipelineChecks(Checks):
    """The checks of one finished run with pipelines."""

    def __init__(self, simulation: Simulation) -> None:
        """Compute the oracle's results for all partitions and generations."""
        super().__init__(simulation)
        s = simulation
        self.newest = s.generation
        self.schemas: dict[int | UUID, Any] = {
            s.deployment.ids[name]: parse(schema) for name, schema in s.deployment.schemas.items()
        }
        self._plans = plan_topics(_list_pipelines(s.deployment), graph_of(s.deployment.catalog).alerts)
        self.logs = {(topic, p): self.records(topic, p) for topic in self._plans for p in range(PARTITIONS)}
        self.generations = {0: s.deployment} | ({1: s.corrected} if s.generation else {})
        self._batch = cache(self._compute_batch)
        self.oracle = {
            (pipeline.name, p, generation): self._run_oracle(pipeline, p, generation)
            for generation, declared in self.generations.items()
            for pipeline in _list_pipelines(declared)
            for p in range(PARTITIONS)
        }

    def pipelines(self) -> Iterator[str]:
        s = self.simulation
        yield from self.published()
        yield from self.converged()
        yield from self.late_events()
        yield from self.dead_letters()
        yield from self.ledgers()
        yield from self.views({f"quorum of {names}": view for names, view in s.at_quorum.items()})
        yield from self.views({f"repaired {names}": view for names, view in s.repaired.items()})

    def records(self, topic: str, partition: int) -> list[Record]:
        """Return the decoded records of a partition."""
        return [
            decode(
                offset=r.offset, timestamp=r.timestamp, key=r.key, value=r.value, headers=r.headers,
                schemas=self.schemas.__getitem__,
            )
            for r in self.simulation.kafka.topics[topic][partition].records
        ]  # fmt: skip

    def events(self, topic: str) -> list[dict[str, Any]]:
        """Return the values of a topic that fluvial has written."""
        return [dict(r.event or {}) for p in range(PARTITIONS) for r in self.records(topic, p)]

    def _run_oracle(self, pipeline: PlannedPipeline, p: int, generation: int, below: float = math.inf) -> OracleResult:
        records = [record for record in self.logs[pipeline.source, p] if record.offset < below]
        return run(pipeline, records, upstream_partitions=self.upstream(pipeline), generation=generation, partition=p)

    def _events_before(self, pipeline: PlannedPipeline, p: int, generation: int, below: float) -> list[Record]:
        """Return the records before an offset, and the previews that early rows include then."""
        records = [record for record in self.logs[pipeline.source, p] if record.offset < below]
        return with_previews(pipeline, records, upstream_partitions=self.upstream(pipeline), generation=generation)

    def upstream(self, pipeline: PlannedPipeline) -> int:
        """Return the number of partitions from which the pipeline's source is rekeyed."""
        return PARTITIONS if self.simulation.deployment.plans[pipeline.source].upstream else 0

    def changes(self, pipeline: PlannedPipeline) -> tuple[list[Row], list[Row]]:
        """Return the rows and the deletions in a pipeline's result topic."""
        records = [r for log in self.simulation.kafka.topics[pipeline.result_topic] for r in log.records]
        is_deleted = [DELETED_HEADER in dict(record.headers) for record in records]
        pairs = list(zip(self.events(pipeline.result_topic), is_deleted, strict=True))
        return [row for row, deleted in pairs if not deleted], [row for row, deleted in pairs if deleted]

    def published(self) -> Iterator[str]:
        """Check that every published row and deletion follows from the log bit by bit, and that no final row is missing."""
        for pipeline in _list_pipelines(self.simulation.deployment):
            results = [(g, result) for (name, _, g), result in self.oracle.items() if name == pipeline.name]
            live = {_version(pipeline, row): row for _, result in results for row in result.rows}
            missing = {at for at, row in live.items() if row["final"] and row["generation"] == self.newest}
            rows, deletions = self.changes(pipeline)
            # The corrected row of a window that was open takes the place of the live one (R94).
            newest = as_table(pipeline, [*rows, *deletions])
            missing -= {
                at for at in missing if _origin(newest.get(identity(pipeline, live[at]), live[at])) > _origin(live[at])
            }
            for row in rows:
                if _has_values(row, live.get(at := _version(pipeline, row)), ()):
                    missing.discard(at)
                elif not self._follows_from_prefix(pipeline, row):
                    yield f"I1: {pipeline.result_topic}: no prefix of the log results in this row: {row}"
            moved = {_version(pipeline, row) for _, result in results for row in result.deleted}
            for at in sorted(moved - {_version(pipeline, row) for row in deletions}):
                if at[-len(_ORIGIN)] == self.newest:
                    yield f"I1: {pipeline.name}: the former start of a session was not deleted: {at}"
            for row in (row for row in deletions if _version(pipeline, row) not in moved):
                if identity(pipeline, row) in self._batch(pipeline.name, *_origin(row)):
                    yield f"I1: {pipeline.result_topic}: a row that follows from the log is deleted: {row}"
            yield from (f"I1: {pipeline.name}: no final row {at} was published" for at in sorted(missing))

    def _follows_from_prefix(self, pipeline: PlannedPipeline, row: Row) -> bool:
        """Return whether a row is that of an open window after its offset, or a correction for the events before it."""
        generation, partition, offset = _origin(row)
        declared = next(p for p in _list_pipelines(self.generations[generation]) if p.name == pipeline.name)
        if not row["final"]:
            records, upstream = (
                self._events_before(declared, partition, generation, offset + 1),
                self.upstream(declared),
            )
            result = run(
                declared,
                records,
                upstream_partitions=upstream,
                generation=generation,
                partition=partition,
                exhausted=True,
            )
            open_rows = {identity(pipeline, r): r for r in result.rows}
            if _has_values(row, open_rows.get(identity(pipeline, row)), ("source_offset",)):
                return True
        corrected = self._batch(pipeline.name, generation, partition, offset).get(identity(pipeline, row))
        return self.simulation.plan.repairs and _has_values(row, corrected, _NOT_IN_BATCH)

    def _compute_batch(self, name: str, generation: int, partition: int, below: float) -> dict[Any, Row]:
        pipeline = next(p for p in _list_pipelines(self.generations[generation]) if p.name == name)
        records = self._events_before(pipeline, partition, generation, below)
        rows = batch_rows(pipeline, records, upstream_partitions=self.upstream(pipeline), generation=generation)
        return {identity(pipeline, row): row for row in rows}

    def table(self, pipeline: PlannedPipeline) -> dict[Any, Row]:
        """Return what a table has after all rows and deletions of its result topic, and the oracle's rows."""
        rows, deletions = self.changes(pipeline)
        for (name, _, generation), result in self.oracle.items():
            if name == pipeline.name and generation == self.newest:
                # Early rows that lack a correction or previews are left out.
                has_all_rows = not self.simulation.plan.repairs and not previews_in(pipeline)
                rows += [row for row in result.rows if row["final"] or has_all_rows]
        deleted = as_table(pipeline, deletions)
        written = as_table(pipeline, rows).items()
        return {at: row for at, row in written if at not in deleted or row[WRITETIME] > deleted[at][WRITETIME]}

    def converged(self) -> Iterator[str]:
        """Check that the closed windows of each table are those of a batch query over all events."""
        for pipeline in _list_pipelines(self.simulation.deployment):
            if not self.simulation.plan.repairs or pipeline.late == "drop" or not pipeline.window.is_repairable:
                continue
            table = self.table(pipeline)
            for partition in range(PARTITIONS):
                is_closed = self._closed_windows(pipeline.name, partition)
                batch = self._batch(pipeline.name, self.newest, partition, math.inf)
                for at, row in batch.items():
                    if is_closed(row) and not (at in table and _has_values(table[at], row | {"final": True}, _ORIGIN)):
                        yield f"I8: {pipeline.name} has {table.get(at)}, but all events result in {row}"
                # Without `fluvial apply`, nothing deletes the sessions of an older generation that start at other times.
                own = {at: r for at, r in table.items() if _origin(r)[:2] == (self.newest, partition) and is_closed(r)}
                yield from (f"I8: {pipeline.name} has the obsolete row {own[at]}" for at in own.keys() - batch.keys())

    def _closed_windows(self, name: str, partition: int) -> Callable[[Row], bool]:
        """Return a function that tells whether the window of a row has closed at the end of the log."""
        pipeline = next(p for p in _list_pipelines(self.generations[self.newest]) if p.name == name)
        oracle = Oracle(pipeline, self.upstream(pipeline), MAX_AHEAD_MS, self.newest, partition)
        for record in self.logs[pipeline.source, partition]:
            oracle.handle(record)

        def is_closed(row: Row) -> bool:
            key = oracle.keys.get(tuple(row[field] for field in pipeline.key))
            closed_through = oracle.C if pipeline.time == "partition" or key is None else key.C
            return bool(row["window_end"] <= closed_through)

        return is_closed

    def late_events(self) -> Iterator[str]:
        """Check that the late topics have exactly the oracle's late events."""
        fields = ("pipeline", "generation", "source_partition", "source_offset", "late_by_ms")
        for topic, plan in self._plans.items():
            names = {p.name for p in plan.pipelines}
            if not names:  # the topic is only rekeyed, and has no late topic
                continue
            actual = {tuple(e[f] for f in fields) for e in self.events(plan.late_topic)}
            allowed = {
                (name, generation, p, x.offset, x.late_by_ms)
                for (name, p, generation), result in self.oracle.items()
                for x in result.late
                if name in names
            }
            expected = {x for x in allowed if x[1] == self.newest}
            yield from (f"I4: {topic}: late {x} is not in the late topic" for x in sorted(expected - actual))
            yield from (f"I4: {topic}: {x} is in the late topic, but not late" for x in sorted(actual - allowed))

    def dead_letters(self) -> Iterator[str]:
        """Check that the dead-letter topics have exactly the oracle's bad records, with their payloads."""
        for topic, plan in self._plans.items():
            names = {p.name for p in plan.pipelines}
            # The failing expressions of views are no bad records.
            letters = [
                e
                for e in self.events(plan.dead_letter_topic)
                if e["error_type"] not in (EXPRESSION_ERROR, ROW_TOO_LARGE)
            ]
            actual = {(e["partition"], e["offset"]): e["payload"] for e in letters}
            bad = {(p, d.offset) for (n, p, _), o in self.oracle.items() for d in o.dead if n in names}
            if not names:  # the topic is only rekeyed
                bad = {
                    (p, r.offset)
                    for p in range(PARTITIONS)
                    for r in self.logs[topic, p]
                    if r.kind == "bad"
                    or (r.event is not None and r.event[plan.event_time] > r.timestamp + MAX_AHEAD_MS)
                }
            if any(step.table.retention_ms for step in plan.tables):
                from fluvial.testing.view_checks import list_refused_events  # loads DuckDB

                bad.update(list_refused_events(self.simulation, topic))
            logs = self.simulation.kafka.topics[topic]
            payloads = {(p, r.offset): r.value for p, log in enumerate(logs) for r in log.records}
            yield from (f"I4: {topic}: {x} has no dead letter" for x in sorted(bad - actual.keys()))
            yield from (f"I4: {topic}: {x} has a dead letter, but is valid" for x in sorted(actual.keys() - bad))
            wrong = sorted(x for x in bad & actual.keys() if actual[x] != payloads[x])
            yield from (f"I4: {topic}: the dead letter of {x} has another payload" for x in wrong)

    def ledgers(self) -> Iterator[str]:
        """Check the ledgers of the newest checkpoints against the oracle's for the offsets that they cover."""
        for state_id, covers, ledger in self.simulation.ledgers():
            declared = self.generations[state_id.generation]
            for pipeline in pipelines_in(declared.plans[state_id.topic]):
                if pipeline.name not in ledger:
                    continue
                actual = {name: count for name, count in ledger[pipeline.name].items() if name not in _TIMED_COUNTS}
                if lost := ledger[pipeline.name].get("unrepairable"):
                    yield f"I4: {state_id}: {lost} late events of {pipeline.name} are unrepairable, but the log is complete"
                covered = actual.get("covered", covers)
                computed = self._run_oracle(pipeline, state_id.partition, state_id.generation, below=covered).ledger
                expected = {name: getattr(computed, name, 0) for name in actual} | {"covered": covered}
                if expected != actual:
                    yield f"I4: {state_id} at {covers}: ledger of {pipeline.name} is {actual}, should be {expected}"

    def views(self, views: Views) -> Iterator[str]:
        """Compare views of the tables with the oracle, including the expiry of rows. Equal views are reported once."""
        for pipeline in _list_pipelines(self.simulation.deployment):
            expected = self.table(pipeline)
            checked: list[Any] = []
            for where, view in views.items():
                if view[pipeline.table.name] not in checked:
                    checked.append(view[pipeline.table.name])
                    yield from (
                        f"I2: {where}: {pipeline.name} {x}" for x in self._table(pipeline, expected, checked[-1])
                    )

    def _table(
        self, pipeline: PlannedPipeline, expected: Mapping[Any, Any], view: Mapping[Any, RowCells]
    ) -> Iterator[str]:
        kinds = self.simulation.cassandra.tables[pipeline.table.name].columns
        actual = {}
        for cells in view.values():
            row = {name: python_value(c.value, kinds[name]) for name, c in cells.items()}
            times = {c.written for c in cells.values()}
            if len(times) > 1:
                yield f"has cells of one row with write timestamps {sorted(times)}: {row}"
            actual[identity(pipeline, row)] = row | {WRITETIME: max(times)}
        for i, row in expected.items():
            left = self._seconds_left(pipeline, row)
            if i not in actual:
                if left > EXPIRY_SECONDS:
                    yield f"lacks {row}"
            elif left < -EXPIRY_SECONDS:
                yield f"has {row}, which should have expired {-left:.0f} s ago"
            elif left > 0:  # final rows are not written after their expiry
                for name, value in row.items():
                    if bits(actual[i].get(name)) != bits(value):
                        yield f"{i}: {name} is {actual[i].get(name)!r}, should be {value!r}"
        yield from (f"has {actual[i]}, which the oracle does not have" for i in actual.keys() - expected.keys())

    def _seconds_left(self, pipeline: PlannedPipeline, row: Mapping[str, Any]) -> float:
        """Return the time until a row expires. An outage before it is written delays the expiry by its duration."""
        s = self.simulation
        if not pipeline.table.retention_days:
            return float("inf")
        expires = row["window_end"] + pipeline.table.retention_days * DAY_MS - s.kafka.start_ms
        left = float(expires / 1000 - s.loop.time())
        outage = sum(f.seconds for f in s.plan.faults if f.kind in ("node down", "pause", "replace"))
        waiting = s.plan.duration if s.plan.replica_conditions.hot else 0.0
        return min(0.0, left + outage + waiting) if left < 0 else left


def _list_pipelines(deployment: Deployment) -> list[PlannedPipeline]:
    return [as_planned(pipeline) for pipeline in deployment.pipelines]


def _origin(row: Row) -> tuple[int, int, int]:
    return row["generation"], row["source_partition"], row["source_offset"]


def _has_values(row: Row, expected: Row | None, ignored: Collection[str]) -> bool:
    """Return whether a row equals another one bit by bit, except in some columns."""
    return expected is not None and all(bits(row[n]) == bits(v) for n, v in expected.items() if n not in ignored)


def _version(pipeline: PlannedPipeline, row: Mapping[str, Any]) -> tuple[Any, ...]:
    return (*identity(pipeline, dict(row)), *_origin(dict(row)))
