"""The application that the tests of containers deploy: tests/containers/application."""

import shutil
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient

from fluvial.settings import Settings
from support.container_engine import IMAGE, ROOT, Engine
from support.servers import drop_keyspace

SERVICES = ("worker", "sink", "copier", "gateway", "api")
KEY_OPTIONS = (
    "--publish=room.readings",
    "--publish=tenants",
    "--publish=rooms",
    "--read=all",
    "--show-only-key",
)


@dataclass(frozen=True)
class Office:
    """A copy of the application in ``folder``, whose topics begin with ``prefix``."""

    folder: Path
    prefix: str

    def run_traffic(
        self, engine: Engine, network: Sequence[str], variables: Mapping[str, str], *arguments: str
    ) -> None:
        """Run traffic.py to its end. ``network`` are the engine's options with which it reaches the services."""
        options = *network, f"--volume={self.folder}:/office:ro,z", "--entrypoint=python"
        container = engine.start("traffic", options, variables, IMAGE, "/office/traffic.py", *arguments)
        assert container.wait() == 0, container.logs()

    def settings(self, servers: Settings) -> dict[str, dict[str, Any]]:
        """Return the settings that keep it apart from everything else on these servers."""
        return {
            "kafka": {
                "brokers": servers.kafka.brokers,
                "topic_prefix": self.prefix,
                "id_prefix": self.prefix,
                "partitions": 2,
            },
            "registry": {"url": servers.registry.url},
            "cassandra": {
                "contact_points": servers.cassandra.contact_points,
                "port": servers.cassandra.port,
                "keyspace": self.prefix.removesuffix("."),
            },
            "worker": {"shipped": False},
        }


def copy_office(folder: Path) -> Office:
    """Copy the application into a folder that every user can read, with a source topic of its own."""
    office = Office(folder / "office", f"office{uuid.uuid4().hex[:8]}.")
    shutil.copytree(ROOT / "tests/containers/application", office.folder, ignore=shutil.ignore_patterns("__pycache__"))
    for file in office.folder.iterdir():
        file.write_text(file.read_text().replace("doors-of-the-office", f"{office.prefix}doors"))
        file.chmod(0o644)
    office.folder.chmod(0o755)
    return office


@contextmanager
def office_on(servers: Settings, engine: Engine, folder: Path) -> Iterator[Office]:
    """Yield a copy whose source topic exists. Afterwards, remove all containers, and its topics and tables."""
    office = copy_office(folder)
    try:
        office.run_traffic(engine, ["--network=host"], {"BROKERS": servers.kafka.brokers}, "source")
        yield office
    finally:
        engine.close()
        admin = AdminClient({"bootstrap.servers": servers.kafka.brokers})
        if topics := [topic for topic in admin.list_topics(timeout=60).topics if topic.startswith(office.prefix)]:
            for deletion in admin.delete_topics(topics).values():
                deletion.result()
        drop_keyspace(servers.cassandra, office.prefix.removesuffix("."))
