"""Kafka, Cassandra and a schema registry on this machine, without a container engine."""

from fluvial.cluster.local import LocalCluster, ServerStatus
from fluvial.cluster.state import ClusterSpec
from fluvial.diagnostics.progress import ProgressStep, ReportProgress

__all__ = ["ClusterSpec", "LocalCluster", "ProgressStep", "ReportProgress", "ServerStatus"]
