"""One command at a time on real servers. `tests/simulation/test_command_lease.py` has the overlaps at each failpoint."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.admin import KafkaAdmin, admin_client
from fluvial.base.transport.deployment import deployment_topic, open_worker_records, read_deployment
from fluvial.base.transport.topic_deletion import request_deletion
from fluvial.deployment.provision import lease
from fluvial.deployment.provision.topics import TopicSpec, delete_topics, ensure_topics
from fluvial.settings import Clients
from support.deployment import separate_deployment
from support.view_deployments import deployed_views
from support.waiting import until

pytestmark = [pytest.mark.extended, pytest.mark.integration]

SQL = """
CREATE TABLE readings (meter VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL) WITH (key = 'meter', time = 'event_time');
CREATE MATERIALIZED VIEW totals AS SELECT meter, count(*) AS n FROM readings GROUP BY meter;
"""


def test_commands_wait_for_the_living_and_replace_the_suspended_and_the_dead(cluster_settings, tmp_path, monkeypatch):
    with deployed_views(cluster_settings, tmp_path, SQL) as views:
        commands = views.commands
        settings = views.settings
        admin = KafkaAdmin.connect(settings.kafka)
        record_place = settings.kafka.topic(deployment_topic(settings.worker.group)), 0
        views.publish("readings", [{"meter": f"m{n % 7}", "event_time": datetime.now(UTC)} for n in range(50)])
        views.catch_up()

        with monkeypatch.context() as patch, lease.hold_command_lease(settings, "a long command"):
            patch.setattr(lease, "WAIT_SECONDS", 0)
            refusal = commands.run("sql", "--yes", "DELETE FROM readings", code=1).err
            assert "`a long command`" in refusal
            assert f"pid {os.getpid()}, since 20" in refusal
            plan = json.loads(commands.run("plan", "--format", "json").out)
            assert plan["running_command"]["command"] == "a long command"
            assert "`a long command`" in commands.run("status", code=None).out

        def has_open_transaction():
            return admin.last_stable_offset(record_place) < admin.end_offsets([record_place])[record_place]

        # No check of the lease lies between that failpoint and the commit, so only Kafka can refuse it.
        variables = {failpoints.VARIABLE: "lease.before-commit=pause:5", "FLUVIAL_KAFKA__SESSION_SECONDS": "6"}
        with commands.started("apply", "--yes", "--rebuild", "readings", **variables) as zombie:
            until(has_open_transaction, 120)
            zombie.send_signal(signal.SIGSTOP)
            takeover = commands.run("apply", "--yes")
            assert f"pid {zombie.pid}," in takeover.err
            assert "No changes" in takeover.out
            record = read_deployment(settings)
            zombie.send_signal(signal.SIGCONT)
            assert zombie.wait(120) == 1
        assert "has lost its lease" in (tmp_path / "fluvial-apply-1.log").read_text()
        assert read_deployment(settings) == record

        killing = {failpoints.VARIABLE: "lease.before-commit=kill@2"}
        with commands.started("apply", "--yes", "--rebuild", "readings", **killing) as killed:
            assert killed.wait(120) == -signal.SIGKILL
        assert "waiting for `fluvial apply`" not in commands.run("apply", "--yes").err
        assert views.differences() == {}


def test_late_deletion_spares_a_topic_that_was_created_again(cluster_settings):
    def delete_late(*request):
        """The command is suspended after its last check, while another one replaces the topic."""
        admin.client.delete_topics([replaced.name])[replaced.name].result(60)
        until(lambda: not admin.find_partition_counts([replaced.name]), 60)
        ensure_topics(admin.client, [replaced])
        return request_deletion(*request)

    with separate_deployment(cluster_settings, "late") as settings:
        admin = KafkaAdmin.connect(settings.kafka)
        specs = [TopicSpec(settings.kafka.topic(f"topic-{number}"), 1, 1, {}) for number in range(8)]
        names = [spec.name for spec in specs]
        replaced = specs[0]
        ensure_topics(admin.client, specs)
        with lease.hold_command_lease(settings.with_clients(Clients(delete_topics=delete_late)), "a zombie") as held:
            assert held.delete_topics(names)
        until(lambda: admin.find_partition_counts(names).keys() == {replaced.name}, 60)

        with lease.hold_command_lease(settings, "a command"):
            delete_topics(admin.client, names)
        assert not admin.find_partition_counts(names)


def test_commands_that_start_together_on_a_new_kafka_take_turns(cluster_settings):
    def count_up(_):
        with lease.hold_command_lease(settings, "a counter"):
            count = (topic.read_newest("count") or 0) + 1
            topic.write_fenced({"count": count})

    with separate_deployment(cluster_settings, "turns") as settings, ThreadPoolExecutor(5) as pool:
        topic = open_worker_records(settings)
        ensure_topics(admin_client(settings.kafka), [TopicSpec(topic.name, 1, 1, {})])
        list(pool.map(count_up, range(5)))

        assert topic.read_newest("count") == 5
