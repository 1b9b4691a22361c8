"""Compare a `Join` and a lookup with the equal views, without servers: ``joins_as_views.py [--events N] [--runs N]``.

Each topic has one partition, and is read as a backlog. The CPU time covers decoding, computing and encoding in all steps, but
neither Kafka's record batches nor checkpoints. Both forms take turns, and each run must equal DuckDB's result of the view's text.
"""

import argparse
import gc
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from statistics import median

import duckdb
import join_pipelines
import numpy as np
import pyarrow as pa
from view_workloads import START_MS, require_equal, sum_hashes

from fluvial import Count, Declaration, Lookup, Pipeline, Sum, Topic, Tumbling
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.keys import record_keys
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.query.plain_rows import plain_table
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.library.events import encode_table_rows
from fluvial.pipelines.operators.lookup.enrichment import Lookups
from fluvial.pipelines.operators.lookup.table import LookupTable
from fluvial.pipelines.replay.arrow_rows import as_columns, result_table
from fluvial.producers.ticks import partition_tick
from fluvial.stream_apps.checkpoints.snapshots import Immutable, SegmentGroup, blocks_of
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import SIGN
from fluvial.stream_apps.views.scheduling.pacing import EpochPacer
from fluvial.stream_apps.worker.encoding import encode_output
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns, EncodedRecords, StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.memory import ANY_TIME_MS, Deployment

MS_PER_EVENT = 10
BATCH_MS = 30_000 * MS_PER_EVENT
WARM_UP_EVENTS = 2_000
DAY_MS = 86_400_000
ENDLESS_LOG = 1 << 40
METER_COUNT = 10_000

