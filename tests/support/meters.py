"""A topic of meter readings with fields of all kinds, for tests of declarations."""

import random
from pathlib import Path

import pyarrow as pa

from fluvial import Declaration, Pipeline, Topic
from support.pipeline_sql import table_sql
from support.sql import query

SCHEMAS = Path(__file__).parents[1] / "data" / "meters"
READINGS = Topic("meter.readings", event="meters.Reading", key="meter", event_time="at", identity="sequence")
MINUTE = 60_000
START = 1_772_409_600_000
END = START + 30 * 24 * 60 * MINUTE
DISTINCT_READINGS = "SELECT DISTINCT * FROM readings"

_COLUMNS = pa.schema(
    {
        "meter": pa.string(),
        "site": pa.string(),
        "floor": pa.int64(),
        "medium": pa.string(),
        "at": pa.int64(),
        "sequence": pa.int64(),
        "amount": pa.float64(),
        "tags": pa.list_(pa.string()),
    }
)


def readings(seed: int = 1, meters: int = 7, each: int = 12) -> list[dict]:
    """Return readings in the order of their times, with nulls and repetitions. Meters share times and sequence numbers."""
    rng, events = random.Random(seed), []
    for sequence in range(each):
        for meter in range(meters):
            event = {
                "meter": f"m{meter}",
                "site": None if meter == 5 else f"s{meter % 2}",
                "floor": meter % 3 - 1,
                "medium": rng.choice(["gas", "water"]),
                "at": START + sequence * 17 * MINUTE + rng.choice([0, 0, 20_000]),
                "sequence": sequence,
                "amount": None if rng.random() < 0.1 else round(rng.gauss(20, 9), 2),
                "tags": rng.choices("abc", k=rng.randrange(4)),
            }
            events += [event] * rng.choice([0, 1, 1, 1, 2])
    return events


def declaration(*pipelines: Pipeline) -> Declaration:
    """Return a declaration of pipelines that read `READINGS`."""
    return Declaration(pipelines, schema_dir=SCHEMAS)


def as_table(events: list[dict]) -> pa.Table:
    """Return readings as a table for SQL."""
    return pa.Table.from_pylist(events, _COLUMNS)


def expected_rows(pipeline: Pipeline, events: list[dict], select: str = DISTINCT_READINGS) -> list[dict]:
    """Return the table of a pipeline by SQL; ``select`` selects its events from ``readings``."""
    return query(table_sql(pipeline, select, '"at"'), readings=as_table(events))
