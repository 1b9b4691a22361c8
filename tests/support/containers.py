"""Test servers in containers, for FLUVIAL_TEST_SERVERS=containers.

They have no passwords, so they use the host's network and listen only on its loopback address. With SERVER_IMAGES=stand-ins,
they are started from the images of `support.stand_ins`.
"""

import time
from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING

from fluvial.operations.cluster.servers.base import NotReadyError, require_listening
from fluvial.operations.cluster.servers.cassandra import ask_cassandra
from fluvial.operations.cluster.servers.kafka import ask_kafka
from fluvial.operations.cluster.servers.registry import API_PATH, ask_registry
from fluvial.settings import CassandraSettings, KafkaSettings, RegistrySettings
from support import stand_ins
from support.ports import PORTS

if TYPE_CHECKING:
    from testcontainers.core.container import DockerContainer

# docker/compose.yaml uses the same images.
KAFKA_IMAGE = "apache/kafka:4.4.0"
CASSANDRA_IMAGE = "cassandra:5.0.9"
REGISTRY_IMAGE = "apicurio/apicurio-registry:3.3.3"
HOST = "127.0.0.1"
READY_SECONDS = 300


class ContainerServers:
    """One container each for Kafka, the schema registry and Cassandra, started on first use."""

    def __init__(self) -> None:
        self._started: list[DockerContainer] = []

    def kafka(self) -> KafkaSettings:
        return self._kafka

    def registry(self) -> RegistrySettings:
        return self._registry

    def cassandra(self) -> CassandraSettings:
        return self._cassandra

    def close(self) -> None:
        for container in reversed(self._started):
            container.stop()

    @cached_property
    def _kafka(self) -> KafkaSettings:
        port, controller = PORTS.pick(), PORTS.pick()
        settings = {
            "KAFKA_NODE_ID": "1",
            "KAFKA_PROCESS_ROLES": "broker,controller",
            "KAFKA_CONTROLLER_QUORUM_VOTERS": f"1@{HOST}:{controller}",
            "KAFKA_LISTENERS": f"PLAINTEXT://{HOST}:{port},CONTROLLER://{HOST}:{controller}",
            "KAFKA_ADVERTISED_LISTENERS": f"PLAINTEXT://{HOST}:{port}",
            "KAFKA_LISTENER_SECURITY_PROTOCOL_MAP": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "KAFKA_CONTROLLER_LISTENER_NAMES": "CONTROLLER",
            "KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR": "1",
            "KAFKA_OFFSETS_TOPIC_NUM_PARTITIONS": "4",
            "KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR": "1",
            "KAFKA_TRANSACTION_STATE_LOG_MIN_ISR": "1",
            "KAFKA_AUTO_CREATE_TOPICS_ENABLE": "false",
            "KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS": "0",
            "KAFKA_GROUP_MIN_SESSION_TIMEOUT_MS": "1000",
        }
        self._start("kafka", KAFKA_IMAGE, settings)
        bootstrap = f"{HOST}:{port}"
        _wait(lambda: ask_kafka(bootstrap, brokers=1))
        return KafkaSettings(brokers=bootstrap)

    @cached_property
    def _registry(self) -> RegistrySettings:
        port, management = PORTS.pick(), PORTS.pick()
        settings = {
            "QUARKUS_HTTP_HOST": HOST,
            "QUARKUS_HTTP_PORT": str(port),
            "QUARKUS_MANAGEMENT_HOST": HOST,
            "QUARKUS_MANAGEMENT_PORT": str(management),
        }
        self._start("registry", REGISTRY_IMAGE, settings)
        _wait(lambda: ask_registry(HOST, port, management))
        return RegistrySettings(url=f"http://{HOST}:{port}{API_PATH}")

    @cached_property
    def _cassandra(self) -> CassandraSettings:
        ports = {name: PORTS.pick() for name in ("native_transport_port", "storage_port", "jmx.local.port")}
        settings = {
            "MAX_HEAP_SIZE": "1G",
            "HEAP_NEWSIZE": "256M",
            "CASSANDRA_LISTEN_ADDRESS": HOST,
            "CASSANDRA_RPC_ADDRESS": HOST,
            "JVM_EXTRA_OPTS": " ".join(f"-Dcassandra.{name}={port}" for name, port in ports.items()),
        }
        self._start("cassandra", CASSANDRA_IMAGE, settings)
        port = ports["native_transport_port"]
        _wait(lambda: (require_listening(HOST, port), ask_cassandra(HOST, port)))
        return CassandraSettings(contact_points=HOST, port=port)

    def _start(self, server: str, image: str, variables: dict[str, str]) -> None:
        from testcontainers.core.container import DockerContainer

        container = DockerContainer(stand_ins.image_of(server) if stand_ins.are_used() else image)
        container.with_envs(**variables).with_kwargs(network_mode="host").start()
        self._started.append(container)


def _wait(check: Callable[[], object]) -> None:
    deadline = time.monotonic() + READY_SECONDS
    while True:
        try:
            check()
        except NotReadyError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)
        else:
            return
