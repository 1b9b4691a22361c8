"""Finds topics and keyspaces that keep their data less safely than they could. All functions block."""

import json
from collections.abc import Iterator

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics.counts import count_of, join_names
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.lease_topic import name_lease_topic
from fluvial.deployment.monitoring.observations import Problem
from fluvial.deployment.monitoring.servers import TIMEOUT_SECONDS
from fluvial.deployment.provision.replication import (
    choose_replicas,
    count_nodes,
    format_replication,
    list_brokers,
    plan_reassignment,
    read_replication,
)
from fluvial.deployment.provision.topic_settings import find_unsafe_topics
from fluvial.deployment.provision.topics import topic_specs
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


def check_topic_settings(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Return a problem for each way in which the settings of topics can lose records."""
    admin = KafkaAdmin.connect(settings.kafka, TIMEOUT_SECONDS)
    unsafe_topics = find_unsafe_topics(admin, topic_specs(catalog, settings.kafka, settings.worker.group))
    for risk in dict.fromkeys(one.risk for one in unsafe_topics):
        affected = [one for one in unsafe_topics if one.risk == risk]
        what = f"{affected[0].problem} in {join_names([one.topic for one in affected])}, so {risk}"
        details = (Problem(f"topic {one.topic}: {one.problem}", one.hint, risk, "topics") for one in affected)
        yield Problem(what, "run fluvial apply", details=tuple(details))


def check_topic_replicas(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Return a problem if Kafka has brokers for further replicas, unless the settings choose a number."""
    kafka = settings.kafka
    if kafka.replication_factor is not None:
        return
    admin = KafkaAdmin.connect(kafka, TIMEOUT_SECONDS)
    specs = topic_specs(catalog, kafka, settings.worker.group)
    metadata = admin.metadata()
    brokers = len(list_brokers(metadata))
    replicas = choose_replicas(brokers)
    topics = metadata.topics.keys() & {name_lease_topic(settings), *(spec.name for spec in specs)}
    if partitions := plan_reassignment(metadata, topics, replicas):
        what = f"kafka has {brokers} brokers, but fewer than {replicas} replicas of {count_of(len(partitions), 'partition')}"
        assignment = json.dumps({"version": 1, "partitions": partitions}, separators=(",", ":"))
        remedy = (
            f"run kafka-reassign-partitions --bootstrap-server {kafka.brokers} --execute --reassignment-json-file FILE, "
            f"and `fluvial apply` when that has finished. FILE has: {assignment}"
        )
        details = (Problem(what, remedy, "a lost disk can lose acknowledged events", "topics"),)
        yield Problem(what, "run fluvial doctor, which prints the input of kafka-reassign-partitions", details=details)


def check_keyspace_replicas(settings: Settings) -> Iterator[Problem]:
    """Return a problem if a data centre has nodes for further replicas, unless the settings choose a number."""
    cassandra = settings.cassandra
    if cassandra.replication_factor is not None:
        return
    with connected(cassandra, "read") as session:
        nodes = count_nodes(session)
        options = read_replication(session, cassandra.keyspace) or {}
    present = {name: int(count) for name, count in options.items() if count.isdigit()}
    short = [name for name in sorted(nodes) if 0 < present.get(name, 0) < choose_replicas(nodes[name])]
    if short:
        # One at a time: a quorum could otherwise consist of new replicas, which are empty until the repair.
        raised = format_replication(present | {name: present[name] + 1 for name in short})
        yield Problem(
            f"keyspace {cassandra.keyspace} has {count_of(present[short[0]], 'replica')} "
            f"on the {nodes[short[0]]} nodes of {short[0]}",
            f"run ALTER KEYSPACE {cassandra.keyspace} WITH replication = {raised}, "
            f"and then nodetool repair --full {cassandra.keyspace} on each node",
            "while one node is down, reads and writes fail",
            "tables",
        )
