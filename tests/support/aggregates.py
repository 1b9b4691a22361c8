"""Aggregates that a user might write, and an event with several optional measures."""

import json
import math
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from fluvial import Aggregate, FieldValue, OrderedAggregate, Topic
from fluvial.pipelines.oracle.oracle import Record


@dataclass(frozen=True)
class WeightedMean(Aggregate):
    """Two inputs, no result for some windows, and a rollup."""

    weight: str

    inputs: ClassVar = {"field": float, "weight": float}
    state: ClassVar = {"total": float, "weights": float}

    def add(self, state, time, value, weight):
        state.total += value * weight
        state.weights += weight

    def merge(self, state, other):
        state.total += other.total
        state.weights += other.weights

    def result(self, state):
        return state.total / state.weights if state.weights != 0 else None


def _excess(value, limit):
    return max(value - limit, 0.0)


@dataclass(frozen=True)
class LeastExcess(Aggregate):
    """A parameter, a helper function, and a state that does not start at 0."""

    limit: float

    state: ClassVar = {"least": float}

    def start(self, state):
        state.least = math.inf

    def add(self, state, time, value):
        state.least = min(state.least, _excess(value, self.limit))

    def result(self, state):
        return state.least


class Second(Aggregate):
    """A text or number as the result."""

    inputs: ClassVar = {"field": FieldValue}
    state: ClassVar = {"value": FieldValue}
    result_type = FieldValue

    def add(self, state, time, value):
        if state.count == 2:
            state.value = value

    def result(self, state):
        return state.value if state.count >= 2 else None


class Rises(OrderedAggregate):
    """How many readings are above the previous one."""

    state: ClassVar = {"previous": float, "rises": int}
    result_type = int

    def start(self, state):
        state.previous = math.inf

    def open(self, state, start):
        state.rises = 0

    def add(self, state, time, value):
        state.rises += value > state.previous
        state.previous = value

    def result(self, state):
        return state.rises


MEASURES = Topic("measures", event="test.Measures", key="station", identity=("sequence",))
FIELDS: dict[str, type] = {
    "station": str,
    "region": str,
    "event_time": int,
    "sequence": int,
    "temperature": float,
    "humidity": int,
    "total": float,
    "sky": str,
}
_OPTIONAL = ("temperature", "humidity", "total", "sky")


def write_schema(folder: Path) -> Path:
    """Write the Avro file of `MEASURES` into a folder, and return that."""
    types: dict[str, Any] = {name: {str: "string", int: "long", float: "double"}[kind] for name, kind in FIELDS.items()}
    types["event_time"] = {"type": "long", "logicalType": "timestamp-millis"}
    fields = [{"name": name, "type": ["null", kind] if name in _OPTIONAL else kind} for name, kind in types.items()]
    schema = {"type": "record", "name": "Measures", "namespace": "test", "fields": fields}
    (folder / "test.Measures.avsc").write_text(json.dumps(schema))
    return folder


def measures(seed: int, count: int, *, step_ms: int, disorder: int = 20, begin_ms: int = 0) -> list[dict[str, Any]]:
    """Return events of four stations at different times, with nulls, meter resets, repetitions and disorder.

    An event arrives up to ``disorder`` events late.
    """
    rng, totals, events, time = random.Random(seed), dict[int, float](), [], begin_ms
    for sequence in range(count):
        station, time = rng.randrange(4), time + 1 + int(rng.expovariate(1 / step_ms))
        totals[station] = rng.random() if rng.random() < 0.03 else totals.get(station, 500.0) + rng.uniform(-1, 20)
        values = {
            "temperature": round(rng.gauss(5 * station, 8), 1),
            "humidity": rng.randrange(100),
            "total": totals[station],
            "sky": rng.choice(["clear", "cloudy", "grêle", "", "fog"]),
        }
        event = {"station": f"s{station}", "region": f"r{station % 2}", "event_time": time, "sequence": sequence}
        event |= {name: None if rng.random() < 0.25 else value for name, value in values.items()}
        events += [(sequence + rng.uniform(0, disorder), event) for _ in range(1 + (rng.random() < 0.1))]
    return [event for _, event in sorted(events, key=lambda arrival: arrival[0])]


def records_of(events: list[dict[str, Any]]) -> list[Record]:
    """Return events as the records of one partition."""
    return [Record(i, 1 << 60, "event", event["station"].encode(), event) for i, event in enumerate(events)]
