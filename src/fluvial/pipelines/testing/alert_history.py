"""The tables from which a worker corrects alerts, for tables that are lists of rows."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from fluvial.pipelines.alerts.history import stored_alert_rows
from fluvial.pipelines.declare.alert_rules import AlertRule
from fluvial.pipelines.operators.alerts.corrections.evaluation import FinalKeyRows
from fluvial.pipelines.operators.alerts.state import AlertRows
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.serving.alerts.stored import TABLE

Row = Mapping[str, Any]


class MemoryHistory:
    """Implements `AlertHistory`. ``read_table`` returns the rows of a table by its name, with times in epoch ms."""

    def __init__(
        self,
        read_table: Callable[[str], Iterable[Row]],
        wait: Callable[[PlannedPipeline], Awaitable[None]] | None = None,
    ) -> None:
        self._read_table = read_table
        self._wait = wait

    async def wait_until_written(self, pipeline: PlannedPipeline) -> None:
        """Wait for the sinks, if there are any."""
        if self._wait is not None:
            await self._wait(pipeline)

    def final_rows(
        self, pipeline: PlannedPipeline, column: str, key: Sequence[str], begin: int, end: int
    ) -> FinalKeyRows:
        """Return the rows of a key that start in a range."""
        rows = [r for r in self._series(pipeline, key) if r["final"] and r.get(column) is not None]
        rows = sorted((r for r in rows if begin <= r["window_start"] < end), key=lambda r: r["window_start"])
        start, stop = (np.array([r[name] for r in rows], np.int64) for name in ("window_start", "window_end"))
        return FinalKeyRows(start, stop, np.array([r[column] for r in rows], np.float64))

    def first_start(self, pipeline: PlannedPipeline, key: Sequence[str]) -> int | None:
        """Return the start of a key's first row."""
        return min((row["window_start"] for row in self._series(pipeline, key)), default=None)

    def alerts(self, rule: AlertRule, keys: Sequence[str], begin: int, end: int) -> Mapping[str, AlertRows]:
        """Return the alerts of some keys that start in a range."""
        by_key: dict[str, list[Row]] = defaultdict(list)
        for alert in self._read_table(TABLE):
            if alert["rule"] == rule.name and alert["key"] in keys and begin <= alert["window_start"] < end:
                by_key[alert["key"]].append(alert)
        return {key: stored_alert_rows(alerts) for key, alerts in by_key.items()}

    def close(self) -> None:
        """Do nothing: there is no connection."""

    def _series(self, pipeline: PlannedPipeline, key: Sequence[str]) -> list[Row]:
        rows = self._read_table(pipeline.table.name)
        return [row for row in rows if [str(row[name]) for name in pipeline.key] == list(key)]
