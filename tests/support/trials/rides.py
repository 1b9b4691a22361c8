"""SQL views over a table of events and a changing table, and live records for them."""

import random
from collections.abc import Mapping, Sequence

import pyarrow as pa

from fluvial.operations.audit.views.reference import ViewReference
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.all_tables import Event
from support.trials.plain_producer import AvroProducer

RIDES = "rides"
RIDERS = "riders"
TOLLS = "tolls"
RIDER_COUNT = 500
CITIES = ("Berlin", "Hamburg", "Munich", None)
# Each change of a rider moves all of their rides, so there are fewer changes than rides.
CHANGES_PER_RIDE = 0.2
DELETED_SHARE = 0.2

TABLES = """
CREATE TABLE rides (ride VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, rider VARCHAR, cents BIGINT)
WITH (key = 'ride', time = 'event_time', identity = 'ride');

CREATE TABLE riders (rider VARCHAR PRIMARY KEY, revision BIGINT NOT NULL, removed BOOLEAN NOT NULL, city VARCHAR)
WITH (version = 'revision', deleted = 'removed');
"""
# All of them need a repartition.
VIEWS = """
CREATE MATERIALIZED VIEW city_quarter AS
SELECT city, time_bucket(INTERVAL 15 MINUTE, event_time) AS quarter, count(*) AS trips, median(cents) AS typical
FROM rides JOIN riders USING (rider) GROUP BY ALL;

CREATE MATERIALIZED VIEW city_riders AS
SELECT city, count(*) AS members, max(revision) AS newest FROM riders GROUP BY ALL;

CREATE MATERIALIZED VIEW dearest_rides AS
SELECT rider, ride, cents FROM rides QUALIFY row_number() OVER (PARTITION BY rider ORDER BY cents DESC, ride) <= 2;

CREATE MATERIALIZED VIEW site_hour AS
SELECT site, date_trunc('hour', event_time) AS hour, count(*) AS readings, max(value) AS high FROM iot_readings GROUP BY ALL;
"""


def fill_reference(reference: ViewReference, events: Mapping[str, Sequence[Event]]) -> None:
    """Add the records that the views read. ``events`` are by topic."""
    for topic in (RIDES, RIDERS, "iot.readings", *events.keys() & {TOLLS}):
        records = pa.Table.from_pylist(list(events[topic]))
        times = records["event_time"].cast(pa.timestamp("ms", "UTC"))
        records = records.drop_columns("event_time")
        reference.add_records(
            topic.replace(".", "_"), records if topic == RIDERS else records.append_column("event_time", times)
        )


class RideProducer(AvroProducer):
    """Sends rides, and inserts, updates and deletes riders. ``unreliable_share`` as in `PlainProducer`."""

    def __init__(self, settings: Settings, catalog: Catalog, rng: random.Random, unreliable_share: float) -> None:
        super().__init__(settings, catalog, {RIDES: "ride", RIDERS: "rider"}, rng)
        self._unreliable_share = unreliable_share

    def step(self, now_ms: int) -> None:
        rng = self._rng
        common = {"rider": f"rider-{rng.randrange(RIDER_COUNT)}", "event_time": now_ms}
        ride = {"ride": f"ride-{now_ms}", "cents": rng.randrange(300, 9_000)}
        self.send_unreliably(RIDES, common | ride, self._unreliable_share)
        if rng.random() < CHANGES_PER_RIDE:
            change = {"revision": now_ms, "removed": rng.random() < DELETED_SHARE, "city": rng.choice(CITIES)}
            self.send_unreliably(RIDERS, common | change, self._unreliable_share)
