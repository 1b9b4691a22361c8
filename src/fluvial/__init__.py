"""fluvial: events from Kafka, aggregated in event time, exact in Cassandra.

Everything that a declaration or a client needs is imported from here: ``from fluvial import Declaration, Fluvial``.
"""

import importlib
from typing import TYPE_CHECKING, Any

from fluvial.errors import PipelineError
from fluvial.version import __version__

# Loaded when first used: a device that only needs the client must not wait for the rest.
_EXPORTS = {
    "fluvial.stream_apps.declare.pipelines.aggregate": ("Aggregate", "FieldValue"),
    "fluvial.stream_apps.declare.pipelines.aggregates": (
        "Count",
        "Distinct",
        "First",
        "Increase",
        "Last",
        "Max",
        "MaxBy",
        "Mean",
        "Min",
        "MinBy",
        "Quantile",
        "StdDev",
        "Sum",
        "Surprise",
        "TimeWeightedMean",
        "Top",
    ),
    "fluvial.client": ("AsyncClient", "Client"),
    "fluvial.library": ("Fluvial", "InvalidEventsError"),
    "fluvial.base.query": ("TimeRange",),
    "fluvial.stream_apps.declare.pipelines.alert_rules": (
        "AlertRule",
        "RateOfChange",
        "Silence",
        "Threshold",
        "ZScore",
    ),
    "fluvial.stream_apps.declare.external": ("External",),
    "fluvial.stream_apps.declare.pipelines.functions": ("Computed", "Events"),
    "fluvial.stream_apps.declare.pipelines.joins": ("Join",),
    "fluvial.stream_apps.declare.pipelines.lookups": ("Lookup",),
    "fluvial.stream_apps.declare.declaration": ("Declaration",),
    "fluvial.stream_apps.declare.pipelines.pipeline": ("Pipeline",),
    "fluvial.stream_apps.declare.sql.functions": ("function",),
    "fluvial.stream_apps.declare.pipelines.tables": ("Table",),
    "fluvial.stream_apps.declare.topics": ("Topic",),
    "fluvial.stream_apps.declare.pipelines.windows": ("Calendar", "Hopping", "Latest", "Session", "Tumbling"),
}
_MODULE_OF = {name: module for module, names in _EXPORTS.items() for name in names}
# What a view cannot mean, and what to write instead.
_REFUSED = {
    "OrderedAggregate": "derive from Aggregate, which gets the events of one window in the order of their times. To continue "
    "from earlier windows, write a view with lag(value) OVER (PARTITION BY key ORDER BY event_time)",
    "Rekey": "let the pipeline read the events directly. For other consumers, write a view WITH (key = '…'): its changes are "
    "in the topic fluvial.VIEW",
}

# Without the library: `from fluvial import *` in a declaration must not load the services.
__all__ = [
    "Aggregate",
    "AlertRule",
    "AsyncClient",
    "Calendar",
    "Client",
    "Computed",
    "Count",
    "Declaration",
    "Distinct",
    "Events",
    "External",
    "FieldValue",
    "First",
    "Hopping",
    "Increase",
    "Join",
    "Last",
    "Latest",
    "Lookup",
    "Max",
    "MaxBy",
    "Mean",
    "Min",
    "MinBy",
    "Pipeline",
    "Quantile",
    "RateOfChange",
    "Session",
    "Silence",
    "StdDev",
    "Sum",
    "Surprise",
    "Table",
    "Threshold",
    "TimeWeightedMean",
    "Top",
    "Topic",
    "Tumbling",
    "ZScore",
    "__version__",
    "function",
]

if TYPE_CHECKING:
    from fluvial.base.query import TimeRange as TimeRange
    from fluvial.client import AsyncClient, Client
    from fluvial.library import Fluvial as Fluvial
    from fluvial.library import InvalidEventsError as InvalidEventsError
    from fluvial.stream_apps.declare.declaration import Declaration
    from fluvial.stream_apps.declare.external import External
    from fluvial.stream_apps.declare.pipelines.aggregate import Aggregate, FieldValue
    from fluvial.stream_apps.declare.pipelines.aggregates import (
        Count,
        Distinct,
        First,
        Increase,
        Last,
        Max,
        MaxBy,
        Mean,
        Min,
        MinBy,
        Quantile,
        StdDev,
        Sum,
        Surprise,
        TimeWeightedMean,
        Top,
    )
    from fluvial.stream_apps.declare.pipelines.alert_rules import AlertRule, RateOfChange, Silence, Threshold, ZScore
    from fluvial.stream_apps.declare.pipelines.functions import Computed, Events
    from fluvial.stream_apps.declare.pipelines.joins import Join
    from fluvial.stream_apps.declare.pipelines.lookups import Lookup
    from fluvial.stream_apps.declare.pipelines.pipeline import Pipeline
    from fluvial.stream_apps.declare.pipelines.tables import Table
    from fluvial.stream_apps.declare.pipelines.windows import Calendar, Hopping, Latest, Session, Tumbling
    from fluvial.stream_apps.declare.sql.functions import function
    from fluvial.stream_apps.declare.topics import Topic


def __getattr__(name: str) -> Any:
    if name in _REFUSED:
        raise PipelineError(f"fluvial has no {name}", hint=_REFUSED[name])
    if name not in _MODULE_OF:
        raise AttributeError(f"module 'fluvial' has no attribute {name!r}")
    value = globals()[name] = getattr(importlib.import_module(_MODULE_OF[name]), name)
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_MODULE_OF})
