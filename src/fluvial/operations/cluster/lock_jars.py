"""Writes ``jars.lock``: run ``python -m fluvial.operations.cluster.lock_jars`` after changing a version below.

It resolves the dependencies of the servers. Running a cluster only uses the lock file.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fluvial.operations.cluster.artifacts import DOWNLOAD_TIMEOUT_SECONDS, PARALLEL_DOWNLOADS, sha256_of
from fluvial.paths import cache_dir

if TYPE_CHECKING:
    pass

# jgo's coordinates are group:name:version, or group:name:packaging:classifier:version.
ROOTS = {
    "kafka": ("org.apache.kafka:kafka_2.13:4.4.0", "ch.qos.logback:logback-classic:1.6.10"),
    "cassandra": ("org.apache.cassandra:cassandra-all:5.0.9",),
    "cassandra4": (
        "org.apache.cassandra:cassandra-all:4.1.10",
        "io.netty:netty-tcnative-boringssl-static:2.0.36.Final",
    ),
}
REGISTRY = ("io.apicurio", "apicurio-registry-app", "tar.gz", "all", "3.3.3")
# Native libraries for unsupported platforms, and for TLS: Java's own is sufficient, except for Cassandra 4.1, which cannot use
# that of Java 21.
EXCLUDED = ("riscv64", "windows", "osx-x86_64", "netty-tcnative-boringssl-static:jar:")
REQUIRED = "netty-tcnative-boringssl-static:jar:2.0.36.Final"

HEADER = """\
# Every file that `fluvial up` runs: group:name:packaging[:classifier]:version = SHA-256.
# Written by `python -m fluvial.operations.cluster.lock_jars`.
"""


def main() -> None:
    """Resolve the dependencies and write the lock file."""
    from jgo.maven import MavenContext

    context = MavenContext(repo_cache=cache_dir() / "maven", timeout=DOWNLOAD_TIMEOUT_SECONDS)
    sections = [HEADER]
    for group, roots in ROOTS.items():
        inputs, transitive = context.resolver.resolve([context.create_dependency(c) for c in roots])
        sections.append(_section(group, [d.artifact for d in (*inputs, *transitive)]))
    group_id, name, packaging, classifier, version = REGISTRY
    archive = context.project(group_id, name).at_version(version).artifact(classifier, packaging)
    sections.append(_section("registry", [archive]))
    target = Path(__file__).with_name("jars.lock")
    target.write_text("\n".join(sections))
    sys.stderr.write(f"wrote {target}\n")


def _section(group: str, artifacts: list[Any]) -> str:
    coordinates = {
        ":".join(x for x in (a.groupId, a.artifactId, a.packaging, a.classifier, a.version) if x): a for a in artifacts
    }
    kept = {c: a for c, a in sorted(coordinates.items()) if REQUIRED in c or not any(part in c for part in EXCLUDED)}
    with ThreadPoolExecutor(PARALLEL_DOWNLOADS) as pool:
        hashes = list(pool.map(lambda a: sha256_of(Path(a.resolve())), kept.values()))
    lines = [f'"{c}" = "{h}"' for c, h in zip(kept, hashes, strict=True)]
    return "\n".join([f"[{group}]", *lines, ""])


if __name__ == "__main__":
    main()
