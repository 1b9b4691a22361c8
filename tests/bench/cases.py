"""The cases of the benchmark."""

import asyncio
import json
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import application_backfill
import application_rate
import backfill
import buildings
import clock
import edits
import flink_jobs
import jvm
import live
import load
import many_keys
import nexmark
import processes
import rate_faults
import restores
import worker_start
from application_workloads import APPLICATIONS
from bench import Bench, Result, result_of
from deployments import compile_kernels, new_deployment
from nexmark_results import FLINK_CASES, VIEW_CASES
from releases import ENVIRONMENT
from workloads import Input

from fluvial.base.formats.avro.schema import SCHEMA_DIR
from fluvial.stream_apps.declare.topics import READINGS

HERE = Path(__file__).resolve().parent
LONG_LOG = Input(length=10)
# Long enough for windows to close and for several checkpoints.
MANY_KEYS_LONG = Input(sensors=100_000, length=4)
READING = str(SCHEMA_DIR / "iot.SensorReading.avsc")
BACKFILL_RUNS = 2


@dataclass(frozen=True, slots=True)
class Case:
    """A measurement.

    Attributes:
        measure: makes one run.
        group: cases of one group are compared, so they take turns: the speed of shared machines drifts.
        runs: how many runs it has by default.
        has_releases: whether it can measure another release of fluvial.
        prepare: fills its input, which is otherwise done before its first run.
    """

    measure: Callable[[Bench], Result]
    group: str
    runs: int = 1
    has_releases: bool = False
    prepare: Callable[[Bench], object] | None = None


def worker(source: Input, bench: Bench) -> Result:
    """Measure a worker without a sink, from the assignment of its partitions until all rows of sensor_minute are in Kafka."""
    events = bench.events * source.length
    options = {"shipped": "iot", "pipelines": "sensor_minute", "checkpoint_seconds": source.checkpoint_seconds}
    with new_deployment(
        bench,
        f"worker-{source.name_events(events)}",
        kept_inputs={READINGS.name: events},
        kafka={"topic_partitions": f"{READINGS.name}={source.partitions}"},
        worker=options,
    ) as deployment:
        compile_kernels(bench, deployment, "shipped")
        settings = deployment.settings
        if not load.records_in(settings.kafka, topic := settings.kafka.topic(READINGS.name)):
            asyncio.run(load.fill(settings, topic, events, source))
        command = [sys.executable, str(HERE / "measured_views.py"), settings.model_dump_json()]
        measurements = json.loads(processes.call(command, deployment.log, ENVIRONMENT))
    return Result("", events, note=f"checkpoints every {source.checkpoint_seconds:g} s", **measurements)


def flink(name: str, source: Input, bench: Bench) -> Result:
    """Measure Flink with the number of slots that is faster in wall time."""
    program = jvm.command(("flink",), "FlinkPeer", bench.build / "bench-classes")
    topic, brokers, seconds = bench.topic(source), bench.kafka().kafka.brokers, source.checkpoint_seconds
    runs = {}
    for slots in bench.sizes.flink_slots:
        case = f"{name}-{slots}"
        state = str(bench.build / "bench-state" / f"{case}-{bench.stamp}")
        arguments = [brokers, topic, READING, f"bench-{case}-{bench.stamp}", state]
        command = [*program, *arguments, str(slots), f"{seconds * 1000:.0f}"]
        runs[slots] = bench.catch_up(case, [command], bench.events * source.length)
    best = max(runs, key=lambda slots: runs[slots].span.events_per_second)
    speeds = ", ".join(f"{flink_jobs.slots_text(n)} {r.span.events_per_second:,.0f} /s" for n, r in runs.items())
    return result_of(name, runs[best], f"local, heap state, checkpoints every {seconds:g} s; {speeds}")


def _backfill_case(input_name: str) -> Case:
    measure = partial(backfill.measure_fluvial, input_name)
    return Case(measure, "backfill", BACKFILL_RUNS, has_releases=True, prepare=partial(backfill.prepare, input_name))


