"""Short declarations give the rows of SQL, and those that would give wrong rows are rejected."""

import json
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import numpy as np
import pytest

from fluvial import Computed, Declaration, Hopping, Pipeline, Rekey, Session, Table, Topic, Tumbling
from fluvial.deployment.provision.deployment import declared_migrations
from fluvial.deployment.provision.tables import created_tables
from fluvial.errors import FluvialError, PipelineError, SettingsError
from fluvial.pipelines import shipped
from fluvial.producers.event_topics import event_topic
from fluvial.serving.api.access import series_by_id
from fluvial.settings import KafkaSettings, Settings, WorkerSettings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.testing import run
from support.commands import Commands
from support.markdown import File, steps
from support.meters import DISTINCT_READINGS, END, MINUTE, READINGS, declaration, expected_rows, readings
from support.sql import differences

HOUR = Tumbling(timedelta(hours=1))
EVENTS = readings()
SHORT = Pipeline(READINGS, key="meter", window=HOUR, table="short")
BY_SITE = Rekey(READINGS, "by-site", "meters.Copy", fields=("site", "meter", "at", "sequence"), key="site")
SITE_HOUR = Pipeline("iot.readings", key=("site", "metric"), window=HOUR, table="site_hour")
WITHOUT_TOPIC = replace(SITE_HOUR, event="fluvial.iot.SensorReading")


def assert_equals_sql(pipeline, select=DISTINCT_READINGS, others=()):
    result = run(declaration(pipeline, *others), EVENTS, until=END)
    rows = result.tables[pipeline.name]
    assert rows
    assert all(row["final"] for row in rows)
    assert differences(pipeline.key, rows, expected_rows(pipeline, EVENTS, select)) == []


@pytest.mark.parametrize("key", ["meter", "site", "floor", "medium", ("site", "floor"), ["meter", "floor"], ()])
def test_any_key_gives_the_rows_of_sql(key):
    assert_equals_sql(replace(SHORT, key=key, value="amount", aggregates=("count", "mean", "max")))


def test_a_computed_key_is_repartitioned():
    building = Computed("building", "string", lambda events: np.where(events["meter"] < "m3", "north", "south"))
    select = f"SELECT *, if(meter < 'm3', 'north', 'south') AS building FROM ({DISTINCT_READINGS})"
    assert_equals_sql(replace(SHORT, key="building", computed=building), select)


@pytest.mark.parametrize("key", ["tags", "meter"])
def test_explode_makes_one_event_per_item(key):
    pipeline = replace(SHORT, key=key, explode="tags", where=lambda events: events["tags"] != "c")
    assert_equals_sql(
        pipeline, f"FROM (SELECT * REPLACE (unnest(tags) AS tags) FROM ({DISTINCT_READINGS})) WHERE tags != 'c'"
    )


@pytest.mark.parametrize(
    "window",
    [Tumbling(timedelta(days=1)), Tumbling(timedelta(days=7)), Hopping(90 * MINUTE, 30 * MINUTE), Session(MINUTE)],
)
@pytest.mark.parametrize("key", ["meter", "site"])
def test_defaults_fit_every_window(window, key):
    assert_equals_sql(Pipeline(READINGS, key=key, window=window, table="any"))


def test_rollups_become_final_although_partitions_have_no_events():
    days = Pipeline(
        SHORT, key="meter", window=Tumbling(timedelta(days=1)), value="count", aggregates="sum", table="days"
    )
    total = Pipeline(days, key=(), window=Tumbling(timedelta(days=2)), value="sum", aggregates="sum", table="total")
    events = readings(meters=1)
    result = run(declaration(total), events, until=END)
    assert [(row["sum"], row["final"]) for row in result.tables["total"]] == [
        (len({e["sequence"] for e in events}), True)
    ]


def test_a_topic_without_a_record_key_is_always_repartitioned():
    pipeline = replace(SHORT, source=replace(READINGS, key=None, identity=("meter", "sequence")))
    assert Catalog([declaration(pipeline)]).engine.pipelines[0].is_repartitioned
    assert_equals_sql(pipeline)


