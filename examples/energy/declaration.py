"""Electricity consumption per meter and hour, local day and month, and per building and day."""

from datetime import timedelta
from pathlib import Path

from fluvial import Calendar, Count, Declaration, Increase, Lookup, Max, Pipeline, Sum, Topic, Tumbling

READINGS = Topic("meter.readings", event="energy.Reading", key="meter", identity=("total",))
METERS = Lookup("meters", key="meter", fields={"building": "string"})

METER_HOUR = Pipeline(
    source=READINGS,
    key="meter",
    window=Tumbling(timedelta(hours=1)),
    # After a reboot, a meter can report zero once.
    aggregates={"used": Increase("total", where=lambda readings: readings["total"] > 0), "peak": Max("power")},
    table="meter_hour",
)
METER_DAY = Pipeline(
    source=METER_HOUR,
    key="meter",
    window=Calendar("day", "Europe/Berlin"),
    aggregates={"used": Sum("used"), "peak": Max("peak"), "hours": Count()},
    table="meter_day",
)
METER_MONTH = Pipeline(
    source=METER_DAY,
    key="meter",
    window=Calendar("month", "Europe/Berlin"),
    aggregates={"used": Sum("used"), "peak": Max("peak"), "days": Count()},
    table="meter_month",
)
BUILDING_DAY = Pipeline(
    source=METER_HOUR,
    join=METERS,
    key="building",
    window=Calendar("day", "Europe/Berlin"),
    aggregates={"used": Sum("used")},
    table="building_day",
)

DECLARATION = Declaration((METER_HOUR, METER_DAY, METER_MONTH, BUILDING_DAY), schema_dir=Path(__file__).parent)
