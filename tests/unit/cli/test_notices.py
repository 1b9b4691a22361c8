"""A warning about a declaration appears once, and only for what a command changes or was asked about."""

import re

import pytest

from fluvial.cli import main
from fluvial.cli.notices import warn_of_changed, warn_of_created
from fluvial.deployment.provision import Finding, ProvisioningReport
from fluvial.operations.apply.changes import Change, ChangePlan
from fluvial.settings import Settings, StorageSettings, WorkerSettings
from fluvial.stream_apps.declare.declaration import SqlSource
from fluvial.stream_apps.plan.applied import AppliedDeclarations
from fluvial.stream_apps.plan.loading import load_catalog

SQL = """CREATE TABLE sales (shop VARCHAR(20) NOT NULL, t TIMESTAMPTZ NOT NULL, price INT) WITH (key = 'shop', time = 't');
CREATE MATERIALIZED VIEW medians AS SELECT shop, median(price) AS price FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW prices AS SELECT shop, price FROM sales;"""


@pytest.fixture
def settings(tmp_path, monkeypatch):
    (tmp_path / "views.sql").write_text(SQL)
    (tmp_path / "fluvial.toml").write_text('[worker]\ndeclarations = "views.sql"\nshipped = false')
    monkeypatch.chdir(tmp_path)
    worker = WorkerSettings(declarations="views.sql", shipped=False)
    return Settings(worker=worker, storage=StorageSettings(url=str(tmp_path / "files")))


def list_subjects(text):
    return re.findall(r"^Warning: \S+ (?:view|table) (\w+)", text, re.MULTILINE)


def test_loading_the_declarations_logs_nothing(settings, caplog):
    assert len(load_catalog(settings).notices) == 3
    assert caplog.messages == []


@pytest.mark.usefixtures("settings")
@pytest.mark.parametrize(
    ("names", "counts"), [([], [1, 1, 1]), (["sales"], [1, 0, 0]), (["medians"], [0, 1, 0]), (["prices"], [0, 0, 1])]
)
def test_explain_warns_once_about_what_it_is_asked(names, counts, capsys):
    with pytest.raises(SystemExit):
        main(["explain", *names])
    output = "".join(capsys.readouterr())
    assert [output.count(text) for text in ("table sales ", "can become slower", "without a bound")] == counts


@pytest.mark.parametrize(
    ("applied", "changes", "subjects"),
    [
        (f"-- moved\n{SQL}", [], []),
        (SQL, [Change("medians", "rebuild", 1), Change("prices", "finish", 1)], ["medians"]),
        (SQL.replace("(20)", ""), [], ["sales"]),
        ("no longer valid", [Change("prices", "add", 0)], ["prices"]),
    ],
    ids=["no edit", "a rebuild", "an edit without an effect", "unreadable files"],
)
def test_plan_warns_about_edits(settings, applied, changes, subjects, monkeypatch, capsys):
    stored = AppliedDeclarations((SqlSource("views.sql", applied),))
    monkeypatch.setattr("fluvial.stream_apps.plan.applied.read_applied", lambda _: stored)
    warn_of_changed(settings, load_catalog(settings), ChangePlan(tuple(changes)))
    assert list_subjects(capsys.readouterr().err) == subjects


def test_init_warns_about_what_it_creates(settings, capsys):
    findings = (Finding("topic", "sales", "verified"), Finding("topic", "fluvial.prices", "created"))
    warn_of_created(load_catalog(settings), ProvisioningReport(findings))
    assert list_subjects(capsys.readouterr().err) == ["prices"]


@pytest.mark.usefixtures("settings")
def test_explain_takes_a_file_like_up(tmp_path, capsys):
    (tmp_path / "draft.sql").write_text(SQL.replace("medians", "typical"))
    with pytest.raises(SystemExit, match="0"):
        main(["explain", "draft.sql", "typical"])
    assert list_subjects(capsys.readouterr().err) == ["typical"]