def test_a_rekey_needs_no_pipeline_on_its_source_and_every_reader_knows_its_upstream():
    first = Pipeline("by-site", key="site", window=HOUR, identity="meter", upstream=BY_SITE, table="first")
    second = replace(first, upstream=(), table="second")
    catalog = Catalog([declaration(first, second)])
    assert [(p.time, p.rekey.topic) for p in catalog.engine.pipelines] == [("partition", "by-site")] * 2
    assert catalog.plans()["by-site"].upstream == READINGS.name
    assert_equals_sql(second, others=[first])


def test_events_of_several_topics_are_given_by_name():
    other = replace(SHORT, source=replace(READINGS, name="other"), table="other")
    result = run(declaration(SHORT, other), {READINGS.name: EVENTS[:1], "other": []})
    assert [len(rows) for rows in result.tables.values()] == [1, 0]


@pytest.mark.parametrize(
    ("window", "bucket"),
    [(Tumbling(MINUTE), "day"), (Tumbling(5 * MINUTE), "month"), (Hopping(60 * MINUTE, 1000), "day")],
)
def test_a_derived_table_keeps_partitions_small(window, bucket):
    table = replace(SHORT, window=window).table
    assert (table.partition_key, table.bucket) == (("meter",), bucket)


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda: replace(SHORT, key=("meter", "site"), table=Table("t", "meter")), "primary key lacks site"),
        (lambda: replace(SHORT, table=Table("t", ("meter", "count"))), "count is in the table's primary key"),
        (lambda: replace(SHORT, table=Table("t", "meter", bucket="week")), 'bucket is .week.*"day" or "month"'),
        (lambda: replace(SHORT, table="my table"), "not a valid table name"),
        (lambda: replace(SHORT, table="alerts"), "has a table of this name itself"),
        (lambda: replace(SHORT, table="store_marks"), "has a table of this name itself"),
        (lambda: replace(SHORT, time="Key"), "time is 'Key'"),
        (lambda: replace(SHORT, closed_by="never"), "closed_by is 'never'"),
        (lambda: replace(SHORT, key="site", time="key"), "repartitioned"),
        (lambda: replace(SHORT, source="by-site", key="site", upstream=BY_SITE, time="key"), "repartitioned"),
        (lambda: Pipeline("by-site", key="meter", window=HOUR, upstream=BY_SITE, table="t"), "several partitions"),
        (lambda: replace(SHORT, upstream=BY_SITE), "its upstream writes by-site"),
        (lambda: replace(SHORT, window=Tumbling("hour")), "'hour' is not a duration"),
        (lambda: replace(SHORT, window=timedelta(hours=1)), "use a window such as"),
        (lambda: replace(SHORT, window=Tumbling(100)), "864,000 rows a day"),
        (lambda: replace(SHORT, key="metre"), "no field metre in Reading.*which has meter"),
        (lambda: replace(SHORT, key=("meter", "meter")), "a name twice"),
        (lambda: replace(SHORT, key="amount"), "amount is a floating-point number"),
        (lambda: replace(SHORT, key="tags"), 'add explode="tags"'),
        (lambda: replace(SHORT, explode="site"), "site is not an array"),
        (lambda: replace(SHORT, value="site", aggregates="sum"), "the value field is a number"),
        (lambda: replace(SHORT, identity="tags"), "identity fields are single values"),
        (lambda: replace(SHORT, event_time="sequence"), "a topic has one time field"),
        (lambda: replace(SHORT, where="amount > 0"), "must be a function"),
        (lambda: replace(SHORT, key="count", computed=Computed("count", "long", len)), "two columns count"),
        (lambda: Pipeline(READINGS, window=HOUR, table="t"), "no key"),
        (lambda: Pipeline(READINGS, key=(), window=HOUR), "name its result table"),
        (lambda: Pipeline("unknown", key=(), window=HOUR, table="t"), "no Topic declares the events of unknown"),
        (lambda: Pipeline("fluvial.t", key=(), window=HOUR, table="t"), "depends on itself"),
        (lambda: replace(SHORT, source=replace(READINGS, key="site"), table="t"), "key='meter' and key='site'"),
        (lambda: replace(SHORT, source=Topic("t", "meters.Reading", "meter"), table="t"), "no field event_time"),
        (lambda: Topic("t", "meters.Reading", key=("meter", "site")), "the record key is one field"),
    ],
)
def test_a_declaration_that_would_give_wrong_rows_is_rejected(declare, message):
    with pytest.raises(FluvialError, match=message):
        Catalog([declaration(replace(SHORT, table="first"), declare())])


