"""What pipelines have because they are views, and the examples of their manual."""

import re
import runpy
import subprocess
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from fluvial import AlertRule, Declaration, Last, Latest, Mean, Pipeline, Silence, Table, Topic, Tumbling
from fluvial.errors import PipelineError
from fluvial.settings import settings_from
from fluvial.stream_apps.declare.shipped import load_shipped
from fluvial.stream_apps.declare.topics import READINGS
from fluvial.stream_apps.plan.applied import describe_declarations
from fluvial.stream_apps.plan.applied_loading import combine_with_files
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog, plan_declarations
from fluvial.testing import At, run
from support.old_releases import RELEASE_0_6
from support.recorded_pipelines import HOUR, SCHEMAS, USES

ROOT = Path(__file__).parents[5]
PAGES = ("docs/pipelines.md", "docs/reference/pipelines.md")
NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
MODULE = """from fluvial import *

HOURS = Pipeline("iot.readings", key="site", window=Tumbling(3_600_000), table="hours")
WARM = Pipeline("iot.readings", key="site", window=Tumbling(3_600_000), table="warm", where=lambda events: events["value"] > 20)
DECLARATION = Declaration((HOURS, WARM))
"""

pytestmark = pytest.mark.slow


def reading(minutes, sensor="a", value=1.0):
    return {"sensor_id": sensor, "metric": "heat", "event_time": NOON + timedelta(minutes=minutes), "value": value}


def run_examples(text, folder):
    """Run and plan the Python blocks of a page, and return the messages of those that are refused."""
    refusals = []
    for name, content in re.findall(r'^```json title="(.+?)"\n(.*?)^```', text, re.M | re.S):
        (folder / Path(name).name).write_text(content)
    for number, code in enumerate(re.findall(r"^```python[^\n]*\n(.*?)^```", text, re.M | re.S)):
        if "import" not in code:  # a part of an example application
            continue
        (path := folder / f"example_{number}.py").write_text(code)
        try:
            if declaration := runpy.run_path(str(path)).get("DECLARATION"):
                assert Catalog([declaration, *([load_shipped("iot")] if declaration.alerts else [])]).views
        except PipelineError as error:
            refusals.append(error.message)
    return refusals


@pytest.mark.parametrize("page", PAGES)
def test_the_examples_of_the_manual_work(page, tmp_path):
    assert run_examples((ROOT / page).read_text(encoding="utf-8"), tmp_path) == []


def test_the_examples_of_release_0_6_work_or_are_refused_as_the_changelog_says(tmp_path):
    if not (ROOT / ".git").exists():
        pytest.skip("the manual of the release is in the git history, which this copy lacks")
    text = subprocess.check_output(["git", "show", *(f"{RELEASE_0_6}:{page}" for page in PAGES)], cwd=ROOT, text=True)
    # The only use of what the test kit has lost: the late events, and the column duplicates.
    text = text.replace("assert len(result.late) == 55\n", "").replace(
        ', result.rows[0]["duplicates"]) == (60, 5)', ") == 60"
    )

    names = [message.split()[-1] for message in run_examples(text, tmp_path)]

    assert names == ["lateness_ms", "OrderedAggregate"]
    assert all(f"`{name}`" in (ROOT / "CHANGELOG.md").read_text(encoding="utf-8") for name in names)


@pytest.mark.parametrize(
    ("text", "unapplied", "paused"),
    [
        (MODULE, (), []),
        (MODULE.replace('key="site"', 'key="metric"'), ("app.py",), []),
        (MODULE.replace("> 20", "> 25"), ("app.py",), ["warm"]),
        ("broken(", ("app.py",), ["warm"]),
    ],
    ids=["unchanged", "other key", "other function", "broken"],
)
def test_services_run_the_deployed_pipelines_whatever_their_file_says(tmp_path, text, unapplied, paused):
    for name, content in (("deployed", MODULE), ("edited", text)):
        (tmp_path / name).mkdir()
        (tmp_path / name / "app.py").write_text(content)
    settings, edited = (
        settings_from({"worker.shipped": False, "worker.declarations": str(tmp_path / name / "app.py")})
        for name in ("deployed", "edited")
    )
    deployed = load_catalog(settings)

    running = plan_declarations(edited, combine_with_files(edited, describe_declarations(settings, deployed)))

    assert [view.digest for view in running.views] == [view.digest for view in deployed.views]
    assert (running.unapplied_files, list(running.unavailable)) == (unapplied, paused)


