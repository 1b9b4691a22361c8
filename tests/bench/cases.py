"""The cases of the benchmark."""

import asyncio
import json
import os
import shutil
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
import environments
import flink_jobs
import json_topics
import jvm
import live
import load
import many_keys
import nexmark
import processes
import rate_faults
import restores
import views
import visibility
import worker_start
from application_workloads import APPLICATIONS
from bench import Bench, Result, result_of
from deployments import compile_kernels, new_deployment
from nexmark_results import FLINK_CASES, VIEW_CASES
from releases import ENVIRONMENT, THIS_RELEASE
from workloads import Input

from fluvial.base.formats.avro.schema import SCHEMA_DIR
from fluvial.stream_apps.declare.topics import READINGS

HERE = Path(__file__).resolve().parent
FEW_KEYS, MANY_KEYS, LONG_LOG = Input(), Input(sensors=100_000), Input(length=10)
# Long enough for windows to close and for several checkpoints.
MANY_KEYS_LONG = Input(sensors=100_000, length=4)
PARTITIONS = FEW_KEYS.partitions
READING = str(SCHEMA_DIR / "iot.SensorReading.avsc")
# Shares of the input topic, so that slow and fast systems take about the same time.
ONE_BY_ONE_SHARE = 0.02
BYTEWAX_SHARE = 0.2
KAFKA_STREAMS_SHARE = 0.5
KAFKA_STREAMS_THREADS = 2
SHORT_RUNS = 3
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
        command = [*_script("views"), settings.model_dump_json()]
        measurements = json.loads(processes.call(command, deployment.log, ENVIRONMENT))
    return Result("", events, note=f"checkpoints every {source.checkpoint_seconds:g} s", **measurements)


def raw_consume(bench: Bench) -> Result:
    """Consuming without decoding: the upper limit."""
    topic = bench.topic(FEW_KEYS)
    command = [*_script("raw"), bench.kafka().kafka.brokers, topic, f"bench-raw-{bench.stamp}"]
    run = bench.catch_up("raw-consume", [command])
    return result_of("raw-consume", run, "confluent-kafka consume(), nothing decoded")


def stock_faust(bench: Bench) -> Result:
    """Stock Faust."""
    topic = bench.topic(FEW_KEYS)
    group = f"bench-faust-{bench.stamp}"
    command = [*_script("faust"), bench.kafka().kafka.brokers, topic, group, READING, str(PARTITIONS)]
    run = bench.catch_up("faust", [command], int(bench.events * ONE_BY_ONE_SHARE))
    return result_of("faust", run, "windowed table in memory, fastavro")


def _python_peer(bench: Bench, name: str, topic: str, share: float, note: str, *arguments: str) -> Result:
    """Measure ``measured_NAME.py`` in its own environment. Its arguments are BROKERS TOPIC GROUP and ``arguments``."""
    python = str(environments.python(name, bench.echo))
    script = str(HERE / f"measured_{name}.py")
    group = f"bench-{name}-{bench.stamp}"
    command = [python, script, bench.kafka().kafka.brokers, topic, group, *arguments]
    run = bench.catch_up(name, [command], int(bench.events * share))
    return result_of(name, run, f"{environments.PACKAGES[name][0]}, {note}")


def quix_streams(bench: Bench) -> Result:
    """Quix Streams."""
    state = _state(bench, "quix")
    return _python_peer(bench, "quix", bench.topic(FEW_KEYS), ONE_BY_ONE_SHARE, "RocksDB, fastavro", READING, state)


def bytewax(bench: Bench) -> Result:
    """Bytewax."""
    note = "fastavro, no checkpoints"
    return _python_peer(bench, "bytewax", bench.topic(FEW_KEYS), BYTEWAX_SHARE, note, READING)


def pathway(bench: Bench) -> Result:
    """Pathway."""
    note = "JSON, windows stay open, no checkpoints"
    return _python_peer(bench, "pathway", bench.topic(Input(form="json")), 1.0, note)


