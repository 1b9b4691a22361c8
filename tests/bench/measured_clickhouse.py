"""ClickHouse computes the four shipped tables of sensors from Kafka. It runs in an environment of its own, without fluvial.

    measured_clickhouse.py FOLDER backfill BROKERS REGISTRY TOPIC GROUP EVENTS
    measured_clickhouse.py FOLDER export

Its incremental views see each block alone, and would count duplicates twice. So it stores all readings, and removes
duplicates and aggregates once at the end. ``export`` writes the tables as Parquet files for the check, and is not measured.
"""

import os
import sys
import time
from pathlib import Path

from chdb.session import Session

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
POLL_SECONDS = 0.2
STALL_SECONDS = 60
PARTITIONS = 4

# Sorting and merging the readings, as a ReplacingMergeTree does, takes several times as long as `MINUTES`.
READINGS = """
    CREATE TABLE readings (
        sensor_id LowCardinality(String), metric LowCardinality(String), event_time Int64, sequence Int64, value Float64,
        site LowCardinality(String), unit LowCardinality(Nullable(String))
    ) ENGINE = MergeTree ORDER BY tuple()"""
# With the default interval, the last block would wait for 7.5 s.
TOPIC = """
    CREATE TABLE topic (
        sensor_id String, site String, metric String, event_time Int64, value Float64, unit Nullable(String),
        sequence Nullable(Int64)
    ) ENGINE = Kafka SETTINGS
        kafka_broker_list = '{brokers}', kafka_topic_list = '{topic}', kafka_group_name = '{group}',
        kafka_format = 'AvroConfluent', format_avro_schema_registry_url = '{registry}',
        kafka_num_consumers = {consumers}, kafka_thread_per_consumer = 1, kafka_max_block_size = 1048576,
        kafka_flush_interval_ms = 1000, kafka_poll_timeout_ms = 100"""
INGEST = """
    CREATE MATERIALIZED VIEW ingest TO readings AS
    SELECT sensor_id, metric, event_time, ifNull(sequence, -1) AS sequence, value, site, unit FROM topic"""
# With its default of a second, librdkafka leaves ClickHouse without records whenever its queue was full.
CONFIGURATION = "<clickhouse><kafka><fetch_queue_backoff_ms>10</fetch_queue_backoff_ms></kafka></clickhouse>"
# The distinct readings of each series and minute.
MINUTES = f"""
    CREATE TABLE minutes ENGINE = Memory AS
    WITH arrayEnumerateUniq(groupArray(event_time), groupArray(sequence), groupArray(value)) AS copy_numbers
    SELECT site, sensor_id, metric, unit, intDiv(event_time, {MINUTE_MS}) * {MINUTE_MS} AS minute_start, count() AS copies,
        arrayFilter((time, number) -> number = 1, groupArray(event_time), copy_numbers) AS times,
        arrayFilter((measure, number) -> number = 1, groupArray(value), copy_numbers) AS measures
    FROM readings GROUP BY site, sensor_id, metric, unit, minute_start"""
# The exact value with the rank that fluvial estimates.
QUANTILES = "".join(
    f", arraySort(groupArrayArray(measures))[1 + toUInt32({percent / 100} * (count - 1))] AS p{percent}"
    for percent in (50, 95, 99)
)


def select_windows(key: str, size_ms: int, quantiles: str = "") -> str:
    """Return the SELECT of a table of windows."""
    return f"""
        SELECT windows.*, window_end + {MINUTE_MS} <= sensor_latest.window_start AS "final" FROM (
            SELECT {key}, intDiv(minute_start, {size_ms}) * {size_ms} AS window_start, window_start + {size_ms} AS window_end,
                sum(length(times)) AS count, sumArray(measures) AS sum, sum / count AS mean,
                minArray(measures) AS min, maxArray(measures) AS max, stddevPopStableArray(measures) AS stddev,
                argMinArray(measures, times) AS first, argMaxArray(measures, times) AS last,
                sum(copies) - count AS duplicates {quantiles}
            FROM minutes GROUP BY {key}, window_start
        ) AS windows JOIN sensor_latest USING (sensor_id, metric)"""


TABLES = {
    "sensor_latest": """
        SELECT sensor_id, metric, maxArray(times) AS window_start, argMaxArray(measures, times) AS value,
            argMax(unit, arrayMax(times)) AS unit, argMax(site, arrayMax(times)) AS site
        FROM minutes GROUP BY sensor_id, metric""",
    "sensor_minute": select_windows("sensor_id, metric", MINUTE_MS, QUANTILES),
    "sensor_hour": select_windows("sensor_id, metric", HOUR_MS, QUANTILES),
    "site_day": select_windows("site, sensor_id, metric", DAY_MS),
}


def ingest(session: Session, brokers: str, registry: str, topic: str, group: str, events: str) -> None:
    """Return when ``readings`` has all events of the topic."""
    consumers = min(len(os.sched_getaffinity(0)), PARTITIONS)
    session.query(READINGS)
    session.query("SYSTEM STOP MERGES readings")  # the table is read only once
    session.query(TOPIC.format(brokers=brokers, registry=registry, topic=topic, group=group, consumers=consumers))
    session.query(INGEST)
    wait_for_count(session, "SELECT sum(num_messages_read) FROM system.kafka_consumers", 1)
    print(f"{topic}: reading [all]", flush=True)
    wait_for_count(session, "SELECT count() FROM readings", int(events))


def wait_for_count(session: Session, statement: str, least: int) -> None:
    """Return when a statement's result has reached a number. Exit if it stops growing before."""
    previous_count = 0
    deadline = time.monotonic() + STALL_SECONDS
    while (count := int(session.query(statement, "CSV").bytes())) < least:
        if count > previous_count:
            previous_count = count
            deadline = time.monotonic() + STALL_SECONDS
        if time.monotonic() > deadline:
            errors = session.query("SELECT exceptions.text[1] FROM system.kafka_consumers", "CSV")
            sys.exit(f"no progress for {STALL_SECONDS} s after {count:,} events: {errors}")
        time.sleep(POLL_SECONDS)
    log_step(statement)


def aggregate(session: Session) -> None:
    """Remove the duplicates, and fill the tables."""
    session.query("DROP VIEW ingest")
    session.query(MINUTES)
    log_step("minutes")
    for name, select in TABLES.items():
        session.query(f"CREATE TABLE {name} ENGINE = MergeTree ORDER BY (sensor_id, metric, window_start) AS {select}")
        log_step(name)


def log_step(name: str) -> None:
    """Log when a step has ended."""
    print(f"{time.strftime('%T')}, after {time.process_time():.1f} CPU seconds: {name}", flush=True)


def main(folder: str, command: str, *arguments: str) -> None:
    """Run a command on the database in a folder."""
    configuration = Path(folder, "config.xml")
    configuration.write_text(CONFIGURATION)
    session = Session(f"{folder}/database?config-file={configuration}")
    session.query("CREATE DATABASE IF NOT EXISTS bench")
    session.query("USE bench")
    if command == "backfill":
        ingest(session, *arguments)
        aggregate(session)
    else:
        for name in TABLES:
            Path(folder, f"{name}.parquet").write_bytes(session.query(f"SELECT * FROM {name}", "Parquet").bytes())
    os._exit(0)  # a server would keep running, so its shutdown does not count


if __name__ == "__main__":
    main(*sys.argv[1:])
