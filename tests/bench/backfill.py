"""A backfill from Kafka into Cassandra: the shipped pipelines of sensors, and a Flink job that writes the same rows.

The time runs from the start of the process to its end, when Cassandra has acknowledged all rows.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime

import flink_jobs
import load
import processes
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import stored_bytes
from bench import Bench, Result
from deployments import Deployment, compile_kernels, new_deployment
from expected_rows import WrongRowsError
from releases import THIS_RELEASE
from sensor_tables import check_tables

from fluvial.correct.replay.arrow_rows import result_table
from fluvial.producers.simulation import SimulationRequest, plan_simulation

READINGS = "iot.readings"
START = "2026-06-01T06:00:00Z"
DISORDER_SECONDS, DUPLICATES = 10, 0.01
# The rows of all sensors of so many sites are checked. A site has about 20 sensors.
CHECKED_SITES = 5


@contextmanager
def filled_deployment(bench: Bench) -> Iterator[Deployment]:
    """Yield a new deployment of the shipped pipelines whose topic of readings has the events of the backfill."""
    events, sensors = bench.sizes.backfill_events, bench.sizes.backfill_sensors
    with new_deployment(bench, f"backfill-{sensors}-{events}", kept_input=(READINGS, events)) as deployment:
        compile_kernels(bench, deployment, "shipped")
        topic = deployment.settings.kafka.topic(READINGS)
        if not load.records_in(deployment.settings.kafka, topic):
            bench.echo(f"filling {topic}")
            deployment.run(
                *("simulate", "sensors", "--keys", str(sensors), "--events", str(events), "--start", START),
                *("--disorder", str(DISORDER_SECONDS), "--duplicates", str(DUPLICATES)),
            )
        yield deployment


def prepare(bench: Bench) -> None:
    """Fill the topic, and store the sample of its events."""
    with filled_deployment(bench):
        _checked_readings(bench)


def measure_fluvial(bench: Bench) -> Result:
    """`fluvial run --until-caught-up`."""
    with filled_deployment(bench) as deployment:
        result, rows = _measure(bench, "backfill", deployment, lambda: deployment.run("run", "--until-caught-up"))
        return replace(result, figures={**result.figures, **_measure_storage(bench, deployment, rows)})


def measure_flink(bench: Bench) -> Result:
    """Flink, with the number of slots that is faster in wall time."""
    results = []
    for slots in bench.sizes.flink_slots:
        with filled_deployment(bench) as deployment:
            command = flink_jobs.sensors_command(bench, deployment.settings, "backfill", slots)
            result, _ = _measure(
                bench,
                "flink-backfill",
                deployment,
                lambda: processes.measure(command, deployment.log),  # noqa: B023 — it is called at once
            )
        results.append(replace(result, note=f"{result.note}; {flink_jobs.slots_text(slots)}"))
        bench.echo(f"  {flink_jobs.slots_text(slots)}: {result.events_per_second:,.0f} /s")
    return max(results, key=lambda result: result.events_per_second)


def _measure(
    bench: Bench, name: str, deployment: Deployment, run: Callable[[], processes.Usage]
) -> tuple[Result, dict[str, float]]:
    """Return the result of a run whose rows are right, and the rows of each table, extrapolated from the checked ones."""
    readings = _checked_readings(bench)
    with bench.server_usage() as figures:
        usage = run()
    checked_rows, problems = check_tables(deployment.settings.cassandra, readings)
    if problems and bench.release == THIS_RELEASE:
        raise WrongRowsError("\n".join(problems.values()))
    figures |= usage.figures(bench.sizes.backfill_events)
    note = f"{sum(count for table, count in checked_rows.items() if table not in problems):,} rows equal SQL"
    if bench.release != THIS_RELEASE:  # older ones count duplicates in site_day
        note = "; ".join([note, *(f"{table} DIFFERS" for table in problems), "no limit on stalls"])
    events, share = bench.sizes.backfill_events, len(pc.unique(readings["sensor_id"])) / bench.sizes.backfill_sensors
    result = Result(name, events, usage.seconds, usage.cpu_seconds, usage.peak_mb, note, figures=figures)
    return result, {table: count / share for table, count in checked_rows.items()}


def _measure_storage(bench: Bench, deployment: Deployment, rows: dict[str, float]) -> dict[str, float]:
    kafka, keyspace = deployment.settings.kafka, deployment.settings.cassandra.keyspace
    broker, node = bench.cluster_of("kafka-1"), bench.cluster_of("cassandra-1")
    readings_bytes = stored_bytes.topic_bytes(broker, kafka.topic(READINGS))
    figures = {"Kafka bytes per reading": readings_bytes / bench.sizes.backfill_events}
    stored_bytes.flush(bench, keyspace)
    for table, count in rows.items():
        topic = kafka.topic(f"fluvial.{table}")
        published = load.records_in(kafka, topic)
        figures |= {
            f"{table}: rows": count,
            f"{table}: rows published": published,
            f"{table}: Kafka bytes per published row": stored_bytes.topic_bytes(broker, topic) / published,
            f"{table}: Cassandra bytes per row": stored_bytes.table_bytes(node, keyspace, table) / count,
        }
    return figures


def _checked_readings(bench: Bench) -> pa.Table:
    """Return the readings of the first sites, with their duplicates. They are simulated again, not read from Kafka."""
    events, sensors = bench.sizes.backfill_events, bench.sizes.backfill_sensors
    file = bench.build / f"bench-backfill-{sensors}-{events}.parquet"
    if not file.exists():
        request = SimulationRequest(
            "sensors",
            keys=sensors,
            events=events,
            start_ms=round(datetime.fromisoformat(START).timestamp() * 1000),
            disorder_seconds=DISORDER_SECONDS,
            duplicates=DUPLICATES,
        )
        parts, sites = [], None
        for arrivals in plan_simulation(request, 0).arrivals():
            readings = result_table(dict(arrivals.columns))
            sites = pc.unique(readings["site"])[:CHECKED_SITES] if sites is None else sites
            parts.append(readings.filter(pc.is_in(readings["site"], sites)))
        pq.write_table(pa.concat_tables(parts), file)
    return pq.read_table(file)
