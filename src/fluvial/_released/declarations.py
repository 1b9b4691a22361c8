"""Released import path of `fluvial.declare.pipelines`."""

from fluvial.declare.declaration import Declaration
from fluvial.declare.durations import DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS
from fluvial.declare.functions import Computed, Events
from fluvial.declare.pipelines import AGGREGATES, UPSTREAM_IDENTITY, Pipeline, Rekey
from fluvial.declare.tables import Table
from fluvial.declare.windows import Hopping, Session, Tumbling, Window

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
