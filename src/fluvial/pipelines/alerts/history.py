"""The stored rows and alerts from which a worker corrects alerts."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.cassandra import close, connect
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import datetime_from_ms, ms_from_datetime
from fluvial.base.query import TimeRange, describe_table, key_text, plan, read_batches
from fluvial.base.query.plan import MAX_READS
from fluvial.base.query.tables import all_series
from fluvial.base.transport.groups import GroupProgress, Patience
from fluvial.pipelines.declare.alert_rules import AlertRule
from fluvial.pipelines.engine.layout import NO_TIME
from fluvial.pipelines.operators.alerts.corrections.evaluation import FinalKeyRows
from fluvial.pipelines.operators.alerts.state import ALERT_ROW, AlertRows
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.serving.alerts.stored import TABLE
from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC, WITHDRAWN

_TIMES = ("window_start", "window_end", "resolved_at")
_LONGEST_QUERY_MS = (MAX_READS - 2) * DAY_MS


class StoredHistory:
    """Implements `AlertHistory` on Cassandra. It connects when it is first used, and must be closed."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._keyspace = settings.cassandra.keyspace

    @cached_property
    def _session(self) -> Any:
        return connect(self._settings.cassandra, "read")

    @cached_property
    def _progress(self) -> GroupProgress:
        return GroupProgress(self._settings.kafka)

    def close(self) -> None:
        """Close the connection, if there is one."""
        if "_session" in vars(self):
            close(self._session)

    async def wait_until_written(self, pipeline: PlannedPipeline) -> None:
        """Wait until the sinks have committed the current records of a pipeline's result topic, and of the alerts.

        Raises:
            TransportError: Kafka does not answer.
        """
        topics = {pipeline.result_topic, self._settings.kafka.topic(ALERTS_TOPIC)}
        await self._progress.wait_for_sink(self._settings.sink.group, topics, Patience())

    def final_rows(
        self, pipeline: PlannedPipeline, column: str, key: Sequence[str], begin: int, end: int
    ) -> FinalKeyRows:
        """Return the rows of a key that start in a range.

        Raises:
            FluvialError: Cassandra does not answer.
        """
        fields = dict(zip(pipeline.key, key, strict=True))
        clustering = pipeline.table.clustering
        names = list(dict.fromkeys(["window_start", "window_end", column, "final", *clustering]))
        parts = [FinalKeyRows(np.zeros(0, np.int64), np.zeros(0, np.int64), np.zeros(0))]
        for rows in self._read(pipeline.table.name, _series(pipeline, key), names, begin, end):
            is_selected = pc.and_(rows["final"], rows[column].is_valid())
            for name in clustering:
                is_selected = pc.and_(is_selected, pc.equal(rows[name].cast(pa.string()), fields[name]))
            rows = rows.filter(is_selected)
            start, stop = (rows[name].cast(pa.int64()).to_numpy() for name in ("window_start", "window_end"))
            parts.append(FinalKeyRows(start, stop, rows[column].to_numpy().astype(np.float64)))
        return FinalKeyRows(*(np.concatenate(arrays) for arrays in zip(*parts, strict=True)))

    def first_start(self, pipeline: PlannedPipeline, key: Sequence[str]) -> int | None:
        """Return the start of the hour of a key's first row, from the catalogue of series.

        Raises:
            FluvialError: Cassandra does not answer.
        """
        text = key_text(_series(pipeline, key))
        series = all_series(self._session, self._keyspace, table=pipeline.table.name, prefix=text, page=1)
        name, first_seen, _ = next(series, (text, None, None))
        return ms_from_datetime(first_seen) if name == text and first_seen is not None else None

    def alerts(self, rule: AlertRule, keys: Sequence[str], begin: int, end: int) -> Mapping[str, AlertRows]:
        """Return the alerts of some keys that start in a range.

        Raises:
            FluvialError: Cassandra does not answer.
        """
        by_key: dict[str, list[Mapping[str, Any]]] = defaultdict(list)
        for rows in self._read(TABLE, [rule.name], (), begin, end):
            for alert in rows.filter(pc.is_in(rows["key"], pa.array(keys, pa.string()))).to_pylist():
                times = {name: ms_from_datetime(alert[name]) for name in _TIMES if alert[name] is not None}
                by_key[alert["key"]].append(alert | times)
        return {key: stored_alert_rows(alerts) for key, alerts in by_key.items()}

    def _read(
        self, name: str, series: Sequence[str], columns: Sequence[str], begin: int, end: int
    ) -> Iterator[pa.RecordBatch]:
        # Without aggregates, quantiles are read as they are stored, which is what workers evaluate.
        table = replace(describe_table(self._session, self._keyspace, name), aggregates=())
        # A tick may close windows far in the future, but no event is there.
        end = min(
            end, int(1000 * (self._settings.clients.wall_clock() + self._settings.worker.max_ahead_seconds)) + DAY_MS
        )
        for first in range(begin, end, _LONGEST_QUERY_MS):
            span = TimeRange(datetime_from_ms(first), datetime_from_ms(min(first + _LONGEST_QUERY_MS, end)))
            yield from read_batches(self._session, plan(table, [series], span, columns=columns, order="oldest"))


def stored_alert_rows(alerts: Sequence[Mapping[str, Any]]) -> AlertRows:
    """Convert rows of the table of alerts, whose times are epoch ms."""
    rows = np.zeros(len(alerts), ALERT_ROW)
    for row, alert in zip(rows, alerts, strict=True):
        is_firing = alert.get("resolved_at") is None
        row["start"], row["end"], row["offset"] = alert["window_start"], alert["window_end"], alert["source_offset"]
        row["is_firing"], row["is_withdrawn"] = is_firing, alert["state"] == WITHDRAWN
        row["resolved_at"] = NO_TIME if is_firing else alert["resolved_at"]
        for name in ("value", "score", "bound", "resolved_value", "peak", "generation"):
            row[name] = 0 if alert.get(name) is None else alert[name]
    return rows


def _series(pipeline: PlannedPipeline, key: Sequence[str]) -> list[str]:
    """Return the parts of a key that are in the table's partition key."""
    return [key[pipeline.key.index(name)] for name in pipeline.table.partition_key]
