"""Views on real servers, compared with DuckDB.

with deployed_views(cluster_settings, tmp_path, sql) as views:
    views.publish("readings", rows)
    views.catch_up()
    assert views.differences() == {}
"""

import asyncio
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx
import pyarrow as pa
from cassandra.metadata import protect_name
from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewPartitions

from fluvial import Fluvial
from fluvial.base.cassandra import connected
from fluvial.base.query.cells import decoded, execute_raw
from fluvial.base.results.layout import ViewLayout, carrier_type
from fluvial.base.results.rows import restore_rows
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.provision.deployment import provision
from fluvial.deployment.provision.tables import stored_table
from fluvial.library.publishing import EventPublisher
from fluvial.operations.audit.views.reference import ViewReference, compare_rows, list_rows
from fluvial.services.lifecycle import digest_files
from fluvial.settings import Settings
from fluvial.settings.loading import settings_from
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import list_python_files, list_sql_files, load_catalog
from fluvial.stream_apps.plan.views.database import open_database
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.settings import configured
from support.waiting import until

# Leaves the setting alone, as most users do. Tables then have one partition, which workers decode ahead.
DEFAULT_PARTITIONS = None


class ViewDeployment:
    """A provisioned deployment. ``commands`` runs with its settings, and ``reference`` has all that was published."""

    def __init__(self, settings: Settings, commands: Commands, session: Any) -> None:
        self.settings = settings
        self.commands = commands
        self.session = session
        self._catalogs = {self._digest_declarations(): load_catalog(settings)}
        self.catalog = self.load_current_catalog().with_division(read_deployment(settings).division)
        views = {one.name: one for view in self.catalog.views for one in (*view.upstream, view.declared)}.values()
        self.reference = ViewReference(open_database(1 << 28), self.catalog.tables.values(), views)

    def _digest_declarations(self) -> bytes:
        return digest_files([*list_sql_files(self.settings), *list_python_files(self.settings)])

    def load_current_catalog(self) -> Catalog:
        """Tests edit the declarations. Only then are their views planned again."""
        digest = self._digest_declarations()
        if digest not in self._catalogs:
            self._catalogs[digest] = load_catalog(self.settings)
        return self._catalogs[digest]

    def publish(self, table: str, rows: Sequence[Mapping[str, Any]]) -> None:
        """Publish rows, which all have the same columns."""

        async def publish() -> None:
            publisher = EventPublisher(settings_from(self.settings), self.load_current_catalog)
            try:
                await publisher.publish(self.catalog.tables[table].topic, rows)
            finally:
                await publisher.close()

        asyncio.run(publish())
        self.reference.add_records(table, pa.Table.from_pylist(rows))

    def catch_up(self, *options: str) -> None:
        self.commands.run("run", "--until-caught-up", *options)

    def expire(self, topics: Sequence[str]) -> None:
        """Do what retention does to all records of some topics, and of their task topics."""
        task_topics = map(read_deployment(self.settings).division.name_task_topic, topics)
        logs = read_logs(self.settings, sorted({*topics, *task_topics}))
        ends = [TopicPartition(topic, *end) for topic, log in logs.items() for end in enumerate(log.end_offsets)]
        admin = admin_client(self.settings.kafka)
        for deletion in admin.delete_records(ends).values():
            deletion.result(60)

    def add_partition(self, topics: Sequence[str]) -> None:
        """Give some topics a third partition."""
        admin = admin_client(self.settings.kafka)
        for creation in admin.create_partitions([NewPartitions(topic, 3) for topic in topics]).values():
            creation.result(60)
        until(lambda: {len(log.end_offsets) for log in read_logs(self.settings, topics).values()} == {3}, 60)

    @contextmanager
    def serving_api(self) -> Iterator[httpx.Client]:
        """Run `fluvial api`, and provide a client that may read everything, once it answers."""
        permissions = ("--read", "all-views", "--read", "all-tables")
        key = self.commands.run("keys", "add", f"reader-{uuid4().hex}", *permissions, "--show-only-key").out.strip()
        options = {"base_url": self.settings.api.url, "headers": {"Authorization": f"Bearer {key}"}, "timeout": 120}
        with self.commands.started("api"), httpx.Client(**options) as client:

            def is_serving() -> bool:
                try:
                    return client.get("/v1/tables").is_success
                except httpx.TransportError:
                    return False

            until(is_serving, 180)
            yield client

    def read(self, view: str) -> pa.Table:
        """Return the rows in Cassandra, without the help of the declaration."""
        layout = ViewLayout.from_comment(stored_table(self.session, self.settings.cassandra.keyspace, view).note)
        names = list(layout.cql_types)
        statement = self.session.prepare(f"SELECT {', '.join(map(protect_name, names))} FROM {protect_name(view)}")
        pages = list(execute_raw(self.session, statement.bind(())).result())
        return restore_rows(layout, pa.table(decoded(pages, list(layout.cql_types.items())), names=names))

    def differences(self, names: str = "") -> dict[str, str]:
        """Return how tables differ from their SELECT, by view."""
        differences = {}
        for view in self.catalog.select_views(names):
            text_columns = [column.name for column in view.columns if carrier_type(column.type) != column.type]
            expected = self.reference.compute(view.name, text_columns)
            if difference := compare_rows(list_rows(expected), list_rows(self.read(view.name))):
                differences[view.name] = str(difference)
        return differences


@contextmanager
def deployed_views(
    cluster: Settings,
    folder: Path,
    sql: str,
    *declarations: str,
    partitions: int | None = 2,
    parallelism: int | None = None,
    is_upgraded: bool = False,
) -> Iterator[ViewDeployment]:
    """Provide a deployment of just ``folder / "views.sql"``, and perhaps further declarations.

    One that ``is_upgraded`` has no routers until its first `fluvial apply`, even with several partitions.
    """
    path = folder / "views.sql"
    path.write_text(sql)
    worker = {"declarations": ",".join([*declarations, str(path)]), "shipped": False, "parallelism": parallelism}
    kafka = {} if partitions is DEFAULT_PARTITIONS else {"partitions": partitions}
    with separate_deployment(configured(cluster, kafka=kafka, worker=worker), "views") as settings:
        commands = Commands(environment(settings), folder)
        if is_upgraded:
            provision(
                settings.kafka, settings.registry, settings.cassandra, settings.worker.group, load_catalog(settings)
            )
        commands.run("init")
        with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:
            yield ViewDeployment(settings, commands, session)


@contextmanager
def running(settings: Settings) -> Iterator[None]:
    """Run a worker and a sink in another thread."""
    has_ended = threading.Event()

    async def run_services() -> None:
        async with Fluvial(settings=settings) as app, app.running():
            await asyncio.to_thread(has_ended.wait)

    with ThreadPoolExecutor(1) as pool:
        services = pool.submit(asyncio.run, run_services())
        try:
            yield
        finally:
            has_ended.set()
            services.result()
