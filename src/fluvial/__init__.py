"""fluvial: events from Kafka, aggregated in event time, exact in Cassandra.

Everything that a declaration or a client needs is imported from here: ``from fluvial import Pipeline, Topic, Tumbling``.
"""

import importlib
from typing import TYPE_CHECKING, Any

from fluvial.version import __version__

# Loaded when first used: a device that only needs the client must not wait for the rest.
_EXPORTS = {
    "fluvial.pipelines.aggregates": (
        "Aggregate",
        "Count",
        "Distinct",
        "FieldValue",
        "First",
        "Increase",
        "Last",
        "Max",
        "MaxBy",
        "Mean",
        "Min",
        "MinBy",
        "OrderedAggregate",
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
    "fluvial.pipelines.declare.alert_rules": (
        "AlertRule",
        "RateOfChange",
        "Silence",
        "Threshold",
        "ZScore",
    ),
    "fluvial.stream_apps.declare.external": ("External",),
    "fluvial.pipelines.declare.functions": ("Computed", "Events"),
    "fluvial.pipelines.declare.joins": ("Join",),
    "fluvial.pipelines.declare.lookups": ("Lookup",),
    "fluvial.stream_apps.declare.declaration": ("Declaration",),
    "fluvial.pipelines.declare.pipelines": ("Pipeline", "Rekey"),
    "fluvial.stream_apps.declare.sql.functions": ("function",),
    "fluvial.stream_apps.declare.tables": ("Table",),
    "fluvial.stream_apps.declare.topics": ("Topic",),
    "fluvial.pipelines.declare.windows": ("Calendar", "Hopping", "Latest", "Session", "Tumbling"),
}
_MODULE_OF = {name: module for module, names in _EXPORTS.items() for name in names}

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
    "OrderedAggregate",
    "Pipeline",
    "Quantile",
    "RateOfChange",
    "Rekey",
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
    from fluvial.pipelines.aggregates import (
        Aggregate,
        Count,
        Distinct,
        FieldValue,
        First,
        Increase,
        Last,
        Max,
        MaxBy,
        Mean,
        Min,
        MinBy,
        OrderedAggregate,
        Quantile,
        StdDev,
        Sum,
        Surprise,
        TimeWeightedMean,
        Top,
    )
    from fluvial.pipelines.declare.alert_rules import AlertRule, RateOfChange, Silence, Threshold, ZScore
    from fluvial.pipelines.declare.functions import Computed, Events
    from fluvial.pipelines.declare.joins import Join
    from fluvial.pipelines.declare.lookups import Lookup
    from fluvial.pipelines.declare.pipelines import Pipeline, Rekey
    from fluvial.pipelines.declare.windows import Calendar, Hopping, Latest, Session, Tumbling
    from fluvial.stream_apps.declare.declaration import Declaration
    from fluvial.stream_apps.declare.external import External
    from fluvial.stream_apps.declare.sql.functions import function
    from fluvial.stream_apps.declare.tables import Table
    from fluvial.stream_apps.declare.topics import Topic


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module 'fluvial' has no attribute {name!r}")
    value = globals()[name] = getattr(importlib.import_module(_MODULE_OF[name]), name)
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_MODULE_OF})
