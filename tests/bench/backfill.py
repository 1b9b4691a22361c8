"""A backfill of the four shipped tables of sensors: by fluvial and Flink into Cassandra, and by ClickHouse into its own tables.

The time runs from the start of the process to its end, when all rows are stored. Afterwards, all of them are compared with SQL.
"""

import asyncio
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import environments
import flink_jobs
import load
import processes
import pyarrow as pa
import pyarrow.parquet as pq
import sensor_tables
import stored_bytes
from backfill_inputs import BackfillInput, derive_inputs
from bench import Bench, Result
from deployments import Deployment, compile_kernels, sensor_deployment
from expected_rows import WrongRowsError
from releases import THIS_RELEASE

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.base.formats.columnar.columns import doubles, longs
from fluvial.base.formats.columnar.records import Column
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.settings import Settings
from fluvial.stream_apps.declare.topics import READINGS

WARM_UP_EVENTS_PER_SENSOR = 500
# Peers read a topic into which no worker has written its marks.
OF_PEERS = "-peers"
SETTLING_SECONDS = "seconds to flush and compact afterwards"
SETTLED_RATE = "events/s with flush and compaction"


def choose_input(bench: Bench, name: str = "plain") -> BackfillInput:
    """Return one of `derive_inputs` in the size of this benchmark."""
    return derive_inputs(bench.sizes.backfill_events, bench.sizes.backfill_sensors)[name]


@contextmanager
def filled_deployment(bench: Bench, source: BackfillInput, suffix: str = "") -> Iterator[Deployment]:
    """Yield a new deployment whose topic of readings has the events of a backfill. Each ``suffix`` has a topic of its own."""
    with sensor_deployment(bench, source.name + suffix, kept_inputs={READINGS.name: source.events}) as deployment:
        compile_kernels(bench, deployment, "shipped")
        topic = deployment.settings.kafka.topic(READINGS.name)
        if not load.records_in(deployment.settings.kafka, topic):
            bench.echo(f"filling {topic}")
            asyncio.run(_fill(deployment.settings, topic, source))
        yield deployment


def prepare(input_name: str, bench: Bench) -> None:
    """Fill the topic, and store the rows of SQL."""
    source = choose_input(bench, input_name)
    with filled_deployment(bench, source):
        _load_expected(bench, source)


