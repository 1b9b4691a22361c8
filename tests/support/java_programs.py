"""Compile and run a Java program of one file."""

import subprocess
from collections.abc import Sequence
from pathlib import Path

from fluvial.operations.cluster.artifacts import Artifact, read_lock, resolve
from fluvial.operations.cluster.java import find_java


def run_java(source: Path, artifacts: Sequence[Artifact], build: Path, *arguments: str) -> str:
    """Return what a program prints. It is compiled into ``build`` once."""
    classpath = ":".join(map(str, [build, *resolve(artifacts)]))
    java = [find_java(), "-XX:TieredStopAtLevel=1"]
    if not (build / f"{source.stem}.class").exists():
        # Cassandra's jars include a compiler, so a Java runtime is enough.
        [compiler] = resolve([artifact for artifact in read_lock()["cassandra"] if artifact.name == "ecj"])
        _run([*java, "-jar", compiler, "-17", "-nowarn", "-proc:none", "-cp", classpath, "-d", build, source])
    return _run([*java, "-cp", classpath, source.stem, *arguments])


def _run(command: list[str | Path]) -> str:
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    return process.stdout
