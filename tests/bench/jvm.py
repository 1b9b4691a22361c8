"""Java programs for comparison, compiled with ecj and run by the servers' Java runtime."""

import subprocess
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import jars

from fluvial.operations.cluster.java import find_java

SOURCES = Path(__file__).resolve().with_name("java")
JAVA_RELEASE = "17"
HEAP = ("-Xmx2g", "-XX:+UseParallelGC")  # the collector for throughput
# Flink's closure cleaner and its old version of Kryo access these packages.
OPENED = (
    "java.base/java.util",
    "java.base/java.lang",
    "java.base/java.util.concurrent",
    "java.base/java.time",
    "java.base/java.nio",
)


class CompilationError(Exception):
    """A Java program does not compile; the message is the compiler's output."""


@cache
def command(peers: Sequence[str], main_class: str, build: Path) -> tuple[str, ...]:
    """Return the beginning of a program's command line; ``peers`` are sections of the lock file.

    The program is compiled into ``build`` if a source or the lock file has changed.

    Raises:
        CompilationError: the compiler reported errors.
        ClusterError: the download of a jar failed.
    """
    java, classes = str(find_java()), build / main_class
    libraries = [str(jar) for peer in peers for jar in jars.jars_of(peer)]
    main_file = classes / f"{main_class}.class"
    if not main_file.exists() or any(f.stat().st_mtime > main_file.stat().st_mtime for f in SOURCES.rglob("*")):
        compiler = [java, "-XX:TieredStopAtLevel=1", "-jar", str(jars.compiler_jar()), f"-{JAVA_RELEASE}"]
        # The compiler finds the other sources that a program uses in the class path.
        options = ["-nowarn", "-proc:none", "-cp", ":".join([str(SOURCES), *libraries]), "-d", str(classes)]
        done = subprocess.run(
            [*compiler, *options, str(SOURCES / f"{main_class}.java")], capture_output=True, text=True, check=False
        )
        if done.returncode != 0:
            main_file.unlink(missing_ok=True)
            raise CompilationError(done.stderr or done.stdout)
    opened = [flag for package in OPENED for flag in ("--add-opens", f"{package}=ALL-UNNAMED")]
    class_path = [str(classes), str(SOURCES / f"{main_class}.resources"), *libraries]
    return (java, *HEAP, *opened, "-cp", ":".join(class_path), main_class)
