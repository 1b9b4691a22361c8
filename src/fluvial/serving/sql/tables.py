"""Lists the tables that SQL statements can name, each with its source of rows and the permission that it needs.

These are the Cassandra tables of views and alerts, ``series`` (their keys), the archives that the settings name
(``archived_VIEW`` and ``events_TOPIC``), and the stored tables.
"""

import re
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from typing import TYPE_CHECKING

from fluvial.base.query import QueryTable
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.web.keys import raw_name
from fluvial.serving.sql.archives import ArchivedEvents, may_be_archived
from fluvial.serving.sql.results import ResultSource
from fluvial.serving.sql.series import SeriesList
from fluvial.serving.sql.sources import Source
from fluvial.serving.sql.store import Store
from fluvial.serving.sql.views.saved_readers import LazyViewReader
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

if TYPE_CHECKING:
    from fluvial.serving.sql.views.tables import StoredTableSource

SERIES = "series"


@dataclass(frozen=True, slots=True)
class QueryableTable:
    """A table that statements can name.

    Attributes:
        source: returns what reads its rows.
        permission: the name that an API key must include; None if every caller may read its own part of the table.
        is_listed: returns whether lists of tables include it; blocking.
    """

    source: Callable[[], Source]
    permission: str | None
    is_listed: Callable[[], bool] = lambda: True


class StoredTables:
    """The declared tables of events and changing tables. Their sources follow Kafka, so they outlive statements.

    Attributes:
        tables: by name in lower case. As in views, the name of a topic stands for its table too. So does its
            `raw_name`, which no other table can hide.
        external_names: the `raw_name` of each external table.
    """

    def __init__(self, settings: Settings, catalog: Catalog) -> None:
        self._settings = settings
        self._catalog = catalog
        self._sources: dict[str, StoredTableSource] = {}
        self._lock = threading.Lock()
        self.tables: dict[str, QueryableTable] = {}
        self.external_names = {raw_name(name) for name, table in catalog.tables.items() if table.source}
        for name, table in catalog.tables.items():
            source = partial(self._open, name)
            self.tables[name.lower()] = QueryableTable(source, raw_name(name))
            topic = table.topic.removeprefix(settings.kafka.topic_prefix).lower()
            for alias in (topic, raw_name(name)):
                self.tables.setdefault(alias, QueryableTable(source, raw_name(name), is_listed=lambda: False))

    def close(self) -> None:
        """Close the connections of all sources."""
        with self._lock:
            for source in self._sources.values():
                source.close()

    def _open(self, name: str) -> Source:
        from fluvial.serving.sql.views.tables import StoredTableSource  # loads DuckDB

        with self._lock:
            if name not in self._sources:
                self._sources[name] = StoredTableSource(self._settings, self._catalog, name)
            return self._sources[name]


def find_tables(
    store: Store, settings: Settings, catalog: Catalog, readers: Mapping[str, LazyViewReader]
) -> dict[str, QueryableTable]:
    """Return all tables but the `StoredTables` by their names, which are in lower case.

    Raises:
        QueryError: the keyspace does not exist.
    """
    stored = store.tables()
    tables = {SERIES: QueryableTable(partial(SeriesList, store, stored), None)}
    for table in stored:
        if isinstance(table, ViewQueryTable):
            of_view = _view_tables(store, table, settings, catalog, readers.get(table.name))
            # A view hides the archive of another that has its name.
            tables = of_view | tables | {table.name.lower(): of_view[table.name.lower()]}
        else:
            tables[table.name.lower()] = QueryableTable(partial(ResultSource, store, table), table.name)
    if location := settings.sql.events_archive:
        table_names = {table.topic: name for name, table in catalog.tables.items()}
        for full_name, topic in catalog.event_topics.items():
            short_name = re.sub(r"\W", "_", full_name.removeprefix(settings.kafka.topic_prefix)).lower()
            events = partial(ArchivedEvents, location, full_name, topic, catalog.schema_of(full_name))
            permission = raw_name(table_names.get(full_name, short_name))
            is_listed = cache(partial(may_be_archived, location, full_name))
            tables.setdefault(f"events_{short_name}", QueryableTable(events, permission, is_listed))
    return tables


def _view_tables(
    store: Store, table: QueryTable, settings: Settings, catalog: Catalog, reader: LazyViewReader | None
) -> dict[str, QueryableTable]:
    from fluvial.serving.sql.views.sql import ArchivedView, ViewTable  # loads DuckDB

    tables = {table.name.lower(): QueryableTable(partial(ViewTable, store, table, reader), table.name)}
    topic = next((view.result_topic for view in catalog.views if view.name == table.name), None)
    if (location := settings.cassandra.results_archive) and topic:
        archived = partial(ArchivedView, location, topic, store, table)
        is_listed = cache(partial(may_be_archived, location, topic))
        tables[f"archived_{table.name.lower()}"] = QueryableTable(archived, table.name, is_listed)
    return tables
