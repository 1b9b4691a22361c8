"""Events for all shipped results and Python examples, and independent SQL for each of their tables."""

import math
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS
from fluvial.stream_apps.plan.views.planned import PlannedView
from support.sql import Row, differences, query

# The shop reads the topics of other systems and joins them, which have trials of their own.
EXAMPLES = sorted(
    str(path)
    for path in (Path(__file__).parents[2] / "examples").glob("*/declaration.py")
    if path.parent.name != "shop"
)
# So few that none share a register of HyperLogLog: the estimates are exact, and so is what is computed from them.
AUTHORS = [f"author-{number}" for number in range(20)]
HASHTAGS = ("news", "music", "coffee", "trains", "sale")
TEXT_SCORES = {"I love this": 1.0, "So slow today": -0.5, "Any news?": 0.0}
# The versions of the lookup `meters`: those that the events are first joined with, and backdated ones.
FIRST_BUILDINGS = {"flat-1": "north", "flat-2": "south"}
BACKDATED_BUILDINGS = {"flat-0": "east", "flat-2": "north"}

Event = dict[str, Any]


def _reading(rng: random.Random, time: int) -> Event:
    sensor = rng.randrange(4)
    return {
        "sensor_id": f"sensor-{sensor}",
        "site": f"site-{sensor % 2}",
        "metric": rng.choice(("temperature", "humidity")),
        "value": rng.gauss(20, 5),
        "unit": "u",
        "sequence": time if sensor else None,
    }


def _social_post(rng: random.Random, time: int) -> Event:
    return {
        "post_id": str(time),
        "author_id": rng.choice(AUTHORS),
        "network": rng.choice("ab"),
        "text": "text",
        "language": None,
        "hashtags": rng.sample(HASHTAGS, rng.randrange(4)),
        "reply_to": None,
    }


def _meter_reading(rng: random.Random, time: int) -> Event:
    hours = time / HOUR_MS
    return {"meter": f"flat-{rng.randrange(3)}", "total": 2 * hours + math.sin(hours), "power": rng.uniform(0, 3)}


def _chat_post(rng: random.Random, time: int) -> Event:
    hashtags = rng.sample(HASHTAGS, rng.randrange(3))
    return {
        "post_id": str(time),
        "author": rng.choice(AUTHORS),
        "text": rng.choice([*TEXT_SCORES]),
        "hashtags": hashtags,
    }


def _observation(rng: random.Random, time: int) -> Event:
    return {
        "station": f"station-{rng.randrange(7)}",
        "sequence": time,
        "temperature": rng.gauss(20, 5) if rng.random() < 0.9 else None,
        "humidity": rng.randrange(30, 90),
        "wind_speed": rng.uniform(0, 9),
        "wind_direction": rng.randrange(40, 140),
    }


# By topic: its record key, and the fields of a random event.
TOPICS: Mapping[str, tuple[str, Callable[[random.Random, int], Event]]] = {
    "iot.readings": ("sensor_id", _reading),
    "social.posts": ("author_id", _social_post),
    "meter.readings": ("meter", _meter_reading),
    "chat.posts": ("author", _chat_post),
    "weather.observations": ("station", _observation),
}


def random_event(rng: random.Random, topic: str, time: int) -> Event:
    """Return an event. Each event of a topic needs a time of its own, which is also its identity."""
    return TOPICS[topic][1](rng, time) | {"event_time": time}


def window_of(size_ms: int) -> str:
    return f"event_time // {size_ms} * {size_ms} AS window_start, window_start + {size_ms} AS window_end"


def local_window(unit: str) -> str:
    start = f"date_trunc('{unit}', timezone('Europe/Berlin', timezone('UTC', epoch_ms(event_time))))::TIMESTAMP"
    begin, end = (f"epoch_ms(timezone('Europe/Berlin', {start} + INTERVAL {later} {unit}))" for later in (0, 1))
    return f"{begin} AS window_start, {end} AS window_end"


def _rows(statement: str) -> str:
    """Return the rows of a table as the events of a rollup."""
    return f"(SELECT * EXCLUDE (window_start, window_end), window_start AS event_time FROM ({statement}))"


