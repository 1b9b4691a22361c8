"""Released import path of `fluvial.pipelines.declare.pipelines`."""

from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS
from fluvial.pipelines.declare.functions import Computed, Events
from fluvial.pipelines.declare.pipelines import AGGREGATES, UPSTREAM_IDENTITY, Pipeline, Rekey
from fluvial.pipelines.declare.windows import Hopping, Session, Tumbling
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.declare.windows import Window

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
