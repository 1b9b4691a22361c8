"""Jobs of Flink SQL: their tables in Kafka, and the JVM that runs them."""

import json
import math
import select
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import jvm
import load
import nexmark_rows
import pyarrow as pa
from bench import Bench
from confluent_kafka.admin import AdminClient
from nexmark_events import SIDE_INPUT_ROWS
from processes import MeasuredFailedError, Service, cpu_seconds, quote_log

from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.registry import Registry
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.plan.views.planned import PlannedView

# A fixed heap. See java/JvmUsage.java for the memory that is reported.
HEAP_OPTIONS = ("-XX:+AlwaysPreTouch", "-XX:-UseAdaptiveSizePolicy", "-XX:SurvivorRatio=6")
# The JVM's default collector. With the one for throughput, a single full collection could exceed the allowed delay.
SHORT_PAUSES = ("-XX:-UseParallelGC", "-XX:+UseG1GC")
QUERY_HEAP_GB = 4
JOB_SECONDS = 1_800
POLL_SECONDS = 1
# Of its topics. With one, only one of its slots could read and decode.
PARTITIONS = 4
FORMAT = "framed-avro"
# The key of a total or a ranking of all rows, which one slot computes. Its query ends with this further column.
PLACE_KEY = "place_key"
APPLICATION_SETTINGS = {
    "execution.checkpointing.interval": "60 s",
    "execution.checkpointing.incremental": "true",
    # In a backfill, barriers wait behind full buffers.
    "execution.checkpointing.timeout": "1 h",
    # Views share equal subqueries, also if they need different columns of them.
    "table.optimizer.reuse-optimize-block-with-digest-enabled": "true",
    # The watermarks of a shared table also end its mini-batches, so they must be as rare.
    "pipeline.auto-watermark-interval": "2 s",
    # For RocksDB, as much as fluvial's views may take.
    "taskmanager.memory.managed.size": "1024mb",
}
# Flink's and Avro's type of a result column, by the name of DuckDB's.
_RESULT_TYPES = {
    "INTEGER": ("INT", "int"),
    "BIGINT": ("BIGINT", "long"),
    "HUGEINT": ("BIGINT", "long"),
    "DOUBLE": ("DOUBLE", "double"),
    "DECIMAL": ("DOUBLE", "double"),
    "VARCHAR": ("STRING", "string"),
    "DATE": ("DATE", "int"),
    "TIMESTAMP WITH TIME ZONE": ("TIMESTAMP(3)", "long"),
}
_SOURCE_TYPES = {
    "INTEGER": "INT",
    "BIGINT": "BIGINT",
    "DECIMAL(15,2)": "DECIMAL(15, 2)",
    "DATE": "DATE",
    "DOUBLE": "DOUBLE",
    "VARCHAR": "STRING",
    "VARCHAR[]": "ARRAY<STRING>",
    "TIMESTAMP WITH TIME ZONE": "TIMESTAMP(6)",
}


@dataclass(frozen=True, slots=True)
class FlinkQuery:
    """A SELECT. ``key`` are the columns of its upserts, unless it only appends. Only windows pay for watermarks."""

    select: str
    key: tuple[str, ...] = ()
    has_windows: bool = False


@dataclass(frozen=True, slots=True)
class FlinkSession:
    """A running ``java/FlinkSql.java``."""

    child: "subprocess.Popen[bytes]"
    log: Path

    def run_job(self, statements: Sequence[str], cpu_limit_seconds: float = math.inf) -> dict[str, Any]:
        """Return the measurements of a job, as fields of a `bench.Result`.

        Raises:
            MeasuredFailedError: it failed, or did not end.
        """
        assert self.child.stdout is not None
        self._submit(statements)
        started_at = time.monotonic()
        cpu_before = cpu_seconds(self.child.pid)
        while not select.select([self.child.stdout], [], [], POLL_SECONDS)[0]:
            seconds = time.monotonic() - started_at
            used_seconds = cpu_seconds(self.child.pid) - cpu_before
            if seconds > JOB_SECONDS or used_seconds > cpu_limit_seconds:
                self.child.kill()
                self.child.wait()
                times = f"{seconds:.0f} s ({used_seconds:.0f} CPU s)"
                raise MeasuredFailedError(f"Flink's job has not ended after {times}: {quote_log(self.log)}")
        measurements: dict[str, Any] | None = json.loads(self.child.stdout.readline() or "null")
        if measurements is None:
            raise MeasuredFailedError(f"Flink's job failed: {quote_log(self.log)}")
        return measurements

    def serve_job(self, statements: Sequence[str]) -> Service:
        """Start a job without an end. It is the session's last, so the process exits if it fails."""
        assert self.child.stdin is not None
        self._submit(statements)
        self.child.stdin.close()
        return Service(self.child, self.log)

    def _submit(self, statements: Sequence[str]) -> None:
        assert self.child.stdin is not None
        line = "\t".join(statement.replace("\n", " ") for statement in statements)
        self.child.stdin.write(f"{line}\n".encode())
        self.child.stdin.flush()


