"""Servers are reached through the `Clients` in the settings, so a simulation can replace them all."""

import ast
import os
from collections import defaultdict
from functools import cache
from pathlib import Path
from unittest.mock import Mock

import pytest

import fluvial
from fluvial.base.cassandra import connect
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.publisher import open_publisher
from fluvial.base.transport.reading import open_log_reader
from fluvial.base.transport.registry import open_registry
from fluvial.settings import DEFAULT_CLIENTS, Clients, Settings, masked, settings_from

PACKAGE = Path(fluvial.__file__).parent
# `fluvial up` administers the servers that it starts, before there are settings.
LOCAL_CLUSTER = "operations/cluster/"
# For each client, the files that may call it directly.
OPENERS = {
    "AdminClient": (LOCAL_CLUSTER,),
    "Consumer": (),
    "Producer": (),
    "Publisher": (),
    "LogReader": (),
    "Registry": (),
    "batch_app": (),
    "request_description": (),
    "request_protocols": (),
    "AIOKafkaConsumer": ("base/transport/reading.py", "base/transport/alert_consumer.py"),
    "Cluster": (LOCAL_CLUSTER,),
    "_Cluster": ("base/cassandra/__init__.py",),
    "file_client_at": ("operations/doctor/profiles.py",),
}
# New settings have the real clients, so only the entries of a process create any.
ENTRIES = ("settings/", "cli/", "library/", "testing/", "services/worker.py")
SETTINGS_SOURCES = {
    "Settings": ENTRIES,
    "load_settings": ENTRIES,
    "merge_settings": ENTRIES,
    "settings_from": ENTRIES,
    "RegistrySettings": ENTRIES,
    # These files only read a default value, or have one until they get the settings.
    "KafkaSettings": (*ENTRIES, "base/transport/app.py", "stream_apps/plan/graph.py"),
    "CassandraSettings": (*ENTRIES, "base/cassandra/__init__.py"),
}


@cache
def find_callers() -> dict[str, set[str]]:
    """Return the files that call each name."""
    callers = defaultdict(set)
    for folder, _, names in os.walk(PACKAGE, followlinks=True):
        for path in (Path(folder, name) for name in names if name.endswith(".py")):
            source = path.read_text(encoding="utf-8")
            if any(f"{name}(" in source for name in OPENERS | SETTINGS_SOURCES):
                for node in ast.walk(ast.parse(source)):
                    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                        callers[node.func.id].add(path.relative_to(PACKAGE).as_posix())
    return callers


@pytest.mark.parametrize("name", OPENERS)
def test_clients_are_only_opened_through_the_settings(name):
    assert [file for file in find_callers()[name] if not file.startswith(OPENERS[name])] == []


@pytest.mark.parametrize("name", SETTINGS_SOURCES)
def test_only_entries_create_settings(name):
    assert [file for file in find_callers()[name] if not file.startswith(SETTINGS_SOURCES[name])] == []


@pytest.mark.parametrize(
    ("factory", "open_client"),
    [
        ("kafka_admin", lambda settings: admin_client(settings.kafka)),
        ("publisher", lambda settings: open_publisher(settings.kafka)),
        ("log_reader", lambda settings: open_log_reader(settings.kafka, {"orders"})),
        ("registry", lambda settings: open_registry(settings.registry)),
        ("cassandra", lambda settings: connect(settings.cassandra, "read")),
    ],
)
def test_a_substitute_is_opened(factory, open_client):
    create = Mock()
    assert open_client(Settings().with_clients(Clients(**{factory: create}))) is create.return_value


def test_copies_of_settings_keep_their_clients():
    clients = Clients(clock=lambda: 0.0)
    settings = Settings().with_clients(clients)
    assert settings.model_copy(update={"log_level": "debug"}).clients is clients
    assert settings.cassandra.model_copy(update={"port": 1}).clients is clients
    assert settings_from(settings, {"kafka.partitions": 2}).registry.clients is clients
    assert Settings().clients is DEFAULT_CLIENTS


def test_clients_are_no_setting():
    assert masked(Settings().with_clients(Clients(clock=lambda: 0.0))) == masked(Settings())
