"""Replication follows the size of the cluster, unless the settings choose a number."""

import json
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, KafkaException

from fluvial import Declaration
from fluvial.deployment.monitoring.inspection import durability
from fluvial.deployment.provision.tables import ensure_keyspace
from fluvial.deployment.provision.topics import ensure_topics, topic_specs
from fluvial.errors import ProvisioningError
from fluvial.settings import CassandraSettings, Clients, Settings
from fluvial.stream_apps.plan.graph import Catalog

CATALOG = Catalog([Declaration.from_sql("CREATE TABLE coins (meter VARCHAR PRIMARY KEY);")])


class Kafka:
    """The admin client of a cluster. Its controller also knows the brokers that are down."""

    def __init__(self, brokers: int, down: int = 0) -> None:
        self.registered = brokers
        self.live = brokers - down
        self.topics: dict[str, SimpleNamespace] = {}

    def list_topics(self, topic=None, timeout=None):
        return SimpleNamespace(topics=dict(self.topics), brokers=dict.fromkeys(range(self.live)))

    def create_topics(self, topics, validate_only=False, **_):
        if any(topic.replication_factor > self.registered for topic in topics):
            refusal = KafkaException(KafkaError(KafkaError.INVALID_REPLICATION_FACTOR))
            return {topic.topic: Mock(result=Mock(side_effect=refusal)) for topic in topics}
        for topic in () if validate_only else topics:
            partitions = {number: SimpleNamespace() for number in range(topic.num_partitions)}
            self.topics[topic.topic] = SimpleNamespace(partitions=partitions, config=topic.config, error=None)
            for number in partitions:
                replicas = [(number + one) % self.registered for one in range(topic.replication_factor)]
                self.assign(topic.topic, number, replicas, in_sync=len(replicas))
        return {topic.topic: Mock() for topic in topics}

    def describe_configs(self, resources, **_):
        def describe(topic):
            return {name: SimpleNamespace(value=value) for name, value in self.topics[topic].config.items()}

        return {resource: Mock(**{"result.return_value": describe(resource.name)}) for resource in resources}

    def assign(self, topic, partition, replicas, in_sync):
        self.topics[topic].partitions[partition] = SimpleNamespace(replicas=replicas, isrs=replicas[:in_sync])

    def open_settings(self, **kafka) -> Settings:
        return Settings(kafka=kafka).with_clients(Clients(kafka_admin=lambda config: self))

    def provision(self, **kafka) -> set[tuple[int, str]]:
        """Return the replicas and the ``min.insync.replicas`` that the topics have afterwards."""
        settings = self.open_settings(**kafka)
        findings = ensure_topics(self, topic_specs(CATALOG, settings.kafka, settings.worker.group))
        assert "differs" not in {finding.state for finding in findings}
        return {(len(one.partitions[0].replicas), one.config["min.insync.replicas"]) for one in self.topics.values()}


@pytest.mark.parametrize(
    ("brokers", "down", "chosen", "expected"),
    [
        (1, 0, {}, (1, "1")),
        (2, 0, {}, (2, "1")),
        (3, 0, {}, (3, "2")),
        (9, 0, {}, (3, "2")),
        (3, 2, {}, (3, "2")),
        (2, 1, {}, (2, "1")),
        (3, 0, {"replication_factor": 1}, (1, "1")),
        (5, 0, {"replication_factor": 5}, (5, "2")),
        (3, 0, {"min_insync_replicas": 1}, (3, "1")),
    ],
)
def test_all_new_topics_get_the_replicas_of_the_cluster(brokers, down, chosen, expected):
    kafka = Kafka(brokers, down)
    assert kafka.provision(**chosen) == {expected}
    assert not list(durability.check_topic_replicas(kafka.open_settings(**chosen), CATALOG))
    assert not list(durability.check_topic_settings(kafka.open_settings(**chosen), CATALOG))


def test_topics_never_get_fewer_replicas_than_must_be_in_sync():
    with pytest.raises(ProvisioningError, match="cannot create topic"):
        Kafka(1).provision(min_insync_replicas=2)


def test_status_leads_from_one_replica_to_three_with_two_in_sync():
    kafka = Kafka(3)
    kafka.provision(replication_factor=1)
    assert kafka.provision() == {(1, "1")}
    settings = kafka.open_settings()
    [problem] = durability.check_topic_replicas(settings, CATALOG)
    assert problem.what.startswith("kafka has 3 brokers, but fewer than 3 replicas of")
    partitions = json.loads(problem.details[0].do.partition("FILE has: ")[2])["partitions"]

    for one in partitions:
        assert one["replicas"][0] == kafka.topics[one["topic"]].partitions[one["partition"]].replicas[0]
        assert sorted(one["replicas"]) == [0, 1, 2]
        kafka.assign(**one, in_sync=1)
    assert not list(durability.check_topic_replicas(settings, CATALOG))
    assert not list(durability.check_topic_settings(settings, CATALOG))  # writes would stop

    for one in partitions:
        kafka.assign(**one, in_sync=3)
    [problem] = durability.check_topic_settings(settings, CATALOG)
    assert problem.do == "run fluvial apply"
    assert len(problem.details) == len(kafka.topics)


def open_cassandra(nodes: dict[str, int], replication: dict[str, str] | None) -> Mock:
    session = Mock()
    hosts = [SimpleNamespace(datacenter=name) for name, count in nodes.items() for _ in range(count)]
    session.cluster.metadata.all_hosts.return_value = hosts
    options = {"class": "org.apache.cassandra.locator.NetworkTopologyStrategy", **(replication or {})}
    session.execute().one.return_value = replication and SimpleNamespace(replication=options)
    return session


@pytest.mark.parametrize(("nodes", "chosen", "expected"), [(1, None, 1), (2, None, 2), (7, None, 3), (7, 1, 1)])
def test_new_keyspace_gets_the_replicas_of_its_data_centre(nodes, chosen, expected):
    session = open_cassandra({"here": nodes, "elsewhere": 5}, None)
    ensure_keyspace(session, CassandraSettings(local_datacenter="here", replication_factor=chosen))
    assert session.execute.call_args.args[0].endswith(f"{{'class': 'NetworkTopologyStrategy', 'here': {expected}}}")


@pytest.mark.parametrize(
    ("present", "chosen", "advised"),
    [
        ({"a": "1"}, None, "'a': 2}"),
        ({"a": "2", "b": "2"}, None, "'a': 3, 'b': 2}"),
        ({"a": "3", "b": "1"}, None, "'a': 3, 'b': 2}"),
        ({"a": "3"}, None, None),
        ({"a": "1"}, 1, None),
    ],
)
def test_status_asks_for_one_more_replica_of_the_keyspace(monkeypatch, present, chosen, advised):
    session = open_cassandra({"a": 4, "b": 2}, present)
    monkeypatch.setattr(durability, "connected", lambda *_: nullcontext(session))
    settings = Settings(cassandra={"local_datacenter": "a", "replication_factor": chosen})
    assert ensure_keyspace(session, settings.cassandra).state == "verified"
    remedies = [problem.do for problem in durability.check_keyspace_replicas(settings)]
    assert [advised in remedy for remedy in remedies] == ([True] if advised else [])
