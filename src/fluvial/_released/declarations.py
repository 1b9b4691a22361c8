"""Released import path of `fluvial.stream_apps.pipelines.declare.pipelines`."""

from fluvial.declare.declaration import Declaration
from fluvial.declare.durations import DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS
from fluvial.declare.tables import Table
from fluvial.stream_apps.pipelines.declare.functions import Computed, Events
from fluvial.stream_apps.pipelines.declare.pipelines import AGGREGATES, UPSTREAM_IDENTITY, Pipeline, Rekey
from fluvial.stream_apps.pipelines.declare.windows import Hopping, Session, Tumbling, Window

__all__ = [
    "AGGREGATES",
    "DAY_MS",
    "HOUR_MS",
    "MINUTE_MS",
    "SECOND_MS",
    "UPSTREAM_IDENTITY",
    "Computed",
    "Declaration",
    "Events",
    "Hopping",
    "Pipeline",
    "Rekey",
    "Session",
    "Table",
    "Tumbling",
    "Window",
]