def warm_up_servers(bench: Bench) -> None:
    """Let the servers' JVMs compile their code for fluvial's SSTables and Flink's CQL, so that the first run is not slower."""
    bench.servers()
    events = bench.sizes.warm_up_events
    if bench.are_servers_warm or not events:
        return
    bench.echo("warming up the servers")
    source = BackfillInput(events, max(events // WARM_UP_EVENTS_PER_SENSOR, 1))
    with filled_deployment(bench, source) as deployment:
        deployment.run("run", "--until-caught-up")
    with filled_deployment(bench, source, OF_PEERS) as deployment:
        flink_jobs.create_sensor_tables(deployment.settings)
        _run_flink(bench, deployment, bench.sizes.flink_slots[-1])
        stored_bytes.flush_and_compact(bench, deployment.settings.cassandra.keyspace)
    bench.are_servers_warm = True


def measure_fluvial(input_name: str, bench: Bench) -> Result:
    """`fluvial run --until-caught-up`."""
    source = choose_input(bench, input_name)
    warm_up_servers(bench)
    with filled_deployment(bench, source) as deployment:
        return _measure_run(bench, deployment, source)


def measure_flink(bench: Bench) -> Result:
    """Flink, with the number of slots that is faster in wall time."""
    source = choose_input(bench)
    warm_up_servers(bench)
    results = []
    for slots in bench.sizes.flink_slots:
        with filled_deployment(bench, source, OF_PEERS) as deployment:
            flink_jobs.create_sensor_tables(deployment.settings)
            with bench.server_usage() as figures:
                usage = _run_flink(bench, deployment, slots)
            figures |= _measure_settling(bench, deployment, source, usage)
            tables = sensor_tables.read_tables(deployment.settings.cassandra)
        result = _check_result(bench, source, usage, figures, tables)
        results.append(replace(result, note=f"{result.note}; {flink_jobs.slots_text(slots)}"))
    return max(results, key=lambda result: result.events_per_second)


def measure_clickhouse(bench: Bench) -> Result:
    """ClickHouse as a library. Its rows are in their final files when it ends."""
    source = choose_input(bench)
    python = environments.python("clickhouse", bench.echo)
    warm_up_servers(bench)
    with (
        filled_deployment(bench, source, OF_PEERS) as deployment,
        tempfile.TemporaryDirectory(dir=bench.build) as folder,
    ):
        program = [str(python), str(Path(__file__).with_name("measured_clickhouse.py")), folder]
        kafka = deployment.settings.kafka
        arguments = [
            kafka.brokers,
            deployment.settings.registry.url,
            kafka.topic(READINGS.name),
            kafka.id("clickhouse"),
        ]
        with bench.server_usage() as figures:
            usage = processes.measure([*program, "backfill", *arguments, str(source.events)], deployment.log)
        processes.measure([*program, "export"], deployment.log)
        tables = {name: pq.read_table(Path(folder, f"{name}.parquet")) for name in sensor_tables.STATEMENTS}
    figures[SETTLED_RATE] = source.events / usage.seconds
    return _check_result(bench, source, usage, figures, tables)


async def _fill(settings: Settings, topic: str, source: BackfillInput) -> None:
    schema = load_schema(READINGS.event)
    with Registry(settings.registry) as registry:
        encoder = Encoder(schema, registry.schema_id(f"{topic}-value", schema))
    async with Publisher(settings.kafka) as publisher:
        for readings in source.arrive():
            values = encoder.encode(
                {name: _to_column(readings[name].combine_chunks()) for name in readings.schema.names}
            )
            await publisher.publish(topic, spans_from_arrow(readings["sensor_id"]), values)


def _to_column(values: pa.Array) -> Column:
    if pa.types.is_string(values.type):
        return spans_from_arrow(values)
    return (doubles if pa.types.is_floating(values.type) else longs)(values.to_numpy())


def _measure_run(bench: Bench, deployment: Deployment, source: BackfillInput) -> Result:
    with bench.server_usage() as figures:
        usage = deployment.run("run", "--until-caught-up")
    figures |= _measure_settling(bench, deployment, source, usage)
    tables = sensor_tables.read_tables(deployment.settings.cassandra)
    if source == choose_input(bench) and SETTLED_RATE in figures:
        figures |= _measure_storage(bench, deployment, tables)
    return _check_result(bench, source, usage, figures, tables)


def _run_flink(bench: Bench, deployment: Deployment, slots: int) -> processes.Usage:
    return processes.measure(flink_jobs.sensors_command(bench, deployment.settings, "backfill", slots), deployment.log)


def _measure_settling(
    bench: Bench, deployment: Deployment, source: BackfillInput, usage: processes.Usage
) -> dict[str, float]:
    """Measure the work that a run has left to Cassandra."""
    with bench.server_usage() as servers:
        seconds = stored_bytes.flush_and_compact(bench, deployment.settings.cassandra.keyspace)
    if seconds is None:
        bench.echo("  this node cannot be flushed; use one of `fluvial up` for the figures of its files")
        return {}
    return {
        SETTLING_SECONDS: seconds,
        "CPU seconds of Cassandra for that": servers["CPU seconds of Cassandra"],
        SETTLED_RATE: source.events / (usage.seconds + seconds),
    }


def _check_result(
    bench: Bench,
    source: BackfillInput,
    usage: processes.Usage,
    figures: Mapping[str, float],
    tables: Mapping[str, pa.Table],
) -> Result:
    """Return the result of a run.

    Raises:
        WrongRowsError: a table differs from SQL. For another release that is only noted.
    """
    problems = sensor_tables.compare_tables(tables, _load_expected(bench, source))
    if problems and bench.release == THIS_RELEASE:
        raise WrongRowsError("\n".join(problems.values()))
    note = f"DIFFERENT: {', '.join(problems)}" if problems else f"all {sum(map(len, tables.values())):,} rows equal SQL"
    figures = {**figures, **usage.figures(source.events)}
    return Result("", source.events, usage.seconds, usage.cpu_seconds, usage.peak_mb, note, figures=figures)


def _measure_storage(bench: Bench, deployment: Deployment, tables: Mapping[str, pa.Table]) -> dict[str, float]:
    kafka = deployment.settings.kafka
    keyspace = deployment.settings.cassandra.keyspace
    broker = bench.cluster_of("kafka-1")
    node = bench.cluster_of("cassandra-1")
    readings_bytes = stored_bytes.topic_bytes(broker, kafka.topic(READINGS.name))
    figures = {"Kafka bytes per reading": readings_bytes / bench.sizes.backfill_events}
    for table, rows in tables.items():
        topic = kafka.topic(f"fluvial.{table}")
        published = load.records_in(kafka, topic)
        figures |= {
            f"{table}: rows": len(rows),
            f"{table}: rows published": published,
            f"{table}: Kafka bytes per published row": stored_bytes.topic_bytes(broker, topic) / max(published, 1),
            f"{table}: Cassandra bytes per row": stored_bytes.table_bytes(node, keyspace, table) / max(len(rows), 1),
        }
    return figures


def _load_expected(bench: Bench, source: BackfillInput) -> dict[str, pa.Table]:
    """Return the rows of SQL, which are kept in files. The readings are simulated again, not read from Kafka."""
    folder = bench.build / "bench-expected" / replace(source, late_share=0.0).name
    files = {name: folder / f"{name}.parquet" for name in sensor_tables.STATEMENTS}
    if not all(file.exists() for file in files.values()):
        folder.mkdir(parents=True, exist_ok=True)
        for name, rows in sensor_tables.compute_tables(source.simulate()).items():
            pq.write_table(rows, files[name])
    return {name: pq.read_table(file) for name, file in files.items()}
