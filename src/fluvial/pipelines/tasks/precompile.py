"""Fills the cache with the kernels of every kind of pipeline; see `fluvial.services.precompile`."""

from datetime import timedelta
from typing import Any

import numpy as np

from fluvial.pipelines.aggregates import Count, Max
from fluvial.pipelines.declare.alert_rules import AlertRule, Silence, Threshold, ZScore
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.declare.windows import Calendar, Hopping, Latest, Session, Tumbling
from fluvial.pipelines.engine.regions import Regions
from fluvial.services.warm_up import compile_declared
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.graph import Catalog

HOUR = timedelta(hours=1)


def compile_samples(topic: Topic, schema: dict[str, Any]) -> None:
    """See `ServicesFacet`."""
    compile_declared(Catalog([_sample_declaration(topic, schema)]))
    Regions.of_entries(*np.zeros((3, 1), np.int64))  # `Top` needs it only after many items


def _sample_declaration(topic: Topic, schema: dict[str, Any]) -> Declaration:
    """Return each kind of window and alert rule, a rollup, a key that extends another, and a repartition by a number."""
    aggregates = {"count": Count(), "peak": Max("value")}
    windows = Tumbling(HOUR), Hopping(2 * HOUR, HOUR), Calendar("day", "UTC"), Session(HOUR), Latest()
    pipelines = [
        Pipeline(source=topic, key="id", window=window, aggregates=aggregates, table=f"sample_{i}")
        for i, window in enumerate(windows)
    ]
    by_state = Pipeline(source=topic, key=("id", "state"), window=windows[0], aggregates=aggregates, table="by_state")
    by_number = Pipeline(source=topic, key="number", window=windows[0], aggregates=aggregates, table="by_number")
    rollup = Pipeline(source=pipelines[0], key=(), window=windows[2], aggregates={"peak": Max("peak")}, table="rollup")
    rules = (
        AlertRule("high", "sample_0", Threshold(above=-1.0), column="peak"),
        AlertRule("unusual", "sample_0", ZScore(), column="peak"),
        AlertRule("silent", "sample_0", Silence(after_ms=10_000_000)),
    )
    return Declaration((*pipelines, by_state, by_number, rollup), alerts=rules, schemas=schema)
