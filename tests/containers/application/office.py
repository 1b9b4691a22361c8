"""A user's declaration that needs every service: with a lookup, a topic of another system, sessions and an alert rule."""

from datetime import timedelta
from pathlib import Path

from fluvial import (
    AlertRule,
    Count,
    Declaration,
    External,
    Lookup,
    Max,
    Pipeline,
    Session,
    Sum,
    Threshold,
    Topic,
    Tumbling,
)

MINUTE = Tumbling(timedelta(minutes=1))
READINGS = Topic("room.readings", event="office.Reading", key="room")
DOORS = Topic("door.events", event="office.Reading", key="room", source=External("doors-of-the-office"))
ROOMS = Lookup("rooms", key="room", fields={"floor": "string"})

ROOM_AGGREGATES = {"count": Count(), "peak": Max("value")}
PIPELINES = (
    Pipeline(source=READINGS, key="room", window=MINUTE, aggregates=ROOM_AGGREGATES, table="room_minute"),
    Pipeline(
        source=READINGS,
        join=ROOMS,
        key="floor",
        window=MINUTE,
        aggregates={"total": Sum("value")},
        table="floor_minute",
    ),
    Pipeline(
        source=DOORS, key="room", window=Session(timedelta(seconds=5)), aggregates={"count": Count()}, table="visits"
    ),
)
DECLARATION = Declaration(
    PIPELINES,
    alerts=(AlertRule("loud", "floor_minute", Threshold(above=10.0), column="total"),),
    schema_dir=Path(__file__).parent,
)
