"""Declarations in SQL and in Python read each other."""

from dataclasses import replace
from datetime import timedelta

import pytest

from fluvial import Calendar, Count, Declaration, Hopping, Lookup, Mean, Pipeline, Session, StdDev, Tumbling
from fluvial.errors import PipelineError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing import run

HOUR = timedelta(hours=1)
TABLE = """CREATE TABLE r (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, power DOUBLE)
WITH (key = 'meter', time = 't', identity = 'meter, t');"""


def declare(text, source="r", window=None):
    aggregates = {"events": Count(), "mean": Mean("power"), "spread": StdDev("power")}
    pipeline = Pipeline(source=source, key="meter", window=window or Tumbling(HOUR), aggregates=aggregates, table="p")
    return replace(Declaration.from_sql(TABLE + text), pipelines=(pipeline,))


@pytest.mark.parametrize("name", ["iot_readings", '"iot.readings"'])
def test_view_reads_a_shipped_topic_without_its_application(name):
    declaration = Declaration.from_sql(f"CREATE MATERIALIZED VIEW v AS FROM {name}")
    catalog = Catalog([declaration], KafkaSettings(topic_prefix="team-"))
    assert list(catalog.event_topics) == list(catalog.plans()) == ["team-iot.readings"]
    assert catalog.tables["iot_readings"].identity == ("sensor_id", "metric", "event_time", ("sequence", "value"))


@pytest.mark.slow
def test_view_counts_the_events_of_a_python_topic_once():
    text = "CREATE MATERIALIZED VIEW v AS SELECT unnest(hashtags) AS tag, year(event_time) AS year FROM social_posts"
    post = {
        "post_id": "1",
        "author_id": "a",
        "network": "n",
        "text": "",
        "hashtags": ["x"],
        "event_time": "2026-03-01T10:00:00Z",
    }
    assert run(Declaration.from_sql(text), {"social.posts": [post, post]}).rows == [{"tag": "x", "year": 2026}]


@pytest.mark.slow
@pytest.mark.parametrize(
    "window", [Tumbling(7 * HOUR, HOUR), Hopping(2 * HOUR, HOUR), Calendar("week", "Europe/Berlin"), Session(HOUR)]
)
def test_view_of_a_pipeline_over_a_table_has_the_rows_of_that_pipeline(window):
    powers = [(10, 1.0), (10, 1.0), (11, 3.0), (13, None), (22, 5.0)]
    events = [{"meter": "a", "t": f"2026-03-29T{hour}:00:00Z", "power": power} for hour, power in powers]
    declaration = declare("CREATE MATERIALIZED VIEW v AS FROM p", window=window)
    tables = run(declaration, {"r": events}, until="2026-05-01").tables
    assert len(tables["p"]) > 1
    assert tables["v"] == tables["p"]


@pytest.mark.parametrize(
    ("text", "source", "message"),
    [
        ("CREATE MATERIALIZED VIEW v AS FROM r", "v", "cannot read view v"),
        ("CREATE TABLE m (meter TEXT PRIMARY KEY, t TIMESTAMPTZ) WITH (version = 't')", "m", "the changing table m"),
    ],
)
def test_pipeline_only_reads_tables_of_events(text, source, message):
    with pytest.raises(PipelineError, match=message):
        Catalog([declare(text, source)])


def test_view_reads_a_lookup():
    lookups = Declaration(lookups=Lookup("prices", "tariff", {"price": "double"}))
    catalog = Catalog([lookups, Declaration.from_sql("CREATE MATERIALIZED VIEW v AS FROM prices")])
    assert catalog.views[0].tables["prices"].primary_key == ("tariff", "valid_from")
