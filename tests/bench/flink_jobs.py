"""Command lines of the Flink jobs that write to Cassandra."""

import jvm
from bench import Bench

from fluvial.base.cassandra import connected
from fluvial.settings import Settings

PEERS = ("flink", "cassandra-driver")
_WINDOW = "sensor_id text, metric text, window_start timestamp, window_end timestamp, duplicates bigint, final boolean"
_ORIGIN = "generation int, source_partition int, source_offset bigint"
_STATISTICS = "count bigint, sum double, mean double, min double, max double, first double, last double, stddev double"
_QUANTILES = "p50 double, p95 double, p99 double"
# The further columns and the primary key of each table of ``java/FlinkSensors.java``.
_SENSOR_TABLES = {
    "sensor_minute": f"day date, {_STATISTICS}, {_QUANTILES}, PRIMARY KEY ((sensor_id, metric, day), window_start)",
    "sensor_hour": f"month date, {_STATISTICS}, {_QUANTILES}, PRIMARY KEY ((sensor_id, metric, month), window_start)",
    "site_day": f"site text, day date, {_STATISTICS}, PRIMARY KEY ((site, day), window_start, sensor_id, metric)",
    "sensor_latest": "value double, unit text, site text, PRIMARY KEY ((sensor_id, metric))",
}


def create_sensor_tables(settings: Settings) -> None:
    """Replace the tables of the shipped views by those of the Flink job, which have no ids of rows."""
    with connected(settings.cassandra, "write", keyspace=settings.cassandra.keyspace) as session:
        for name, columns in _SENSOR_TABLES.items():
            session.execute(f"DROP TABLE {name}", timeout=60)
            session.execute(f"CREATE TABLE {name} ({_WINDOW}, {_ORIGIN}, {columns})", timeout=60)


def sensors_command(bench: Bench, settings: Settings, mode: str, slots: int) -> list[str]:
    """Return the command of the job that writes the shipped tables of sensors; ``mode`` is ``backfill`` or ``live``."""
    program = jvm.command(PEERS, "FlinkSensors", bench.build / "bench-classes")
    return [*program, *job_arguments(bench, settings, "iot.readings", slots), mode]


def job_arguments(bench: Bench, settings: Settings, topic: str, slots: int) -> list[str]:
    """Return the arguments that ``java/Job.java`` reads."""
    kafka, cassandra = settings.kafka, settings.cassandra
    return [
        *(kafka.brokers, kafka.topic(topic), kafka.id("flink")),
        *(cassandra.contact_points, str(cassandra.port), cassandra.keyspace),
        *(str(bench.build / "bench-state" / bench.stamp), str(slots)),
    ]


def slots_text(slots: int) -> str:
    """Return a number of slots in words."""
    return f"{slots} slot{'s' * (slots > 1)}"