@pytest.mark.parametrize("added", [SITE_HOUR, WITHOUT_TOPIC, replace(WITHOUT_TOPIC, key="site")])
@pytest.mark.parametrize("prefix", ["", "team-"])
def test_an_added_pipeline_changes_neither_the_record_key_nor_the_other_pipelines(added, prefix):
    kafka = KafkaSettings(topic_prefix=prefix)
    before = Catalog([shipped.DECLARATION], kafka)
    after = Catalog([shipped.DECLARATION, Declaration(added)], kafka, is_deployed=lambda p: p.name != added.name)
    assert event_topic(after, "iot.readings") == event_topic(before, "iot.readings")
    assert after.engine.pipelines[:-1] == before.engine.pipelines
    assert after.engine.pipelines[-1].source == f"{prefix}fluvial.site_hour.repartition"
    assert series_by_id(after, "") == series_by_id(before, "")
    assert after.notices == ()


def test_a_deployment_keeps_the_record_key_that_a_pipeline_has_changed_and_says_so():
    catalog = Catalog([shipped.DECLARATION, Declaration(WITHOUT_TOPIC)], is_deployed=lambda _: True)
    assert event_topic(catalog, "iot.readings").key == "metric"
    assert not any(p.is_repartitioned for p in catalog.engine.pipelines if p.name.startswith(("sensor_", "site_")))
    assert "iot.readings is metric instead of sensor_id, because the key of pipeline site_hour" in catalog.notices[0]


def test_a_topic_without_a_declaration_keeps_its_record_key():
    first = Pipeline("own", "meters.Reading", ("site", "meter"), HOUR, event_time="at", table="first")
    both = [declaration(first, replace(first, key="meter", table="second"))]
    assert event_topic(Catalog([declaration(first)]), "own").key == "site"
    assert event_topic(Catalog(both, is_deployed=lambda _: True), "own").key == "meter"
    assert event_topic(Catalog(both, is_deployed=lambda p: p.name == "first"), "own").key == "site"


def test_keys_with_a_prefix_can_read_a_rollup_of_their_devices():
    days = Pipeline(shipped.SENSOR_HOUR, key="sensor_id", window=Tumbling(timedelta(days=1)), table="days")
    assert "days" in series_by_id(Catalog([shipped.DECLARATION, Declaration(days)]), "").tables


@pytest.fixture
def guide(tmp_path):
    page = list(steps(Path(__file__).parents[4] / "docs" / "reference" / "pipelines.md"))
    for step in page:
        if isinstance(step, File):
            step.write(tmp_path)
    return [step for step in page if not isinstance(step, File)]


def test_the_examples_of_the_guide_work(guide, tmp_path):
    assert guide
    for command in guide:
        command.run(tmp_path, {})
    explained = Commands({"FLUVIAL_WORKER__DECLARATIONS": "half_days.py"}, tmp_path).run(
        "explain", "half_day", "--format", "json"
    )
    [topic] = json.loads(explained.out)
    assert (topic["record_key"], topic["readers"][0]["repartition"]) == ("sensor_id", None)


def test_nothing_is_created_for_shipped_pipelines_that_are_switched_off(guide, tmp_path):
    catalog = load_catalog(Settings(worker=WorkerSettings(shipped=False, declarations=str(tmp_path / "fleet.py"))))
    assert all("site_hour" in t.name or "fleet_hour" in t.name or "iot.readings" in t.name for t in catalog.topics)
    assert created_tables(declared_migrations(catalog)) == {
        "alerts",
        "replays",
        "series",
        "series_catalogue",
        "store_marks",
    }
    with pytest.raises(SettingsError, match="no other pipeline"):
        load_catalog(Settings(worker=WorkerSettings(shipped=False)))


@pytest.mark.parametrize("line", ["fluvial.Tumbling('hour')", "fluvial.Pipeline('t', keys='a')"])
def test_an_error_in_a_file_of_declarations_names_the_line(tmp_path, line):
    (tmp_path / "wrong.py").write_text(f"import fluvial\n\n{line}\n")
    with pytest.raises(PipelineError, match=r"wrong\.py:3: "):
        load_catalog(Settings(worker=WorkerSettings(declarations=str(tmp_path / "wrong.py"))))
