"""More checks of the simulated topologies: rekeyed topics and alerts."""

from collections.abc import Iterator, Mapping
from typing import Any

from fluvial.pipelines.declare.alert_rules import AlertRule, Silence
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.oracle.alerts import AlertChange, AlertRow, changes_of_rows
from fluvial.pipelines.oracle.comparison import bits
from fluvial.pipelines.oracle.oracle import Oracle, Record
from fluvial.pipelines.plan.steps import CopyStep
from fluvial.pipelines.testing.checks import PipelineChecks
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.testing.simulation import PARTITIONS
from support.alert_rules import silence_records
from support.silence_oracle import changes_of_silence


class AllChecks(PipelineChecks):
    """All checks of one finished run."""

    def all(self) -> Iterator[str]:
        """Yield all violations."""
        yield from super().all()
        if self.simulation.stuck is None:
            yield from self.rekeyed()
            yield from self.repartitioned()
            yield from self.alerts()
            yield from self.corrected_alerts()
            yield from self.rollups()

    def rekeyed(self) -> Iterator[str]:
        """Check that rekeyed topics have every item of every valid event, and first copies in source order."""
        for plan in self.simulation.deployment.plans.values():
            for rekey in (step.rekey for step in plan.steps if isinstance(step, CopyStep) and not step.rekey.selection):
                copies = [
                    (r, q) for q in range(PARTITIONS) for r in self.records(rekey.topic, q) if r.event is not None
                ]
                actual = {_origin(r) for r, _ in copies}
                expected = {
                    (p, r.offset, i, item)
                    for p in range(PARTITIONS)
                    for r in self.logs[plan.topic, p]
                    if r.event is not None and r.event["event_time"] <= r.timestamp + 300_000
                    for i, item in enumerate(dict.fromkeys(r.event[rekey.explode or ""]))
                }
                yield from (f"I1: {rekey.topic} lacks {x} (partition, offset, index, item)" for x in expected - actual)
                yield from (f"I1: {rekey.topic} has {x}, which is in no event" for x in actual - expected)
                yield from self._rekeyed_order(rekey.topic, copies)

    def repartitioned(self) -> Iterator[str]:
        """Check that a repartitioned pipeline has read each event or final row of its source exactly once."""
        pipelines = self.simulation.deployment.pipelines
        for pipeline in (p for p in pipelines if p.is_repartitioned):
            if source := next((p for p in pipelines if p.result_topic == pipeline.rekey.source), None):
                rows = [row for p in range(PARTITIONS) for row in self.oracle[source.name, p, self.newest].rows]
                expected = sum(row["final"] for row in rows)
            else:
                records = [r for p in range(PARTITIONS) for r in self.logs[pipeline.rekey.source, p]]
                expected = sum(r.event is not None and r.event["event_time"] <= r.timestamp + 300_000 for r in records)
            ledgers = [self.oracle[pipeline.name, p, self.newest].ledger for p in range(PARTITIONS)]
            read = sum(ledger.aggregated + ledger.duplicates + ledger.late + ledger.dead_lettered for ledger in ledgers)
            if read != expected:
                yield f"I1: {pipeline.name} has read {read} of {expected} records of {pipeline.rekey.source}"

    def _rekeyed_order(self, topic: str, copies: list[tuple[Record, int]]) -> Iterator[str]:
        seen: set[tuple[int, ...]] = set()
        newest: dict[tuple[int, int], int] = {}
        for r, q in copies:
            p, offset, index, _ = _origin(r)
            if (q, p, offset, index) not in seen and offset < newest.get((q, p), -1):
                yield f"I5: {topic}[{q}]@{r.offset}: first copy of {_origin(r)} comes after later ones"
            seen.add((q, p, offset, index))
            newest[q, p] = max(offset, newest.get((q, p), -1))

    def alerts(self) -> Iterator[str]:
        """Check that every published alert equals the oracle's bit by bit, and that none is missing."""
        allowed = {
            (rule.name, ",".join(c.key), c.start, generation, p, c.offset): c
            for generation, declared in self.generations.items()
            for rule in declared.catalog.engine.alerts
            for pipeline in declared.pipelines
            if pipeline.name == rule.pipeline
            for p in range(PARTITIONS)
            for c in self._changes(rule, pipeline, p, generation)
        }
        # After a correction, the alerts of a rule on rows depend on when it was done: see `corrected_alerts`.
        rules = self.simulation.deployment.catalog.engine.alerts
        exact = {r.name for r in rules if isinstance(r.condition, Silence) or not self.simulation.plan.repairs}
        missing = {at for at in allowed if at[3] == self.newest and at[0] in exact}
        fields = ("rule", "key", "window_start", "generation", "source_partition", "source_offset")
        versions: dict[tuple[object, ...], dict[str, object]] = {}
        for row in self.events(ALERTS_TOPIC):
            at = tuple(row[f] for f in fields)
            if repr(versions.setdefault(at, row)) != repr(row):
                yield f"I1: two alerts have the same write timestamp: {row} and {versions[at]}"
            if row["rule"] not in exact:
                continue
            missing.discard(at)  # type: ignore[arg-type]
            c = allowed.get(at)  # type: ignore[call-overload]
            if c is None:
                yield f"I1: no prefix of the log results in this alert: {row}"
                continue
            if not _is_state(row, c):
                yield f"I1: {row} differs from the oracle's {c}"
        yield from (f"I1: alert {at} was not published" for at in sorted(missing))

    def corrected_alerts(self) -> Iterator[str]:
        """Check that the table of alerts has exactly those that follow from the corrected final rows."""
        pipelines = {pipeline.name: pipeline for pipeline in self.simulation.deployment.pipelines}
        stored = self.simulation.cassandra.read_rows("alerts")
        for rule in self.simulation.deployment.catalog.engine.alerts if self.simulation.plan.repairs else ():
            if isinstance(rule.condition, Silence):
                continue
            pipeline = pipelines[rule.pipeline]
            table = sorted(self.table(pipeline).values(), key=lambda row: row["window_start"])
            # Expired rows are missing for corrections, and obsolete ones of an older generation are still there.
            unsure = [r for r in table if self._seconds_left(pipeline, r) < 3_600 or r["generation"] < self.newest]
            skipped = {_key(pipeline, row) for row in unsure}
            rows = [
                AlertRow((_key(pipeline, r),), r["window_start"], r["window_end"], i, float(r[rule.column]))
                for i, r in enumerate(table)
                if r["final"] and _key(pipeline, r) not in skipped
            ]
            expected = {(change.key[0], change.start): change for change in changes_of_rows(rule, rows)}
            actual = {
                (alert["key"], alert["window_start"]): alert
                for alert in stored
                if alert["rule"] == rule.name and alert["generation"] == self.newest
                if alert["state"] != "withdrawn" and alert["key"] not in skipped
            }
            for at in sorted(expected.keys() | actual.keys()):
                if at not in expected or at not in actual or not _is_state(actual[at], expected[at]):
                    yield f"I8: {rule.name} has {actual.get(at)}, but the rows result in {expected.get(at)}"

    def rollups(self) -> Iterator[str]:
        """Check that all corrections have reached the rollup, which adds up the counts of its source."""
        pipelines = {pipeline.name: pipeline for pipeline in self.simulation.deployment.pipelines}
        if self.simulation.plan.repairs and "rollup" in pipelines:
            counts = [row["count"] for row in self.table(pipelines["by_device"]).values()]
            rollups = list(self.table(pipelines["rollup"]).values())
            totals = sum(row["count"] for row in rollups), sum(row["sum"] for row in rollups)
            if totals != (len(counts), sum(counts)):
                yield f"I8: the rollup has {totals} rows and events, its source {len(counts), sum(counts)}"

    def _changes(self, rule: AlertRule, pipeline: Pipeline, p: int, generation: int) -> list[AlertChange]:
        """Return the oracle's alert changes for one partition's log."""
        result = self.oracle[pipeline.name, p, generation]
        if isinstance(rule.condition, Silence):
            dead = {d.offset for d in result.dead}
            good = [r for r in self.logs[pipeline.source, p] if r.offset not in dead]
            if pipeline.is_repartitioned:
                good = list(_unfiltered(Oracle(pipeline, PARTITIONS, 0, generation, p), good))
            return changes_of_silence(rule, silence_records(pipeline, good, self.upstream(pipeline)))
        final = sorted((r for r in result.rows if r["final"]), key=lambda r: (r["source_offset"], r["window_start"]))
        rows = [
            AlertRow(
                tuple(r[f] for f in pipeline.key), r["window_start"], r["window_end"], r["source_offset"],
                float(r[rule.column]),
            )
            for r in final
        ]  # fmt: skip
        return changes_of_rows(rule, rows)


def _key(pipeline: Pipeline, row: Mapping[str, Any]) -> str:
    return ",".join(row[name] for name in pipeline.key)


def _is_state(alert: Mapping[str, Any], c: AlertChange) -> bool:
    expected = {
        "window_end": c.end, "value": c.value, "score": c.score, "bound": c.bound, "peak": c.peak,
        "resolved_at": c.resolved_at, "resolved_value": c.resolved_value,
        "state": "firing" if c.resolved_at is None else "resolved",
    }  # fmt: skip
    return all(bits(alert.get(name)) == bits(value) for name, value in expected.items())


def _origin(record: Record) -> tuple[int, int, int, str]:
    e = record.event or {}
    return e["upstream_partition"], e["upstream_offset"], e["upstream_index"], e["item"]


def _unfiltered(oracle: Oracle, records: list[Record]) -> Iterator[Record]:
    for record in records:
        before = oracle.result.ledger.filtered
        oracle.handle(record)
        if oracle.result.ledger.filtered == before:
            yield record
