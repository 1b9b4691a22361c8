"""Finds the alerts that an edit would begin or end, for `fluvial compare`.

The rows of an alert view after the edit are the "wanted" alerts. They are matched with the active ones by key and time, with the
rules by which workers take over the alerts of a rebuilt view. A new alert is suppressed instead of fired if it is old, and its
key has a newer one. Keys whose rows workers have changed during the comparison ("unsettled" ones) are left out.
"""

from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.base.results.layout import FIRST_MS, LAST_MS
from fluvial.base.transport.deployment import FrozenRows
from fluvial.operations.compare.differences import RowComparison
from fluvial.operations.compare.results import AlertDifferences, AlertExample
from fluvial.stream_apps.declare.alerts import SUPPRESSED
from fluvial.stream_apps.plan.views.alerts import write_alert_key
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.runtime.alerts import RECENT_MS, Alert

_ACTIVE = pa.schema({"key": pa.string(), "window_start": pa.int64(), "state": pa.string()})
# Without a time column, the newest alert of a key continues. Nobody was told of a suppressed one, so its end does not count.
_CHANGES = """
CREATE TEMP TABLE alert_changes AS
WITH present AS (
    FROM active_alerts
    SELECT *, if({has_time} OR window_start < max(window_start) OVER (PARTITION BY key), window_start, NULL) AS time_ms
), new AS (
    FROM wanted_alerts AS wanted
    ANTI JOIN present ON present.key = wanted.key AND present.time_ms IS NOT DISTINCT FROM wanted.time_ms
)
FROM new
SELECT if(time_ms < least(max(time_ms) OVER (PARTITION BY key), {recent_ms:d}), 'suppress', 'fire') AS kind, key, time_ms
UNION ALL
FROM present ANTI JOIN wanted_alerts AS wanted ON present.key = wanted.key AND present.time_ms IS NOT DISTINCT FROM wanted.time_ms
SELECT 'resolve', key, window_start WHERE state <> {suppressed}
"""


class AlertComparison:
    """Compares alerts in the DuckDB connection in which ``rows`` has both versions of the view. ``frozen`` rows are skipped."""

    def __init__(self, connection: Any, rows: RowComparison, view: PlannedView, frozen: FrozenRows | None) -> None:
        self._connection = connection
        self._rows = rows
        self._view = view
        self._frozen = frozen

    def compare(
        self, active: Sequence[Alert], deployed_key: Sequence[str] | None, now_ms: int, limit: int
    ) -> AlertDifferences:
        """Return the differences to the ``active`` alerts. ``deployed_key`` has the new names, and is None for a new view."""
        run = self._connection.execute
        columns = {name: [getattr(alert, name) for alert in active] for name in _ACTIVE.names}
        self._connection.register("active_alerts", pa.table(columns, _ACTIVE))
        run(f"CREATE TEMP VIEW wanted_alerts AS {self._select_wanted()}")
        has_time = self._view.time is not None
        run(_CHANGES.format(has_time=has_time, recent_ms=now_ms - RECENT_MS, suppressed=quote_text(SUPPRESSED)))
        if deployed_key is not None:
            unsettled_keys = f"FROM ({self._rows.select('unsettled')}) SELECT {_write_key(deployed_key)}"
            run(f"DELETE FROM alert_changes WHERE key IN ({unsettled_keys})")  # noqa: S608 -- quoted
        counts = dict(run("FROM alert_changes SELECT kind, count(*) GROUP BY kind").fetchall())
        in_turns = "row_number() OVER (PARTITION BY kind ORDER BY key, time_ms), kind"
        examples = run(f"FROM (FROM alert_changes ORDER BY {in_turns} LIMIT {limit:d}) ORDER BY ALL").fetchall()
        return AlertDifferences(
            fire=counts.get("fire", 0),
            suppress=counts.get("suppress", 0),
            resolve=counts.get("resolve", 0),
            examples=tuple(
                AlertExample(kind, key, None if ms is None else iso_from_ms(ms)) for kind, key, ms in examples
            ),
        )

    def _select_wanted(self) -> str:
        view = self._view
        time_ms = "NULL::BIGINT"
        if view.time is not None:
            exact_ms = f"try(epoch_ms({quote_name(view.time)}))"
            time_ms = f"if({exact_ms} BETWEEN {FIRST_MS} AND {LAST_MS}, {exact_ms}, 0)"
        condition = "true" if view.declared.alert else "false"
        if (frozen := self._frozen) is not None:
            condition += f" AND (epoch_ms({quote_name(frozen.column)}) < {frozen.before_ms:d}) IS NOT true"
        alerts = f"FROM ({self._rows.select('after')}) SELECT {_write_key(view.key)}, {time_ms} WHERE {condition}"
        return f"FROM ({alerts}) AS alerts(key, time_ms) SELECT DISTINCT *"


def _write_key(names: Sequence[str]) -> str:
    return write_alert_key(list(map(quote_name, names)))
