"""Generated pipelines and events, for which tests/data/pipelines.json.gz has the rows and alerts of release 0.6.

That release ran pipelines in an engine of their own. This file works with both, and records the rows again with its Python:

    build/releases/5b494b0b/.venv/bin/python -P tests/support/recorded_pipelines.py
"""

import gzip
import json
import random
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import ClassVar

import numpy as np

from fluvial import (
    Aggregate,
    AlertRule,
    Calendar,
    Computed,
    Count,
    Declaration,
    Distinct,
    FieldValue,
    First,
    Hopping,
    Increase,
    Join,
    Last,
    Latest,
    Lookup,
    Max,
    MaxBy,
    Mean,
    Min,
    MinBy,
    Pipeline,
    Quantile,
    RateOfChange,
    Session,
    StdDev,
    Sum,
    Surprise,
    Table,
    Threshold,
    TimeWeightedMean,
    Top,
    Topic,
    Tumbling,
    ZScore,
    testing,
)

RECORDING = Path(__file__).parents[1] / "data" / "pipelines.json.gz"
MINUTE = 60_000
HOUR = 60 * MINUTE
# The clocks of Berlin change on the third day.
START_MS = int(datetime(2024, 3, 29, 5, tzinfo=UTC).timestamp()) * 1_000
UNTIL = "2024-06-01"

USES = Topic("test.uses", event="Use", key="meter", event_time="at", identity="number")
PAYMENTS = Topic("test.payments", event="Payment", key="meter", identity="payment")
METERS = Lookup("meters", key="meter", fields={"building": "string", "area": "double"})
BUILDINGS = Lookup("buildings", key="name", fields={"campus": "string"})
_TIME = {"type": "long", "logicalType": "timestamp-millis"}
_FIELDS = {
    "Use": {
        "meter": "string",
        "site": ["null", "string"],
        "floor": "int",
        "number": "long",
        "at": _TIME,
        "amount": ["null", "double"],
        "total": "double",
        "is_peak": "boolean",
        "tags": {"type": "array", "items": "string"},
    },
    "Payment": {"payment": "string", "meter": "string", "event_time": _TIME, "cents": "long"},
}
SCHEMAS = [
    {"type": "record", "name": name, "fields": [{"name": field, "type": kind} for field, kind in fields.items()]}
    for name, fields in _FIELDS.items()
]


@dataclass(frozen=True)
class ShareAbove(Aggregate):
    limit: float

    state: ClassVar = {"above": int}

    def add(self, state, time, value):
        if value > self.limit:
            state.above += 1

    def merge(self, state, other):
        state.above += other.above

    def result(self, state):
        return state.above / state.count


@dataclass(frozen=True)
class Newest(Aggregate):
    inputs: ClassVar = {"field": FieldValue}
    state: ClassVar = {"value": FieldValue, "time": int}
    result_type = FieldValue

    def add(self, state, time, value):
        if time > state.time:
            state.value = value
            state.time = time

    def result(self, state):
        return state.value


def is_large(events):
    return events["amount"] > 15


def is_peak(events):
    return events["is_peak"] == 1


def is_northern(events):
    return events.get("site", "north") == "north"


