"""The retention that tables, dead letters and segments need."""

from dataclasses import dataclass

import pytest

from fluvial.deployment.provision.topic_settings import find_short_retentions, raise_settings
from fluvial.deployment.provision.topics import KEEP_RECORDS, KEEP_TOMBSTONES, topic_specs
from fluvial.errors import TransportError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_undeployed_catalog

SQL = """
CREATE TABLE events (event_time TIMESTAMPTZ NOT NULL) WITH (time = 'event_time');
CREATE TABLE unread (id INTEGER PRIMARY KEY);
CREATE TABLE copied (id INTEGER PRIMARY KEY) WITH (external = 'theirs', format = 'json');
CREATE TABLE captured (id INTEGER PRIMARY KEY) WITH (external = 'database', format = 'debezium');
CREATE MATERIALIZED VIEW ids AS FROM events;
"""


@dataclass
class OneTopic:
    config: dict[str, str]
    denied: str = ""

    def find_partition_counts(self, topics):
        return {"topic": 1} if "topic" in topics else {}

    def find_topic_configs(self, topics):
        return {} if self.denied == "DescribeConfigs" else dict.fromkeys(topics, self.config)

    def alter_topic_config(self, topic, config):
        if self.denied:
            raise TransportError("not authorized", hint="grant it")
        self.config = self.config | config


def raise_retentions(admin, requirements):
    return raise_settings(admin, find_short_retentions(admin, requirements))


def test_all_kinds_of_tables_and_their_dead_letters_are_created_without_limits(tmp_path):
    (tmp_path / "views.sql").write_text(SQL)
    settings = Settings(worker={"declarations": str(tmp_path / "views.sql"), "shipped": False})
    configs = {spec.name: spec.config for spec in topic_specs(load_undeployed_catalog(settings), settings.kafka, "w")}
    unlimited = {name for name, config in configs.items() if config.items() >= KEEP_RECORDS.config.items()}
    tables = {"events", "unread", "copied", "captured"}
    with_letters = {*tables, "copied.source", "captured.source", "fluvial.ids"}
    assert unlimited == tables | {f"{topic}.dead-letter" for topic in with_letters}
    assert configs["w.checkpoints.segments"]["delete.retention.ms"] == "604800000"


@pytest.mark.parametrize("limit", [{"retention.ms": "1"}, {"retention.bytes": "1"}, {"cleanup.policy": "compact"}])
def test_each_limit_of_a_table_is_removed_once(limit):
    admin = OneTopic({**KEEP_RECORDS.config, **limit})
    requirements = {"topic": KEEP_RECORDS, "missing": KEEP_RECORDS}
    assert [finding.state for finding in raise_retentions(admin, requirements)] == ["altered"]
    assert admin.config == KEEP_RECORDS.config
    assert raise_retentions(admin, requirements) == []


@pytest.mark.parametrize(("before", "after"), [("60000", "604800000"), ("1000000000", "1000000000")])
def test_the_retention_of_tombstones_is_never_lowered(before, after):
    admin = OneTopic({"delete.retention.ms": before})
    raise_retentions(admin, {"topic": KEEP_TOMBSTONES})
    assert admin.config == {"delete.retention.ms": after}


@pytest.mark.parametrize("denied", ["DescribeConfigs", "AlterConfigs"])
def test_a_missing_permission_is_only_a_warning(denied, caplog):
    assert raise_retentions(OneTopic({"retention.ms": "1"}, denied), {"topic": KEEP_RECORDS}) == []
    assert "Kafka also deletes records that no worker has stored" in caplog.text
