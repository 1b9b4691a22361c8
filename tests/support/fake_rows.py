"""Generated rows for the fake API. The same table, key and range always give the same rows."""

import math
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Any

MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR
# Start of the newest minute.
NEWEST = 1_772_369_940_000  # 2026-03-01T12:59:00Z
# Start of the oldest rows.
OLDEST = NEWEST // DAY * DAY - 400 * DAY
SENSORS = 5_000
METRICS = ("humidity", "temperature")
MARKUP = "<img src=x onerror=alert(1)>"
SITES = ("plant-1", "plant-2")
ODD_SITES = {1: MARKUP, 2: '=HYPERLINK("x");+1'}

Row = dict[str, Any]


def iso(ms: int) -> str:
    """Return a time in the API's format."""
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


VIEWS = """
CREATE TABLE readings (
    sensor_id VARCHAR NOT NULL, metric VARCHAR, site VARCHAR, unit VARCHAR, value DOUBLE, event_time TIMESTAMPTZ NOT NULL
) WITH (key = 'sensor_id', time = 'event_time');
CREATE TABLE posts (network VARCHAR NOT NULL, author VARCHAR, event_time TIMESTAMPTZ NOT NULL)
WITH (key = 'network', time = 'event_time');

CREATE MATERIALIZED VIEW sensor_minute AS
SELECT *, window_start + INTERVAL 2 MINUTE <= now() AS final FROM (
    SELECT sensor_id, metric, time_bucket(INTERVAL 1 MINUTE, event_time) AS window_start, count(*) AS count, sum(value) AS sum,
           avg(value) AS mean, min(value) AS min, max(value) AS max, median(value) AS p50, quantile_cont(value, 0.95) AS p95
    FROM readings GROUP BY ALL
);
CREATE MATERIALIZED VIEW sensor_hour AS
SELECT sensor_id, metric, time_bucket(INTERVAL 1 HOUR, window_start) AS window_start, sum(count)::BIGINT AS count,
       sum(sum) / sum(count) AS mean, min(min) AS min, max(max) AS max, avg(p50) AS p50
FROM sensor_minute GROUP BY ALL;
CREATE MATERIALIZED VIEW sensor_latest AS
SELECT sensor_id, metric, event_time, value, unit, site FROM readings
QUALIFY row_number() OVER (PARTITION BY sensor_id, metric ORDER BY event_time DESC) = 1;
CREATE MATERIALIZED VIEW network_minute AS
SELECT network, date_trunc('minute', event_time) AS minute, count(*) AS count, count(DISTINCT author) AS "distinct"
FROM posts GROUP BY ALL;
CREATE MATERIALIZED VIEW too_warm WITH (alert = true) AS SELECT sensor_id, metric, value FROM sensor_latest WHERE value > 24;
"""


def series_of(table: Row) -> list[list[str]]:
    """Return all keys of an entry of /v1/tables in order."""
    if len(table["key"]) == 2:
        return [[f"sensor-{i:04}", metric] for i in range(SENSORS) for metric in METRICS]
    return [["bluesky"], [MARKUP]]