def csp(bench: Bench) -> Result:
    """Point72's csp."""
    note = "JSON, windows in a Python node, no checkpoints"
    return _python_peer(bench, "csp", bench.topic(Input(form="json")), 1.0, note)


def kafka_streams(bench: Bench) -> Result:
    """Kafka Streams."""
    program = jvm.command(("kafka-streams",), "KafkaStreamsPeer", bench.build / "bench-classes")
    topic, kafka = bench.topic(FEW_KEYS), bench.kafka().kafka
    group = f"bench-kafka-streams-{bench.stamp}"
    output = f"{group}-minutes"
    load.create_topic(kafka, output, PARTITIONS)
    arguments = [kafka.brokers, topic, READING, group, output, _state(bench, group), str(KAFKA_STREAMS_THREADS)]
    run = bench.catch_up("kafka-streams", [[*program, *arguments]], int(bench.events * KAFKA_STREAMS_SHARE))
    return result_of("kafka-streams", run, f"{KAFKA_STREAMS_THREADS} threads, at least once, RocksDB")


def flink(name: str, source: Input, bench: Bench, *, backend: str = "hashmap") -> Result:
    """Measure Flink with the number of slots that is faster in wall time."""
    program = jvm.command(("flink",), "FlinkPeer", bench.build / "bench-classes")
    topic, brokers, seconds = bench.topic(source), bench.kafka().kafka.brokers, source.checkpoint_seconds
    runs = {}
    for slots in bench.sizes.flink_slots:
        case = f"{name}-{slots}"
        arguments = [brokers, topic, READING, f"bench-{case}-{bench.stamp}", backend, _state(bench, case)]
        command = [*program, *arguments, str(slots), f"{seconds * 1000:.0f}"]
        runs[slots] = bench.catch_up(case, [command], bench.events * source.length)
    best = max(runs, key=lambda slots: runs[slots].span.events_per_second)
    speeds = ", ".join(f"{flink_jobs.slots_text(n)} {r.span.events_per_second:,.0f} /s" for n, r in runs.items())
    return result_of(name, runs[best], f"local, {backend} state, checkpoints every {seconds:g} s; {speeds}")


def _measured_call(bench: Bench, name: str, module: str, function: str, settings: str) -> Result:
    python = [] if bench.release == THIS_RELEASE else [str(bench.release.python)]
    command = [*_script("call"), module, function, settings, *python]
    row = json.loads(processes.call(command, bench.log(name), ENVIRONMENT))
    return Result(name, row["rows"], row["seconds"], row["cpu_seconds"], row["peak_mb"], row.get("note", ""))


def sink(bench: Bench) -> Result:
    """Fluvial's sink into one Cassandra node."""
    return _measured_call(bench, "sink", "sink", "measure_sink", bench.cassandra().model_dump_json())


def sink_live(bench: Bench) -> Result:
    """The same with one row per Cassandra partition, as in live traffic."""
    return _measured_call(bench, "sink-live", "sink", "measure_live_sink", bench.cassandra().model_dump_json())


def sink_per_row(bench: Bench) -> Result:
    """The driver's execute_concurrent, one statement per row, into the same node."""
    return _measured_call(bench, "sink-per-row", "sink", "measure_per_row", bench.cassandra().model_dump_json())


def import_csv(bench: Bench) -> Result:
    """`fluvial import` of a CSV file."""
    return _measured_call(bench, "import-csv", "imports", "measure_csv", bench.kafka().model_dump_json())


def import_parquet(bench: Bench) -> Result:
    """`fluvial import` of a Parquet file."""
    return _measured_call(bench, "import-parquet", "imports", "measure_parquet", bench.kafka().model_dump_json())


def gateway_avro(bench: Bench) -> Result:
    """`fluvial gateway`, gRPC with Avro."""
    return _measured_call(bench, "gateway-avro", "gateway", "measure_avro", bench.kafka().model_dump_json())