def _surprise(key: str, counts: str) -> str:
    decay = "pow(0.5, 1 / 12)"
    hours = f"(now.window_start - past.window_start) / {HOUR_MS}"
    same_key = " AND ".join(f"past.{name} = now.{name}" for name in key.split(", "))
    return f"""
        SELECT {key}, window_start, window_end, (authors - b) / sqrt(1 + b + b * b / 16) AS surprise FROM (
            SELECT now.*, coalesce((
                SELECT sum(past.authors * pow({decay}, {hours} - 1)) * (1 - {decay}) / (1 - pow({decay}, max({hours})))
                FROM ({counts}) past WHERE {same_key} AND past.window_start < now.window_start
            ), 0) AS b FROM ({counts}) now)"""


def _trends(item: str, count: int) -> str:
    return f"coalesce((list({item} ORDER BY round(surprise, 9) DESC, {item}) FILTER (surprise >= 3))[:{count}], [])"


_VALUES = """count(*) AS count, sum(value) AS sum, avg(value) AS mean, min(value) AS min, max(value) AS max,
    arg_min(value, event_time) AS first, arg_max(value, event_time) AS last, stddev_pop(value) AS stddev"""
_QUANTILES = ", ".join(f"list_sort(list(value))[1 + floor(0.{q} * (count(*) - 1))::INT] AS p{q}" for q in (50, 95, 99))
_AUTHORS = 'count(*) AS count, count(DISTINCT author_id) AS "distinct"'
_TAGGED = "(SELECT *, unnest(hashtags) AS hashtag FROM posts)"
_HASHTAG_HOUR = f"""SELECT network, hashtag, {window_of(HOUR_MS)}, count(*) AS posts, count(DISTINCT author_id) AS authors
    FROM {_TAGGED} GROUP BY ALL"""
_HASHTAG_SURPRISE = _surprise("network, hashtag", _HASHTAG_HOUR)
_METER_HOUR = f"""SELECT meter, {window_of(HOUR_MS)}, sum(step) AS used, max(power) AS peak FROM (
    SELECT *, coalesce(total - lag(total) OVER (PARTITION BY meter ORDER BY event_time), 0) AS step FROM meters) GROUP BY ALL"""
_METER_DAY = f"""SELECT meter, {local_window("day")}, sum(used) AS used, max(peak) AS peak, count(*) AS hours
    FROM {_rows(_METER_HOUR)} GROUP BY ALL"""
_SCORE = "CASE text " + " ".join(f"WHEN '{text}' THEN {score}" for text, score in TEXT_SCORES.items()) + " END::DOUBLE"
_TAG_HOUR = f"""SELECT tag AS hashtags, {window_of(HOUR_MS)}, count(*) AS posts, count(DISTINCT author) AS authors,
    avg(score) AS sentiment, count(*) FILTER (score < 0) AS negative
    FROM (SELECT * EXCLUDE (hashtags), unnest(hashtags) AS tag, {_SCORE} AS score FROM chats) GROUP BY ALL"""
_TAG_SURPRISE = _surprise("hashtags", _TAG_HOUR)

