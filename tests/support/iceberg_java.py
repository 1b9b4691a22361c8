"""Apache Iceberg's Java reader, which Spark and Flink use, on local tables."""

from pathlib import Path

from fluvial.operations.cluster.artifacts import read_lock
from support import hdfs
from support.java_programs import run_java

LOCK = Path(__file__).with_name("iceberg.lock")
SOURCE = Path(__file__).with_name("CountRows.java")


def count_rows_after(metadata_url: str, column: str, epoch_us: int, build: Path) -> int:
    """Return how many rows of a table have a later time in a column. The program is compiled into ``build``."""
    artifacts = [*read_lock(LOCK.read_text())["iceberg"], *read_lock(hdfs.LOCK.read_text())["hadoop"]]
    artifacts += [artifact for artifact in read_lock()["kafka"] if artifact.name == "zstd-jni"]
    return int(run_java(SOURCE, artifacts, build, metadata_url, column, str(epoch_us)))