def gateway_typed(bench: Bench) -> Result:
    """`fluvial gateway`, gRPC with typed messages."""
    return _measured_call(bench, "gateway-typed", "gateway", "measure_typed", bench.kafka().model_dump_json())


def gateway_ndjson(bench: Bench) -> Result:
    """`fluvial gateway`, HTTP with NDJSON."""
    return _measured_call(bench, "gateway-ndjson", "gateway", "measure_ndjson", bench.kafka().model_dump_json())


def gateway_mqtt(bench: Bench) -> Result:
    """`fluvial gateway`'s bridge from mosquitto.

    Raises:
        UnavailableError: mosquitto is not installed.
    """
    if shutil.which("mosquitto", path=f"{os.environ['PATH']}:/usr/sbin") is None:
        raise environments.UnavailableError("mosquitto is not installed")
    return _measured_call(bench, "gateway-mqtt", "mqtt", "measure_mqtt", bench.kafka().model_dump_json())


def gateway_baseline(bench: Bench) -> Result:
    """FastAPI and one produce per event."""
    return _measured_call(bench, "gateway-baseline", "gateway", "measure_baseline", bench.kafka().model_dump_json())


def _script(name: str) -> list[str]:
    return [sys.executable, str(HERE / f"measured_{name}.py")]


def _state(bench: Bench, name: str) -> str:
    return str(bench.build / "bench-state" / f"{name}-{bench.stamp}")


def _worker_case(name: str, source: Input, group: str, runs: int = SHORT_RUNS) -> dict[str, Case]:
    return {name: Case(partial(worker, source), group, runs)}


def _flink_case(name: str, source: Input, group: str, backend: str = "hashmap") -> dict[str, Case]:
    return {name: Case(partial(flink, name, source, backend=backend), group)}


def _backfill_case(input_name: str) -> Case:
    measure = partial(backfill.measure_fluvial, input_name)
    return Case(measure, "backfill", BACKFILL_RUNS, has_releases=True, prepare=partial(backfill.prepare, input_name))


BACKFILLS: Mapping[str, Case] = {
    "backfill": _backfill_case("plain"),
    "flink-backfill": Case(backfill.measure_flink, "backfill", BACKFILL_RUNS),
    "clickhouse-backfill": Case(backfill.measure_clickhouse, "backfill", BACKFILL_RUNS),
    "backfill-cql": Case(backfill.measure_over_cql, "backfill"),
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
    **_worker_case("worker-long", LONG_LOG, "long", runs=1),
    **_flink_case("flink-long", LONG_LOG, "long"),
    **_worker_case("worker-100k-long", MANY_KEYS_LONG, "100k-long", runs=1),
    **_flink_case("flink-100k-long", MANY_KEYS_LONG, "100k-long"),
}
PEERS: Mapping[str, Case] = {
    **_worker_case("worker-1k", FEW_KEYS, "1k"),
    **_flink_case("flink", FEW_KEYS, "1k"),
    "faust": Case(stock_faust, "1k"),
    "quix": Case(quix_streams, "1k"),
    "bytewax": Case(bytewax, "1k"),
    "pathway": Case(pathway, "1k"),
    "csp": Case(csp, "1k"),
    "kafka-streams": Case(kafka_streams, "1k"),
    "raw-consume": Case(raw_consume, "1k", SHORT_RUNS),
    **_worker_case("worker-100k", MANY_KEYS, "100k"),
    **_flink_case("flink-100k", MANY_KEYS, "100k"),
    **_flink_case("flink-rocksdb-100k", MANY_KEYS, "100k", "rocksdb"),
}
PARTS: Mapping[str, Case] = {
    "import-csv": Case(import_csv, "import"),
    "import-parquet": Case(import_parquet, "import"),
    "gateway-avro": Case(gateway_avro, "gateway", has_releases=True),
    "gateway-ndjson": Case(gateway_ndjson, "gateway", has_releases=True),
    "visibility": Case(visibility.measure_visibility, "visibility", has_releases=True),
    "gateway-typed": Case(gateway_typed, "gateway", has_releases=True),
    "gateway-mqtt": Case(gateway_mqtt, "gateway"),
    "gateway-baseline": Case(gateway_baseline, "gateway"),
    "sink": Case(sink, "sink"),
    "sink-live": Case(sink_live, "sink"),
    "sink-per-row": Case(sink_per_row, "sink"),
}