@contextmanager
def start_application_session(
    bench: Bench, settings: Mapping[str, str], java_options: Sequence[str] = ()
) -> Iterator[FlinkSession]:
    """Run Flink with checkpoints, the chosen state backend and further settings."""
    with tempfile.TemporaryDirectory(dir=bench.build) as folder:
        state_settings = {
            "state.backend.type": bench.sizes.flink_state,
            "execution.checkpointing.dir": Path(folder, "checkpoints").as_uri(),
            "io.tmp.dirs": folder,
        }
        all_settings = {**APPLICATION_SETTINGS, **state_settings, **settings}
        with start_session(bench, bench.sizes.flink_heap_gb, all_settings, java_options) as session:
            yield session


@contextmanager
def start_session(
    bench: Bench,
    heap_gb: int = QUERY_HEAP_GB,
    settings: Mapping[str, str] | None = None,
    java_options: Sequence[str] = (),
) -> Iterator[FlinkSession]:
    """Run Flink during a ``with`` block. ``settings`` replace those of ``java/FlinkSql.java``."""
    *java, main_class = jvm.command(("flink", "flink-sql"), "FlinkSql", bench.build / "bench-classes")
    command = [*java, f"-Xms{heap_gb}g", f"-Xmx{heap_gb}g", *HEAP_OPTIONS, *java_options, main_class]
    command += [str(bench.sizes.flink_slots[-1]), str(SIDE_INPUT_ROWS)]
    command += [f"{name}={value}" for name, value in (settings or {}).items()]
    log = bench.log("flink-sql")
    with (
        log.open("wb") as errors,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors) as child,
    ):
        try:
            yield FlinkSession(child, log)
        finally:
            child.terminate()


def prepare_job(
    settings: Settings,
    views: Sequence[PlannedView],
    queries: Mapping[str, FlinkQuery],
    prefix: str,
    share: float | None,
) -> list[str]:
    """Create a result topic for each view, whose name follows ``prefix``.

    Return Flink's statements that fill these from the first ``share`` of each partition. With None, the job has no end.
    """
    kafka = settings.kafka
    admin = AdminClient(librdkafka_config(kafka))
    has_windows = any(queries[view.name].has_windows for view in views)
    statements = []
    for table in {name: table for view in views for name, table in view.tables.items()}.values():
        ends = load.end_offsets(admin, table.topic, range(PARTITIONS))
        bounds = {} if share is None else {partition: round(share * end) for partition, end in ends.items()}
        watermark_column = table.time if has_windows else None
        statements.append(_declare_source(table, watermark_column, kafka.brokers, bounds))
    read_views = {upstream.name for view in views for upstream in view.upstream}
    inserts = []
    for view in views:
        query = queries[view.name]
        topic = prefix + view.name
        schema_id = _create_result_topic(settings, topic, view.columns)
        statements.append(_declare_result(view, query, kafka.brokers, topic, schema_id))
        if view.name in read_views:
            statements.append(f"CREATE VIEW {view.name} AS {query.select}")
        inserts.append(f"INSERT INTO {view.name}_results {query.select};")
    return [*statements, f"EXECUTE STATEMENT SET BEGIN {' '.join(inserts)} END"]


def _declare_source(table: SqlTable, watermark_column: str | None, brokers: str, end_offsets: Mapping[int, int]) -> str:
    """Return the DDL that reads the records of one of fluvial's tables as new rows, up to ``end_offsets`` if it has any."""
    columns = _list_source_columns(table)
    if watermark_column:
        columns.append(f"WATERMARK FOR {watermark_column} AS {watermark_column} - INTERVAL '4' SECOND")
    return _create_table(table.name, columns, _list_source_options(table, brokers, end_offsets))


def declare_changing_source(table: SqlTable, kafka: KafkaSettings) -> str:
    """Return the DDL that reads the present records of a table as a changelog, so that Flink's plans allow for removals."""
    ends = load.end_offsets(AdminClient(librdkafka_config(kafka)), table.topic, range(PARTITIONS))
    columns = [*_list_source_columns(table), f"PRIMARY KEY ({', '.join(table.primary_key)}) NOT ENFORCED"]
    options = _list_source_options(table, kafka.brokers, ends) | {f"{FORMAT}.changelog": "true"}
    return _create_table(table.name, columns, options)


def _list_source_columns(table: SqlTable) -> list[str]:
    columns = []
    for column in table.columns:
        kind = "TIMESTAMP(3)" if column.name == table.time else _SOURCE_TYPES[column.type]
        # A deletion has only the primary key.
        is_nullable = column.is_nullable or (bool(table.primary_key) and column.name not in table.primary_key)
        columns.append(f"`{column.name}` {kind}{'' if is_nullable else ' NOT NULL'}")
    return columns


