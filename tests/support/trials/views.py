"""The SQL views of a fault trial, their seeded load, and their comparison with plain DuckDB."""

import random
from collections.abc import Iterator, Mapping

import duckdb
import pyarrow as pa

from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.operations.audit.views.reference import compare_rows, list_rows
from fluvial.settings import KafkaSettings
from support.all_tables import Event
from support.trials.load import BASE_MS, INITIAL_STEPS, MINUTE_MS, Chunk, Shape
from support.view_deployments import ViewDeployment

TABLES = """
CREATE TABLE rides (ride VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, rider VARCHAR NOT NULL, cents BIGINT NOT NULL)
WITH (key = 'ride', time = 'event_time', identity = 'ride');

CREATE TABLE riders (rider VARCHAR PRIMARY KEY, revision BIGINT NOT NULL, removed BOOLEAN NOT NULL, city VARCHAR)
WITH (version = 'revision', deleted = 'removed');
"""
KEY_FIELDS = {"rides": "ride", "riders": "rider"}
# All of them need a repartition, and the last two also delete rows.
SELECTS = {
    "spent": """
        SELECT rider, date_trunc('minute', event_time) AS minute, count(*) AS trips, sum(cents)::BIGINT AS cents
        FROM rides GROUP BY ALL""",
    "cities": """
        SELECT city, minute, sum(trips)::BIGINT AS trips, median(cents) AS typical
        FROM {trial}_spent LEFT JOIN riders USING (rider) GROUP BY ALL""",
    "dearest": """
        SELECT rider, ride, cents FROM rides
        QUALIFY row_number() OVER (PARTITION BY rider ORDER BY cents DESC, ride) <= 2""",
}
_CURRENT_ROWS = {
    "rides": "SELECT * REPLACE (epoch_ms(event_time)::TIMESTAMPTZ AS event_time) FROM records",
    "riders": "FROM records QUALIFY revision = max(revision) OVER (PARTITION BY rider) AND NOT removed",
}
RIDERS = [f"rider-{number}" for number in range(50)]
CITIES = ("Berlin", "Hamburg", "Munich", None)
# For each event of the pipelines.
RIDES_PER_EVENT = 0.4
CHANGES_PER_EVENT = 0.1
DELETED_SHARE = 0.2


class TrialViews:
    """Trials share a keyspace, so the names of the views begin with that of their trial."""

    def __init__(self, trial: str, rng: random.Random, shape: Shape) -> None:
        self._rng = rng
        self._shape = shape
        self._selects = {f"{trial}_{name}": select.format(trial=trial) for name, select in SELECTS.items()}
        # Times and revisions are in random order.
        revisions = rng.sample(range(shape.events), round(CHANGES_PER_EVENT * shape.events))
        self._events = {
            "rides": [self._draw_ride(number) for number in range(round(RIDES_PER_EVENT * shape.events))],
            "riders": [self._draw_rider(revision) for revision in revisions],
        }
        self.expected = self._compute_expected()

    @property
    def declarations(self) -> str:
        """The text of the SQL file."""
        views = (f"CREATE MATERIALIZED VIEW {name} AS {select};" for name, select in self._selects.items())
        return "\n".join([TABLES, *views])

    def build_chunks(self, kafka: KafkaSettings, writers: Mapping[str, DatumWriter]) -> Iterator[Chunk]:
        """Yield the records on the schedule of `Load.chunks`. ``writers`` are by table."""
        steps = max(1, int(self._shape.seconds * 10))
        for step in range(steps):
            at = step / 10 if step >= INITIAL_STEPS else 0.0
            for table, events in self._events.items():
                records = [one for event in events[step::steps] for one in self._encode(table, event, writers[table])]
                yield Chunk(at, kafka.topic(table), records * self._shape.times_sent)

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

    def _compute_expected(self) -> dict[str, pa.Table]:
        """Return the rows of each view, without any code of fluvial."""
        with duckdb.connect() as database:
            database.execute("SET TimeZone = 'UTC'")
            for table, events in self._events.items():
                database.register("records", pa.Table.from_pylist(events))
                database.execute(f"CREATE TABLE {table} AS {_CURRENT_ROWS[table]}")
            for name, select in self._selects.items():
                database.execute(f"CREATE TABLE {name} AS {select}")
            return {name: database.table(name).to_arrow_table() for name in self._selects}
