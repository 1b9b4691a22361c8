"""Trends by surprise: the formula, and what does and does not make a trend."""

import math
import random
from datetime import timedelta

import pytest

from fluvial import Pipeline, Surprise, Tumbling
from fluvial.errors import PipelineError
from fluvial.pipelines.shipped import TRENDING_SURPRISE
from fluvial.testing import run
from support.meters import END, MINUTE, READINGS, START, declaration, readings
from support.sql import differences, query

HOUR = 60 * MINUTE
SURPRISE = Pipeline(
    READINGS, key="meter", window=Tumbling(HOUR), aggregates={"surprise": Surprise("amount")}, table="s"
)
# The baseline by its definition: a weighted mean over all earlier hours, including the empty ones.
SQL = f"""
    WITH hours AS (
        SELECT meter, hour, amount
        FROM (SELECT meter, unnest(range(min("at"), max("at") + 1, {HOUR})) AS hour FROM counts GROUP BY meter)
        LEFT JOIN (SELECT meter, "at" AS hour, amount FROM counts) USING (meter, hour)
    ), weighted AS (
        SELECT now.meter, now.hour, now.amount, coalesce(past.amount, 0) AS past,
            pow(0.5, (now.hour - past.hour) / {12 * HOUR}) AS weight
        FROM hours now LEFT JOIN hours past ON past.meter = now.meter AND past.hour < now.hour
        WHERE now.amount IS NOT NULL
    )
    SELECT meter, hour AS window_start, (amount - b) / sqrt(1 + b + b * b / 16) AS surprise
    FROM (SELECT meter, hour, amount, coalesce(sum(past * weight) / sum(weight), 0) AS b FROM weighted GROUP BY ALL)
"""


def surprises(counts):
    return run(declaration(SURPRISE), [readings()[0] | count for count in counts], until=END).rows


def test_surprise_equals_sql():
    rng = random.Random(1)
    counts = [
        {"meter": meter, "at": START + hour * HOUR, "amount": float(rng.randrange(1, 500))}
        for hour in range(60)
        for meter, share in (("often", 0.9), ("rarely", 0.1))
        if rng.random() < share
    ]
    assert differences(("meter",), surprises(counts), query(SQL, counts=counts)) == []


@pytest.mark.parametrize(("baseline", "count", "surprise"), [(2, 40, 21.1), (1000, 1300, 1.2), (1000, 3000, 7.9)])
def test_the_documented_values(baseline, count, surprise):
    rows = surprises([{"at": START + hour * HOUR, "amount": amount} for hour, amount in enumerate([baseline, count])])
    assert [round(row["surprise"], 1) for row in rows] == [baseline, surprise]


def test_only_many_authors_of_a_usually_quiet_hashtag_make_a_trend():
    posts = []
    for hour in range(4):
        authors = {"popular": [f"a{n}" for n in range(60 + 5 * hour)], "quiet": ["b"]}
        if hour == 3:
            authors |= {"quiet": [f"b{n}" for n in range(12)], "spam": ["c"] * 200}
        tagged = [(tag, author) for tag, names in authors.items() for author in names]
        random.Random(hour).shuffle(tagged)
        posts += [
            {
                "post_id": f"{hour}-{number}",
                "network": "n",
                "author_id": author,
                "text": "",
                "hashtags": [tag],
                "event_time": START + hour * HOUR + number * HOUR // len(tagged),
            }
            for number, (tag, author) in enumerate(tagged)
        ]
    rows = run(TRENDING_SURPRISE, posts, until=END).tables["trending_surprise"]
    assert [row["top"] for row in rows[1:]] == [[], [], ["quiet"]]
    assert rows[-1]["top_values"] == [pytest.approx(11 / math.sqrt(2 + 1 / 16))]


def test_a_period_must_be_a_duration():
    with pytest.raises(PipelineError, match="period is"):
        Surprise("amount", period=timedelta(0))
