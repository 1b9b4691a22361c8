"""Commands name the next step for common mistakes, without any servers."""

import re
from pathlib import Path

import pytest

from fluvial.base.web.keys import KeyFile
from fluvial.settings import Settings, WorkerSettings
from support.commands import Commands, environment
from support.markdown import DOCS, tutorial_views


@pytest.fixture
def commands(tmp_path: Path) -> Commands:
    tutorial_views().write(tmp_path)
    worker = WorkerSettings(declarations=str(tmp_path / "views.sql"), shipped=False)
    return Commands(environment(Settings(worker=worker)), tmp_path)


@pytest.mark.parametrize(
    ("option", "name", "warning"),
    [
        ("--publish", "reading", "did you mean readings?"),
        ("--read", "building_dai", "did you mean building_day?"),
        ("--read", "table:meter", "did you mean table:meters?"),
        ("--read", "meters", "needs --read table:meters"),
    ],
)
def test_key_with_an_unknown_name_is_added_with_a_warning(commands, option, name, warning):
    output = commands.run("keys", "add", "school", option, name, "--show-only-key")
    assert warning in output.err
    assert len(output.out.split()) == 1


def test_key_with_known_names_has_no_warning(commands):
    readable = ["all-views", "all-tables", "alerts", "deployment-status", "building_day", "table:Meters", "sensor_hour"]
    options = [f"--read={name}" for name in readable]
    assert commands.run("keys", "add", "school", "--publish=readings", "--publish=iot.readings", *options).err == ""


@pytest.mark.parametrize("name", ["all", "raw:all", "raw:meters", "pipeline", "Table:meters"])
def test_key_with_a_name_that_is_no_permission_is_refused(commands, name):
    assert "all-views, all-tables" in commands.run("keys", "add", "school", "--read", name, code=1).err
    assert KeyFile(commands.folder / "fluvial-keys.json").all() == []


def test_permission_for_a_view_named_all_allows_only_that_view(commands):
    with (commands.folder / "views.sql").open("a") as file:
        file.write('CREATE MATERIALIZED VIEW "all" AS SELECT count(*) AS n FROM meters;')
    commands.run("keys", "add", "school", "--read", "all", "--read", "table:all")
    [key] = KeyFile(commands.folder / "fluvial-keys.json").all()
    assert list(filter(key.grant.may_read, ["all", "building_day", "raw:all", "raw:meters"])) == ["all", "raw:all"]


def test_key_is_added_where_the_declarations_are_missing(commands):
    (commands.folder / "views.sql").unlink()
    assert commands.run("keys", "add", "school", "--publish", "readings").err == ""


@pytest.mark.parametrize(
    "text", ["CREATE MATERIALIZED VIEW v AS FROM meters", "SELECT 'create'; drop materialized view building_day"]
)
def test_declaration_in_sql_is_sent_to_the_file(commands, text):
    assert "views.sql" in commands.run("sql", text, code=1).err


def test_simulation_into_a_table_names_only_its_own_options(commands):
    error = commands.run("simulate", "sensors", "--topic", "readings", "--events", "1", code=1).err
    assert "remove --topic" in error
    assert "--event" not in error


@pytest.mark.parametrize("path", [DOCS / "reference/results.md", DOCS.parent / "examples/copy_view.py"])
def test_command_of_the_consumer_example_has_the_path_of_the_local_registry(path):
    [url] = re.findall(r"copy_view\.py \S+ (http\S+)", path.read_text())
    assert url.endswith("/apis/ccompat/v7")
