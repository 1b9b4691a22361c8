"""Generated rows for the fake API. The same table, key and range always give the same rows."""

import math
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR
# Start of the newest minute.
NEWEST = 1_772_369_940_000  # 2026-03-01T12:59:00Z
RAW_MS = 10_000
SENSORS = 5_000
METRICS = ("humidity", "temperature")
MARKUP = "<img src=x onerror=alert(1)>"
SITES = ("plant-1", "plant-2")
ODD_SITES = {1: MARKUP, 2: '=HYPERLINK("x");+1'}

Row = dict[str, Any]


def iso(ms: int) -> str:
    """Return a time in the API's format."""
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _table(
    name: str, key: str, bucket: str | None, columns: str, window_ms: int | None, time: str = "window_start"
) -> Row:
    kinds = {"window_start": "timestamp", "window_end": "timestamp", "event_time": "timestamp", "final": "boolean"}
    kinds |= dict.fromkeys(key.split(), "text") | dict.fromkeys(["sensor_id", "metric", "unit", "site"], "text")
    kinds |= dict.fromkeys(["count", "distinct", "duplicates"], "bigint") | {"top": "list<text>"}
    kinds |= {"top_counts": "list<double>"}
    return {
        "name": name,
        "key": [{"name": k, "type": "text"} for k in key.split()],
        "bucket": bucket,
        "time": time,
        "columns": [{"name": c, "type": kinds.get(c, "double")} for c in f"{key} {time} {columns}".split()],
        "needs_key": True,
        "order": [],
        "window_ms": window_ms,
        "final": window_ms is not None,
    }


NUMERIC = "window_end count sum mean min max first last stddev p50 p95 p99 duplicates final"
TABLES = [
    _table("sensor_minute", "sensor_id metric", "day", NUMERIC, MINUTE),
    _table("sensor_hour", "sensor_id metric", "month", NUMERIC, HOUR),
    _table("sensor_readings", "sensor_id metric", "day", "event_id site value unit sequence", None, "event_time"),
    _table("site_day", "site", "day", f"sensor_id metric {NUMERIC}", DAY),
    _table("network_minute", "network", "day", "window_end count distinct duplicates final", MINUTE),
    _table("hashtag_minute", "network hashtag", "day", "window_end count distinct duplicates final", MINUTE),
    _table("trending_hour", "network", "month", "window_end sum top top_counts duplicates final", HOUR),
    _table("sensor_latest", "sensor_id metric", None, "window_end value unit site duplicates final", None),
    _table("author_sessions", "author_id", "month", "window_end count duplicates final", None),
]


def time_of(table: str) -> str:
    """Return the column that orders the table's rows."""
    return next(t["time"] for t in TABLES if t["name"] == table)


def series_of(table: str) -> list[list[str]]:
    """Return all keys of a table in order."""
    if table.startswith("sensor_"):
        return [[f"sensor-{i:04}", metric] for i in range(SENSORS) for metric in METRICS]
    if table == "site_day":
        return [[site] for site in SITES]
    if table == "author_sessions":
        return [[f"author-{i:03}"] for i in range(200)]
    if table == "hashtag_minute":
        return [["bluesky", "fluvial"], ["bluesky", MARKUP], ["mastodon", "ebb"]]
    return [["bluesky"], ["mastodon"]]


