"""Which rows a new reader takes from the table of a running view."""

from datetime import datetime

import pytest

from fluvial import Declaration
from fluvial.base.transport.deployment import FrozenRows
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.expiry.listed_rows import find_dropped_rows

TABLE = """
CREATE TABLE e (k VARCHAR, site VARCHAR, t TIMESTAMPTZ NOT NULL, n INTEGER)
WITH (key = 'k', time = 't', retention = '7 days');
"""


def to_ms(time):
    return round(1000 * datetime.fromisoformat(time).timestamp())


@pytest.mark.parametrize(
    "call", ["sum(n) OVER (PARTITION BY site, {} ORDER BY t)", "rank() OVER (PARTITION BY {} ORDER BY n)"]
)
@pytest.mark.parametrize(
    ("bucket", "start"),
    [
        ("t::DATE", "2026-06-13T00:00Z"),
        ("date_trunc('month', t AT TIME ZONE 'Europe/Berlin')", "2026-05-31T22:00Z"),
        ("(t AT TIME ZONE 'America/St_Johns')::DATE", "2026-06-13T02:30Z"),
        ("last_day(t::DATE)", "2026-06-01T00:00Z"),
    ],
)
def test_window_functions_drop_the_rows_before_their_oldest_bucket(call, bucket, start):
    statement = f"CREATE MATERIALIZED VIEW v AS SELECT site, t, {call.format(bucket)} AS n FROM e;"
    [view] = Catalog([Declaration.from_sql(TABLE + statement)]).views

    dropped_rows = find_dropped_rows(view, {"e": to_ms("2026-06-13T08:00Z")}, to_ms("2026-06-20T08:00Z"))

    assert dropped_rows == (FrozenRows("t", to_ms(start)),)


@pytest.mark.parametrize(
    "rows",
    [
        "e a JOIN e b ON {}",
        "e a LEFT JOIN e b ON {}",
        "e a ANTI JOIN e b ON {}",
        "e a WHERE NOT EXISTS (FROM e b WHERE {})",
    ],
)
def test_joins_within_an_interval_drop_the_rows_that_no_remaining_event_can_match(rows):
    is_near = "a.site = b.site AND b.t > a.t AND b.t <= a.t + INTERVAL 1 DAY"
    statement = f"CREATE MATERIALIZED VIEW v AS SELECT a.site, a.t FROM {rows.format(is_near)};"
    [view] = Catalog([Declaration.from_sql(TABLE + statement)]).views

    dropped_rows = find_dropped_rows(view, {"e": to_ms("2026-06-13T08:00Z")}, to_ms("2026-06-20T08:00Z"))

    assert dropped_rows == (FrozenRows("t", to_ms("2026-06-12T08:00Z")),)
