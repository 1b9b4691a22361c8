"""An HDFS cluster with one DataNode on free loopback ports."""

import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from fluvial.operations.cluster.artifacts import read_lock, resolve
from fluvial.operations.cluster.java import find_java
from support.object_store import ObjectServer

LOCK = Path(__file__).with_name("hadoop.lock")
START_SECONDS = 120


@contextmanager
def hdfs_server(folder: Path) -> Iterator[ObjectServer]:
    """Run Hadoop's MiniDFSCluster with its data in a folder."""
    jars = ":".join(map(str, resolve(read_lock(LOCK.read_text())["hadoop"])))
    settings, ready = folder / "hadoop.xml", folder / "ready.json"
    command = [
        find_java(), "-Xmx512m", "-XX:TieredStopAtLevel=1", "-Djava.net.preferIPv4Stack=true",
        f"-Dtest.build.data={folder}", "-cp", jars, "org.apache.hadoop.test.MiniDFSClusterManager",
        "-format", "-writeConfig", settings, "-writeDetails", ready,
    ]  # fmt: skip
    log = folder / "hadoop.log"
    with log.open("wb") as out, subprocess.Popen(command, stdout=out, stderr=out, cwd=folder) as process:
        try:
            deadline = time.monotonic() + START_SECONDS
            while not ready.exists() or not ready.stat().st_size:
                assert process.poll() is None, log.read_text()
                assert time.monotonic() < deadline, log.read_text()
                time.sleep(0.1)
            found = re.search(r"<name>dfs.namenode.http-address</name><value>([^<]*)", settings.read_text())
            assert found
            environment = {"WEBHDFS_URL": f"http://{found[1]}", "NO_PROXY": "localhost,127.0.0.1"}
            yield ObjectServer("hdfs://localhost/", environment, lambda _: None)
        finally:
            process.terminate()
