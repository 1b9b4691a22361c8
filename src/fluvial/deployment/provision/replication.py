"""How many replicas topics and the keyspace should have. Unless the settings say so, that follows the size of the cluster.

Only new topics and keyspaces get that number. Adding replicas to existing ones copies all their data, and Cassandra also needs
a repair, so the operator chooses the moment. `fluvial status` asks for it.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from itertools import cycle, islice
from typing import Any

from confluent_kafka.admin import ClusterMetadata

from fluvial.base.formats.quoting import quote_text

MAX_DEFAULT_REPLICAS = 3
MIN_INSYNC = "min.insync.replicas"


def choose_replicas(servers: int) -> int:
    """Return the default replication factor for a number of brokers, or of nodes in a data centre."""
    return max(min(servers, MAX_DEFAULT_REPLICAS), 1)


def choose_min_insync(replicas: int) -> int:
    """Return the default of ``min.insync.replicas``. Writes go on while one broker is down."""
    return 2 if replicas > 2 else 1


def list_brokers(metadata: ClusterMetadata) -> list[int]:
    """Return the ids of all brokers. A broker that is down only appears as a replica."""
    partitions = (partition for topic in metadata.topics.values() for partition in topic.partitions.values())
    return sorted(set(metadata.brokers).union(*(partition.replicas for partition in partitions)))


def plan_reassignment(metadata: ClusterMetadata, topics: Collection[str], replicas: int) -> list[dict[str, Any]]:
    """Return the partitions of some topics that have fewer replicas, in the format of kafka-reassign-partitions.

    Each keeps its replicas, and gets the brokers that follow its first one. So they are spread as evenly as their leaders.
    """
    brokers = list_brokers(metadata)
    assignments = []
    for topic in sorted(topics):
        for number, partition in sorted(metadata.topics[topic].partitions.items()):
            if 0 < len(partition.replicas) < replicas:
                first = brokers.index(partition.replicas[0])
                ring = islice(cycle(brokers), first, first + len(brokers))
                extended = list(dict.fromkeys([*partition.replicas, *ring]))[:replicas]
                assignments.append({"topic": topic, "partition": number, "replicas": extended})
    return assignments


def count_nodes(session: Any) -> Counter[str]:
    """Return the number of Cassandra's nodes in each data centre, whether they are up or down."""
    return Counter(host.datacenter for host in session.cluster.metadata.all_hosts())


def read_replication(session: Any, keyspace: str) -> dict[str, str] | None:
    """Return the replication options of a keyspace; None if it is missing."""
    query = "SELECT replication FROM system_schema.keyspaces WHERE keyspace_name = %s"
    row = session.execute(query, (keyspace,), timeout=60.0).one()
    return None if row is None else dict(row.replication)


def format_replication(replicas: Mapping[str, int]) -> str:
    """Return the replication option of a keyspace in CQL, from the replicas in each data centre."""
    entries = "".join(f", {quote_text(datacenter)}: {count}" for datacenter, count in replicas.items())
    return f"{{'class': 'NetworkTopologyStrategy'{entries}}}"
