"""The guide to CQL works as shown, with the real cqlsh and the driver."""

import os
import shlex

import pytest

from fluvial.operations.cluster import LocalCluster
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.markdown import DOCS, Command, File, find_file, list_blocks, printed_by, steps
from support.programs import FLUVIAL

pytestmark = [pytest.mark.extended, pytest.mark.integration]

PAGE = DOCS / "cql.md"


@pytest.fixture
def settings(cluster_settings):
    with separate_deployment(cluster_settings, "cql") as separate:
        yield separate


def test_commands_print_the_documented_rows(settings, tmp_path, monkeypatch):
    monkeypatch.setattr(LocalCluster, "start", lambda cluster, _: cluster.directory.mkdir(exist_ok=True))
    monkeypatch.setattr(LocalCluster, "settings", settings)
    cassandra = settings.cassandra
    host = cassandra.contact_points.split(",")[0]
    path = f"{FLUVIAL.parent}{os.pathsep}{os.environ['PATH']}"
    commands = Commands(environment(settings, PATH=path), tmp_path)
    # cqlsh keeps files in the home folder.
    of_clients = {
        "PATH": path,
        "HOME": str(tmp_path),
        "TZ": "UTC",
        "CQLSH_HOST": host,
        "CQLSH_PORT": str(cassandra.port),
    }

    def localize(text):
        text = text.replace('["127.0.0.1"], port=9042', f'["{host}"], port={cassandra.port}')
        return text.replace(" fluvial.", f" {cassandra.keyspace}.")

    tutorial = DOCS / "getting-started.md"
    for name in ("views.sql", "meters.csv", "readings.csv"):
        find_file(tutorial, name).write(tmp_path)
    find_file(DOCS / "views.md", "meters.sql").write(tmp_path)
    up, *examples = steps(PAGE)
    up.run(tmp_path, commands.environment)
    commands.run("import", "meters", "meters.csv")
    commands.run("import", "readings", "readings.csv", "--wait")

    for step in examples:
        if isinstance(step, File):
            File(step.path, localize(step.text)).write(tmp_path)
        else:
            variables = commands.environment if step.line.startswith("fluvial") else of_clients
            Command(localize(step.line), localize(step.output)).run(tmp_path, variables)

    statements = localize("".join(list_blocks(PAGE, "cql")).strip())
    printed = printed_by(f"cqlsh --execute={shlex.quote(statements)}", tmp_path, of_clients)
    assert printed.count(" rows)") == statements.count(";")
    assert "(0 rows)" not in printed