@lru_cache(16)
def rows_of(table: str, key: tuple[str, ...], begin: int, end: int) -> list[Row]:
    """Return the rows in [begin, end) in ascending order, none newer than NEWEST."""
    if table == "author_sessions":
        return [r for r in _sessions(key) if begin <= r["window_start"] < end]
    if table == "sensor_latest":
        return [_latest(key)]
    if table == "site_day":
        return _site(key[0], begin, end)
    if table == "sensor_readings":
        return [
            _raw(key, at) for at in range(begin // RAW_MS * RAW_MS, min(end, NEWEST + MINUTE), RAW_MS) if at >= begin
        ]
    window = next(t["window_ms"] for t in TABLES if t["name"] == table)
    first, last = math.ceil(begin / window), min(math.ceil(end / window), NEWEST // window + 1)
    make = {"trending_hour": _trending, "hashtag_minute": _posts, "network_minute": _posts}.get(table, _reading)
    return [make(key, n * window, window) for n in range(first, last)]


def _window(at: int, window: int) -> Row:
    newest = NEWEST + MINUTE
    return {"window_start": at, "window_end": at + window, "duplicates": 0, "final": at + window + MINUTE < newest}


def _reading(key: Sequence[str], at: int, window: int) -> Row:
    seed = sum(map(ord, "".join(key))) if key[0].startswith("sensor-") else 0
    level, swing = (20.0, 4.0) if key[-1] == "temperature" else (55.0, 12.0)
    slow, fast = math.sin(at / DAY * 2 * math.pi + seed), math.sin(at / HOUR * 7.3 + seed * 3)
    mean = level + seed % 5 + swing * slow + swing / 14 * fast + math.sin(at / MINUTE * 12.9898) * swing / 30
    width = swing / 8 * (1.4 + math.sin(at / HOUR * 3 + seed))
    row = _window(at, window)
    row |= {"sensor_id": key[0], "metric": key[1], "count": 6 * window // MINUTE, "sum": mean * 6}
    row |= {"mean": mean, "min": mean - width, "max": mean + width, "first": mean - width / 3, "last": mean + width / 3}
    row |= {"stddev": width / 2, "p50": mean + width / 10, "p95": mean + width * 0.8, "p99": mean + width * 0.95}
    row["duplicates"] = 1 if (at // window + seed) % 37 == 0 else 0
    return row


def _raw(key: Sequence[str], at: int) -> Row:
    row = {"sensor_id": key[0], "metric": key[1], "event_time": at, "event_id": str(at), "site": "plant-1"}
    unit = {"temperature": "°C", "humidity": "%"}[key[1]]
    return {**row, "value": _reading(key, at, MINUTE)["mean"], "unit": unit, "sequence": at // RAW_MS}


def _latest(key: Sequence[str]) -> Row:
    """Every thousandth sensor has been silent for a day."""
    number = int(key[0].removeprefix("sensor-"))
    at = NEWEST - (DAY if number % 1000 == 7 else number % 50 * 1000)
    row = {**_window(at, 1), "sensor_id": key[0], "metric": key[1], "unit": _raw(key, at)["unit"]}
    return row | {
        "value": None if number == 3 else number % 977 - 0.5,
        "site": ODD_SITES.get(number, SITES[number % 2]),
    }


def _site(site: str, begin: int, end: int) -> list[Row]:
    day = NEWEST // DAY * DAY
    if not begin <= day < end:
        return []
    part = SITES.index(site)
    keys = [[f"sensor-{i:04}", metric] for i in range(part, 120, 2) for metric in METRICS]
    return [{**_reading(key, day, DAY), "site": site, "final": False} for key in keys]


def _posts(key: Sequence[str], at: int, window: int) -> Row:
    seed = len(key[-1])
    count = round(8 + 6 * math.sin(at / HOUR + seed) + (at // MINUTE * 7 % 5))
    return {**_window(at, window), "network": key[0], "count": count, "distinct": max(1, count - 2)}


def _trending(key: Sequence[str], at: int, window: int) -> Row:
    names = [
        "fluvial",
        MARKUP,
        "ebb",
        "wikidata",
        "新しい",
        "a-rather-long-hashtag-that-nobody-shortened",
        "météo",
        "tide",
    ]
    shift = at // HOUR % 4
    top = names[shift:] + names[:shift]
    counts = [round(900 / (i + 1.3)) + 7 * (at // HOUR % 5) for i in range(len(top))]
    row = {**_window(at, window), "network": key[0], "sum": float(sum(counts) * 1.6), "top": top}
    return row | {"top_counts": [float(c) for c in counts]}


def _sessions(key: Sequence[str]) -> list[Row]:
    rows = []
    for i in range(40):
        begin = NEWEST - i * 5 * HOUR - (i * 37 % 50) * MINUTE
        row = {"author_id": key[0], "window_start": begin, "window_end": begin + (30 + i * 13 % 70) * MINUTE}
        rows.append({**row, "count": 1 + i * 7 % 23, "duplicates": i % 9 == 4, "final": i > 0})
    return rows[::-1]


def alert_rows() -> list[Row]:
    """Return a firing and a resolved alert."""
    base = {"window_end": iso(NEWEST), "pipeline": "sensor_minute", "measure": "mean", "score": 4.2, "bound": 24.0}
    key = "sensor-0007,temperature"
    firing = {"rule": "too-warm", "window_start": iso(NEWEST - MINUTE), "key": key, "state": "firing"}
    firing |= {"severity": "critical", "value": 26.1, "peak": 26.4, "resolved_at": None, "resolved_value": None}
    resolved = {
        "rule": "jump",
        "window_start": iso(NEWEST - 3 * HOUR),
        "key": "sensor-0008,humidity",
        "state": "resolved",
    }
    resolved |= {
        "severity": "warning",
        "value": 71.0,
        "peak": 75.5,
        "resolved_at": iso(NEWEST - 2 * HOUR),
        "resolved_value": 60.0,
    }
    return [base | firing, base | resolved]


def pipeline_view() -> Row:
    """Return the pipeline status of a running deployment."""
    pipelines = [
        _pipeline("sensor_minute", "iot.readings"),
        _pipeline("sensor_hour", "iot.readings"),
        _pipeline("network_minute", "fluvial.posts-by-network"),
        _pipeline("author_sessions", "social.posts"),
    ]
    roles = {"iot.readings": "events", "social.posts": "events", "fluvial.posts-by-network": "rekeyed"}
    roles |= {p["result_topic"]: "results" for p in pipelines}
    topics = [
        {
            "name": n,
            "role": r,
            "ends": [900, 910],
            "records": 1810 + 977 * i,
            "per_second": 1250.5 / (i + 1),
            "under_replicated": 0,
        }
        for i, (n, r) in enumerate(roles.items())
    ]
    counts = {"ticks": 120, "aggregated": 588_655, "duplicates": 5_740, "late": 5_605, "dead_lettered": 3}
    ledger_counts = {"repaired": 5_600, "repair_pending": 5, "unrepairable": 0} | {
        "records": sum(counts.values()),
        **counts,
        "skipped": 0,
        "behind": 40,
        "adds_up": True,
    }
    return {
        "ok": True, "adds_up": True, "at": iso(NEWEST + MINUTE), "seconds_since_last": 3.0,
        "servers": [
            {"name": "kafka", "ok": True, "told": "3 brokers"},
            {"name": "registry", "ok": True, "told": "14 subjects"},
            {"name": "cassandra", "ok": True, "told": "3 of 3 nodes up"},
        ],
        "problems": [], "views": [], "freshness": [], "view_costs": [], "paused_inputs": [],
        "inspection": {"open_dead_letters": {"iot.readings": 3}},
        "ways": pipelines,
        "topics": topics,
        "groups": [
            *(_group("worker", t) for t in ("iot.readings", "social.posts", "fluvial.posts-by-network")),
            *(_group("sink", p["result_topic"]) for p in pipelines),
        ],
        "watermarks": [
            {"topic": t, "partition": p, "watermark": iso(NEWEST + p * 1000), "lag_seconds": 62.5 - p}
            for t in ("iot.readings", "social.posts") for p in range(4)
        ],
        "ledger": [{"topic": p["source"], "pipeline": p["pipeline"], **ledger_counts} for p in pipelines],
        "aside": [{"topic": "iot.readings", "late": 5_605, "dead_letters": 3}],
        "tables": [{"name": t["name"], "mebibytes": 3 * i} for i, t in enumerate(TABLES)],
    }  # fmt: skip


def report_view(status: Row, name: str, state: str, behind_seconds: float | None = 0.0) -> None:
    """Let a `pipeline_view` have one materialized view."""
    status["views"] = [{"view": name, "state": state, "behind_seconds": behind_seconds, "cause": "the sink"}]
    status["freshness"] = [{"view": name, "complete_through": None if behind_seconds is None else iso(NEWEST)}]


def _pipeline(name: str, source: str) -> Row:
    pipeline = {"pipeline": name, "source": source, "result_topic": f"fluvial.{name}", "table": name}
    return pipeline | {"late_topic": f"{source}.late", "dead_letter_topic": f"{source}.dead-letter"}


def _group(role: str, topic: str) -> Row:
    lag = 412 if topic == "iot.readings" else 0
    event = 62.5 if role == "worker" else None
    group = {"group": f"fluvial-{role}", "role": role, "state": "Stable", "members": 2, "topic": topic, "lag": lag}
    return group | {"lag_seconds": lag / 500, "event_time_lag_seconds": event, "per_second": 900.0, "partitions": []}