def list_times(table: Row, key: Sequence[str], begin: int, end: int) -> Sequence[int]:
    """Return the times of a key's rows in [begin, end), ascending. Without a step, it has one row."""
    if step := table["window_ms"]:
        return range(-(-max(begin, OLDEST) // step) * step, min(end, NEWEST + 1), step)
    # Every thousandth sensor has been silent for a day.
    number = _number_of(key)
    return [NEWEST - (DAY if number % 1000 == 7 else number % 50 * 1000)]


def generate_rows(table: Row, key: Sequence[str], times: Sequence[int]) -> Iterator[Row]:
    """Yield rows with times in epoch ms. A number with an unknown name is the mean."""
    step = table["window_ms"]
    for at in times:
        values = _reading(key, at, step) if step else _latest(key)
        values |= {part["name"]: text for part, text in zip(table["key"], key, strict=True)}
        values |= {"window_end": at + (step or 1), table["time"]: at}
        yield {column["name"]: values.get(column["name"], values.get("mean")) for column in table["columns"]}


def _number_of(key: Sequence[str]) -> int:
    return int(key[0].removeprefix("sensor-")) if key[0].startswith("sensor-") else 0


def _reading(key: Sequence[str], at: int, window: int) -> Row:
    seed = sum(map(ord, "".join(key))) if key[0].startswith("sensor-") else 0
    level, swing = (20.0, 4.0) if key[-1] == "temperature" else (55.0, 12.0)
    slow, fast = math.sin(at / DAY * 2 * math.pi + seed), math.sin(at / HOUR * 7.3 + seed * 3)
    mean = level + seed % 5 + swing * slow + swing / 14 * fast + math.sin(at / MINUTE * 12.9898) * swing / 30
    width = swing / 8 * (1.4 + math.sin(at / HOUR * 3 + seed))
    row = {"count": 6 * window // MINUTE, "distinct": 4, "sum": mean * 6, "final": at + window < NEWEST}
    return row | {
        "mean": mean,
        "min": mean - width,
        "max": mean + width,
        "p50": mean + width / 10,
        "p95": mean + width * 0.8,
    }


def _latest(key: Sequence[str]) -> Row:
    number = _number_of(key)
    return {
        "value": None if number == 3 else number % 977 - 0.5,
        "unit": {"temperature": "°C", "humidity": "%"}.get(key[-1]),
        "site": ODD_SITES.get(number, SITES[number % 2]),
    }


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


def deployment_status() -> Row:
    """Return the status of a running deployment of `VIEWS`."""
    ways = [_way("sensor_minute", "readings"), _way("sensor_hour", "readings"), _way("network_minute", "posts")]
    roles = {"readings": "events", "posts": "events"} | {way["result_topic"]: "results" for way in ways}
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
    counts = {"marks": 120, "aggregated": 588_655, "duplicates": 5_740, "dead_lettered": 3}
    ledger_counts = {"records": sum(counts.values()), **counts, "skipped": 0, "behind": 40, "adds_up": True}
    return {
        "ok": True, "adds_up": True, "at": iso(NEWEST + MINUTE), "seconds_since_last": 3.0,
        "servers": [
            {"name": "kafka", "ok": True, "told": "3 brokers"},
            {"name": "registry", "ok": True, "told": "14 subjects"},
            {"name": "cassandra", "ok": True, "told": "3 of 3 nodes up"},
        ],
        "problems": [], "views": [], "freshness": [], "view_costs": [], "paused_inputs": [],
        "inspection": {"open_dead_letters": {"readings": 3}, "dead_letter_reasons": []},
        "ways": ways,
        "topics": topics,
        "groups": [
            *(_group("worker", t) for t in ("readings", "posts")),
            *(_group("sink", way["result_topic"]) for way in ways),
        ],
        "ledger": [{"topic": way["source"], "name": way["view"], **ledger_counts} for way in ways],
        "aside": [{"topic": "readings", "dead_letters": 3}],
        "tables": [{"name": way["table"], "mebibytes": 3 * i} for i, way in enumerate(ways)],
    }  # fmt: skip


def report_view(status: Row, name: str, state: str, behind_seconds: float | None = 0.0) -> None:
    """Let a `deployment_status` have one materialized view."""
    # In one step, because the API's thread may be sending the status.
    status |= {
        "views": [{"view": name, "state": state, "behind_seconds": behind_seconds, "cause": "the sink"}],
        "freshness": [{"view": name, "complete_through": None if behind_seconds is None else iso(NEWEST)}],
    }


def _way(name: str, source: str) -> Row:
    topics = {"source": source, "result_topic": f"fluvial.{name}", "dead_letter_topic": f"{source}.dead-letter"}
    return {"view": name, "table": name, **topics}


def _group(role: str, topic: str) -> Row:
    lag = 412 if topic == "readings" else 0
    group = {"group": f"fluvial-{role}", "role": role, "state": "Stable", "members": 2, "topic": topic, "lag": lag}
    return group | {"lag_seconds": lag / 500, "per_second": 900.0, "partitions": []}
