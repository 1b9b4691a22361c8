"""The pipelines and records from which the checkpoints in tests/data/checkpoints were made."""

import random
from dataclasses import replace

from fluvial.pipelines.declare.pipelines import AGGREGATES
from fluvial.pipelines.declare.windows import Hopping, Session, Tumbling
from fluvial.pipelines.oracle.oracle import Record
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.stream_apps.declare.tables import Table

UPSTREAM = PlannedRekey("origin", "events", "test.Event", ("device", "channel", "at"), ("device",))
COMMON = {
    "source": "events", "event": "test.Event", "event_time": "at", "lateness_ms": 5_000, "idle_timeout_ms": 900_000,
    "identity": ("sequence",), "value": "value",
}  # fmt: skip
PIPELINES = {
    "tumbling": PlannedPipeline(
        key=("device",), window=Tumbling(60_000), aggregates=AGGREGATES, distinct="item", top="item",
        table=Table("tumbling", ("device",)), **COMMON,
    ),
    "hopping": PlannedPipeline(
        key=("device", "channel"), window=Hopping(60_000, 20_000), aggregates=("count", "sum", "p95"), time="partition",
        table=Table("hopping", ("device",)), **COMMON,
    ),
    "session": PlannedPipeline(
        key=("device",), window=Session(30_000), aggregates=("count", "mean", "p50"), early_ms=0,
        table=Table("session", ("device",)), **COMMON,
    ),
    "rekeyed": PlannedPipeline(
        key=("device",), window=Tumbling(60_000), aggregates=("count", "top"), time="partition", top="item",
        table=Table("rekeyed", ("device",)), upstream=(UPSTREAM,), **COMMON,
    ),
}  # fmt: skip
# Checkpoints before 2a48da6 lack these.
PIPELINES["session_distinct"] = replace(
    PIPELINES["session"], aggregates=("first", "last", "stddev", "distinct"), distinct="item", time="partition"
)
PIPELINES["top_counts"] = replace(PIPELINES["tumbling"], aggregates=("top",), value=None, distinct=None)


def records(pipeline: PlannedPipeline, n: int = 3_000) -> list[Record]:
    """Return the records of one partition, with out-of-order and repeated events and ticks. All calls return the same."""
    rng, out = random.Random(7), list[Record]()
    for offset in range(n):
        now = offset * 250
        if offset % 97 == 96:
            upstream = offset % 2 if pipeline.upstream else None
            out.append(Record(offset, now, "tick", None, None, now, upstream))
            continue
        device = f"d{rng.randrange(300)}"
        event = {
            "device": device, "channel": rng.choice("xy"), "at": now - rng.randrange(12_000), "value": rng.gauss(20, 5),
            "sequence": rng.randrange(n), "item": rng.choice(["berlin", "kyiv", "lyon", None]),
            "upstream_partition": offset % 2, "upstream_offset": offset, "upstream_index": 0,
        }  # fmt: skip
        if offset % 31 == 30 and out[-1].event:
            event, device = dict(out[-1].event), str(out[-1].event["device"])
        out.append(Record(offset, now, "event", device.encode(), event))
    return out
