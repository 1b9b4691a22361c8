"""The jobs of Nexmark in Flink SQL: their tables in Kafka, and the JVM that runs them."""

import json
import select
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import jvm
from bench import Bench
from nexmark_events import SIDE_INPUT_ROWS
from nexmark_flink_queries import FlinkQuery
from processes import MeasuredFailedError, quote_log

from fluvial.stream_apps.views.declare.definitions import SqlColumn, SqlTable

# A fixed heap with room for the state of all queries. See java/JvmUsage.java for the memory that is reported.
HEAP = ("-Xms4g", "-Xmx4g", "-XX:+AlwaysPreTouch", "-XX:-UseAdaptiveSizePolicy", "-XX:SurvivorRatio=6")
JOB_SECONDS = 600
FORMAT = "framed-avro"
# Flink's and Avro's type of a result column, by the name of DuckDB's.
_RESULT_TYPES = {
    "BIGINT": ("BIGINT", "long"),
    "HUGEINT": ("BIGINT", "long"),
    "DOUBLE": ("DOUBLE", "double"),
    "DECIMAL": ("DOUBLE", "double"),
    "VARCHAR": ("STRING", "string"),
    "DATE": ("DATE", "int"),
    "TIMESTAMP WITH TIME ZONE": ("TIMESTAMP(3)", "long"),
}
_SOURCE_TYPES = {"BIGINT": "BIGINT", "VARCHAR": "STRING", "TIMESTAMP WITH TIME ZONE": "TIMESTAMP(6)"}


@dataclass(frozen=True, slots=True)
class FlinkSession:
    """A running ``java/FlinkNexmark.java``."""

    child: "subprocess.Popen[str]"
    log: Path

    def run_job(self, statements: Sequence[str]) -> dict[str, Any]:
        """Return the measurements of a job, as fields of a `bench.Result`.

        Raises:
            MeasuredFailedError: it failed, or did not end.
        """
        assert self.child.stdout is not None
        print(*(statement.replace("\n", " ") for statement in statements), sep="\t", file=self.child.stdin, flush=True)
        if not select.select([self.child.stdout], [], [], JOB_SECONDS)[0]:
            self.child.kill()
            raise MeasuredFailedError(f"Flink's job has not ended after {JOB_SECONDS} s: {quote_log(self.log)}")
        measurements: dict[str, Any] | None = json.loads(self.child.stdout.readline() or "null")
        if measurements is None:
            raise MeasuredFailedError(f"Flink's job failed: {quote_log(self.log)}")
        return measurements


@contextmanager
def start_session(bench: Bench) -> Iterator[FlinkSession]:
    """Run Flink during a ``with`` block."""
    *java, main_class = jvm.command(("flink", "flink-sql"), "FlinkNexmark", bench.build / "bench-classes")
    command = [*java, *HEAP, main_class, str(bench.sizes.flink_slots[-1]), str(SIDE_INPUT_ROWS)]
    log = bench.log("flink-nexmark")
    with (
        log.open("wb") as errors,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True) as child,
    ):
        try:
            yield FlinkSession(child, log)
        finally:
            child.terminate()


def declare_source(query: FlinkQuery, table: SqlTable, brokers: str, end_offsets: Mapping[int, int]) -> str:
    """Return the DDL that reads one of fluvial's tables of events up to some offsets."""
    columns = [
        f"{column.name} {'TIMESTAMP(3)' if column.name == table.time else _SOURCE_TYPES[column.type]} NOT NULL"
        for column in table.columns
    ]
    if query.has_windows:
        columns.append(f"WATERMARK FOR {table.time} AS {table.time} - INTERVAL '4' SECOND")
    options = {
        "connector": "kafka",
        "topic": table.topic,
        "format": FORMAT,
        "scan.startup.mode": "earliest-offset",
        "scan.bounded.mode": "specific-offsets",
        "scan.bounded.specific-offsets": ";".join(
            f"partition:{partition},offset:{offset}" for partition, offset in end_offsets.items()
        ),
        "properties.bootstrap.servers": brokers,
        "properties.max.poll.records": 10_000,
        "properties.receive.buffer.bytes": -1,
        # The job only ends after its last fetch, which finds no records.
        "properties.fetch.max.wait.ms": 20,
    }
    return _create_table(table.name, columns, options)


def declare_result(query: FlinkQuery, columns: Sequence[SqlColumn], brokers: str, topic: str, schema_id: int) -> str:
    """Return the DDL of the table ``results``. Of the changes of a row within a second, it only publishes the last."""
    definitions = [f"`{column.name}` {_find_types(column)[0]} NOT NULL" for column in columns]
    options = {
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
    if query.key:
        definitions.append(f"PRIMARY KEY ({', '.join(query.key)}) NOT ENFORCED")
        options |= {
            "connector": "upsert-kafka",
            "key.format": FORMAT,
            "sink.buffer-flush.max-rows": 50_000,
            "sink.buffer-flush.interval": "1 s",
        }
    return _create_table("results", definitions, options)


def derive_result_schema(columns: Sequence[SqlColumn]) -> dict[str, Any]:
    """Return the Avro schema of what the table of `declare_result` publishes."""
    fields = [{"name": column.name, "type": _find_types(column)[1]} for column in columns]
    return {"type": "record", "name": "Result", "fields": fields}


def _find_types(column: SqlColumn) -> tuple[str, str]:
    return _RESULT_TYPES[column.type.partition("(")[0]]


def _create_table(name: str, definitions: Sequence[str], options: Mapping[str, object]) -> str:
    pairs = ", ".join(f"'{option}' = '{value}'" for option, value in options.items())
    return f"CREATE TABLE {name} ({', '.join(definitions)}) WITH ({pairs})"
