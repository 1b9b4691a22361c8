"""What the measured worker reads and computes. It imports this module, so nothing here may add to its memory."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from fluvial.pipelines.aggregates import (
    Count,
    Increase,
    Last,
    Max,
    Mean,
    Min,
    Quantile,
    StdDev,
    TimeWeightedMean,
)
from fluvial.pipelines.declare.lookups import Lookup
from fluvial.pipelines.declare.pipelines import Computed
from fluvial.pipelines.declare.windows import Hopping, Session
from fluvial.pipelines.shipped import SENSOR_MINUTE
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog

_MEASURES = replace(SENSOR_MINUTE, event="bench.Measures", source="bench.measures")
_SIX = {
    "count": Count(),
    "mean": Mean("value"),
    "p95": Quantile("value", 0.95),
    "driest": Min("humidity"),
    "humidity": Last("humidity"),
    "peak": Max("power"),
}
SENSORS = Lookup("bench_sensors", key="sensor_id", fields={"building": "string", "factor": "double"})
_CALIBRATED = Computed("calibrated", "double", lambda events: events["value"] * events["factor"])

PIPELINES = {
    "tumbling": SENSOR_MINUTE,
    "hopping": replace(SENSOR_MINUTE, window=Hopping(60_000, 20_000)),
    # A sensor pauses this long about once a minute, so there are about as many sessions as tumbling windows.
    "sessions": replace(SENSOR_MINUTE, window=Session(4_000), early_ms=0),
    "top": replace(
        SENSOR_MINUTE,
        key=("metric",),
        top="sensor_id",
        aggregates=("sum", "top"),
        table=replace(SENSOR_MINUTE.table, partition_key=("metric",)),
    ),
    "lookup": replace(SENSOR_MINUTE, join=SENSORS, computed=_CALIBRATED, value="calibrated"),
    "four-fields": replace(_MEASURES, value=None, aggregates=_SIX | {"power": StdDev("power"), "total": Max("total")}),
    "meters": replace(
        _MEASURES, value=None, aggregates=_SIX | {"power": TimeWeightedMean("power"), "used": Increase("total")}
    ),
}


@dataclass(frozen=True, slots=True)
class Input:
    """An input topic. ``length`` is a multiple of the benchmark's events; ``fault`` applies to every tenth event.

    ``fields`` is the number of numeric measures in an event.
    """

    sensors: int = 1_000
    partitions: int = 4
    length: int = 1
    fault: Literal["none", "late", "duplicate"] = "none"
    form: Literal["avro", "json"] = "avro"
    fields: Literal[1, 4] = 1

    @property
    def checkpoint_seconds(self) -> float:
        """The interval for fluvial and Flink: longer for a hundred times the state (fluvial's default is 10 s)."""
        return 1.0 if self.sensors < 100_000 else 5.0


def catalog_of(topic: str, table: str, pipeline: str = "tumbling") -> Catalog:
    """Return one of `PIPELINES` with ``topic`` as its source and its own table."""
    p = PIPELINES[pipeline]
    pipelines = (replace(p, source=topic, table=replace(p.table, name=table)),)
    return Catalog([Declaration(pipelines, schema_dir=Path(__file__).parent)])