# Each differs from worker-1k in one respect.
_INPUTS = {
    "10k-keys": Input(sensors=10_000),
    "1m-keys": Input(sensors=1_000_000),
    "1-partition": Input(partitions=1),
    "16-partitions": Input(partitions=16),
    "64-partitions": Input(partitions=64),
    "late": Input(fault="late"),
    "duplicates": Input(fault="duplicate"),
}
COSTS: dict[str, Case] = {"worker-1k": PEERS["worker-1k"]}
for _name, _source in _INPUTS.items():
    COSTS |= _worker_case(_name, _source, "1k")

NEXMARK = {
    **{case: Case(partial(nexmark.measure_fluvial, query), query) for query, case in VIEW_CASES.items()},
    **{case: Case(partial(nexmark.measure_flink, query), query) for query, case in FLINK_CASES.items()},
}

JSON_TOPICS = {
    "json-copier": Case(json_topics.measure_copier, "json-copier", prepare=json_topics.prepare),
    "json-orders": Case(json_topics.measure_fluvial, "json"),
    "flink-json-orders": Case(json_topics.measure_flink, "json"),
}

VIEWS = {
    "buildings": Case(buildings.measure_application, "buildings"),
    "clock-due": Case(clock.measure_due_rows, "views"),
    "clock-idle": Case(clock.measure_idle_epochs, "views"),
    "view-median": Case(views.measure_backfill, "views"),
    "view-compiled": Case(views.measure_compiled, "views"),
    "view-changing": Case(views.measure_changes, "views"),
    "view-live-minute": Case(partial(views.measure_live, "live-minute", 5_000, 25), "views"),
    "view-live-hour": Case(partial(views.measure_live, "live-hour", 5_000, 25), "views"),
    "view-live-changing": Case(partial(views.measure_live, "live-changing", 2_000, 100), "views"),
}
for _name in ("median", "late", "changing", "totals", "lag", "interval-join", "key-join", "top"):
    # With 0.25, a partition has as many rows as one of the four of view-changing.
    _share = 0.25 if _name == "changing" else 0.12
    VIEWS[f"view-cost-{_name}"] = Case(partial(views.measure_in_stages, "cost", _name, _share), "view-costs")
VIEWS["view-memory"] = Case(partial(views.measure_in_stages, "memory", "median", 10), "view-memory")
# In the middle of its window.
SLOW_VIEWS = {"view-live-hour-median": Case(partial(views.measure_live, "live-hour-median", 5_000, 1_800), "views")}
SLOW_VIEWS["buildings-small-cache"] = Case(buildings.measure_small_cache, "buildings")
SLOW_VIEWS["buildings-100-views"] = Case(buildings.measure_many_views, "buildings", has_releases=True)
SLOW_VIEWS["buildings-four-partitions"] = Case(buildings.measure_four_partitions, "buildings")
SLOW_VIEWS["buildings-kills"] = Case(buildings.measure_kills, "buildings")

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
    "peers": PEERS,
    "parts": PARTS,
    "costs": COSTS,
    "nexmark": NEXMARK,
    "json": JSON_TOPICS,
    "views": VIEWS,
    "slow-views": SLOW_VIEWS,
    "many-keys": MANY_KEYS_CASES,
}
CASES: Mapping[str, Case] = {name: case for suite in SUITES.values() for name, case in suite.items()}
