"""The shipped IoT views in a real Cassandra, with given rows instead of computed ones."""

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import cache

import duckdb
import pyarrow as pa

from fluvial.deployment.provision.tables import apply_migrations, list_migrations
from fluvial.settings import CassandraSettings
from fluvial.sinks.series_catalogue import rebuild_series
from fluvial.stream_apps.declare.shipped import load_shipped
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.reading_hints import derive_hints
from support.stored_views import keyspace_with_catalogue, store_view

# Sensor, window start, and the value of all columns of doubles.
Row = tuple[str, datetime, float]


@cache
def iot_catalog() -> Catalog:
    """Return the catalog of the shipped IoT application."""
    return Catalog([load_shipped("iot")])


@contextmanager
def stored_sensor_views(cassandra: CassandraSettings, rows: Mapping[str, Sequence[Row]]) -> Iterator[CassandraSettings]:
    """Provide the settings of a new keyspace with all IoT views, some of which have rows, and their catalogue of series."""
    with keyspace_with_catalogue(cassandra) as session, duckdb.connect() as reference:
        apply_migrations(session, session.keyspace, list_migrations())
        for view in iot_catalog().views:
            hints = derive_hints(view)
            length = timedelta(milliseconds=hints.step.length_ms if hints.step else 1)
            columns = ", ".join(f'"{name}" {sql_type}' for name, sql_type in view.layout.columns)
            reference.execute(f"CREATE TABLE {view.name} ({columns})")
            if values := [_complete(view.layout.sql_types, length, *row) for row in rows.get(view.name, ())]:
                reference.from_arrow(pa.Table.from_pylist(values)).insert_into(view.name)
            store_view(session, reference, view.layout, hints.comment)
        settings = cassandra.model_copy(update={"keyspace": session.keyspace})
        with ThreadPoolExecutor(1) as pool:  # a browser's event loop may run in this thread
            pool.submit(list, rebuild_series(settings)).result()
        yield settings


def _complete(
    types: Mapping[str, str], length: timedelta, sensor: str, start: datetime, value: float
) -> dict[str, object]:
    known = {"sensor_id": sensor, "metric": "temperature", "site": "site-00", "unit": "°C", "count": 6, "final": True}
    known |= {"window_start": start, "window_end": start + length}
    return {name: known.get(name, value) for name in types}
