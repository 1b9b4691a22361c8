"""Servers are reached through the `Clients` in the settings, so a simulation can replace them all."""

import ast
import os
import re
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
    "file_client_at": ("operations/doctor/state.py",),
}
# New settings have the real clients, so only the entries of a process create any.
ENTRIES = ("settings/", "cli/", "library/", "testing/simulation.py", "services/worker.py")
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
# What a simulated deployment runs.
SIMULATED_FOLDERS = (
    "base/transport/",
    "deployment/",
    "operations/",
    "pipelines/",
    "services/",
    "sinks/",
    "stream_apps/",
)
SYSTEM_TIME_READERS = (
    # Real clients, servers and processes, which a simulation replaces as a whole or does not have.
    *(
        f"base/transport/{name}.py"
        for name in ("connection", "gapless", "lag", "producer", "registry_outages", "transactions")
    ),
    LOCAL_CLUSTER,
    "services/api.py",
    "services/lifecycle.py",
    # The references of audits share nothing with the engine.
    "pipelines/oracle/",
    # Caches and meters of the whole process.
    "stream_apps/checkpoints/recent_reads.py",
    "stream_apps/declare/sql/plan_cache.py",
    "stream_apps/views/storage/cache.py",
    "stream_apps/worker/batches/threads.py",
    "stream_apps/worker/usage.py",
    # These get a session, a client or data, but no settings.
    "deployment/dead_letters/redrive.py",
    *(f"deployment/monitoring/{name}.py" for name in ("server_requests", "view_costs")),
    "deployment/provision/topics.py",
    "pipelines/alerts/check.py",
    "pipelines/audit/tables.py",
    "pipelines/replay/passes.py",
    "stream_apps/views/saved/current.py",
)


@cache
def read_sources() -> dict[str, str]:
    paths = [Path(folder, name) for folder, _, names in os.walk(PACKAGE, followlinks=True) for name in names]
    return {
        path.relative_to(PACKAGE).as_posix(): path.read_text(encoding="utf-8") for path in paths if path.suffix == ".py"
    }


@cache
def find_callers() -> dict[str, set[str]]:
    """Return the files that call each name."""
    callers = defaultdict(set)
    for file, source in read_sources().items():
        if any(f"{name}(" in source for name in OPENERS | SETTINGS_SOURCES):
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                    callers[node.func.id].add(file)
    return callers


@pytest.mark.parametrize("name", OPENERS)
def test_clients_are_only_opened_through_the_settings(name):
    assert [file for file in find_callers()[name] if not file.startswith(OPENERS[name])] == []


@pytest.mark.parametrize("name", SETTINGS_SOURCES)
def test_only_entries_create_settings(name):
    assert [file for file in find_callers()[name] if not file.startswith(SETTINGS_SOURCES[name])] == []


def test_commands_and_services_use_the_clock_of_their_clients():
    call = re.compile(r"\btime\.(time|time_ns|monotonic|sleep)\(")
    readers = [
        file for file, source in read_sources().items() if file.startswith(SIMULATED_FOLDERS) and call.search(source)
    ]
    assert [file for file in readers if not file.startswith(SYSTEM_TIME_READERS)] == []


def test_whole_milliseconds_are_exact():
    for now_ms in range(1_760_000_000_000, 1_760_000_001_000):
        assert Clients(wall_clock=Mock(return_value=now_ms / 1000)).now_ms() == now_ms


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