STATEMENTS = {
    "sensor_minute": f"SELECT sensor_id, metric, {window_of(MINUTE_MS)}, {_VALUES}, {_QUANTILES} FROM readings GROUP BY ALL",
    "sensor_hour": f"SELECT sensor_id, metric, {window_of(HOUR_MS)}, {_VALUES}, {_QUANTILES} FROM readings GROUP BY ALL",
    "site_day": f"SELECT site, sensor_id, metric, {window_of(DAY_MS)}, {_VALUES} FROM readings GROUP BY ALL",
    "sensor_latest": """SELECT sensor_id, metric, event_time AS window_start, value, unit, site FROM readings
        QUALIFY event_time = max(event_time) OVER (PARTITION BY sensor_id, metric)""",
    "network_minute": f"SELECT network, {window_of(MINUTE_MS)}, {_AUTHORS} FROM posts GROUP BY ALL",
    "hashtag_minute": f"SELECT network, hashtag, {window_of(MINUTE_MS)}, {_AUTHORS} FROM {_TAGGED} GROUP BY ALL",
    "trending_hour": f"""SELECT network, window_start, window_end, sum(posts) AS sum,
        list(hashtag ORDER BY posts DESC, hashtag) AS top, list(posts ORDER BY posts DESC) AS top_counts
        FROM ({_HASHTAG_HOUR}) GROUP BY ALL""",
    "hashtag_authors": _HASHTAG_HOUR,
    "hashtag_surprise": _HASHTAG_SURPRISE,
    "trending_surprise": f"""SELECT network, window_start, window_end, {_trends("hashtag", 20)} AS top
        FROM ({_HASHTAG_SURPRISE}) GROUP BY ALL""",
    "author_sessions": f"""
        SELECT author_id, min(event_time) AS window_start, max(event_time) + {30 * MINUTE_MS} AS window_end, count(*) AS count
        FROM (
            SELECT *, sum(opens) OVER (PARTITION BY author_id ORDER BY event_time) AS session FROM (
                SELECT *, coalesce(event_time - lag(event_time) OVER (PARTITION BY author_id ORDER BY event_time)
                    > {30 * MINUTE_MS}, true)::INT AS opens FROM posts))
        GROUP BY author_id, session""",
    "meter_hour": _METER_HOUR,
    "meter_day": _METER_DAY,
    "meter_month": f"""SELECT meter, {local_window("month")}, sum(used) AS used, max(peak) AS peak, count(*) AS days
        FROM {_rows(_METER_DAY)} GROUP BY ALL""",
    "building_day": f"""SELECT if(meter = 'flat-0', 'east', 'north') AS building, {local_window("day")}, sum(used) AS used
        FROM {_rows(_METER_HOUR)} GROUP BY ALL""",
    "tag_hour": _TAG_HOUR,
    "tag_surprise": _TAG_SURPRISE,
    "trends": f"SELECT window_start, window_end, {_trends('hashtags', 3)} AS trends FROM ({_TAG_SURPRISE}) GROUP BY ALL",
    "station_hour": f"""SELECT station, {window_of(HOUR_MS)}, count(*) AS observations, avg(temperature) AS temperature,
        max(temperature) AS high, avg(humidity) AS humidity, max(wind_speed) AS gust,
        degrees(atan2(sum(sin(radians(wind_direction))), sum(cos(radians(wind_direction))))) AS direction
        FROM observations GROUP BY ALL""",
    "fleet_hour": f"""SELECT window_start, window_end, count(*) AS stations, sum(total) / nullif(sum(n), 0) AS temperature,
        coalesce((list(station ORDER BY high DESC) FILTER (high NOT NULL))[:5], []) AS hottest FROM (
            SELECT station, {window_of(HOUR_MS)}, sum(temperature) AS total, count(temperature) AS n, max(temperature) AS high
            FROM observations GROUP BY ALL) GROUP BY ALL""",
    "station_latest": """SELECT station, event_time AS window_start, temperature, humidity, wind_speed FROM observations
        QUALIFY event_time = max(event_time) OVER (PARTITION BY station)""",
}
_NAMES = dict(zip(("readings", "posts", "meters", "chats", "observations"), TOPICS, strict=True))
# Quantiles are estimates, and the direction is rounded to whole degrees.
_TOLERANCES = {**{f"p{q}": {"rel": 0.0101} for q in (50, 95, 99)}, "direction": {"abs": 0.501}, "used": {"abs": 1e-6}}


def expected_tables(
    events: Mapping[str, Sequence[Event]], statements: Mapping[str, str] = STATEMENTS
) -> dict[str, list[dict[str, Any]]]:
    """Return the rows of all tables for the events of each topic, which may be in any order and have duplicates."""
    distinct = {name: query("SELECT DISTINCT * FROM events", events=events[topic]) for name, topic in _NAMES.items()}
    tables = {table: query(statement, **distinct) for table, statement in statements.items()}
    for row in (row for rows in tables.values() for row in rows):
        row |= {name: pytest.approx(row[name], **_TOLERANCES[name]) for name in row.keys() & _TOLERANCES.keys()}
    return tables


def table_differences(view: PlannedView, rows: Iterable[Row], expected: Sequence[Row]) -> list[str]:
    """Compare a table with its rows from `expected_tables`. These lack ``final``, which depends on the clock."""
    names = list(expected[0])
    lists = [name for name, value in expected[0].items() if isinstance(value, list)]
    stored = [{**row, **{name: list(row[name] or ()) for name in lists}} for row in rows]
    key = tuple(names[: names.index("window_start")])
    return [f"{view.name}: {line}" for line in differences(key, stored, expected)]