def _list_source_options(table: SqlTable, brokers: str, end_offsets: Mapping[int, int]) -> dict[str, object]:
    options: dict[str, object] = {
        "connector": "kafka",
        "topic": table.topic,
        "format": FORMAT,
        "scan.startup.mode": "earliest-offset",
        "properties.bootstrap.servers": brokers,
        "properties.max.poll.records": 10_000,
        "properties.receive.buffer.bytes": -1,
    }
    if end_offsets:
        options |= {
            "scan.bounded.mode": "specific-offsets",
            "scan.bounded.specific-offsets": ";".join(
                f"partition:{partition},offset:{offset}" for partition, offset in end_offsets.items()
            ),
            # The job only ends after its last fetch, which finds no records.
            "properties.fetch.max.wait.ms": 20,
        }
    return options


def _declare_result(view: PlannedView, query: FlinkQuery, brokers: str, topic: str, schema_id: int) -> str:
    """Return the DDL of a view's results. Of the changes of a row within a second, it only publishes the last."""
    definitions = [f"`{column.name}` {find_flink_type(column)} NOT NULL" for column in view.columns]
    options = _list_result_options(brokers, topic, schema_id)
    if PLACE_KEY in query.key:
        definitions.append(f"{PLACE_KEY} BIGINT NOT NULL")
        options["value.fields-include"] = "EXCEPT_KEY"
        # Otherwise, the changes of a key go to all slots in turn, and overtake each other.
        options["sink.parallelism"] = 1
    if query.key:
        key = ", ".join(f"`{name}`" for name in query.key)
        definitions.append(f"PRIMARY KEY ({key}) NOT ENFORCED")
        options |= {
            "connector": "upsert-kafka",
            "key.format": FORMAT,
            "sink.buffer-flush.max-rows": 50_000,
            "sink.buffer-flush.interval": "1 s",
        }
    return _create_table(f"{view.name}_results", definitions, options)


def declare_changelog_result(settings: Settings, name: str, topic: str, columns: Sequence[SqlColumn]) -> str:
    """Create a topic for added and removed rows, and return its DDL. Each record ends with `nexmark_rows.SIGN_COLUMN`."""
    schema_id = _create_result_topic(settings, topic, [*columns, nexmark_rows.SIGN_COLUMN])
    definitions = [f"`{column.name}` {find_flink_type(column)} NOT NULL" for column in columns]
    options = _list_result_options(settings.kafka.brokers, topic, schema_id) | {f"value.{FORMAT}.changelog": "true"}
    return _create_table(name, definitions, options)


def _create_result_topic(settings: Settings, topic: str, columns: Sequence[SqlColumn]) -> int:
    """Return the id of its schema."""
    load.create_topic(settings.kafka, topic, PARTITIONS)
    schema = derive_result_schema(columns)
    with Registry(settings.registry) as registry:
        registry.register(f"{topic}-value", schema)
        return registry.schema_id(f"{topic}-value", schema)


def _list_result_options(brokers: str, topic: str, schema_id: int) -> dict[str, object]:
    return {
        "connector": "kafka",
        "topic": topic,
        "value.format": FORMAT,
        f"value.{FORMAT}.schema-id": schema_id,
        "sink.delivery-guarantee": "at-least-once",
        "properties.bootstrap.servers": brokers,
        "properties.compression.type": "lz4",
        "properties.batch.size": 512 << 10,
        "properties.linger.ms": 50,
        "properties.send.buffer.bytes": -1,
    }


async def read_digests(settings: Settings, prefix: str, view: PlannedView) -> pa.Table:
    """Return the digests of the rows that a job has published for a view."""
    schema = derive_result_schema(view.columns)
    return await nexmark_rows.read_flink_digests(settings, prefix + view.name, schema, view.columns)


def derive_result_schema(columns: Sequence[SqlColumn]) -> dict[str, Any]:
    """Return the Avro schema of a result topic."""
    fields = [{"name": column.name, "type": _find_types(column)[1]} for column in columns]
    return {"type": "record", "name": "Result", "fields": fields}


def find_flink_type(column: SqlColumn) -> str:
    """Return the type in which Flink publishes a result column."""
    return _find_types(column)[0]


def _find_types(column: SqlColumn) -> tuple[str, str]:
    return _RESULT_TYPES[column.type.partition("(")[0]]


def _create_table(name: str, definitions: Sequence[str], options: Mapping[str, object]) -> str:
    pairs = ", ".join(f"'{option}' = '{value}'" for option, value in options.items())
    return f"CREATE TABLE {name} ({', '.join(definitions)}) WITH ({pairs})"
