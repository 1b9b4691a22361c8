"""Hypothesis strategies for pipelines, for logs with edge cases, and for splitting a log into batches.

All logs contain the same small event: `device` and `channel` (strings, the keys), `at` (event time), `value` (double),
`sequence` (null or long), `item` (null or string), and the three upstream fields. Windows last a few milliseconds, so that
a few dozen records cross many of them.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, Literal

import numpy as np
from hypothesis import strategies as st

from fluvial.base.formats.durations import HOUR_MS
from fluvial.pipelines.aggregates import (
    Count,
    Distinct,
    First,
    Increase,
    Last,
    Max,
    MaxBy,
    Mean,
    Min,
    MinBy,
    Quantile,
    StdDev,
    Sum,
    TimeWeightedMean,
    Top,
)
from fluvial.pipelines.declare.functions import Computed, EventFunction
from fluvial.pipelines.declare.pipelines import AGGREGATES, UPSTREAM_IDENTITY
from fluvial.pipelines.declare.windows import Calendar, Hopping, Session, Tumbling
from fluvial.pipelines.oracle.oracle import Record
from fluvial.pipelines.oracle.windows import covering
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.declare.windows import Window
from support.aggregates import LeastExcess, Rises, Second, WeightedMean

MAX_AHEAD_MS = 300_000
UPSTREAM = PlannedRekey("origin", "events", "test.Event", ("device", "channel", "at"), ("device",))
SPECIAL_DOUBLES = (
    0.0,
    -0.0,
    1.0,
    1.0,
    2.0,
    0.1,
    0.2,
    1e16,
    -1e16,
    1e-300,
    9e-301,
    -5e-324,
    1e308,
    -1.7976931348623157e308,
)

FIELDS: dict[str, type] = {
    "device": str,
    "channel": str,
    "at": int,
    "value": float,
    "sequence": int,
    "item": str,
    "upstream_partition": int,
    "upstream_offset": int,
    "upstream_index": int,
}

_RARE_KINDS = ("keyed_tick", "invalid", "ahead", "ancient", "bad")


@dataclass(frozen=True, slots=True)
class Log:
    """A pipeline and the records of one partition of its source topic."""

    pipeline: PlannedPipeline
    upstream_partitions: int
    records: tuple[Record, ...]


@dataclass(frozen=True, slots=True)
class _Step:
    """One record. Its time is relative to the latest time so far."""

    kind: Literal["event", "invalid", "ahead", "ancient", "tick", "keyed_tick", "bad"]
    behind: int
    jump: Literal["none", "span", "lateness", "idle"]
    nudge: int
    device: str
    channel: str
    value: float
    sequence: int | None
    item: str | None
    upstream: int
    offset_gap: int
    repeat: int


# Dates on which the clocks change at midnight, by 30 minutes, or by a day; and dates at both ends of the stored edges.
CALENDAR_DATES = {
    "America/Sao_Paulo": "2017-10-15",
    "Asia/Beirut": "2023-10-29",
    "Australia/Lord_Howe": "2024-04-07",
    "Pacific/Apia": "2011-12-30",
    "America/St_Johns": "2009-11-01",
    "Europe/Berlin": "2502-01-01",
    "Asia/Kolkata": "1398-01-01",
}
# The times of a log are drawn as if a calendar's windows had this length: see `stretch`.
CALENDAR_SPAN = 10

WINDOWS: dict[str, st.SearchStrategy[Window]] = {
    "tumbling": st.builds(Tumbling, st.sampled_from([1, 7, 10]), st.sampled_from([0, 0, 3])),
    "hopping": st.builds(lambda hop, n: Hopping(hop * n, hop), st.sampled_from([1, 5]), st.integers(2, 4)),
    "session": st.builds(Session, st.sampled_from([1, 4, 10])),
    "calendar": st.builds(
        cache(Calendar), st.sampled_from(["day", "day", "week", "month", "year"]), st.sampled_from(list(CALENDAR_DATES))
    ),
}


@cache
def windows() -> st.SearchStrategy[Window]:
    """Draw tumbling, hopping (2 to 4 overlapping) and session windows of a few milliseconds."""
    return st.one_of(WINDOWS["tumbling"], WINDOWS["hopping"], WINDOWS["session"])


def stretch(window: Window, t: int) -> int:
    """Return the event time for a drawn one. In a calendar, most are within milliseconds of an edge; their order stays."""
    if not isinstance(window, Calendar):
        return t
    number, place = divmod(t - CALENDAR_SPAN, CALENDAR_SPAN)
    start, end = covering(window, int(np.datetime64(CALENDAR_DATES[window.zone], "ms").astype(np.int64)))[0]
    for _ in range(abs(number)):
        start, end = covering(window, end if number > 0 else start - 1)[0]
    after_edge_ms = (0, 1, 4, 5, 12 * HOUR_MS, -HOUR_MS, -6, -5, -2, -1)[place]
    return (start if after_edge_ms >= 0 else end) + after_edge_ms


@st.composite
def pipelines(draw: st.DrawFn, window: st.SearchStrategy[Window] | None = None) -> PlannedPipeline:
    """Draw pipelines for the test event, with time per key, per partition or from a rekeyed topic."""
    w = draw(window if window is not None else windows())
    span = w.length_ms
    lateness = draw(st.sampled_from([0, 1, 5]))
    source = draw(st.sampled_from(["key", "key", "partition", "rekeyed"]))
    choices = [AGGREGATES, AGGREGATES, ("count",), ("count", "sum"), ("last", "p95"), ("top", "mean"), ("distinct",)]
    aggregates = draw(st.sampled_from(choices))
    if isinstance(w, Session):
        aggregates = tuple(name for name in aggregates if name != "top")
    by_fields = [("sequence", "value"), ("sequence", "value"), ("sequence",), ("item",), ()]
    return PlannedPipeline(
        source="events",
        event="test.Event",
        key=draw(st.sampled_from([("device",), ("device", "channel")])),
        window=w,
        aggregates=aggregates,
        table=Table("tested", ("device",)),
        time="key" if source == "key" else "partition",
        event_time="at",
        lateness_ms=lateness,
        idle_timeout_ms=span + lateness + draw(st.sampled_from([0, 3, 40])),
        early_ms=draw(st.sampled_from([0, 1, 4])),
        identity=UPSTREAM_IDENTITY if source == "rekeyed" and draw(st.booleans()) else draw(st.sampled_from(by_fields)),
        identity_has_time=draw(st.booleans()),
        value="value",
        distinct="item" if "distinct" in aggregates else None,
        top="item" if "top" in aggregates else None,
        top_k=draw(st.sampled_from([1, 2, 20])),
        upstream=(UPSTREAM,) if source == "rekeyed" else (),
    )


FILTERS: tuple[EventFunction | None, ...] = (
    None,
    lambda events: events["device"] != "b",
    lambda events: events["sequence"] < 2,  # null is neither less nor greater
    lambda events: events.is_null("item") | (events["value"] > 0.5),
    lambda events: np.isin(events.get("item", "none"), ["none", "köln", "😀"]),
)
PLACE = Computed("place", "string", lambda events: np.strings.add(events["device"], events.get("item", "?")))
DOUBLED = Computed("doubled", "double", lambda events: 2 * events["value"])  # infinite for the largest values
NEXT = Computed("next", "long", lambda events: events["sequence"] + 1)
SUFFIX = Computed("suffix", "string", lambda events: [name[1:] or None for name in events["place"]])


@st.composite
def pipelines_with_functions(draw: st.DrawFn, window: st.SearchStrategy[Window] | None = None) -> PlannedPipeline:
    """Draw pipelines with a filter, and with computed fields wherever these are allowed."""
    p = draw(pipelines(window))
    return replace(
        p,
        where=draw(st.sampled_from(FILTERS)),
        computed=(PLACE, DOUBLED, NEXT, SUFFIX),
        key=draw(st.sampled_from([p.key, ("device", "place"), ("place",)])),
        value=draw(st.sampled_from(["value", "doubled"])),
        identity=draw(st.sampled_from([p.identity, ("next", "doubled"), ("suffix",)])),
        distinct=p.distinct and draw(st.sampled_from(["item", "suffix"])),
        top=p.top and draw(st.sampled_from(["item", "suffix"])),
    )


NAMED_AGGREGATES = {
    "events": Count(),
    "items": Count("item"),
    "positive": Count(where=FILTERS[3]),
    "total": Sum("sequence"),
    "mean": Mean("value", where=FILTERS[2]),
    "low": Min("value"),
    "high": Max("sequence"),
    "spread": StdDev("value"),
    "first_item": First("item"),
    "last_value": Last("value"),
    "last_sequence": Last("sequence"),
    "best": MaxBy("item", by="value"),
    "worst": MinBy("value", by="sequence"),
    "tenth": Quantile("value", 0.1),
    "largest": Quantile("sequence", 1),
    "kinds": Distinct("item"),
    "values": Distinct("value"),
    "sequences": Distinct("sequence"),
    "usual": Top("item", 2),
    "varied": Top("item", 3, by=Distinct("channel", where=FILTERS[2]), where=FILTERS[1]),
    "latest": Top("channel", 1, by=Last("sequence")),
    "used": Increase("value"),
    "wrapped": Increase("sequence", wraps_at=3, max_rate=1e6),
    "held": TimeWeightedMean("value"),
    "briefly_held": TimeWeightedMean("sequence", hold=3, where=FILTERS[4]),
    "weighted": WeightedMean("value", "sequence"),
    "excess": LeastExcess("value", 0.5),
    "second": Second("item"),
    "rises": Rises("value"),
}


@st.composite
def pipelines_with_named_aggregates(
    draw: st.DrawFn, window: st.SearchStrategy[Window] | None = None
) -> PlannedPipeline:
    """Draw pipelines with all or some of the built-in aggregates, and those of a user."""
    some = st.lists(st.sampled_from(list(NAMED_AGGREGATES)), min_size=1, max_size=4)
    names = draw(st.one_of(st.just(list(NAMED_AGGREGATES)), some))
    aggregates = {name: NAMED_AGGREGATES[name] for name in names}
    # The invalid events of `logs` have NaN in this field.
    aggregates["low"] = NAMED_AGGREGATES["low"]
    return replace(draw(pipelines(window)), aggregates=aggregates, value=None, distinct=None, top=None)


@st.composite
def logs(draw: st.DrawFn, pipeline: st.SearchStrategy[PlannedPipeline] | None = None, max_size: int = 60) -> Log:
    """Draw a pipeline and a log.

    The log has out-of-order and repeated events, both kinds of ticks, idle gaps, bad records and events far in the future.
    """
    p = draw(pipeline if pipeline is not None else pipelines())
    upstream_partitions = draw(st.integers(1, 3)) if p.upstream else 0
    # By default, lists have five elements on average. That is too few to close windows, repeat events and merge sessions.
    min_size = draw(st.sampled_from([0, max_size // 6, max_size // 3]))
    steps = draw(st.lists(_steps(upstream_partitions), min_size=min_size, max_size=max_size))
    return Log(p, upstream_partitions, tuple(_records(p, steps)))


def batchings(n: int) -> st.SearchStrategy[list[tuple[int, int]]]:
    """Draw splits of n records into consecutive batches, as (start, end). Some batches are empty, some hold one record."""
    cuts = st.one_of(
        st.just(list(range(n + 1))),
        st.lists(st.integers(0, n), max_size=12).map(sorted),
    )
    return cuts.map(lambda inner: list(zip([0, *inner], [*inner, n], strict=True)))


def cut[T](items: Sequence[T], batching: Sequence[tuple[int, int]]) -> list[Sequence[T]]:
    """Split the items into the given batches."""
    return [items[a:b] for a, b in batching]


@cache  # validating a new strategy takes longer than drawing a log from it
def _steps(upstream_partitions: int) -> st.SearchStrategy[_Step]:
    kinds = ["event"] * 30 + ["tick"] * (8 if upstream_partitions else 2) + [*_RARE_KINDS]
    return st.builds(
        _Step,
        kind=st.sampled_from(kinds),
        behind=st.one_of(st.integers(-12, 4), st.just(0), st.integers(-40, 0)),
        jump=st.sampled_from(["none"] * 8 + ["span", "lateness", "idle"]),
        nudge=st.integers(-1, 1),
        device=st.sampled_from(["a", "a", "b", "ü", ""]),
        channel=st.sampled_from(["x", "y"]),
        value=st.one_of(st.sampled_from(SPECIAL_DOUBLES), st.floats(allow_nan=False, allow_infinity=False)),
        sequence=st.sampled_from([None, None, 0, 1, 2]),
        item=st.sampled_from([None, "berlin", "kyiv", "köln", "k", "", "😀"]),
        upstream=st.integers(0, max(upstream_partitions - 1, 0)),
        offset_gap=st.sampled_from([0, 0, 0, 2]),
        repeat=st.sampled_from([0] * 6 + [1, 2, 5]),
    )


def _records(p: PlannedPipeline, steps: list[_Step]) -> list[Record]:
    span = CALENDAR_SPAN if isinstance(p.window, Calendar) else p.window.length_ms
    idle = span + p.idle_timeout_ms - p.window.length_ms
    jumps = {"none": 0, "span": span, "lateness": span + p.lateness_ms, "idle": idle}
    clock, offset = 0, -1
    records: list[Record] = []
    sent: list[dict[str, Any]] = []
    for i, step in enumerate(steps):
        offset += 1 + step.offset_gap
        t = clock + step.behind + jumps[step.jump] + (step.nudge if step.jump != "none" else 0)
        if step.kind not in ("ahead", "ancient", "invalid", "bad"):
            clock = max(clock, t)
        t = stretch(p.window, t)
        event: dict[str, Any] = {
            "device": step.device,
            "channel": step.channel,
            "at": t,
            "value": float("nan") if step.kind == "invalid" else step.value,
            "sequence": step.sequence,
            "item": step.item,
            "upstream_partition": step.upstream,
            "upstream_offset": i,
            "upstream_index": step.nudge + 1,
        }
        if step.kind == "event" and 0 < step.repeat <= len(sent):
            event = sent[-step.repeat]
        key = event["device"].encode() if step.device != "ü" or step.channel == "x" else None
        match step.kind:
            case "event" | "invalid":
                records.append(Record(offset, t, "event", key, event))
                sent.append(event)
            case "ancient":
                before_year_one = -62_135_596_800_001 if offset % 2 else -(1 << 63)
                records.append(Record(offset, t, "event", key, event | {"at": before_year_one}))
            case "ahead":
                records.append(Record(offset, t - MAX_AHEAD_MS - 1, "event", key, event | {"at": t}))
            case "tick":
                records.append(Record(offset, 0, "tick", None, None, t, step.upstream if p.upstream else None))
            case "keyed_tick" if not p.upstream:
                records.append(Record(offset, 0, "keyed_tick", step.device.encode(), None, t))
            case _:
                records.append(Record(offset, 0, "bad"))
    return records
