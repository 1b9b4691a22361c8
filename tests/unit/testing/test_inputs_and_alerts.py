"""`fluvial.testing.run` evaluates alert rules, and takes data frames and the records of external topics."""

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import duckdb
import polars as pl
import pyarrow as pa
import pytest

from fluvial import (
    AlertRule,
    Declaration,
    External,
    Lookup,
    Mean,
    Pipeline,
    Silence,
    Threshold,
    Topic,
    Tumbling,
    testing,
)
from fluvial.errors import SchemaError

NINE = datetime(2026, 3, 2, 9, tzinfo=UTC)
MINUTE = timedelta(minutes=1)
END = NINE + timedelta(days=1)
SCHEMA = {
    "type": "record",
    "name": "Reading",
    "namespace": "trade",
    "fields": [
        {"name": "fridge", "type": "string"},
        {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {"name": "celsius", "type": "double"},
    ],
}
READINGS = Topic("readings", "trade.Reading", key="fridge")
MINUTES = Pipeline(READINGS, key="fridge", window=Tumbling(MINUTE), aggregates={"c": Mean("celsius")}, table="minutes")
WARM = AlertRule("warm", "minutes", Threshold(above=8), "c")


def reading(minute, celsius, fridge="a"):
    return {"fridge": fridge, "event_time": NINE + minute * MINUTE, "celsius": float(celsius)}


def declare(*alerts, **changes):
    return Declaration(replace(MINUTES, **changes), alerts=alerts, schemas=SCHEMA)


def copy_of(source):
    return declare(source=replace(READINGS, source=source))


def alerts_of(declaration, events):
    alerts = testing.run(declaration, events, until=END).alerts
    return [(a["rule"], a["key"], (a["window_start"] - NINE) // MINUTE, a["state"]) for a in alerts]


def cells(result):
    return [(row["fridge"], row["window_start"], row["c"]) for row in result.rows]


def test_rules_have_the_alerts_that_are_active_in_the_end():
    declaration = declare(WARM, AlertRule("silent", "minutes", Silence(60 * MINUTE)))
    assert alerts_of(declaration, [reading(0, 9), reading(1, 4), reading(2, 9)]) == [
        ("silent", "a", (END - NINE) // MINUTE, "firing"),
        ("warm", "a", 2, "firing"),
    ]


@pytest.mark.parametrize("record_key", ["fridge", None])
def test_late_events_raise_and_resolve_alerts(record_key):
    timeline = [
        testing.At(END, [reading(0, 9), reading(1, 4, "b")]),
        testing.At(END, [reading(0, 1), reading(1, 20, "b")]),
    ]
    declaration = declare(WARM, source=replace(READINGS, key=record_key))
    assert alerts_of(declaration, timeline) == [("warm", "a", 0, "resolved"), ("warm", "b", 1, "firing")]


@pytest.mark.parametrize(
    "frame_of",
    [
        pa.Table.from_pylist,
        pl.DataFrame,
        lambda events: pa.Table.from_pylist(events).append_column("__index_level_0__", [[7, 9]]),  # as from pandas
        lambda events: duckdb.from_arrow(pa.Table.from_pylist(events)),
    ],
)
def test_a_data_frame_gives_the_rows_of_its_events(frame_of):
    assert cells(testing.run(declare(), frame_of([reading(0, 2), reading(0.5, 4)]))) == [("a", NINE, 3)]


def test_versions_of_a_lookup_can_be_a_data_frame():
    declaration = declare(join=Lookup("limits", "fridge", {"most": "double"}), aggregates={"c": Mean("most")})
    lookups = {"limits": pl.DataFrame({"fridge": ["a"], "most": [8.0]})}
    assert cells(testing.run(declaration, [reading(0, 2)], lookups=lookups)) == [("a", NINE, 8)]


@pytest.mark.parametrize(
    ("events", "message"),
    [
        (pa.table({"fridje": ["a"]}), "readings has no field fridje"),
        (pa.Table.from_pylist([reading(0, 1), reading(1, 1, None)]), "event 1: fridge"),
        ([("a", NINE, 1.0)], "event 0: a tuple, not a dict"),
        ({"readings": reading(0, 1)}, "the input for readings is a dict"),
        ([{"after": {}}], 'for raw records, add topic="raw"'),
        ({"raw": [b"\0"]}, "record 0 of raw cannot be written as avro"),
    ],
)
def test_unusable_input_is_named(events, message):
    with pytest.raises(SchemaError, match=message):
        testing.run(copy_of(External("raw", "avro")), events)


def test_raw_json_is_filtered_mapped_and_rejected():
    source = External("raw", fields={name: f"after.{name}" for name in reading(0, 0)}, where={"op": "c"})
    text = json.dumps({"op": "c", "after": reading(0, 4)}, default=str)
    records = [{"op": "c", "after": reading(0, 1)}, text, text.encode(), {"op": "d"}, None, b"{"]
    result = testing.run(copy_of(source), {"raw": records})
    assert cells(result) == [("a", NINE, 3)]
    assert [(letter.event, letter.error_type) for letter in result.dead_letters] == [(b"{", "NotJson")]
    assert testing.run(copy_of(source), {"raw": []}).rows == []


@pytest.mark.parametrize("value_format", ["json", "avro", "protobuf"])
def test_key_timestamp_and_headers_of_a_record_are_read(value_format):
    source = External("raw", value_format, fields={"fridge": "{$headers.site}-{$key}", "event_time": "$timestamp"})
    raw = testing.ExternalRecord({"celsius": 2}, key="a", timestamp=NINE, headers={"site": "x"})
    assert cells(testing.run(copy_of(source), [raw], topic="raw")) == [("x-a", NINE, 2)]


def test_the_schema_of_an_avro_record_gives_its_values_their_meaning():
    raw = testing.ExternalRecord(reading(0, 2) | {"event_time": 60_000}, schema=SCHEMA)
    result = testing.run(copy_of(External("raw", "avro")), {"raw": [raw]})
    assert cells(result) == [("a", datetime(1970, 1, 1, 0, 1, tzinfo=UTC), 2)]


def test_all_topics_that_divide_one_source_get_its_records():
    topics = [replace(READINGS, name=name, source=External("raw", where={"fridge": name})) for name in "ab"]
    declaration = Declaration([replace(MINUTES, source=topic, table=topic.name) for topic in topics], schemas=SCHEMA)
    tables = testing.run(declaration, {"raw": iter([reading(0, 1, "a"), reading(0, 2, "b")])}).tables
    assert {name: row["c"] for name, [row] in tables.items()} == {"a": 1, "b": 2}
