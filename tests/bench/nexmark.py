"""Nexmark's queries from Kafka to a result topic, as fluvial's views and in Flink SQL. DuckDB checks all rows of both."""

import asyncio
import json
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import flink_sql
import load
import nexmark_rows
import processes
import pyarrow as pa
from bench import Bench, Result, change_settings
from environments import UnavailableError
from flink_sql import FlinkSession
from nexmark_events import generate_events
from nexmark_flink_queries import FLINK_QUERIES
from nexmark_queries import QUERIES, TABLES, declare_view
from releases import ENVIRONMENT

from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.library.events import encode_table_rows
from fluvial.services.warm_up import compile_all
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.plan.views.planned import PlannedView

# Before each measured job, Flink runs the same one on this share of the events.
WARM_UP_SHARE = 0.25
FIRST_QUERY = "q0"
# With five million events, Flink's JVM only collects garbage.
LARGEST_QUERY = "q23"
MAX_EVENTS_OF_LARGEST_QUERY = 1_000_000


def measure_fluvial(name: str, bench: Bench) -> Result:
    """A new worker with the view of one query."""
    return _open_suite(bench).measure_view(name)


def measure_flink(name: str, bench: Bench) -> Result:
    """A job of Flink SQL, in the JVM that has run the earlier ones."""
    if name == LARGEST_QUERY and bench.sizes.nexmark_events > MAX_EVENTS_OF_LARGEST_QUERY:
        raise UnavailableError(
            f"its state may not fit into Flink's heap; use --nexmark-events {MAX_EVENTS_OF_LARGEST_QUERY}"
        )
    return _open_suite(bench).measure_job(name)


@cache
def _open_suite(bench: Bench) -> "_Suite":
    return _Suite(bench)


class _Suite:
    """What the queries share until the benchmark ends: the events, their topics, and Flink's JVM."""

    def __init__(self, bench: Bench) -> None:
        self._bench = bench
        self._stamp = bench.stamp
        self._expected_digests: dict[str, pa.Table] = {}
        bench.resources.callback(lambda: load.delete_topics(bench.kafka().kafka, self._topic_prefix))
        settings = self._configure("tables", TABLES, storage_url="")
        catalog = load_catalog(settings)
        self._input_topics = [table.topic for table in catalog.tables.values()]
        load.provision(settings, catalog)
        compile_all(catalog)
        bench.echo(f"filling {self._topic_prefix}*")
        self._tables = asyncio.run(_publish_events(settings, catalog, bench.sizes.nexmark_events))

    def measure_view(self, name: str) -> Result:
        with self._deploy(name) as settings, tempfile.TemporaryDirectory(dir=self._bench.build) as folder:
            catalog = load_catalog(settings)
            [view] = catalog.views
            load.provision(settings, catalog)
            command = [sys.executable, str(Path(__file__).with_name("measured_views.py")), settings.model_dump_json()]
            # The worker exits without deleting the files of its view.
            output = processes.call(command, self._bench.log(f"nexmark-{name}"), {**ENVIRONMENT, "TMPDIR": folder})
            digests = asyncio.run(nexmark_rows.read_view_digests(settings, view))
            records = load.records_in(settings.kafka, view.result_topic)
        return self._check_result(view, json.loads(output), digests, records)

    def measure_job(self, name: str) -> Result:
        flink = self._flink
        with self._deploy(name) as settings:
            [view] = load_catalog(settings).views
            flink.run_job(
                flink_sql.prepare_job(settings, [view], FLINK_QUERIES, self._choose_result_prefix(), WARM_UP_SHARE)
            )
            prefix = self._choose_result_prefix()
            measurements = flink.run_job(flink_sql.prepare_job(settings, [view], FLINK_QUERIES, prefix, 1.0))
            digests = asyncio.run(flink_sql.read_digests(settings, prefix, view))
            records = load.records_in(settings.kafka, prefix + name)
        return self._check_result(view, measurements, digests, records)

    @property
    def _topic_prefix(self) -> str:
        return f"bench.nexmark-{self._stamp}."

    @cached_property
    def _flink(self) -> FlinkSession:
        """Flink after a whole job, in which the JVM compiles the connectors that all queries use."""
        flink = self._bench.resources.enter_context(flink_sql.start_session(self._bench))
        with self._deploy(FIRST_QUERY) as settings:
            [view] = load_catalog(settings).views
            flink.run_job(flink_sql.prepare_job(settings, [view], FLINK_QUERIES, self._choose_result_prefix(), 1.0))
        return flink

    @contextmanager
    def _deploy(self, name: str) -> Iterator[Settings]:
        """Yield the settings of a run, and delete its topics and files afterwards. The next run would restore its tables."""
        with tempfile.TemporaryDirectory(dir=self._bench.build) as storage:
            settings = self._configure(name, declare_view(name), storage)
            try:
                yield settings
            finally:
                load.delete_topics(settings.kafka, self._topic_prefix, except_for=self._input_topics)

    def _configure(self, name: str, declarations: str, storage_url: str) -> Settings:
        path = self._bench.log(f"nexmark-{name}").with_suffix(".sql")
        path.write_text(declarations)
        return change_settings(
            self._bench.servers(),  # a new worker asks Cassandra for the rows of earlier ones
            {
                "kafka": {
                    "topic_prefix": self._topic_prefix,
                    "partitions": flink_sql.PARTITIONS,
                    "id_prefix": f"bench.{self._bench.stamp}.",
                },
                "cassandra": {"keyspace": f"bench_{self._stamp}"},
                "storage": {"url": storage_url},
                "worker": {"declarations": str(path), "shipped": False},
            },
        )

    def _choose_result_prefix(self) -> str:
        return f"{self._topic_prefix}flink-{self._bench.stamp}."

    def _check_result(
        self, view: PlannedView, measurements: Mapping[str, Any], digests: pa.Table, records: int
    ) -> Result:
        name = view.name
        if name not in self._expected_digests:
            self._expected_digests[name] = nexmark_rows.compute_digests(QUERIES[name], view.columns, self._tables)
        nexmark_rows.require_same_rows(digests, self._expected_digests[name])
        note = f"all {len(digests):,} rows equal SQL; {records:,} records published"
        return Result(name, self._bench.sizes.nexmark_events, note=note, **measurements)


async def _publish_events(settings: Settings, catalog: Catalog, count: int) -> dict[str, pa.Table]:
    """Fill the topics, and return the rows of each table."""
    chunks_by_table: dict[str, list[pa.Table]] = {name: [] for name in catalog.tables}
    with Registry(settings.registry) as registry:
        async with Publisher(settings.kafka) as publisher:
            for chunk in generate_events(count):
                for name, rows in chunk.items():
                    topic = catalog.tables[name].topic
                    schema = catalog.schema_of(topic)
                    records = encode_table_rows(rows, schema, registry.schema_id(f"{topic}-value", schema))
                    await publisher.publish(topic, records.keys, records.values)
                    chunks_by_table[name].append(rows)
    return {name: pa.concat_tables(chunks) for name, chunks in chunks_by_table.items()}
