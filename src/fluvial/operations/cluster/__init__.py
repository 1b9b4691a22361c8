"""Kafka, Cassandra and a schema registry on this machine, without a container engine."""

from fluvial.operations.cluster.local import LocalCluster, ServerStatus
from fluvial.operations.cluster.state import ClusterSpec

__all__ = ["ClusterSpec", "LocalCluster", "ServerStatus"]
