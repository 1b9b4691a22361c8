"""The aggregates, one file per family. They are plain Python: `fluvial.stream_apps.pipelines.engine` compiles their methods."""

from fluvial.stream_apps.pipelines.aggregates.base import Aggregate, FieldValue, OrderedAggregate
from fluvial.stream_apps.pipelines.aggregates.distinct import Distinct
from fluvial.stream_apps.pipelines.aggregates.quantiles import Quantile
from fluvial.stream_apps.pipelines.aggregates.selection import First, Last, MaxBy, MinBy
from fluvial.stream_apps.pipelines.aggregates.series import Increase, TimeWeightedMean
from fluvial.stream_apps.pipelines.aggregates.statistics import Count, Max, Mean, Min, StdDev, Sum
from fluvial.stream_apps.pipelines.aggregates.surprise import Surprise
from fluvial.stream_apps.pipelines.aggregates.top import Top

__all__ = [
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
]