def test_a_row_becomes_final_and_a_silent_key_raises_its_rule():
    hours = Pipeline(READINGS, key="sensor_id", window=Tumbling(HOUR), table="hours")
    declaration = Declaration(hours, alerts=AlertRule("is-silent", "hours", Silence(timedelta(minutes=30))))
    events = [reading(0), reading(0, "b"), reading(65, "b")]

    result = run(declaration, events, until=NOON + timedelta(minutes=70))

    assert [row["final"] for row in result.tables["hours"]] == [True, True, False]
    assert [(alert["rule"], alert["key"], alert["state"]) for alert in result.alerts] == [("is-silent", "a", "firing")]


def test_the_rows_of_expired_events_stay():
    source = replace(READINGS, retention=timedelta(days=1))
    hours = Pipeline(source, key="sensor_id", window=Tumbling(HOUR), aggregates={"mean": Mean("value")}, table="hours")
    later = 5 * 24 * 60
    timeline = [
        At(NOON, [reading(-10), reading(-5, value=2.0)]),
        At(NOON + timedelta(days=5), [reading(later), reading(-7)]),
    ]

    result = run(hours, timeline)

    assert [row["mean"] for row in result.rows] == [1.5, 1.0]
    assert len(result.dead_letters) == 1


def test_the_shipped_sensor_views_accept_a_retention():
    catalog = Catalog([load_shipped("iot"), Declaration(topics=replace(READINGS, retention=timedelta(days=90)))])
    assert catalog.tables["iot_readings"].retention_ms == 90 * 24 * HOUR


def test_tables_have_the_documented_partition_keys():
    def declare(name, window, table=None, key=("meter", "floor")):
        return Pipeline(USES, key=key, window=window, aggregates={"site": Last("site")}, table=table or name)

    pipelines = (
        declare("minutes", Tumbling(60_000)),
        declare("hours", Tumbling(HOUR)),
        declare("total", Tumbling(HOUR), key=()),
        declare("floors", Tumbling(HOUR), Table("floors", "floor", clustering="meter", retention_days=2)),
        declare("latest", Latest()),
        Pipeline(Topic("uses", "Use", "meter", "at"), key="meter", window=Tumbling(HOUR), table="uses"),
    )
    catalog = Catalog([Declaration(pipelines, schemas=SCHEMAS)])

    assert {view.name: view.layout.partition_key for view in catalog.views} == {
        "minutes": ("meter", "floor", "day"),
        "hours": ("meter", "floor", "month"),
        "total": ("month",),
        "floors": ("floor", "day"),
        "latest": ("meter", "floor"),
        "uses": ("meter", "month"),
    }
    assert list(catalog.tables) == ["test_uses", "uses_events"]


def test_deleted_posts_and_accounts_leave_the_shipped_counts():
    common = {"network": "n", "event_time": NOON}
    posts = [
        {"post_id": f"{author}/{n}", "author_id": author, "text": "", "hashtags": ["x"]}
        for author in "ab"
        for n in "12"
    ]
    deletions = [{"post_id": "a/1", "author_id": "unknown"}, {"post_id": "b/*", "author_id": "b"}]
    events = {
        "social.posts": [post | common for post in posts],
        "social.deletions": [one | common for one in deletions],
    }

    tables = run(load_shipped("social"), events).tables

    assert [
        (row["count"], row["distinct"]) for name in ("network_minute", "hashtag_minute") for row in tables[name]
    ] == [(1, 1)] * 2
    assert [row["top_counts"] for row in tables["trending_hour"]] == [[1.0]]
    assert [(row["author_id"], row["count"]) for row in tables["author_sessions"]] == [("a", 1)]