HALF = Computed("half", "string", lambda events: np.where(events["at"] // HOUR % 24 < 12, "am", "pm"))
DOUBLED = Computed("doubled", "double", lambda events: events["amount"] * 2 + events["floor"])
WINDOWS = (
    Tumbling(HOUR),
    Tumbling(7 * HOUR, offset=20 * MINUTE),
    Hopping(6 * HOUR, 2 * HOUR),
    Hopping(21 * HOUR, 7 * HOUR),
    Calendar("day", "Europe/Berlin"),
    Calendar("week", "Asia/Kolkata"),
    Session(70 * MINUTE),
)
AGGREGATE_SETS = (
    {"n": Count(), "given": Count("amount"), "sum": Sum("amount"), "mean": Mean("amount"), "spread": StdDev("doubled")},
    {
        "peaks": Count(where=is_peak),
        "low": Min("amount", where=is_peak),
        "high": Max("floor"),
        "share": Mean("is_peak"),
    },
    {
        "first": First("site"),
        "last": Last("amount"),
        "largest": MaxBy("meter", by="amount"),
        "least": MinBy("at", by="total"),
    },
    {"median": Quantile("amount", 0.5), "p90": Quantile("amount", 0.9, where=is_peak), "sites": Distinct("site")},
    {"n": Count(), "meters": Top("meter", 2, by=Sum("amount")), "sites": Top("site", 3, where=is_large)},
    {"above": ShareAbove("amount", limit=12.5), "newest": Newest("site", where=is_peak)},
)
SERIES = {
    "used": Increase("total"),
    "wrapped": Increase("total", wraps_at=5_000, where=is_peak, series_fields="is_peak"),
    "held": TimeWeightedMean("amount"),
    "held_briefly": TimeWeightedMean("amount", hold=timedelta(minutes=50), where=is_peak, series_fields="is_peak"),
    "surprise": Surprise("amount", period=timedelta(minutes=30), half_life=timedelta(hours=2)),
}


def _generate(seed):
    rng = random.Random(seed)
    explode = rng.choice([None, None, "tags"])
    key = rng.sample(["meter", "site", "floor", "half", *([explode] if explode else [])], rng.randint(0, 2))
    return Pipeline(
        USES,
        key=key,
        window=WINDOWS[seed % len(WINDOWS)],
        aggregates=AGGREGATE_SETS[seed % len(AGGREGATE_SETS)],
        where=rng.choice([None, is_large, is_northern]),
        computed=(HALF, DOUBLED),
        explode=explode,
        table=f"generated_{seed}",
    )


def _list_rollups():
    mergeable = {
        "mean": Mean("amount"),
        "spread": StdDev("amount"),
        "median": Quantile("amount", 0.5),
        "sites": Distinct("site"),
        "above": ShareAbove("amount", limit=12.5),
    }
    merging = {
        "mean": Mean("mean"),
        "spread": StdDev("spread"),
        "median": Quantile("median", 0.5),
        "sites": Distinct("sites"),
        "above": ShareAbove("above", limit=12.5),
    }
    hours = Pipeline(
        USES, key=("floor", "meter"), window=WINDOWS[0], aggregates=mergeable | {"n": Count()}, table="hours"
    )
    days = Pipeline(hours, key="floor", window=WINDOWS[4], aggregates=merging | {"n": Sum("n")}, table="days")
    plain = {"n": Sum("n"), "peak": Max("mean"), "hours": Count(), "busiest": Top("meter", 2, by=Sum("n"))}
    return [
        hours,
        days,
        Pipeline(days, key=(), window=Calendar("month", "Europe/Berlin"), aggregates=merging, table="months"),
        Pipeline(hours, key=(), window=Hopping(6 * HOUR, 3 * HOUR), aggregates=plain, table="plain"),
        Pipeline(hours, key="meter", window=Session(2 * HOUR), aggregates={"end": Max("window_end")}, table="runs"),
        Pipeline(days, key="floor", window=Latest(), aggregates={"n": Last("n")}, table="last_day"),
    ]


def _list_others():
    day = Tumbling(24 * HOUR)
    short_form = (
        "count",
        "sum",
        "mean",
        "min",
        "max",
        "first",
        "last",
        "stddev",
        "p50",
        "p95",
        "p99",
        "distinct",
        "top",
    )
    table = Table("short", "site", "month", clustering="floor")
    joined = {"n": Count(), "unpaid": Count(where=lambda uses: uses["matched"] == 0), "cents": Sum("right_cents")}
    return [
        Pipeline(
            USES, "", ("site", "floor"), day, short_form, table, value="amount", distinct="meter", top="meter", top_k=2
        ),
        Pipeline(USES, key="meter", window=Latest(), aggregates={"site": Last("site"), "n": Count()}, table="latest"),
        Pipeline(USES, key="building", window=day, join=METERS, aggregates={"area": Mean("area")}, table="by_building"),
        Pipeline(USES, key="campus", window=day, join=(METERS, BUILDINGS.on("building")), table="by_campus"),
        Pipeline(
            Join(USES, PAYMENTS, on="meter", within=HOUR, before=5 * MINUTE),
            key="floor",
            window=day,
            aggregates=joined | {"matches": Sum("matches")},
            table="paid",
        ),
        Pipeline("test.plain", "Use", "meter", day, table="unique", event_time="at", identity=("amount", "number")),
        Pipeline("test.plain", "Use", "meter", day, table="repeated", event_time="at"),
    ]


def _declare_rules():
    hours = Pipeline(USES, key="meter", window=Tumbling(4 * HOUR), aggregates={"mean": Mean("amount")}, table="watched")
    rules = [
        AlertRule("high", "watched", Threshold(above=14), "mean"),
        AlertRule("out.of-range", "watched", Threshold(above=17, below=12, margin=1.5), "mean", clear_after=2),
        AlertRule("lasting", "watched", Threshold(below=16), "mean", where=(("meter", "m[0-3]"),), raise_after=2),
        AlertRule("rising", "watched", RateOfChange(above=0.2, within_ms=4 * HOUR), "mean"),
        AlertRule("unusual", "watched", ZScore(beyond=0.8, days=3, at_least=2), "mean"),
        AlertRule("recent", "watched", Threshold(above=5), "mean", since=datetime(2024, 3, 31, tzinfo=UTC)),
    ]
    return Declaration(hours, alerts=rules, schemas=SCHEMAS)


def list_cases():
    """Return declarations by name. Each runs by itself."""
    groups = {f"generated_{first}": list(map(_generate, range(first, first + 7))) for first in range(0, 28, 7)}
    groups["series"] = [
        Pipeline(USES, key="meter", window=WINDOWS[number], aggregates=SERIES, table=f"series_{number}")
        for number in (0, 2, 4, 6)
    ]
    groups |= {"rollups": _list_rollups(), "others": _list_others()}
    return {name: Declaration(own, schemas=SCHEMAS) for name, own in groups.items()} | {"rules": _declare_rules()}


def _shuffle_with_repetitions(rng, events):
    repeated = events + rng.sample(events, len(events) // 10)
    return rng.sample(repeated, len(repeated))


def generate_uses():
    """No two have the same time, because release 0.6 ordered those by their arrival."""
    rng = random.Random(7)
    totals = {}
    uses = []
    for number, minute in enumerate(sorted(rng.sample(range(4 * 24 * 60), 400))):
        meter = rng.randrange(6)
        totals[meter] = rng.random() * 9 if rng.random() < 0.05 else totals.get(meter, 100) + rng.uniform(-2, 40)
        uses.append(
            {
                "meter": f"m{meter}",
                "site": rng.choice(["north", "south", "süd", None]),
                "floor": meter % 2,
                "number": number,
                "at": START_MS + minute * MINUTE + rng.randrange(MINUTE),
                "amount": None if rng.random() < 0.1 else rng.uniform(-3, 33),
                "total": totals[meter],
                "is_peak": rng.random() < 0.5,
                "tags": rng.choices("xyz", k=rng.randrange(4)),
            }
        )
    return _shuffle_with_repetitions(rng, uses)


def run_case(name, declaration):
    """Return the result of the test kit."""
    rng = random.Random(11)
    events = {"test.uses": generate_uses()}
    if name != "others":
        return testing.run(declaration, events, until=UNTIL)
    payments = [
        {"payment": f"p{n}", "meter": f"m{n % 7}", "event_time": START_MS + n * 19 * MINUTE, "cents": n}
        for n in range(300)
    ]
    meters = [{"meter": f"m{n}", "building": f"b{n % 3}", "area": 10.0 + n} for n in range(5)]
    meters += [
        {"meter": "m1", "building": "b2", "area": 3.0, "valid_from": START_MS + 30 * HOUR},
        {"meter": "m2", "deleted": True, "valid_from": START_MS + 50 * HOUR},
    ]
    events |= {"test.payments": _shuffle_with_repetitions(rng, payments), "test.plain": generate_uses()}
    buildings = [{"name": f"b{n}", "campus": f"c{n % 2}"} for n in range(3)]
    return testing.run(declaration, events, until=UNTIL, lookups={"meters": meters, "buildings": buildings})


def run_shipped(declaration, topic):
    """Return the result of a shipped application."""
    rng = random.Random(13)
    times = [START_MS + second * 1_000 for second in rng.sample(range(30 * 3_600), 200)]
    times += [START_MS + 26 * HOUR + 1 + 500 * number for number in rng.sample(range(600), 300)]
    if topic == "iot.readings":
        events = [
            {
                "sensor_id": f"s{n % 3}",
                "site": f"site{n % 3 % 2}",
                "metric": rng.choice(["heat", "flow"]),
                "event_time": time,
            }
            | {"value": rng.gauss(20, 30), "unit": rng.choice(["C", None]), "sequence": rng.choice([n, None])}
            for n, time in enumerate(times)
        ]
    else:
        events = [
            {
                "post_id": f"p{n}",
                "author_id": f"a{rng.randrange(12)}",
                "network": rng.choice(["one", "two"]),
                "text": "",
            }
            | {"event_time": time, "hashtags": rng.choices(["a", "b", "ç"], k=rng.randrange(3))}
            for n, time in enumerate(times)
        ]
    return testing.run(declaration, {topic: _shuffle_with_repetitions(rng, events)}, until=UNTIL)


def describe(result):
    """Return the rows and the firing alerts as JSON has them, without what only release 0.6 had."""
    former = ("duplicates", "generation", "source_partition", "source_offset")
    tables = {
        name: [{column: value for column, value in row.items() if column not in former} for row in rows]
        for name, rows in result.tables.items()
        if rows and not name.startswith("alert_")
    }
    fields = ("rule", "key", "window_start", "severity", "measure", "value", "bound")
    newest = {(alert["rule"], alert["key"], alert["window_start"]): alert for alert in result.alerts}
    if alerts := [{name: alert[name] for name in fields} for alert in newest.values() if alert["state"] == "firing"]:
        tables["alerts"] = alerts
    return json.loads(json.dumps(tables, default=lambda time: time.astimezone(UTC).isoformat()))


if __name__ == "__main__":
    from fluvial.pipelines.shipped import DECLARATION

    recorded = {name: describe(run_case(name, declaration)) for name, declaration in list_cases().items()}
    recorded["iot"] = describe(run_shipped(DECLARATION, "iot.readings"))
    recorded["social"] = describe(run_shipped(DECLARATION, "social.posts"))
    RECORDING.write_bytes(gzip.compress(json.dumps(recorded).encode(), mtime=0))
