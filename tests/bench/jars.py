"""Jars of the compared Java systems, pinned by ``java/jars.lock`` and cached with the servers' jars.

``python tests/bench/jars.py`` resolves the versions below and writes the lock file. The benchmark only uses the lock file.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from fluvial.errors import ClusterError
from fluvial.operations.cluster.artifacts import (
    DOWNLOAD_TIMEOUT_SECONDS,
    PARALLEL_DOWNLOADS,
    Artifact,
    read_lock,
    resolve,
    sha256_of,
)
from fluvial.paths import cache_dir

LOCK = Path(__file__).with_name("java") / "jars.lock"
AVRO = "org.apache.avro:avro:1.12.0"
FLINK = (
    "annotations",
    "clients",
    "connector-base",
    "connector-datagen",
    "core",
    "core-api",
    "datastream-api",
    "hadoop-fs",
    "metrics-core",
    "queryable-state-client-java",
    "rpc-akka-loader",
    "rpc-core",
    "runtime",
    "statebackend-rocksdb",
    "streaming-java",
)
ROOTS = {
    # All modules, because the connector depends on those of another release.
    "flink": (
        *(f"org.apache.flink:flink-{m}:2.3.0" for m in FLINK),
        "org.apache.flink:flink-connector-kafka:5.0.0-2.2",
        AVRO,
    ),
    # The others are added to Flink's class path.
    "cassandra-driver": ("org.apache.cassandra:java-driver-core-shaded:4.19.0",),
    "flink-sql": tuple(
        f"org.apache.flink:flink-table-{m}:2.3.0" for m in ("api-java-bridge", "runtime", "planner-loader")
    ),
}
HEADER = """\
# The jars of the systems that `make bench` compares: group:name:packaging[:classifier]:version = SHA-256.
# Written by `python tests/bench/jars.py`.
"""


def jars_of(peer: str) -> list[Path]:
    """Return the verified jars of a system; missing ones are downloaded.

    Raises:
        ClusterError: a download failed, or a jar has another checksum.
    """
    found: list[Path] = resolve(read_lock(LOCK.read_text())[peer])
    return found


def compiler_jar() -> Path:
    """Return the jar of ecj, a Java compiler that is a dependency of Cassandra.

    Raises:
        ClusterError: the lock file of the servers lacks it, or the download failed.
    """
    found = [a for a in read_lock()["cassandra"] if a.name == "ecj"]
    if not found:
        raise ClusterError("the servers' jars.lock has no ecj", hint="name another compiler in tests/bench/jars.py")
    [jar] = resolve(found)
    return Path(jar)


def main() -> None:
    """Resolve the dependencies and write the lock file."""
    from jgo.maven import MavenContext

    context = MavenContext(repo_cache=cache_dir() / "maven", timeout=DOWNLOAD_TIMEOUT_SECONDS)
    sections = [HEADER]
    for peer, roots in ROOTS.items():
        inputs, transitive = context.resolver.resolve([context.create_dependency(c) for c in roots])
        sections.append(_section(peer, [d.artifact for d in (*inputs, *transitive)]))
    LOCK.write_text("\n".join(sections))
    sys.stderr.write(f"wrote {LOCK}\n")


def _section(peer: str, found: list[Any]) -> str:
    jars = {
        Artifact(a.groupId, a.artifactId, a.packaging, a.classifier or "", a.version, "-").coordinate: a for a in found
    }
    with ThreadPoolExecutor(PARALLEL_DOWNLOADS) as pool:
        hashes = list(pool.map(lambda c: sha256_of(Path(jars[c].resolve())), sorted(jars)))
    lines = [f'"{c}" = "{h}"' for c, h in zip(sorted(jars), hashes, strict=True)]
    return "\n".join([f"[{peer}]", *lines, ""])


if __name__ == "__main__":
    main()
