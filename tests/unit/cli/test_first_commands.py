"""What `infer FILE`, `up FILE` and `import --show` do before they need a server."""

import json
import shlex
from pathlib import Path

import pytest

from fluvial import Declaration
from fluvial.cli.local_declarations import check_files
from fluvial.cli.options import declarations_file
from fluvial.operations.cluster import LocalCluster
from fluvial.settings import Settings, load_settings
from fluvial.stream_apps.declare.shipped import APPLICATIONS
from support.commands import Commands, environment

TABLE = "CREATE TABLE t (k INT PRIMARY KEY);"


@pytest.fixture
def commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Commands:
    monkeypatch.setattr(LocalCluster, "start", lambda *_: pytest.fail("servers were started"))
    (tmp_path / ".fluvial").mkdir()
    return Commands(environment(Settings(), FLUVIAL_WORKER__SHIPPED="false"), tmp_path)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("2026 Zähler.csv", "Meter ID;time;Power (kW)\nm1;2026-03-01 10:00;2.5\nm1;2026-03-01 11:00;3\n"),
        ("no_key.csv", "name,value\na,1.5\na,2.5\n"),
        ("answer.json", '{"count": 2, "items": [{"id": 1}, {"id": 2}]}'),
        ("order.ndjson", '{"id": 1, "price": 2.5}\n{"id": 2, "price": 3}\n'),
    ],
)
def test_inferred_table_accepts_the_suggested_import(commands: Commands, name: str, text: str) -> None:
    (commands.folder / name).write_text(text)
    inferred = commands.run("infer", name)
    (commands.folder / "views.sql").write_text(inferred.out)
    LocalCluster(commands.folder / ".fluvial").store_declarations("views.sql")
    arguments = [*shlex.split(inferred.err.splitlines()[-1])[1:], "--dry-run"]
    assert "2 events, 0 lines rejected" in commands.run(*arguments).out
    assert "choose from" in commands.run(*arguments, "--show=other", code=2).err


def test_import_repeats_the_options_of_infer_and_adds_the_detected_ones(commands: Commands) -> None:
    text = "Stadt;Datum;Zeit;Größe;fällig\nŁódź;01/03/2026;10:15;1.234,5;02/04/2026\nŁódź;02/03/2026;11:00;7,25;\n"
    (commands.folder / "a.csv").write_text(text, encoding="cp1250")
    inferred = commands.run("infer", "a.csv", "--encoding=cp1250", "--time-format=day-first", "--timezone=-04:00")
    (commands.folder / "views.sql").write_text(inferred.out)
    LocalCluster(commands.folder / ".fluvial").store_declarations("views.sql")
    names, row, *_ = commands.run(*shlex.split(inferred.err.splitlines()[-1])[1:], "--dry-run").out.splitlines()
    assert names.split() == ["Stadt", "Datum", "Zeit", "Grosse", "fallig", "event_time"]
    assert row.split() == ["Łódź", "2026-03-01", "10:15:00", "1234.5", "2026-04-02", "2026-03-01T14:15:00.000000Z"]


def test_import_stops_at_points_that_may_separate_thousands(commands: Commands) -> None:
    (commands.folder / "a.csv").write_text("k;weight\n1;1.200\n2;950\n")
    (commands.folder / "views.sql").write_text("CREATE TABLE t (k INT PRIMARY KEY, weight DOUBLE)")
    LocalCluster(commands.folder / ".fluvial").store_declarations("views.sql")
    assert "1.200 in weight could be 1200" in commands.run("import", "t", "a.csv", "--dry-run", code=1).err


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("views.sql", f"{TABLE}\nCREATE MATERIALIZED VIEW v AS FROM u", "views.sql:2:36: no table or view u"),
        ("readings.csv", "k\n1\n", "fluvial infer readings.csv"),
        ("a,b.sql", TABLE, "has a comma"),
    ],
)
def test_up_reports_a_mistake_before_it_starts_servers(commands: Commands, name: str, text: str, problem: str) -> None:
    (commands.folder / name).write_text(text)
    assert problem in commands.run("up", name, code=1).err


def test_up_refuses_files_that_a_setting_would_hide(commands: Commands) -> None:
    (commands.folder / "views.sql").write_text(TABLE)
    (commands.folder / "fluvial.toml").write_text('worker.declarations = "other.sql"')
    assert "already set to 'other.sql'" in commands.run("up", "views.sql", code=1).err


def test_stored_declarations_are_a_default_until_the_data_are_deleted(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path)

    def load(**variables: str) -> str:
        return load_settings(environ=variables, cluster_file=cluster.state_file).worker.declarations

    cluster.store_declarations("views.sql")
    cluster.stop()
    assert load() == "views.sql"
    assert load(FLUVIAL_WORKER__DECLARATIONS="other.sql") == "other.sql"
    cluster.wipe()
    assert load() == ""


def test_infer_names_the_option_for_a_list_of_readings(tmp_path):
    readings = [{"time": f"2026-03-01T10:0{minute}:00Z", "temp": 20.5} for minute in range(3)]
    (tmp_path / "batches.ndjson").write_text(3 * (json.dumps({"device": "a", "uptime": 7, "values": readings}) + "\n"))
    commands = Commands(environment(Settings()), tmp_path)
    assert "run this with --explode values." in commands.run("infer", "batches.ndjson").err
    exploded = commands.run("infer", "batches.ndjson", "--explode", "values")
    assert "avg(values_temp)" in exploded.out
    assert "run this with" not in exploded.err


@pytest.mark.parametrize(("topic", "application"), [("iot.readings", "iot"), ("social.posts", "social")])
def test_infer_prints_the_shipped_application_of_a_topic(commands: Commands, topic: str, application: str) -> None:
    copy = Declaration.from_sql(commands.run("infer", topic).out)
    assert {view.name for view in copy.views if view.is_materialized} == set(APPLICATIONS[application])


def test_up_remembers_a_shipped_application_by_its_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("views.sql").write_text(TABLE)
    assert check_files([declarations_file("iot"), declarations_file("views.sql")]) == f"iot,{tmp_path}/views.sql"


def test_explain_prints_the_statement_of_a_named_view(commands: Commands) -> None:
    statement = "CREATE MATERIALIZED VIEW v WITH (key = 'k') AS\nSELECT k, ';' AS mark FROM t"
    (commands.folder / "views.sql").write_text(f"{TABLE}\n-- A comment.\n{statement}")
    assert commands.run("explain", "views.sql", "v").out.endswith(f"\n\n{statement};\n")
    assert "CREATE" not in commands.run("explain", "views.sql").out


def test_explain_prints_the_statement_that_a_pipeline_stands_for(commands: Commands) -> None:
    (commands.folder / "counted.py").write_text(
        "from fluvial import Declaration, Pipeline, Tumbling\n"
        "DECLARATION = Declaration(Pipeline('iot.readings', key='sensor_id', window=Tumbling(60_000), table='counts'))\n"
    )

    def explain(file: str) -> dict[str, str]:
        return json.loads(commands.run("explain", file, "counts", "--format=json").out)[-1]

    translated = explain("counted.py")
    (commands.folder / "counted.sql").write_text(translated["sql"])
    assert explain("counted.sql")["digest"] == translated["digest"]
