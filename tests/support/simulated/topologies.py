"""The simulated deployments: a table of events, and views with each kind of window, a shuffle, a rollup and an alert."""

from collections.abc import Mapping
from functools import cache

from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing.memory import Deployment

SOURCE = "events"
TABLE = """
CREATE TABLE events (
    device VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, sequence BIGINT NOT NULL, value DOUBLE, items VARCHAR[]
)
WITH (key = 'device', time = 'event_time', identity = 'device, sequence');
"""
BY_DEVICE = """
CREATE MATERIALIZED VIEW by_device WITH (key = 'device', time = 'window_start', retention = '1 day') AS
SELECT device, window_start, count(*) AS n, sum(value) AS total, max(value) AS high
FROM tumble(events, event_time, INTERVAL 10 SECOND) GROUP BY ALL;
"""
# Nearly every event makes it fire or resolve.
ODD = "CREATE MATERIALIZED VIEW odd WITH (alert = true) AS SELECT device FROM events GROUP BY device HAVING count(*) % 2 = 1;"
# Late events merge sessions, which deletes rows.
SESSIONS = """
CREATE MATERIALIZED VIEW sessions AS
SELECT device, window_start, window_end, count(*) AS n FROM session(events, device, event_time, INTERVAL 6 SECOND) GROUP BY ALL;
"""
BY_ITEM = """
CREATE MATERIALIZED VIEW by_item AS
SELECT item, window_start, count(*) AS n, count(DISTINCT device) AS devices
FROM (SELECT *, unnest(items) AS item FROM hop(events, event_time, INTERVAL 10 SECOND, INTERVAL 5 SECOND)) GROUP BY ALL;
"""
ROLLUP = """
CREATE MATERIALIZED VIEW rollup_of_devices AS
SELECT time_bucket(INTERVAL 20 SECOND, window_start) AS period, count(*) AS windows, sum(n)::BIGINT AS n
FROM by_device GROUP BY ALL;
"""
TOPOLOGIES: Mapping[str, str] = {
    "devices": BY_DEVICE + ODD,
    "sessions": SESSIONS,
    "items": BY_ITEM,
    "rollup": BY_DEVICE + ROLLUP,
}


@cache
def deployment(topology: str) -> Deployment:
    """Return a topology's deployment."""
    return Deployment(Catalog([Declaration.from_sql(TABLE + TOPOLOGIES[topology])]))
