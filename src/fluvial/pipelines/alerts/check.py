"""``fluvial alerts check``: compare the stored alerts with those that the final rows in Cassandra call for.

Workers correct alerts by themselves. What they have missed, for example after a manual change of rows, can be requested.
"""

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase
from typing import Any

import pyarrow as pa

from fluvial.base.formats.columnar.columns import longs, spans_from_strings
from fluvial.base.formats.columnar.records import Column
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import ms_from_datetime, readable_utc
from fluvial.base.query import QueryTable, TimeRange, describe_table, parse_key, plan, read
from fluvial.base.query.tables import all_series
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.publisher import open_publisher
from fluvial.errors import PipelineError
from fluvial.pipelines.declare.alert_rules import AlertRule, Silence, ZScore
from fluvial.pipelines.operators.alerts.corrections.messages import request_records
from fluvial.pipelines.operators.alerts.state import series_key
from fluvial.pipelines.oracle.alerts import AlertChange, AlertRow, changes_of_rows
from fluvial.pipelines.plan.graph import graph_of
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.serving.alerts.stored import read_alerts
from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import WITHDRAWN
from fluvial.stream_apps.plan.graph import Catalog

# While the pipeline runs, a row may reach Cassandra shortly before the alert that it triggers.
SETTLE_SECONDS = 3.0

# The key of an alert, and the start of the window that raised it.
_AlertId = tuple[str, int]
_Alerts = Mapping[_AlertId, Mapping[str, Any]]


@dataclass(frozen=True, slots=True)
class WrongAlert:
    """An alert that is missing, unexpected or different, with the source partition of its rows."""

    pipeline: str
    partition: int
    key: str
    window_start: int


@dataclass(frozen=True, slots=True)
class RuleCheck:
    """The result for one rule: the numbers of rows and alerts that were checked, and the differences.

    ``left_out`` is the reason if the rule was skipped. ``correctable`` are the alerts for `request_corrections`,
    ``not_correctable`` the others that differ, each with the reason.
    """

    rule: str
    rows: int = 0
    alerts: int = 0
    differences: tuple[str, ...] = ()
    left_out: str = ""
    correctable: tuple[WrongAlert, ...] = ()
    not_correctable: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class _SeriesOrigin:
    """The rows of a series: their source partition, their greatest end, and the newest offset of each generation."""

    partition: int = 0
    end: int = 0
    offsets: Mapping[int, int] = field(default_factory=dict)

    def is_older_than(self, alert: Mapping[str, Any]) -> bool:
        """Return whether an alert was raised or resolved by a row that was written after these rows were read."""
        is_newer = alert["source_offset"] > self.offsets.get(alert["generation"], alert["source_offset"])
        return bool(is_newer and (alert["resolved_at"] or alert["window_end"]) > self.end)


def check_alerts(
    session: Any, keyspace: str, catalog: Catalog, names: Sequence[str], span: TimeRange
) -> Iterator[RuleCheck]:
    """Check the alerts that the named rules (default: all declared rules) raised in a time range.

    All rows since the rule's ``since`` are read, because an alert depends on earlier rows. One key is read at a time.

    Raises:
        PipelineError: a rule is not declared.
        QueryError: Cassandra does not answer, or has no catalogue of series.
    """
    known = catalog.alert_sources
    for name in names:
        if name not in known:
            raise PipelineError(
                f"unknown alert rule {name!r}", hint=f"declared rules: {', '.join(sorted(known)) or 'none'}"
            )
    pipelines = {p.name: p for p in graph_of(catalog).pipelines}
    for view in catalog.select_views(",".join(names)):
        if view.declared.alert:
            yield RuleCheck(view.name, left_out="a view; `fluvial audit --recompute` checks its rows")
    for rule in graph_of(catalog).alerts:
        if names and rule.name not in names:
            continue
        if isinstance(rule.condition, Silence):
            yield RuleCheck(rule.name, left_out="Silence rules cannot be checked from rows")
            continue
        yield _check(session, keyspace, rule, pipelines[rule.pipeline], span)


def _check(session: Any, keyspace: str, rule: AlertRule, pipeline: PlannedPipeline, span: TimeRange) -> RuleCheck:
    table = describe_table(session, keyspace, pipeline.table.name)
    evaluated, of_key, recomputed = 0, dict[str, _SeriesOrigin](), dict[tuple[str, int], AlertChange]()
    begin, end = ms_from_datetime(span.begin), ms_from_datetime(span.end)
    for text, first, last in all_series(session, keyspace, table=table.name):
        if first is None or last is None:
            continue
        seen = TimeRange(_utc(first), _utc(last) + timedelta(days=32))
        rows, series = _rows(session, table, rule, pipeline, parse_key(text), seen)
        evaluated += len(rows)
        for key in dict.fromkeys(r.key for r in rows):
            of_key[series_key(list(key))] = series
            for change in changes_of_rows(rule, [r for r in rows if r.key == key]):
                if begin <= change.start < end:
                    recomputed[series_key(list(change.key)), change.start] = change
    expected = {at: _record(change) for at, change in recomputed.items()}
    stored = _alerts(session, keyspace, rule, span)
    if _differences(expected, stored, of_key):
        time.sleep(SETTLE_SECONDS)
        stored = _alerts(session, keyspace, rule, span)
    differences = _differences(expected, stored, of_key)
    correctable, not_correctable = [], []
    for at in differences:
        if at[1] < _first_correctable(rule, pipeline):
            days = pipeline.table.retention_days
            not_correctable.append(f"{_name(at)}: {pipeline.name} keeps rows for {days} days, so they may have expired")
        else:
            partition = of_key[at[0]].partition if at[0] in of_key else stored[at]["source_partition"]
            correctable.append(WrongAlert(pipeline.name, partition, *at))
    return RuleCheck(
        rule.name,
        rows=evaluated,
        alerts=len(expected.keys() | stored.keys()),
        differences=tuple(message for messages in differences.values() for message in messages),
        correctable=tuple(correctable),
        not_correctable=tuple(not_correctable),
    )


