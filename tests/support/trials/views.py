"""The SQL views of a fault trial, their seeded load, and their comparison with plain DuckDB."""

import random
from collections.abc import Iterator, Mapping
from functools import cached_property

import duckdb
import pyarrow as pa

from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.operations.audit.views.reference import compare_rows, list_rows
from fluvial.settings import KafkaSettings
from support.all_tables import Event
from support.trials.load import BASE_MS, INITIAL_STEPS, MINUTE_MS, Chunk, Load, Shape
from support.view_deployments import ViewDeployment

TABLES = """
CREATE TABLE readings (
    sensor_id VARCHAR NOT NULL, metric VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, value DOUBLE, sequence BIGINT NOT NULL
) WITH (key = 'sensor_id', time = 'event_time', identity = 'sensor_id, sequence');

CREATE TABLE rides (ride VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, rider VARCHAR NOT NULL, cents BIGINT NOT NULL)
WITH (key = 'ride', time = 'event_time', identity = 'ride');

CREATE TABLE riders (rider VARCHAR PRIMARY KEY, revision BIGINT NOT NULL, removed BOOLEAN NOT NULL, city VARCHAR)
WITH (version = 'revision', deleted = 'removed');
"""
POSTS_TABLE = """
CREATE TABLE posts (
    post_id VARCHAR NOT NULL, author_id VARCHAR NOT NULL, network VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL,
    hashtags VARCHAR[]
) WITH (key = 'author_id', time = 'event_time', identity = 'post_id');
"""
KEY_FIELDS = {"rides": "ride", "riders": "rider"}
# The first two need no repartition, and the last two also delete rows.
SELECTS = {
    "minutes": """
        SELECT sensor_id, metric, date_trunc('minute', event_time) AS minute, count(*) AS n, avg(value) AS mean,
            max(value) AS high, arg_max(value, sequence) AS newest
        FROM readings GROUP BY ALL""",
    "hops": """
        SELECT sensor_id, date_trunc('minute', event_time) - to_minutes(back) AS start, count(*) AS n, sum(value) AS total
        FROM (SELECT *, unnest([0, 1, 2, 3, 4]) AS back FROM readings) GROUP BY ALL""",
    "spent": """
        SELECT rider, date_trunc('minute', event_time) AS minute, count(*) AS trips, sum(cents)::BIGINT AS cents
        FROM rides GROUP BY ALL""",
    "cities": """
        SELECT city, minute, sum(trips)::BIGINT AS trips, median(cents) AS typical
        FROM spent LEFT JOIN riders USING (rider) GROUP BY ALL""",
    "dearest": """
        SELECT rider, ride, cents FROM rides
        QUALIFY row_number() OVER (PARTITION BY rider ORDER BY cents DESC, ride) <= 2""",
}
# Late posts merge sessions, and change the ranks of hashtags.
POST_SELECTS = {
    "hashtags": """
        SELECT network, tag, date_trunc('minute', event_time) AS minute, count(*) AS n, count(DISTINCT author_id) AS authors
        FROM (SELECT *, unnest(hashtags) AS tag FROM posts) GROUP BY ALL""",
    "trending": """
        SELECT network, tag, sum(n)::BIGINT AS total FROM hashtags GROUP BY network, tag
        QUALIFY row_number() OVER (PARTITION BY network ORDER BY total DESC, tag) <= 5""",
    "sessions": """
        SELECT author_id, min(event_time) AS start, count(*) AS n
        FROM session(posts, author_id, event_time, INTERVAL 1 MINUTE) GROUP BY author_id, window_start""",
}
# What plain DuckDB runs instead of a function of fluvial.
_PLAIN_SELECTS = {
    "sessions": """
        SELECT author_id, min(event_time) AS start, count(*) AS n FROM (
            SELECT *, sum(opens) OVER (PARTITION BY author_id ORDER BY event_time) AS number FROM (
                SELECT *, coalesce(
                    event_time - lag(event_time) OVER (PARTITION BY author_id ORDER BY event_time) > INTERVAL 1 MINUTE, true
                )::INT AS opens FROM posts))
        GROUP BY author_id, number""",
}
# No event removes a row of these.
GROWING_VIEWS = ("minutes", "hops", "spent", "hashtags")
_EVENT_ROWS = "SELECT * REPLACE (epoch_ms(event_time)::TIMESTAMPTZ AS event_time) FROM records"
_CURRENT_RIDERS = "FROM records QUALIFY revision = max(revision) OVER (PARTITION BY rider) AND NOT removed"
RIDERS = [f"rider-{number}" for number in range(50)]
CITIES = ("Berlin", "Hamburg", "Munich", None)
# For each reading or post.
RIDES_PER_EVENT = 0.4
CHANGES_PER_EVENT = 0.1
DELETED_SHARE = 0.2


