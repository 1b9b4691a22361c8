"""fluvial: events from Kafka, aggregated in event time, exact in Cassandra.

Everything that a declaration or a client needs is imported from here: ``from fluvial import Pipeline, Topic, Tumbling``.
"""

import importlib
import sys
from typing import TYPE_CHECKING, Any

from fluvial._released import ReleasedModuleImporter

__version__ = "0.5.0"
sys.meta_path.insert(0, ReleasedModuleImporter())

# Loaded when first used: a device that only needs the client must not wait for the rest.
_EXPORTS = {
    "fluvial.stream_apps.pipelines.aggregates": (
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
    "fluvial.serving.query": ("TimeRange",),
    "fluvial.stream_apps.pipelines.declare.alert_rules": (
        "AlertRule",
        "RateOfChange",
        "Silence",
        "Threshold",
        "ZScore",
    ),
    "fluvial.declare.external": ("External",),
    "fluvial.stream_apps.pipelines.declare.functions": ("Computed", "Events"),
    "fluvial.stream_apps.pipelines.declare.joins": ("Join",),
    "fluvial.stream_apps.pipelines.declare.lookups": ("Lookup",),
    "fluvial.declare.declaration": ("Declaration",),
    "fluvial.stream_apps.pipelines.declare.pipelines": ("Pipeline", "Rekey"),
    "fluvial.stream_apps.views.declare.functions": ("function",),
    "fluvial.declare.tables": ("Table",),
    "fluvial.declare.topics": ("Topic",),
    "fluvial.stream_apps.pipelines.declare.windows": ("Calendar", "Hopping", "Latest", "Session", "Tumbling"),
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
    from fluvial.client import AsyncClient, Client
    from fluvial.declare.declaration import Declaration
    from fluvial.declare.external import External
    from fluvial.declare.tables import Table
    from fluvial.declare.topics import Topic
    from fluvial.library import Fluvial as Fluvial
    from fluvial.library import InvalidEventsError as InvalidEventsError
    from fluvial.serving.query import TimeRange as TimeRange
    from fluvial.stream_apps.pipelines.aggregates import (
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
    from fluvial.stream_apps.pipelines.declare.alert_rules import AlertRule, RateOfChange, Silence, Threshold, ZScore
    from fluvial.stream_apps.pipelines.declare.functions import Computed, Events
    from fluvial.stream_apps.pipelines.declare.joins import Join
    from fluvial.stream_apps.pipelines.declare.lookups import Lookup
    from fluvial.stream_apps.pipelines.declare.pipelines import Pipeline, Rekey
    from fluvial.stream_apps.pipelines.declare.windows import Calendar, Hopping, Latest, Session, Tumbling
    from fluvial.stream_apps.views.declare.functions import function


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module 'fluvial' has no attribute {name!r}")
    value = globals()[name] = getattr(importlib.import_module(_MODULE_OF[name]), name)
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_MODULE_OF})
