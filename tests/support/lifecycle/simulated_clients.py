"""Substitutes for the parts of commands that need a real thread or process."""

import re
from collections.abc import Coroutine, Mapping, Sequence
from typing import Any, Self

import pyarrow as pa

from fluvial.base.transport.messages import PlainRecord
from fluvial.base.transport.outgoing import ProducerRecord
from fluvial.serving.sql import Options
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
from support.dataflows import reference_database
from support.simulated import blocking
from support.simulated.kafka_clients import Brokers


class BlockingRunner:
    """Replaces `asyncio.Runner`."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return blocking.wait_for(coroutine)

    def close(self) -> None:
        """Do nothing: the loop is that of the simulation."""


class SimulatedTransactions:
    """Replaces `TransactionalPublisher`. Records reach the logs with their commit."""

    is_fenced = False

    def __init__(self, brokers: Brokers, *arguments: Any, **options: Any) -> None:
        self._kafka = brokers.kafka
        self._uncommitted: Mapping[str, Sequence[ProducerRecord]] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        self._uncommitted = {}

    async def publish_or_abort(self, records_by_topic: Mapping[str, Sequence[ProducerRecord]]) -> None:
        self._uncommitted = records_by_topic

    async def commit(self) -> None:
        for topic, records in self._uncommitted.items():
            for one in records:
                partition = self._kafka.partition_of(topic, one.key) if one.partition is None else one.partition
                self._kafka.append(
                    topic, partition, [PlainRecord(-1, one.timestamp or 0, one.key, one.value, one.headers)]
                )
        self._uncommitted = {}


class UnsandboxedDatabase:
    """Replaces the `Database` of `fluvial sql` for the query of a ``DELETE``, which reads one stored table."""

    def __init__(self, settings: Settings, catalog: Catalog, *options: Any) -> None:
        self._settings = settings
        self._catalog = catalog

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        """Do nothing: no process was started."""

    def collect(self, query: str, options: Options) -> tuple[pa.Table, str]:
        raw_name, name = re.search(r'"(raw:(\w+))"', query).groups()
        if raw_name in options.sources:
            tables, _ = options.sources[raw_name].content
            return _query_tables(query, raw_name, tables), "UTC"
        with StoredTableReader(self._settings, self._catalog, name) as reader:
            return _query_tables(query, raw_name, [one.table for one in reader.read().values()]), "UTC"


def _query_tables(query: str, name: str, tables: Sequence[Any]) -> pa.Table:
    rows = pa.concat_tables([tables[0].store.empty, *(rows for table in tables for rows in table.store.scan())])
    with reference_database().cursor() as cursor:
        cursor.register(name, rows)
        return cursor.sql(query).to_arrow_table()