class TrialViews:
    """The tables and views of a trial, and the events that they get. ``has_posts`` adds a table and three views."""

    def __init__(self, rng: random.Random, shape: Shape, *, has_posts: bool) -> None:
        self._rng = rng
        self._shape = shape
        self._tables = TABLES + POSTS_TABLE * has_posts
        self._selects = SELECTS | (POST_SELECTS if has_posts else {})
        # Times and revisions are in random order.
        revisions = rng.sample(range(shape.events), round(CHANGES_PER_EVENT * shape.events))
        #: The valid events by table, without duplicates. `build_chunks` adds the readings and posts.
        self.events = {
            "rides": [self._draw_ride(number) for number in range(round(RIDES_PER_EVENT * shape.events))],
            "riders": [self._draw_rider(revision) for revision in revisions],
        }

    @property
    def declarations(self) -> str:
        """The text of the SQL file."""
        views = (f"CREATE MATERIALIZED VIEW {name} AS {select};" for name, select in self._selects.items())
        return "\n".join([self._tables, *views])

    def build_chunks(self, kafka: KafkaSettings, writers: Mapping[str, DatumWriter]) -> list[Chunk]:
        """Return the records of all tables in the order of their publication. ``writers`` are by table."""
        load = Load(self._rng, self._shape, {table: writers[table] for table in writers if table not in KEY_FIELDS})
        chunks = [*load.chunks(kafka), *self._build_ride_chunks(kafka, writers)]
        self.events |= load.events
        return sorted(chunks, key=lambda chunk: chunk.at)

    def _build_ride_chunks(self, kafka: KafkaSettings, writers: Mapping[str, DatumWriter]) -> Iterator[Chunk]:
        """Yield the records of rides and riders on the schedule of `Load.chunks`."""
        steps = max(1, int(self._shape.seconds * 10))
        for step in range(steps):
            at = step / 10 if step >= INITIAL_STEPS else 0.0
            for table in KEY_FIELDS:
                records = [
                    one
                    for event in self.events[table][step::steps]
                    for one in self._encode(table, event, writers[table])
                ]
                yield Chunk(at, kafka.topic(table), records * self._shape.times_sent)

    @cached_property
    def expected(self) -> dict[str, pa.Table]:
        """The rows of each view after all chunks, computed without any code of fluvial."""
        with duckdb.connect() as database:
            database.execute("SET TimeZone = 'UTC'")
            for table, events in self.events.items():
                database.register("records", pa.Table.from_pylist(events))
                database.execute(f"CREATE TABLE {table} AS {_CURRENT_RIDERS if table == 'riders' else _EVENT_ROWS}")
            for name, select in self._selects.items():
                database.execute(f"CREATE TABLE {name} AS {_PLAIN_SELECTS.get(name, select)}")
            return {name: database.table(name).to_arrow_table() for name in self._selects}

    def find_differences(self, deployment: ViewDeployment) -> Iterator[str]:
        """Yield a violation for each view whose rows in Cassandra are not the expected ones."""
        for name, rows in self.expected.items():
            stored_rows = deployment.read(name).select(rows.schema.names)
            if difference := compare_rows(list_rows(rows), list_rows(stored_rows)):
                yield f"I8: {name}: {difference}"

    def _draw_ride(self, number: int) -> Event:
        return {
            "ride": f"ride-{number}",
            "event_time": BASE_MS + self._rng.randrange(int(self._shape.event_minutes * MINUTE_MS)),
            "rider": self._rng.choice(RIDERS),
            "cents": self._rng.randrange(300, 9_000),
        }

    def _draw_rider(self, revision: int) -> Event:
        return {
            "rider": self._rng.choice(RIDERS),
            "revision": revision,
            "removed": self._rng.random() < DELETED_SHARE,
            "city": self._rng.choice(CITIES),
        }

    def _encode(self, table: str, event: Event, writer: DatumWriter) -> Iterator[ProducerRecord]:
        """Yield the record of an event, sometimes after a truncated copy, and sometimes twice."""
        key = event[KEY_FIELDS[table]].encode()
        value = writer.write(event)
        if self._rng.random() < self._shape.poison:
            yield ProducerRecord(key, value[:-1])
        yield ProducerRecord(key, value)
        if self._rng.random() < self._shape.duplicates:
            yield ProducerRecord(key, value)
