"""The aggregates, one file per family. They are plain Python: `fluvial.pipelines.engine` compiles their methods."""

from fluvial.pipelines.aggregates.base import Aggregate, FieldValue, OrderedAggregate
from fluvial.pipelines.aggregates.distinct import Distinct
from fluvial.pipelines.aggregates.quantiles import Quantile
from fluvial.pipelines.aggregates.selection import First, Last, MaxBy, MinBy
from fluvial.pipelines.aggregates.series import Increase, TimeWeightedMean
from fluvial.pipelines.aggregates.statistics import Count, Max, Mean, Min, StdDev, Sum
from fluvial.pipelines.aggregates.surprise import Surprise
from fluvial.pipelines.aggregates.top import Top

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