BACKFILLS: Mapping[str, Case] = {
    "backfill": _backfill_case("plain"),
    "flink-backfill": Case(backfill.measure_flink, "backfill", BACKFILL_RUNS),
    "clickhouse-backfill": Case(backfill.measure_clickhouse, "backfill", BACKFILL_RUNS),
    "backfill-disorder": _backfill_case("disorder"),
    "backfill-long": _backfill_case("long"),
    "backfill-late": _backfill_case("late"),
}
# DuckDB is first, because the others are checked against its rows.
_PROGRAMS = {
    "duckdb": application_backfill.measure_duckdb,
    "kafka": application_backfill.measure_into_kafka,
    "flink": application_backfill.measure_flink,
    "cassandra": application_backfill.measure_into_cassandra,
}
HEADLINE: Mapping[str, Case] = {
    f"{application}-{program}": Case(partial(measure, application), f"{application}-backfill")
    for application in APPLICATIONS
    for program, measure in _PROGRAMS.items()
}
RATES: Mapping[str, Case] = {
    "rate-kafka": Case(partial(application_rate.measure_rate, application_rate.start_into_kafka), "rate"),
    "rate-flink": Case(partial(application_rate.measure_rate, application_rate.start_flink), "rate"),
    "rate-pathway": Case(partial(application_rate.measure_rate, application_rate.start_pathway), "rate"),
    "rate-cassandra": Case(
        partial(application_rate.measure_rate, application_rate.start_into_cassandra), "rate", has_releases=True
    ),
    "rate-lag": Case(partial(application_rate.measure_rate, application_rate.start_with_lag), "rate"),
    "rate-faults": Case(rate_faults.measure_faults, "rate"),
}
DELAYS: Mapping[str, Case] = {
    "application-live": Case(partial(buildings.measure_live, 200), "application-live"),
    "application-live-5000": Case(partial(buildings.measure_live, 5_000), "application-live"),
    "one-view-live": Case(buildings.measure_one_view, "application-live"),
}
SENSORS: Mapping[str, Case] = {
    **BACKFILLS,
    "live": Case(live.measure_fluvial, "live", has_releases=True),
    "flink-live": Case(live.measure_flink, "live"),
    "start": Case(worker_start.measure_start, "start", has_releases=True),
    "worker-long": Case(partial(worker, LONG_LOG), "long"),
    "flink-long": Case(partial(flink, "flink-long", LONG_LOG), "long"),
    "worker-100k-long": Case(partial(worker, MANY_KEYS_LONG), "100k-long"),
    "flink-100k-long": Case(partial(flink, "flink-100k-long", MANY_KEYS_LONG), "100k-long"),
}
NEXMARK = {
    **{case: Case(partial(nexmark.measure_fluvial, query), query) for query, case in VIEW_CASES.items()},
    **{case: Case(partial(nexmark.measure_flink, query), query) for query, case in FLINK_CASES.items()},
}

VIEWS = {
    "buildings": Case(buildings.measure_application, "buildings"),
    "clock-due": Case(clock.measure_due_rows, "views"),
    "clock-idle": Case(clock.measure_idle_epochs, "views"),
    "buildings-100-views": Case(buildings.measure_many_views, "buildings", has_releases=True),
    "buildings-four-partitions": Case(buildings.measure_four_partitions, "buildings"),
    "buildings-kills": Case(buildings.measure_kills, "buildings"),
}

MANY_KEYS_CASES = {
    "social-small": Case(partial(many_keys.measure_social, 0.1), "social", BACKFILL_RUNS),
    "social": Case(partial(many_keys.measure_social, 1), "social", BACKFILL_RUNS),
    "social-large": Case(partial(many_keys.measure_social, 10), "social"),
    "social-restore": Case(restores.measure_restore, "social"),
    "social-edits": Case(edits.measure_edits, "social"),
    "fleet-small": Case(partial(many_keys.measure_fleet, 0.01), "fleet", BACKFILL_RUNS),
    "fleet": Case(partial(many_keys.measure_fleet, 1), "fleet", BACKFILL_RUNS),
}

SUITES: Mapping[str, Mapping[str, Case]] = {
    "headline": HEADLINE,
    "rate": RATES,
    "delays": DELAYS,
    "sensors": SENSORS,
    "backfills": BACKFILLS,
    "nexmark": NEXMARK,
    "views": VIEWS,
    "many-keys": MANY_KEYS_CASES,
}
CASES: Mapping[str, Case] = {name: case for suite in SUITES.values() for name, case in suite.items()}
