"""`fluvial alerts check` during operation: rows and alerts that arrive while it reads are no differences."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from fluvial.base.query import TimeRange
from fluvial.pipelines.alerts import check
from fluvial.pipelines.alerts.check import _SeriesOrigin, check_alerts
from fluvial.pipelines.declare.alert_rules import AlertRule, Threshold
from fluvial.pipelines.oracle.alerts import AlertRow
from fluvial.pipelines.shipped import DECLARATION
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog

HOT = AlertRule("hot", "sensor_minute", Threshold(above=30.0), "mean")
MINUTE = 60_000
KEY = ("s1", "temperature")
ROWS = [AlertRow(KEY, i * MINUTE, (i + 1) * MINUTE, 100 + i, v) for i, v in enumerate([20.0, 40.0, 41.0])]


def alert(start: int, offset: int, state: str = "firing", generation: int = 0) -> dict[str, Any]:
    """Return a stored alert, raised by the second row."""
    over = state == "resolved"
    return {
        "rule": "hot", "key": "s1,temperature", "window_start": start * MINUTE, "window_end": (start + 1) * MINUTE,
        "state": state, "value": 40.0, "score": 40.0, "bound": 30.0, "peak": 41.0 if over else 40.0,
        "resolved_at": 9 * MINUTE if over else None, "resolved_value": 1.0 if over else None,
        "generation": generation, "source_offset": offset,
    }  # fmt: skip


def checked(monkeypatch: pytest.MonkeyPatch, *reads: list[dict[str, Any]]) -> tuple[str, ...]:
    """Compare the rows above with the stored alerts, as returned by successive reads; return the differences."""
    left = list(reads)
    begin = datetime(1970, 1, 1, tzinfo=UTC)

    def read(*_: Any) -> dict[tuple[str, int], dict[str, Any]]:
        return {(a["key"], a["window_start"]): a for a in left.pop(0)}

    for name, stand_in in {
        "SETTLE_SECONDS": 0.0,
        "describe_table": lambda *_: SimpleNamespace(name="sensor_minute"),
        "all_series": lambda *_, **__: [("s1,temperature", begin, begin)],
        "_rows": lambda *_: (ROWS, _SeriesOrigin(0, 3 * MINUTE, {0: 102})),
        "_alerts": read,
    }.items():
        monkeypatch.setattr(check, name, stand_in)
    catalog = Catalog([DECLARATION, Declaration(alerts=(HOT,))])
    [found] = check_alerts(None, "k", catalog, (), TimeRange(begin, begin + timedelta(days=1)))
    assert not left
    return found.differences


def test_matching_alert_is_no_difference(monkeypatch: pytest.MonkeyPatch) -> None:
    assert checked(monkeypatch, [alert(1, 101)]) == ()


def test_corrected_alert_is_no_difference(monkeypatch: pytest.MonkeyPatch) -> None:
    assert checked(monkeypatch, [alert(1, 9_000)]) == ()


def test_alert_from_newer_row_is_no_difference(monkeypatch: pytest.MonkeyPatch) -> None:
    assert checked(monkeypatch, [alert(1, 150, "resolved"), alert(4, 160)]) == ()


def test_check_waits_for_alert_that_is_written_after_its_row(monkeypatch: pytest.MonkeyPatch) -> None:
    assert checked(monkeypatch, [], [alert(1, 101)]) == ()
    assert checked(monkeypatch, [], []) == ("missing: s1,temperature at 1970-01-01T00:01:00Z",)


def test_unexpected_alert_is_reported_for_any_generation(monkeypatch: pytest.MonkeyPatch) -> None:
    # The second is a correction, whose offset is greater than those of the rows.
    for wrong in (alert(0, 100), alert(0, 9_000), alert(0, 9_000, generation=4)):
        [difference] = checked(monkeypatch, [wrong, alert(1, 101)], [wrong, alert(1, 101)])
        assert difference.startswith("unexpected: s1,temperature at 1970-01-01T00:00")