METERS = Lookup("meters", key="meter", fields={"building": "string"})
READINGS = Topic("readings", event="Reading", key="meter")
READING = {
    "type": "record",
    "name": "Reading",
    "fields": [
        {"name": "meter", "type": "string"},
        {"name": "power", "type": "double"},
        {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-millis"}},
    ],
}
BUILDINGS = Pipeline(
    source=READINGS,
    join=METERS,
    key="building",
    window=Tumbling(timedelta(minutes=10)),
    aggregates={"readings": Count(), "power": Sum("power")},
    table="buildings",
)


@dataclass(frozen=True, slots=True)
class Input:
    """A table of the view, and the pipeline's topic for it. The first column of ``select`` is the record key."""

    table: str
    topic: str
    definition: str
    select: str


@dataclass(frozen=True, slots=True)
class Case:
    """The same result as a pipeline and as a view. Doubles are multiples of a quarter, so that sums are exact."""

    pipeline: Declaration
    inputs: Sequence[Input]
    select: str

    def declare_view(self) -> Declaration:
        """Return the declaration that equals the pipeline."""
        tables = "".join(f"CREATE TABLE {source.table} {source.definition};" for source in self.inputs)
        return Declaration.from_sql(f"{tables} CREATE MATERIALIZED VIEW measured AS {self.select};")


CASES = {
    # Nine orders in ten are paid once, up to 20 minutes later.
    "join": Case(
        join_pipelines.DECLARATION,
        [
            Input(
                "orders",
                join_pipelines.ORDERS.name,
                """(order_id VARCHAR NOT NULL, store VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL)
                WITH (key = 'order_id', time = 'event_time')""",
                "SELECT 'order-' || n AS order_id, 'store-' || hash(n) % 100 AS store, event_time FROM numbers",
            ),
            Input(
                "payments",
                join_pipelines.PAYMENTS.name,
                """(order_id VARCHAR NOT NULL, amount DOUBLE NOT NULL, event_time TIMESTAMPTZ NOT NULL)
                WITH (key = 'order_id', time = 'event_time')""",
                """SELECT 'order-' || n AS order_id, hash(n + 1) % 800 / 4 AS amount,
                    event_time + to_milliseconds(hash(n + 2) % 1200000) AS event_time
                FROM numbers WHERE n % 10 > 0 ORDER BY 3""",
            ),
        ],
        """SELECT store, time_bucket(INTERVAL 10 MINUTE, o.event_time) AS window_start, count(*) AS orders,
            count(amount) AS paid, sum(amount) AS revenue
        FROM orders AS o LEFT JOIN payments AS p
            ON o.order_id = p.order_id AND p.event_time BETWEEN o.event_time AND o.event_time + INTERVAL 15 MINUTE
        GROUP BY ALL""",
    ),
    # Each meter moves to another building after half an hour. All versions are known before the first reading.
    "lookup": Case(
        Declaration(BUILDINGS, schemas=[READING]),
        [
            Input(
                "meters",
                METERS.topic,
                """(meter VARCHAR, valid_from TIMESTAMPTZ, building VARCHAR, deleted BOOLEAN, PRIMARY KEY (meter, valid_from))
                WITH (key = 'meter')""",
                f"""SELECT 'meter-' || n // 2 AS meter, make_timestamptz(1000 * ({START_MS} + n % 2 * 1800000)) AS valid_from,
                    'building-' || hash(n) % 100 AS building, false AS deleted FROM range({2 * METER_COUNT}) AS versions(n)""",
            ),
            Input(
                "readings",
                READINGS.name,
                """(meter VARCHAR NOT NULL, power DOUBLE NOT NULL, event_time TIMESTAMPTZ NOT NULL)
                WITH (key = 'meter', time = 'event_time')""",
                f"SELECT 'meter-' || n % {METER_COUNT} AS meter, hash(n) % 4001 / 4 AS power, event_time FROM numbers",
            ),
        ],
        """SELECT building, time_bucket(INTERVAL 10 MINUTE, event_time) AS window_start, count(*) AS readings, sum(power) AS power
        FROM readings AS r ASOF JOIN meters AS m ON r.meter = m.meter AND r.event_time >= m.valid_from GROUP BY ALL""",
    ),
}


@dataclass(frozen=True, slots=True)
class Workload:
    """The batches of all inputs in the order of their times, a time after all windows, and DuckDB's result."""

    batches: Sequence[tuple[Input, pa.Table]]
    end_ms: int
    expected: pa.Table


@dataclass(frozen=True, slots=True)
class Measurement:
    """One run. ``state_bytes`` is the greatest size after a batch, without the versions of a lookup."""

    cpu_seconds: float
    state_bytes: int


class Stages:
    """One partition of each topic of a declaration. ``checksum`` is `sum_hashes` of the result's rows."""

    def __init__(self, declaration: Declaration, result_schema: pa.Schema) -> None:
        self.cpu_seconds = 0.0
        self.checksum = 0
        self._result_schema = result_schema
        self._deployment = Deployment(Catalog([declaration]))
        self._partitions = dict.fromkeys(self._deployment.schemas, 1)
        self._log_end = ENDLESS_LOG
        self._meters = LookupTable(METERS)
        self._stages: dict[str, PartitionStage] = {}

    def send(self, source: Input, rows: pa.Table) -> None:
        """Process a batch, and all records that follow from it."""
        part = self._encode(source, rows)
        if part.topic != METERS.topic:
            self._process(part)
            return
        records = _number_records(part, self._meters.end)
        decoder = self._deployment.decoder(part.topic)
        with self._count_cpu():
            self._meters.extend(decoder.decode(records).columns, records.offset, records.next_offset)

    def finish(self, end_ms: int) -> None:
        """End the backlog, close all windows, and refresh the view."""
        self._log_end = 0
        for topic, plan in self._deployment.plans.items():
            if plan.upstream is None:
                self._process(EncodedRecords(topic, [partition_tick(0, end_ms)]))
        is_dirty = True
        while is_dirty:
            pacer = EpochPacer(self._deployment.plans, self._partitions)
            barriers = pacer.list_barriers(self._stages.values(), Flush(FlushReason.END_OF_RUN))
            for part in barriers:
                self._process(part)
            is_dirty = bool(barriers)
            for stage in map(self._open_stage, self._deployment.plans):
                with self._count_cpu():
                    output = stage.flush(Flush(FlushReason.END_OF_RUN))
                is_dirty |= bool(output.marks)
                self._publish(stage, output)

    def measure_state(self) -> int:
        """Return the bytes of all checkpoints before compression."""
        components = [
            component for stage in self._stages.values() for component in stage.state()["components"].values()
        ]
        parts = [part for component in components for part in component["arrays"].values()]
        parts = [one for part in parts for one in (part.segments if isinstance(part, SegmentGroup) else [part])]
        return sum(part.size_bytes if isinstance(part, Immutable) else blocks_of(part).array.nbytes for part in parts)

    def _encode(self, source: Input, rows: pa.Table) -> EncodedColumns:
        deployment = self._deployment
        if deployment.catalog.views:
            topic = deployment.catalog.tables[source.table].topic
            records = encode_table_rows(rows, deployment.schemas[topic], deployment.ids[topic])
            return EncodedColumns(topic, records.keys, records.values)
        schema = deployment.schemas[source.topic]
        columns = as_columns(plain_table(rows.cast(_in_milliseconds(rows.schema))), schema)
        values = Encoder(schema, deployment.ids[source.topic]).encode(columns)
        return EncodedColumns(source.topic, record_keys(columns, rows.column_names[:1]), values)

    def _open_stage(self, topic: str) -> PartitionStage:
        """Stages are created on first use, because a pipeline starts with the versions that exist by then."""
        if topic not in self._stages:
            plan = self._deployment.plans[topic]
            self._stages[topic] = PartitionStage(
                plan,
                0,
                self._deployment.decoder(topic),
                limit=DeadLetterLimit(ratio=0.5, run=1),
                max_ahead_ms=0,
                lookups=Lookups({METERS.name: self._meters}, {("buildings", METERS.name): self._meters.end}),
                partitions=self._partitions,
            )
        return self._stages[topic]

    def _process(self, part: EncodedColumns | EncodedRecords) -> None:
        stage = self._open_stage(part.topic)
        records = _number_records(part, stage.next_offset)
        with self._count_cpu():
            output = stage.process(records, self._log_end)
        self._publish(stage, output)

    def _publish(self, stage: PartitionStage, output: StageOutput) -> None:
        with self._count_cpu():
            parts = encode_output(output, stage.plan, self._deployment.writers)
        names = self._result_schema.names
        for changes in output.changes:
            self.checksum += sum_hashes(changes.rows, names, SIGN)
        for _, columns in output.rows:
            rows = result_table(columns)
            final_rows = rows.filter(rows["final"].cast(pa.bool_())).select(names)
            self.checksum += sum_hashes(final_rows.cast(_in_milliseconds(self._result_schema)), names)
        for part in parts:
            if part.topic in self._deployment.plans:
                self._process(part)

    @contextmanager
    def _count_cpu(self) -> Iterator[None]:
        started = time.process_time()
        yield
        self.cpu_seconds += time.process_time() - started


def _in_milliseconds(schema: pa.Schema) -> pa.Schema:
    milliseconds = pa.timestamp("ms", "UTC")
    return pa.schema(field.with_type(milliseconds) if pa.types.is_timestamp(field.type) else field for field in schema)


def _number_records(part: EncodedColumns | EncodedRecords, first: int) -> RecordColumns:
    """Return records as they are fetched from the offset ``first`` on."""
    if isinstance(part, EncodedRecords):
        records = [
            PlainRecord(offset, ANY_TIME_MS, record.key, record.value, record.headers)
            for offset, record in enumerate(part.records, first)
        ]
        return columns_of(part.topic, 0, records, first + len(records))
    count = len(part.values)
    offsets = first + np.arange(count)
    times = np.full(count, ANY_TIME_MS)
    no_headers = np.full(count, -1)
    return RecordColumns(part.topic, 0, offsets, times, part.keys, part.values, no_headers, first + count)


def generate_workload(case: Case, events: int) -> Workload:
    """Return the records for so many orders or readings."""
    batches: dict[int, list[tuple[Input, pa.Table]]] = {}
    with duckdb.connect(config={"threads": 1}) as database:
        database.execute("SET TimeZone = 'UTC'")
        database.execute(
            f"""CREATE VIEW numbers AS SELECT n, make_timestamptz(1000 * ({START_MS} + n * {MS_PER_EVENT})) AS event_time
            FROM range({events}) AS numbers(n)"""
        )
        for source in case.inputs:
            database.execute(f"CREATE TABLE {source.table} AS {source.select}")
            rows = database.table(source.table).to_arrow_table()
            periods = np.zeros(len(rows), np.int64)
            if "event_time" in rows.column_names:
                periods = rows["event_time"].cast(pa.int64()).to_numpy() // (1000 * BATCH_MS)
            for period in np.unique(periods).tolist():
                batches.setdefault(period, []).append((source, rows.filter(periods == period)))
        expected = database.sql(case.select).to_arrow_table()
    ordered_batches = [batch for period in sorted(batches) for batch in batches[period]]
    return Workload(ordered_batches, START_MS + events * MS_PER_EVENT + DAY_MS, expected)


def measure_run(declaration: Declaration, workload: Workload) -> Measurement:
    """Process a workload from an empty state. Raise `WrongRowsError` unless the result equals SQL."""
    gc.collect()  # the previous run must release its share of the views' memory
    stages = Stages(declaration, workload.expected.schema)
    sizes = []
    for source, rows in workload.batches:
        stages.send(source, rows)
        sizes.append(stages.measure_state())
    stages.finish(workload.end_ms)
    sizes.append(stages.measure_state())
    require_equal(stages.checksum, workload.expected)
    return Measurement(stages.cpu_seconds, max(sizes))


def compare_forms(case: Case, workload: Workload, runs: int) -> dict[str, list[Measurement]]:
    """Run the pipeline and the view in turns."""
    forms = {"pipeline": case.pipeline, "view": case.declare_view()}
    measurements: dict[str, list[Measurement]] = {form: [] for form in forms}
    for _ in range(runs):
        for form, declaration in forms.items():
            measurements[form].append(measure_run(declaration, workload))
    return measurements


def print_comparison(name: str, workload: Workload, measurements: Mapping[str, Sequence[Measurement]]) -> None:
    """Print the median rate of each form, and their ratio."""
    records = sum(len(rows) for _, rows in workload.batches)
    print(f"{name}: {records:,} records; all {len(workload.expected):,} rows equal SQL")
    medians = {}
    for form, runs in measurements.items():
        rates = [records / run.cpu_seconds for run in runs]
        medians[form] = median(rates)
        print(
            f"  {form:8} {medians[form]:10,.0f} records per CPU second ({min(rates):,.0f} to {max(rates):,.0f}),"
            f" state up to {runs[-1].state_bytes / 1e6:.2f} MB"
        )
    print(f"  the view has {medians['view'] / medians['pipeline']:.0%} of the pipeline's speed", flush=True)


def main() -> None:
    """Measure both cases."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=int, default=480_000, help="the number of orders, and of readings")
    parser.add_argument("--runs", type=int, default=3, help="the number of runs of each form")
    arguments = parser.parse_args()
    for name, case in CASES.items():
        compare_forms(case, generate_workload(case, WARM_UP_EVENTS), 1)
        workload = generate_workload(case, arguments.events)
        print_comparison(name, workload, compare_forms(case, workload, arguments.runs))


if __name__ == "__main__":
    main()
