"""The simulated deployments: an event type, and a pipeline of each window type with alert rules."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

from fluvial.base.formats.durations import SECOND_MS
from fluvial.pipelines.declare.alert_rules import AlertRule, RateOfChange, Silence, Threshold
from fluvial.pipelines.declare.pipelines import Pipeline, Rekey
from fluvial.pipelines.declare.windows import Hopping, Session, Tumbling
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing.memory import Deployment

SCHEMAS = Path(__file__).parents[2] / "data" / "simulated"
EVENT = "simulated.Event"
SOURCE = "events"

BY_DEVICE = Pipeline(
    source=SOURCE,
    event=EVENT,
    key=("device",),
    window=Tumbling(10 * SECOND_MS),
    lateness_ms=5 * SECOND_MS,
    early_ms=4 * SECOND_MS,
    idle_timeout_ms=30 * SECOND_MS,
    identity=("sequence", "value"),
    value="value",
    aggregates=("count", "sum", "mean", "min", "max", "first", "last", "stddev", "p95"),
    table=Table("by_device", ("device",), "day", retention_days=1),
)
SESSIONS = replace(
    BY_DEVICE,
    window=Session(6 * SECOND_MS),
    time="partition",
    lateness_ms=4 * SECOND_MS,
    aggregates=("count", "sum", "last"),
    table=Table("sessions", ("device",), "month"),
)
EVENTS = Topic(SOURCE, EVENT, key="device", identity=[("sequence", "value")])
ITEMS = Rekey(
    source=EVENTS,
    topic="items",
    event="simulated.Item",
    fields=("device", "value", "event_time"),
    key=("item",),
    explode="items",
    explode_as="item",
    announce_ms=3 * SECOND_MS,
)
BY_ITEM = replace(
    BY_DEVICE,
    source=ITEMS.topic,
    event=ITEMS.event,
    upstream=(ITEMS,),
    key=("item",),
    window=Hopping(10 * SECOND_MS, 5 * SECOND_MS),
    time="partition",
    lateness_ms=3 * SECOND_MS,
    identity=("upstream_offset",),
    distinct="device",
    aggregates=("count", "sum", "distinct"),
    table=Table("by_item", ("item",), "month"),
)
TOPOLOGIES: Mapping[str, tuple[Pipeline, ...]] = {
    "devices": (BY_DEVICE,),
    "devices and sessions": (BY_DEVICE, SESSIONS),
    "items": (BY_ITEM,),
}
TOTAL = Pipeline(EVENTS, key=(), window=Tumbling(10 * SECOND_MS), lateness_ms=3 * SECOND_MS, identity=(), table="total")
BY_CHANNEL = Pipeline(EVENTS, key="channel", window=Session(6 * SECOND_MS), lateness_ms=SECOND_MS, table="by_channel")
ROLLUP = Pipeline(
    "fluvial.by_device",
    key=(),
    window=Tumbling(20 * SECOND_MS),
    value="count",
    aggregates=("count", "sum"),
    table="rollup",
)
# With its many topics, it takes longer than the others, and has seeds of its own.
REPARTITIONS = "repartitions"
_ALL = {**TOPOLOGIES, REPARTITIONS: (BY_DEVICE, TOTAL, BY_CHANNEL, ROLLUP)}


@cache
def deployment(topology: str, extra_lateness_ms: int = 0) -> Deployment:
    """Return a topology's deployment. Corrected workers use one with a greater lateness."""
    pipelines = tuple(
        replace(
            p,
            lateness_ms=p.lateness_ms + extra_lateness_ms,
            idle_timeout_ms=p.idle_timeout_ms + extra_lateness_ms,
        )
        for p in _ALL[topology]
    )
    return Deployment(Catalog([Declaration(pipelines, SCHEMAS, rules_for(pipelines))]))


def rules_for(pipelines: Sequence[Pipeline]) -> tuple[AlertRule, ...]:
    """Return frequently firing rules of each kind for each pipeline."""
    rules: list[AlertRule] = []
    for p in pipelines:
        column = "mean" if "mean" in p.aggregates else "count"
        rules += [
            AlertRule(f"{p.name}-high", p.name, Threshold(above=1.0, margin=0.5), column, clear_after=2),
            AlertRule(f"{p.name}-jumps", p.name, RateOfChange(above=0.0, per_ms=SECOND_MS), column, raise_after=2),
            AlertRule(f"{p.name}-silent", p.name, Silence(15 * SECOND_MS)),
        ]
    return tuple(rules)
