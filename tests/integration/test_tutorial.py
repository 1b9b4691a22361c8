"""The tutorial in docs/pipelines.md works as shown on real servers: files, commands and their output."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

from fluvial.base.transport.connection import librdkafka_config
from fluvial.settings import Settings
from support.markdown import File, steps
from support.servers import drop_keyspace, unique_keyspace

PAGE = Path(__file__).parents[2] / "docs" / "pipelines.md"
TOPICS = ("shop.orders", "fluvial.store_hour")

pytestmark = pytest.mark.integration


@pytest.fixture
def environment(cluster_settings: Settings) -> Iterator[dict[str, str]]:
    """Provide the commands' environment, with a separate keyspace and consumer groups, and without old topics."""
    s, name = cluster_settings, unique_keyspace("tutorial")
    _delete_topics(s)
    yield {k: v for k, v in os.environ.items() if not k.startswith("FLUVIAL_")} | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "FLUVIAL_KAFKA__BROKERS": s.kafka.brokers,
        "FLUVIAL_REGISTRY__URL": s.registry.url,
        "FLUVIAL_CASSANDRA__CONTACT_POINTS": s.cassandra.contact_points,
        "FLUVIAL_CASSANDRA__PORT": str(s.cassandra.port),
        "FLUVIAL_CASSANDRA__LOCAL_DATACENTER": s.cassandra.local_datacenter,
        "FLUVIAL_CASSANDRA__KEYSPACE": name,
        "FLUVIAL_WORKER__GROUP": f"{name}-worker",
        "FLUVIAL_SINK__GROUP": f"{name}-sink",
        "FLUVIAL_LOG_FORMAT": "text",
    }
    _delete_topics(s, f"{name}-worker.checkpoints")
    drop_keyspace(s.cassandra, name)


def test_commands_and_output_of_the_tutorial(environment: dict[str, str], tmp_path: Path) -> None:
    commands = []
    for step in steps(PAGE):
        if isinstance(step, File):
            step.write(tmp_path)
        else:
            step.run(tmp_path, environment)
            commands.append(step)
    assert commands[-1].line.startswith("fluvial query store_hour")


def _delete_topics(settings: Settings, *more: str) -> None:
    admin = AdminClient(librdkafka_config(settings.kafka))
    known = admin.list_topics(timeout=30).topics
    topics = [t for t in known if t in more or any(t == o or t.startswith(f"{o}.") for o in TOPICS)]
    if topics:
        for future in admin.delete_topics(topics, operation_timeout=30).values():
            future.result()
