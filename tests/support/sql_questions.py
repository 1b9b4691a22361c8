"""The questions of examples/questions.md, answered from the raw events of the examples, without anything of fluvial."""

import shlex
from contextlib import chdir
from pathlib import Path

import duckdb
import pyarrow as pa
import pytest

from fluvial.base.output.tabular import align_columns
from fluvial.serving.sql import Options, connect
from fluvial.settings import load_settings
from support.commands import Commands
from support.markdown import steps

PAGE = Path(__file__).parents[2] / "examples/questions.md"

_EVENTS = "SELECT DISTINCT * REPLACE (event_time::TIMESTAMPTZ AS event_time), date_trunc('hour', event_time::TIMESTAMPTZ) AS hour"
_SCORES = """CASE regexp_replace(text, ' #.*', '') WHEN 'I love this' THEN 1 WHEN 'What a great day' THEN 1
    WHEN 'Good to know' THEN 0.5 WHEN 'Everything is broken' THEN -1 WHEN 'So slow today' THEN -0.5
    WHEN 'Awful, and still broken' THEN -1 ELSE 0 END::DOUBLE"""
_POSTS = f"(SELECT unnest(hashtags) AS tag, hour, {_SCORES} AS score FROM events)"
# The only reading without power is the wrong zero.
_STEPS = """(SELECT *, lag(total) OVER (PARTITION BY meter ORDER BY event_time) AS previous,
    coalesce(if(total < previous, total, total - previous), 0) AS step FROM events WHERE power IS NOT NULL)"""
_BUILDING = """CASE WHEN meter = 'flat-2' AND event_time >= '2026-03-31' THEN 'annex'
    WHEN meter = 'flat-3' AND event_time < '2026-03-30' THEN 'south' ELSE 'north' END"""

# By example, in the order of the page: the zone, and the statements.
ANSWERS = {
    "weather": (
        "UTC",
        "SELECT station, max(temperature), arg_max(hour, temperature) FROM events GROUP BY 1 ORDER BY 2 DESC LIMIT 3",
        """WITH at_two AS (FROM events WHERE hour(event_time) = 14) SELECT station, avg(temperature),
            avg(temperature) - (SELECT avg(temperature) FROM at_two) FROM at_two GROUP BY 1 ORDER BY 2 DESC LIMIT 3""",
        "SELECT DISTINCT ON (station) station, event_time, temperature, wind_speed FROM events ORDER BY 1, 2 DESC",
        "SELECT station, 144 - count(*) FROM events GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 3",
    ),
    "social": (
        "UTC",
        f"SELECT tag, count(*), avg(score) FROM {_POSTS} GROUP BY 1 ORDER BY 2 DESC",
        f"""FROM (SELECT tag, hour, count(*) AS posts,
            (SELECT count(*) FROM {_POSTS} p WHERE p.tag = q.tag AND p.hour = q.hour - INTERVAL 1 HOUR) AS before
            FROM {_POSTS} q WHERE hour(hour) > 6 GROUP BY 1, 2) ORDER BY posts / (before + 1) DESC LIMIT 2""",
        f"""SELECT tag, hour, count(*) FILTER (score < 0) AS negative, count(*) AS posts FROM {_POSTS} GROUP BY 1, 2
            HAVING posts >= 20 AND 2 * negative > posts ORDER BY 2, 1""",
    ),
    "energy": (
        "Europe/Berlin",
        f"""SELECT event_time::DATE AS day, {", ".join(f"sum(step) FILTER (meter = 'flat-{n}')" for n in (1, 2, 3))}
            FROM {_STEPS} WHERE dayofweek(day) IN (6, 0) GROUP BY 1 ORDER BY 1""",
        f"SELECT {_BUILDING}, sum(step) FROM {_STEPS} WHERE hour(event_time) BETWEEN 18 AND 21 GROUP BY 1 ORDER BY 1",
        """SELECT meter, lag(hour) OVER (PARTITION BY meter ORDER BY event_time) + INTERVAL 1 HOUR AS since, hour,
            date_diff('hour', since, hour) FROM events QUALIFY since < hour""",
    ),
}


def check_questions(example: str, commands: Commands) -> None:
    """Ask the questions of an example that has run, and compare the answers with the page and with its file of events."""
    if example not in ANSWERS:
        return
    examples = [name for name, (_, *answers) in ANSWERS.items() for _ in answers]
    questions = [question for name, question in zip(examples, steps(PAGE), strict=True) if name == example]
    events_zone, *answers = ANSWERS[example]
    [events_file] = commands.folder.glob("*.ndjson")
    with (
        chdir(commands.folder),
        connect(load_settings(environ=commands.environment)) as database,
        duckdb.connect(config={"threads": 1}) as raw,
    ):
        raw.execute(f"SET TimeZone = 'UTC'; CREATE TABLE events AS {_EVENTS} FROM '{events_file}'")
        raw.execute(f"SET TimeZone = '{events_zone}'")
        for question, answer in zip(questions, answers, strict=True):
            *options, statement = shlex.split(question.line)[2:]
            rows, _ = database.collect(statement, Options(zone=options[1] if options else None, types="plain"))
            assert len(rows) > 0, statement
            assert _cells(rows) == _approximate(_cells(raw.sql(answer).to_arrow_table())), statement
            question.check(align_columns(rows))


def _cells(rows: pa.Table) -> list[list[object]]:
    return [column.to_pylist() for column in rows.columns]


def _approximate(columns: list[list[object]]) -> list[list[object]]:
    return [[pytest.approx(cell, rel=1e-9) if isinstance(cell, float) else cell for cell in cells] for cells in columns]
