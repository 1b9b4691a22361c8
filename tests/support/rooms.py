"""A small declaration without files."""

from datetime import UTC, datetime, timedelta

from fluvial import Count, Declaration, Mean, Pipeline, Sum, Topic, Tumbling

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
MINUTE = Tumbling(timedelta(minutes=1))
SCHEMA = {
    "type": "record",
    "name": "home.Reading",
    "fields": [
        {"name": "room", "type": "string"},
        {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {"name": "celsius", "type": "double"},
        {"name": "heated", "type": ["null", "boolean"], "default": None},
    ],
}
READINGS = Topic("rooms", event="home.Reading", key="room", identity="celsius")
ROOM_MINUTE = Pipeline(
    READINGS, key="room", window=MINUTE, aggregates={"n": Count(), "mean": Mean("celsius")}, table="room_minute"
)
HOUSE_MINUTE = Pipeline(ROOM_MINUTE, key=(), window=MINUTE, aggregates={"n": Sum("n")}, table="house_minute")
ROOMS = Declaration((ROOM_MINUTE, HOUSE_MINUTE), schemas=SCHEMA)
