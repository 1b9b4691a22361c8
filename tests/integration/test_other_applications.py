"""One running deployment beside other applications, with their transactions, timestamps and consumer groups."""

import asyncio
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition

from fluvial import Fluvial
from fluvial.base.formats.columnar.records import EARLIEST_MS
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.record_batches import TICK_HEADER
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.connection import aiokafka_config
from fluvial.base.transport.groups import CommittedOffsets
from fluvial.base.transport.ranges import SMALL_FETCHES, ReadOptions, read_range
from fluvial.deployment.monitoring.server_status import kafka_status
from fluvial.deployment.trimming import trim_topics
from fluvial.errors import TransportError
from fluvial.producers.kafka_clock import event_clock
from fluvial.services import trimming
from fluvial.stream_apps.views.messages.marks import EPOCH_HEADER, MARK_KEY, REFRESH_HEADER
from fluvial.stream_apps.views.scheduling.copier_watch import MAX_LAG_MS
from support.other_systems import source_topic
from support.settings import configured
from support.transport import change_topic_setting
from support.view_deployments import deployed_views
from support.waiting import until

pytestmark = [
    pytest.mark.integration,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

DECLARATIONS = """
CREATE TABLE devices (id INTEGER PRIMARY KEY);
CREATE TABLE beats (device VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'device', time = 't');
CREATE TABLE copied (device VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL)
WITH (key = 'device', time = 't', external = '{source}', format = 'json');
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM devices;
CREATE MATERIALIZED VIEW recent AS SELECT count(*) AS n FROM beats WHERE t > now() - INTERVAL 30 MINUTE;
CREATE MATERIALIZED VIEW recently_copied AS SELECT count(*) AS n FROM copied WHERE t > now() - INTERVAL 30 MINUTE;
"""
AHEAD_MS = 50 * 60_000
WAIT_SECONDS = 240


@pytest.fixture(scope="module")
def source(cluster_settings):
    with source_topic(cluster_settings.kafka, 1) as topic:
        yield topic


@pytest.fixture(scope="module")
def views(cluster_settings, source, tmp_path_factory):
    """Run all services in a thread. Their timer for trimming is short, and does nothing until a test says so."""
    has_ended = threading.Event()

    async def run_services():
        settings = configured(views.settings, worker={"checkpoint_seconds": 2.0})
        async with Fluvial(settings=settings) as app, app.running():
            await asyncio.to_thread(has_ended.wait)

    sql = DECLARATIONS.format(source=source.name)
    with (
        deployed_views(cluster_settings, tmp_path_factory.mktemp("views"), sql, is_upgraded=True) as views,
        pytest.MonkeyPatch.context() as patch,
        ThreadPoolExecutor(1) as pool,
    ):
        patch.setattr(trimming, "TRIM_SECONDS", 1.0)
        patch.setattr(trimming, "trim_topics", lambda *_: None)
        services = pool.submit(asyncio.run, run_services())
        yield views
        has_ended.set()
        services.result()


def read_count(views, view):
    return sum(views.read(view)["n"].to_pylist())


def wait_for_count(views, view, count):
    until(lambda: read_count(views, view) == count, WAIT_SECONDS, f"{view} is {count}")


def publish_beats(views):
    views.publish("beats", [{"device": device, "t": datetime.now(UTC)} for device in "abcdef"])


@pytest.mark.extended
def test_clock_advances_although_the_source_always_has_an_open_transaction(views, source):
    def begin_transaction(name):
        producer = source.producer(**{"transactional.id": source.name + name, "transaction.timeout.ms": 600_000})
        producer.init_transactions(120)
        producer.begin_transaction()
        producer.produce(source.name, json.dumps({"device": name, "t": datetime.now(UTC).isoformat()}))
        assert producer.flush(60) == 0
        return producer

    committed, aborted, unfinished = map(begin_transaction, "abc")
    opened_at = time.monotonic()
    aborted.abort_transaction(60)
    until(lambda: time.monotonic() > opened_at + MAX_LAG_MS / 1000, 60, "earlier progress of the copier is too old")
    committed.commit_transaction(60)
    wait_for_count(views, "recently_copied", 1)
    unfinished.commit_transaction(60)
    wait_for_count(views, "recently_copied", 2)


def test_timestamp_in_the_future_moves_no_clock(views, source, caplog):
    kafka = views.settings.kafka
    topic = views.catalog.tables["beats"].topic
    count = read_count(views, "recent")
    change_topic_setting(kafka, topic, "message.timestamp.type", "CreateTime")
    publish_beats(views)
    records = read_range(kafka, topic, {0: (0, None)}, ReadOptions(topic, SMALL_FETCHES, 60))
    event, *_ = (record for _, record in records if record.value)
    producer = source.producer()
    producer.produce(topic, event.value, event.key, 0, timestamp=int(1000 * time.time()) + AHEAD_MS)
    assert producer.flush(60) == 0
    publish_beats(views)

    wait_for_count(views, "recent", count + 13)
    assert "setting it back" not in caplog.text
    assert event_clock(kafka, {topic: 2})() < 1000 * time.time() + AHEAD_MS / 2


@pytest.mark.extended
def test_clock_that_is_already_ahead_is_set_back(views, source, caplog):
    count = read_count(views, "recent")
    barrier_of_0_4 = {
        TICK_HEADER: str(EARLIEST_MS),
        EPOCH_HEADER: str(int(1000 * time.time()) + AHEAD_MS),
        REFRESH_HEADER + "recent": "0",
    }
    producer = source.producer()
    for partition in range(2):
        producer.produce(views.catalog.tables["beats"].topic, None, MARK_KEY, partition, headers=barrier_of_0_4)
    assert producer.flush(60) == 0
    publish_beats(views)

    async def read_after_waiting():
        async with Fluvial(settings=views.settings) as app:
            await app.query("recent", wait=WAIT_SECONDS)

    wait_for_count(views, "recent", count + 6)
    assert "the clock of view recent is" in caplog.text
    publish_beats(views)
    asyncio.run(read_after_waiting())
    assert read_count(views, "recent") == count + 12


def test_timer_trims_up_to_a_group_with_foreign_metadata_but_not_while_groups_are_missing(views, monkeypatch, caplog):
    kafka = views.settings.kafka
    topic = views.catalog.tables["devices"].topic
    group = f"{topic}-billing"
    offsets = {(topic, 0): 2, (topic, 1): 3}
    admin = KafkaAdmin.connect(kafka)
    problems = ["a broker does not answer"]
    list_all_groups = KafkaAdmin.list_groups
    list_all_protocols = KafkaAdmin.list_group_protocols

    def list_groups(admin):
        """Leave out those of other tests, which take long to read."""
        listing = list_all_groups(admin)
        return replace(listing, states={group: listing.states[group]})

    def list_group_protocols(admin):
        if problems:
            raise TransportError(problems[0])
        return {group: list_all_protocols(admin)[group]}

    async def commit():
        """Like Java's client, aiokafka ends the metadata without a zero byte."""
        commits = {
            TopicPartition(*place): (offset, "billing-7d9f8c6b5-x2x4q.prod") for place, offset in offsets.items()
        }
        async with AIOKafkaConsumer(group_id=group, enable_auto_commit=False, **aiokafka_config(kafka)) as consumer:
            consumer.assign(list(commits))
            await consumer.commit(commits)

    views.publish("devices", [{"id": number} for number in range(20)])
    wait_for_count(views, "total", 20)
    asyncio.run(commit())
    monkeypatch.setattr(KafkaAdmin, "list_groups", list_groups)
    monkeypatch.setattr(KafkaAdmin, "list_group_protocols", list_group_protocols)
    monkeypatch.setattr(
        trimming, "trim_topics", lambda settings, plans, ms: trim_topics(settings, plans, ms + 8 * DAY_MS)
    )
    until(lambda: problems[0] in caplog.text, WAIT_SECONDS, "the worker warns")
    assert set(admin.first_offsets(offsets).values()) == {0}
    assert [status.topic for status in kafka_status(kafka).groups] == [topic]
    with closing(CommittedOffsets(kafka, group)) as committed:
        for _ in range(20):  # the bytes after the metadata vary
            assert committed.read_commits(offsets, 60).keys() == offsets.keys()

    def is_trimmed():
        views.publish("devices", [{"id": number} for number in range(21)])  # both checkpoints must pass the offsets
        return admin.first_offsets(offsets) == offsets

    problems.clear()
    until(is_trimmed, WAIT_SECONDS, "the topic begins at the offsets of the group")
    wait_for_count(views, "total", 21)
