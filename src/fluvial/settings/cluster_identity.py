"""Checks that the addresses of a local cluster still lead to its own servers.

`fluvial up` runs a cluster for each project folder, and notes its addresses and processes in ``cluster.json``. All these clusters
prefer the same ports. So when a cluster has stopped, the servers of another folder may answer at its addresses. A server is
identified by its process: that works alike for all three kinds, and takes no request and no login.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from fluvial.errors import ClusterError
from fluvial.processes import ProcessId, describe_listener, identify, is_used_by_another
from fluvial.settings.services import Settings


@dataclass(frozen=True)
class _Address:
    """Where clients expect a server, such as ``kafka-1``. ``setting`` would send them elsewhere."""

    server: str
    host: str
    port: int
    setting: str


def require_own_servers(settings: Settings, cluster_file: Path) -> None:
    """Check that no foreign process listens where the settings expect a server of the local cluster in ``cluster_file``.

    Nothing is checked without a local cluster, or for addresses that the user has replaced.

    Raises:
        ClusterError: another process listens at the address of one of the cluster's servers.
    """
    if not cluster_file.exists():
        return
    cluster = json.loads(cluster_file.read_text())
    servers = cluster.get("servers", {})
    published_settings = cluster.get("settings", {})
    processes = read_own_processes(cluster, cluster_file)
    for address in _list_addresses(settings, published_settings) if servers else ():
        if address.server not in servers:
            continue
        process = processes.get(address.server)
        is_running = process is not None and identify(process.pid) == process
        if is_running and published_settings and address.port in servers[address.server]["ports"].values():
            continue  # the start has checked that it holds this port
        if is_used_by_another(address.host, address.port, process if is_running else None):
            raise ClusterError(
                f"{address.host}:{address.port} belongs to {describe_listener(address.port)}, "
                f"not to {address.server} of the cluster in {cluster_file.parent.absolute()}",
                hint="`fluvial up` starts this folder's servers on free ports. "
                f"To use other servers, run `fluvial down` and set {address.setting}",
            )


def read_own_processes(cluster: Mapping[str, Any], cluster_file: Path) -> dict[str, ProcessId]:
    """Return the processes in ``cluster``, the content of a ``cluster.json``, by server.

    If the cluster's folder is a copy of another one, the processes of the original are left out.
    """
    processes = _read_processes(cluster)
    original_file = Path(cluster.get("path", cluster_file))
    try:
        if original_file.parent.samefile(cluster_file.parent):
            return processes
        original_processes = _read_processes(json.loads(original_file.read_text()))
    except OSError, ValueError:  # the folder was moved
        return processes
    return {name: process for name, process in processes.items() if process != original_processes.get(name)}


def _read_processes(cluster: Mapping[str, Any]) -> dict[str, ProcessId]:
    servers = cluster.get("servers", {})
    return {name: ProcessId(**server["process"]) for name, server in servers.items() if server["process"]}


def _list_addresses(settings: Settings, published_settings: Mapping[str, Any]) -> Iterator[_Address]:
    """Yield the addresses that come from the cluster, and the defaults, which apply while it is down."""

    def is_local(section_name: str, name: str) -> bool:
        section = getattr(settings, section_name)
        is_default = name not in section.model_fields_set
        return is_default or getattr(section, name) == published_settings.get(section_name, {}).get(name)

    if is_local("kafka", "brokers"):
        for number, broker in enumerate(settings.kafka.brokers.split(","), start=1):
            host, _, port = broker.rpartition(":")
            yield _Address(f"kafka-{number}", host, int(port), "kafka.brokers")
    if is_local("registry", "url"):
        host, _, port = urlsplit(settings.registry.url).netloc.rpartition(":")
        yield _Address("registry", host, int(port), "registry.url")
    if is_local("cassandra", "contact_points") and is_local("cassandra", "port"):
        for number, host in enumerate(settings.cassandra.contact_points.split(","), start=1):
            yield _Address(f"cassandra-{number}", host, settings.cassandra.port, "cassandra.contact_points")
