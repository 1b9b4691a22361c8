"""What the plan says about an edit after which a view can use none of its totals of expired events."""

from datetime import UTC, datetime, timedelta
from unittest import mock

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.deployment.provision.alterations import TableChange
from fluvial.operations.apply.edits.view_columns import ViewEdit
from fluvial.operations.apply.edits.view_losses import ViewLosses
from fluvial.operations.apply.views.expired_input import EXPIRED_EVENTS, ExpiredInput
from fluvial.settings import DEFAULT_CLIENTS
from fluvial.stream_apps.plan.graph import Catalog

TABLE = "CREATE TABLE sales (shop VARCHAR, sold TIMESTAMPTZ NOT NULL) WITH (time = 'sold', retention = '7 days');"
NOW = datetime(2026, 6, 20, 12, tzinfo=UTC)
HORIZON = NOW - timedelta(days=7)
OLD_ROWS = "the rows whose window_start is before 2026-06-14T00:00:00Z"


@pytest.mark.parametrize(
    ("window_days", "loss", "need"),
    [(2, "(2 rows), by late events or joined rows", ""), (30, "(13 rows), even by punctual events", EXPIRED_EVENTS)],
    ids=["closed", "open"],
)
def test_windows_only_stop_following_punctual_events_if_that_is_accepted(window_days, loss, need, monkeypatch):
    windows = f"hop(sales, sold, INTERVAL {window_days} DAY, INTERVAL 1 DAY)"
    statement = f"CREATE MATERIALIZED VIEW v AS SELECT window_start, count(*) AS n FROM {windows} GROUP BY ALL"
    [view] = Catalog([Declaration.from_sql(TABLE + statement)]).views
    events = mock.Mock(table_name="sales", horizon_ms=int(1000 * HORIZON.timestamp()))
    events.find_frozen_times.return_value = {}
    events.find_lacks.return_value = {}
    rows = pa.table({"window_start": [datetime(2026, 6, day, tzinfo=UTC) for day in range(1, 21)]})
    stored = mock.Mock(scan_view=lambda *_: [rows[:5], rows[5:]])
    monkeypatch.setattr(ViewEdit, "read_values", lambda _, cells: cells)
    now_ms = int(1000 * NOW.timestamp())

    expired = ExpiredInput(view, [events], now_ms)
    counts = ViewLosses(
        ViewEdit(view, view.layout), expired.frozen_rows, expired.counted_ranges, stored, DEFAULT_CLIENTS.now_ms()
    )

    assert expired.list_effects(TableChange(), counts) == [f"keep {OLD_ROWS} (13 rows) as they are"]
    assert expired.list_losses(TableChange(), counts) == {f"further changes of {OLD_ROWS} {loss}": need}
