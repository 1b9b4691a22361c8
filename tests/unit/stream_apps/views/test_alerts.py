"""Rows of a view fire and resolve alerts."""

import asyncio
import json
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.base.formats.row_versions import MAX_OFFSET
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.errors import PipelineError
from fluvial.serving.api.access import series_by_id
from fluvial.stream_apps.checkpoints import chunked_dict
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.plan.views.shuffle_schemas import SHARED_SHUFFLE_TOPIC
from fluvial.stream_apps.views.messages.marks import AlertMark, ErasureMark
from fluvial.stream_apps.views.runtime.alerts import ViewAlerts
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords
from fluvial.testing import run
from fluvial.testing.memory import PARTITIONS, Deployment
from support.checkpoint_owners import HERE, Kafka, Owner
from support.epoch_cluster import Cluster
from support.markdown import find_file, tutorial_views
from support.memory_workers import MemoryWorker

PAGE = Path(__file__).parents[4] / "docs" / "results.md"
TABLE = "CREATE TABLE tanks (id INT PRIMARY KEY, site VARCHAR, level INT, day DATE);"


def declare(select, options="alert = true"):
    return Declaration.from_sql(f"{TABLE} CREATE MATERIALIZED VIEW low WITH ({options}) AS {select}")


def start_worker(declaration):
    """Return a function that publishes rows, and returns all alerts."""
    worker = MemoryWorker(Deployment(Catalog([declaration])))

    def publish(table, *rows):
        worker.publish_events(table, rows)
        return worker.run().alerts

    return publish


def list_states(alerts):
    return [(alert["key"], alert["state"]) for alert in alerts]


def test_documented_view_fires_after_15_minutes_ignores_updates_and_resolves():
    publish = start_worker(Declaration.from_sql(tutorial_views().text + find_file(PAGE, "alerts.sql").text))
    publish("limits", {"meter": "m1", "max_power": 7}, {"meter": "m2", "max_power": 14})

    def measure(minute, power):
        reading = {"event_time": f"2026-03-01T10:{minute:02}:00Z", "power": power}
        return publish("readings", reading | {"meter": "m1"}, reading | {"meter": "m2"})

    assert measure(0, None) == measure(10, 8) == measure(24, 9) == []
    [fired] = measure(25, 8)
    assert [fired[name] for name in ("key", "state", "severity", "value", "bound")] == [
        "m1",
        "firing",
        "critical",
        8,
        7,
    ]
    assert [alert["source_offset"] for alert in measure(30, 12)] == [fired["source_offset"]]
    assert list_states(measure(35, 7)) == [("m1", "resolved")]


@pytest.mark.parametrize(("options", "key"), [("alert = true, key = 'site'", "a%2Cb"), ("alert = true", "")])
def test_equal_rows_of_several_partitions_share_an_alert(options, key):
    publish = start_worker(declare("SELECT site FROM tanks WHERE level < 5", options))
    [fired] = publish("tanks", *({"id": number, "site": "a,b", "level": 1} for number in range(6)))
    assert (fired["measure"], fired["value"]) == ("rows", 6)
    assert list_states(publish("tanks", *({"id": number, "level": 9} for number in range(5)))) == [(key, "firing")]
    assert list_states(publish("tanks", {"id": 5, "level": 9})) == [(key, "resolved")]


def test_null_empty_and_long_keys_are_different_alerts():
    sites = [None, "", "%00", "x" * 70_000, "x" * 70_001]
    rows = [{"id": number, "site": site} for number, site in enumerate(sites)]
    alerts = run(declare("SELECT DISTINCT site, day FROM tanks"), rows).alerts
    assert [len(alert["key"]) for alert in alerts] == [0, 3, 5, 1032, 1032]


def test_backfill_sends_only_the_newest_row_of_a_key():
    publish = start_worker(declare("SELECT DISTINCT site, day FROM tanks WHERE level < 5"))
    rows = [{"id": day, "site": "a", "level": 1, "day": f"2020-01-0{day}"} for day in (1, 2, 3)]
    assert [alert["state"] for alert in publish("tanks", *rows)] == ["suppressed", "suppressed", "firing"]
    alerts = publish("tanks", *(row | {"level": 9} for row in rows))
    assert [alert["state"] for alert in alerts] == ["suppressed", "suppressed", "resolved"]
    assert all(alert["resolved_at"] for alert in alerts)


def test_row_that_exists_only_until_the_other_side_of_a_join_arrives_does_not_fire():
    slow_side = "SELECT max(id) AS id FROM (SELECT site, max(id) AS id FROM tanks GROUP BY site) GROUP BY id % 2"
    declaration = declare(f"SELECT id FROM tanks ANTI JOIN ({slow_side}) USING (id)")
    assert list_states(run(declaration, [{"id": 1, "site": "a"}, {"id": 2, "site": "a"}]).alerts) == [("1", "firing")]


@pytest.mark.parametrize(("condition", "readable"), [("5", {"low"}), ("(SELECT avg(level) FROM tanks)", set())])
def test_key_with_a_prefix_reads_only_alerts_that_depend_on_its_own_ids(condition, readable):
    assert series_by_id(Catalog([declare(f"FROM tanks WHERE level < {condition}")]), "").tables & {"low"} == readable


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("alert = 'yes'", "alert is 'yes'"),
        ("severity = 'info'", "only an alert has a severity"),
        ("alert = true, severity = 'high'", "severity is 'high'"),
        ("alert = true, bound = 5", "bound is 5"),
        ("alert = true, value = 'levle'", "there is no column levle"),
        ("alert = true, value = 'site'", "column site is VARCHAR"),
    ],
)
def test_invalid_option_is_refused_with_its_place(options, problem):
    with pytest.raises(PipelineError, match=rf":1:\d+: {problem}"):
        Catalog([declare("FROM tanks", options)])


