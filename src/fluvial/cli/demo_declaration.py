"""The demo's own pipeline: hourly rows of sensors, joined with a registry, and rolled up by building."""

from datetime import timedelta

from fluvial import Declaration, Lookup, Max, Mean, Pipeline, Sum, Tumbling
from fluvial.stream_apps.shipped import SENSOR_HOUR

SENSORS = Lookup("sensors", key="sensor_id", fields={"building": "string"})

BUILDING_HOUR = Pipeline(
    source=SENSOR_HOUR,
    join=SENSORS,
    key=("building", "metric"),
    window=Tumbling(timedelta(hours=1)),
    aggregates={"readings": Sum("count"), "mean": Mean("mean"), "max": Max("max")},
    table="building_hour",
)
DECLARATION = Declaration(BUILDING_HOUR)
