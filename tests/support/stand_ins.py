"""Images that stand in for those of Kafka, the registry and Cassandra where these cannot be pulled: SERVER_IMAGES=stand-ins.

They have the Java and the jars of `fluvial up`, and understand the variables of the real images that this repository uses. Their
health checks only connect to the port, and Cassandra is always a single node at 127.0.0.1.
"""

import os
import shlex
import shutil
import tempfile
from functools import cache
from pathlib import Path

from fluvial.operations.cluster.artifacts import read_lock, resolve, unpack
from fluvial.operations.cluster.java import find_java
from fluvial.operations.cluster.servers.cassandra import CassandraNode
from support.container_engine import Engine

SERVERS = ("kafka", "registry", "cassandra")
HOME = Path("/opt/servers")
JAVA = HOME / "java" / "bin" / "java"
QUICK_JAVA = f"{JAVA} -XX:TieredStopAtLevel=1 -XX:+UseSerialGC"

DOCKERFILE = f"""
ARG BASE_IMAGE
FROM ${{BASE_IMAGE}} AS servers
COPY servers {HOME}
COPY scripts /
""" + "".join(f'FROM servers AS {server}\nCMD ["/usr/local/bin/start-{server}"]\n' for server in SERVERS)

START_KAFKA = rf"""
printenv | sed -n '/^KAFKA_HEAP_OPTS=/d; s/^KAFKA_//p' | while IFS== read -r name value; do
  name=${{name,,}}; echo "${{name//_/.}}=$value"
done > /tmp/server.properties
grep -q ^log.dirs= /tmp/server.properties || echo log.dirs=/var/lib/kafka/data >> /tmp/server.properties
java=({QUICK_JAVA} ${{KAFKA_HEAP_OPTS:--Xmx768m}} -Dlogback.configurationFile={HOME}/kafka.xml -cp '{HOME}/kafka/*')
cluster=${{CLUSTER_ID:-UIeCrUPMvJy7JrRWjvn2QA}}
"${{java[@]}}" kafka.tools.StorageTool format --ignore-formatted -t "$cluster" -c /tmp/server.properties
exec "${{java[@]}}" kafka.Kafka /tmp/server.properties
"""


def are_used() -> bool:
    """Return whether the tests use stand-ins."""
    kind = os.environ.get("SERVER_IMAGES") or "real"
    assert kind in ("real", "stand-ins"), f"SERVER_IMAGES={kind} is invalid: use real or stand-ins"
    return kind == "stand-ins"


def image_of(server: str) -> str:
    """Return the name of a server's stand-in, which is built if necessary."""
    _build()
    return _tag(server)


def _tag(server: str) -> str:
    return f"localhost/fluvial-stand-in-{server}:latest"


@cache
def _build() -> None:
    with tempfile.TemporaryDirectory() as folder:
        context = Path(folder)
        _write_context(context)
        engine = Engine()
        for server in SERVERS:
            engine.build(context / "Dockerfile", context, _tag(server), f"--target={server}")


def _write_context(context: Path) -> None:
    lock, servers = read_lock(), context / "servers"
    shutil.copytree(find_java().resolve().parents[1], servers / "java")
    shutil.copytree(unpack(lock["registry"][0]), servers / "registry")
    jars = {server: resolve(lock[server]) for server in ("kafka", "cassandra")}
    for server, paths in jars.items():
        (servers / server).mkdir()
        for jar in paths:
            shutil.copy(jar, servers / server)

    data = Path("/var/lib/cassandra")
    class_path = tuple(HOME / "cassandra" / jar.name for jar in jars["cassandra"])
    node = CassandraNode(
        1, 1, data, port=9042, storage_port=7000, jmx_port=7199, java=JAVA, jars=class_path, heap_mb=1024
    )
    *options, main_class = node.launch().argv
    (servers / "cassandra.yaml").write_text(node.configuration().replace(":7000", ""))
    for server in jars:
        shutil.copy(
            Path(__file__).parents[2] / f"src/fluvial/operations/cluster/{server}-logback.xml",
            servers / f"{server}.xml",
        )

    scripts = {
        "usr/local/bin/start-kafka": START_KAFKA,
        "usr/local/bin/start-registry": f"exec {QUICK_JAVA} $JAVA_OPTS_APPEND -jar {HOME}/registry/quarkus-run.jar",
        "usr/local/bin/start-cassandra": f"mkdir -p {data}; cp {HOME}/cassandra.yaml {data}\n"
        f"cp {HOME}/cassandra.xml {data}/logback.xml\n"
        f"exec {shlex.join(options)} -XX:TieredStopAtLevel=1 $JVM_EXTRA_OPTS {main_class}",
        "opt/kafka/bin/kafka-broker-api-versions.sh": 'exec 3<>"/dev/tcp/${2/://}"',
        "usr/local/bin/cqlsh": "exec 3<>/dev/tcp/127.0.0.1/9042",
    }
    for name, text in scripts.items():
        script = context / "scripts" / name
        script.parent.mkdir(parents=True, exist_ok=True)
        script.write_text(f"#!/bin/bash\nset -e\n{text}\n")
        script.chmod(0o755)
    (context / "Dockerfile").write_text(DOCKERFILE)