def end_epoch(cluster, *tanks):
    """Publish rows and a barrier, as another worker would, before this one has written a mark of its own."""
    cluster.publish_events("tanks", tanks)
    cluster._append_copies(cluster.prepare_barrier("low"))
    cluster.read_logs()
    for place in cluster._stages:
        cluster.restart(place)


def record_alerts(cluster, monkeypatch):
    """Return a list that gets the key, state and version of each published alert."""
    published = []

    def record(output):
        for columns in output.alerts:
            fields = (columns["key"].tolist(), columns["state"].tolist(), columns["source_offset"].values.tolist())
            published.extend(zip(*fields, strict=True))

    monkeypatch.setattr(cluster, "_write_alerts", record)
    return published


@pytest.mark.parametrize("mark_position", ["after the next epoch", "within the next epoch"])
def test_row_of_the_first_epoch_fires_although_the_worker_is_slow(mark_position, monkeypatch):
    cluster = Cluster(declare("SELECT id FROM tanks WHERE level < 5"))
    published = record_alerts(cluster, monkeypatch)
    end_epoch(cluster, {"id": 1, "level": 1})
    cluster.publish_events("tanks", [{"id": 1, "level": 9}])
    cluster._append_copies(cluster.prepare_barrier("low"))
    if mark_position == "within the next epoch":
        cluster._process(("tanks", 0))
        cluster.write_own_marks()
    end_epoch(cluster)
    cluster.catch_up()
    [(_, first_state, first_version), (_, last_state, last_version)] = published
    assert (first_state, last_state) == (b"firing", b"resolved")
    assert first_version < last_version


def test_erased_row_does_not_fire_later():
    cluster = Cluster(declare("SELECT id FROM tanks WHERE level < 5"))
    end_epoch(cluster, {"id": 1, "level": 1}, {"id": 2, "level": 1})
    plan = cluster.deployment.plans["tanks"]
    marks = [ErasureMark.of("id", ["1"]).as_record(plan, partition) for partition in range(PARTITIONS)]
    cluster._append_copies([EncodedRecords("tanks", marks)])
    end_epoch(cluster)
    assert list_states(cluster.run().alerts) == [("2", "firing")]


@pytest.mark.parametrize(
    ("earlier_digests", "keys"), [((), ["1", "2"]), (("former",), ["2"])], ids=["added", "rebuilt"]
)
def test_rows_that_come_and_go_during_apply_fire_unless_the_predecessor_has_seen_them(
    earlier_digests, keys, monkeypatch
):
    rebuilds = {"low": Rebuild("digest", 0, earlier_digests=earlier_digests)}
    monkeypatch.setattr(
        "fluvial.stream_apps.worker.stage.DeploymentRecord", partial(DeploymentRecord, rebuilds=rebuilds)
    )
    cluster = Cluster(declare("SELECT id FROM tanks WHERE level < 5"))
    plan = cluster.deployment.plans[SHARED_SHUFFLE_TOPIC]
    for tank, mark in ((1, AlertMark()), (2, AlertMark(through=MAX_OFFSET))):
        for level in (9, 1, 9):
            end_epoch(cluster, {"id": tank, "level": level})
        assert cluster.run().alerts == []
        marks = [mark.as_record(plan, partition, "low", 0) for partition in range(PARTITIONS)]
        cluster._append_copies([EncodedRecords(plan.topic, marks)])
    assert list_states(cluster.run().alerts) == [(key, "resolved") for key in keys]


@pytest.mark.parametrize("count", [3_000, 12_000])
def test_checkpoint_encodes_and_writes_only_the_chunks_of_changed_alerts(count, monkeypatch):
    [view] = Catalog([declare("SELECT id FROM tanks", "alert = true, key = 'id'")]).views
    alerts = ViewAlerts(view, 0, 0, None)
    kafka = Kafka()
    store = Owner(kafka).store

    def change(keys, sign, offset):
        names = [SIGN, ID, *view.outputs, *view.alert_columns]
        rows = [dict(zip(names, (sign, key, key, str(key), None, 1.0, 1.0), strict=True)) for key in keys]
        alerts.observe(pa.Table.from_pylist(rows), offset)
        alerts.update(MAX_OFFSET, offset, 0)
        return asyncio.run(store.write(kafka, HERE, offset, {"components": {"low": {"arrays": alerts.state()}}}))

    change(range(count), 1, 1)
    monkeypatch.setattr(chunked_dict, "json", Mock(wraps=json))
    assert change([7], -1, 2).changed == 4  # the offset, and a chunk each of rows, their JSON and alerts
    assert chunked_dict.json.dumps.call_count == 3

    alerts = ViewAlerts(view, 0, 0, None)
    alerts.restore(store.load([HERE])[HERE]["components"]["low"]["arrays"])
    change(range(8, count), -1, 3)
    _, _, rows, active, pending = json.loads(alerts.state()["alerts"].tobytes())
    assert (len(rows), len(active), pending) == (7, 7, [])