def _differences(expected: _Alerts, stored: _Alerts, of_key: Mapping[str, _SeriesOrigin]) -> dict[_AlertId, list[str]]:
    """Describe each alert that differs."""
    differences = {}
    for at in sorted(expected.keys() | stored.keys()):
        if at in stored and at[0] in of_key and of_key[at[0]].is_older_than(stored[at]):
            continue
        if at not in expected or at not in stored:
            differences[at] = [f"{'unexpected' if at in stored else 'missing'}: {_name(at)}"]
        elif fields := [name for name, value in expected[at].items() if stored[at][name] != value]:
            differences[at] = [f"{_name(at)}: {f} is {stored[at][f]}, expected {expected[at][f]}" for f in fields]
    return differences


def _first_correctable(rule: AlertRule, pipeline: PlannedPipeline) -> float:
    """Return the time (epoch ms) from which the table still has the rows on which an alert depends."""
    if not pipeline.table.retention_days:
        return -math.inf
    history_days = rule.condition.days + 1 if isinstance(rule.condition, ZScore) else 0
    return 1000 * time.time() - (pipeline.table.retention_days - history_days) * DAY_MS


def _alerts(session: Any, keyspace: str, rule: AlertRule, span: TimeRange) -> dict[tuple[str, int], dict[str, Any]]:
    """Return the alerts that a rule raised in a time range, by key and window start."""
    found = read_alerts(session, keyspace, [rule.name], span).to_pylist()
    return {(r["key"], ms_from_datetime(r["window_start"])): _plain(r) for r in found if r["state"] != WITHDRAWN}


def _rows(
    session: Any, table: QueryTable, rule: AlertRule, pipeline: PlannedPipeline, key: Sequence[str], span: TimeRange
) -> tuple[list[AlertRow], _SeriesOrigin]:
    """Return the final rows of one series that match the rule, ordered by window."""
    provenance = ("source_offset", "generation", "source_partition")
    columns = list(dict.fromkeys([*pipeline.key, "window_start", "window_end", *provenance, rule.column, "final"]))
    # Without aggregates, quantiles are read as they are stored, which is what workers evaluate.
    stored = replace(table, aggregates=())
    found = read(session, plan(stored, [key], span, columns=columns, order="oldest"))
    found = found.filter(found["final"])
    found = found.filter(found[rule.column].is_valid())
    data = {name: _column(found[name]) for name in columns}
    n = len(found)
    keys = [tuple(str(data[f][i]) for f in pipeline.key) for i in range(n)]
    rows = [
        AlertRow(
            keys[i],
            data["window_start"][i],
            data["window_end"][i],
            data["source_offset"][i],
            float(data[rule.column][i]),
        )
        for i in range(n)
        if all(fnmatchcase(keys[i][pipeline.key.index(f)], pattern) for f, pattern in rule.where)
    ]
    offsets: dict[int, int] = {}
    for generation, offset in zip(data["generation"], data["source_offset"], strict=True):
        offsets[generation] = max(offset, offsets.get(generation, 0))
    return rows, _SeriesOrigin(data["source_partition"][-1], max(data["window_end"]), offsets) if n else _SeriesOrigin()


def _column(column: pa.ChunkedArray) -> list[Any]:
    if pa.types.is_timestamp(column.type):
        return list(column.cast(pa.timestamp("ms", "UTC")).cast(pa.int64()).to_pylist())
    return list(column.to_pylist())


def _record(change: AlertChange) -> dict[str, Any]:
    """Return the fields of an alert that follow from the rows. Its offset does not: a correction has its own."""
    return {
        "window_end": change.end,
        "value": change.value,
        "score": change.score,
        "bound": change.bound,
        "peak": change.peak,
        "resolved_at": change.resolved_at,
        "resolved_value": change.resolved_value,
    }


def _plain(row: dict[str, Any]) -> dict[str, Any]:
    return {f: ms_from_datetime(v) if isinstance(v, datetime) else v for f, v in row.items()}


def _utc(moment: datetime) -> datetime:
    return moment.replace(tzinfo=UTC) if moment.tzinfo is None else moment


def _name(at: tuple[str, int]) -> str:
    return f"{at[0]} at {readable_utc(at[1])}"


async def request_corrections(settings: Settings, catalog: Catalog, alerts: Sequence[WrongAlert]) -> None:
    """Ask the workers to correct alerts, and wait until Kafka has acknowledged that.

    Raises:
        FluvialError: Kafka does not answer.
    """
    deployment, plans = await asyncio.to_thread(read_deployment, settings), catalog.plans()
    by_partition: dict[tuple[str, int], list[WrongAlert]] = defaultdict(list)
    for alert in alerts:
        by_partition[alert.pipeline, alert.partition].append(alert)
    async with open_publisher(settings.kafka) as publisher:
        for (name, partition), group in by_partition.items():
            pipeline = next(p for p in graph_of(catalog).pipelines if p.name == name)
            keys = [parse_key(alert.key) for alert in group]
            rows: dict[str, Column] = {"window_start": longs([alert.window_start for alert in group])}
            rows |= {part: spans_from_strings([key[i] for key in keys]) for i, part in enumerate(pipeline.key)}
            records = request_records(
                plans[pipeline.source], pipeline, partition=partition, generation=deployment.generation(name), rows=rows
            )
            await (await publisher.publish_records(pipeline.source, records))
