"""An undo puts the old files back, and reverts that unless its plan has begun."""

import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.errors import StorageError
from fluvial.operations.backups import snapshot_declarations
from fluvial.operations.backups.snapshot_declarations import match_files, use_declarations_of
from fluvial.settings import Settings
from support.settings import configured

TABLE = "CREATE TABLE notes (id BIGINT PRIMARY KEY, text VARCHAR);"
VIEW = "CREATE MATERIALIZED VIEW texts AS SELECT id, text FROM notes;"
ADDED_VIEW = "CREATE MATERIALIZED VIEW ids AS SELECT id FROM notes;"
FUNCTION = "import fluvial\n@fluvial.function\ndef twice(number: int) -> int:\n    return number * 2\n"


class Undoing:
    """Its snapshot has the view ``texts``."""

    def __init__(self, monkeypatch):
        self.lines = []
        self.deployment = DeploymentRecord()
        monkeypatch.setattr(snapshot_declarations, "read_deployment", lambda _: self.deployment)
        monkeypatch.setattr(snapshot_declarations, "list_other_declarations", self._list_differences)

    def _list_differences(self, _, catalog):
        return [] if "texts" in catalog.results else ["view texts"]

    def open(self, old_texts, names="views.sql", ask=None):
        settings = configured(Settings(), worker={"declarations": names, "shipped": False})
        snapshot = SimpleNamespace(declarations=old_texts, summary=SimpleNamespace(id="ID"))
        return use_declarations_of(settings, snapshot, self.lines.append, ask)


@pytest.fixture
def undoing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("views.sql").write_text(TABLE + ADDED_VIEW)
    return Undoing(monkeypatch)


def read_folder():
    return {str(path): path.read_text() for path in Path().rglob("*") if path.is_file() and path.suffix != ".pyc"}


def decline(_):
    raise KeyboardInterrupt


def test_only_the_files_of_the_settings_are_written_and_kept_beside(undoing, tmp_path):
    with undoing.open({str(tmp_path / "other/shop.sql"): TABLE + VIEW}) as catalog:
        assert "texts" in catalog.results

    assert read_folder() == {"views.sql": TABLE + VIEW, "views.sql.before-undo-1": TABLE + ADDED_VIEW}
    assert any("lack view ids" in line for line in undoing.lines)


def test_files_that_fit_stay(undoing):
    Path("views.sql").write_text(TABLE + VIEW + ADDED_VIEW)

    with undoing.open({"views.sql": TABLE + VIEW}, ask=decline) as catalog:
        assert "ids" in catalog.results


@pytest.mark.parametrize("ask", [decline, None], ids=["files", "plan"])
def test_declining_leaves_all_as_it_was(undoing, ask):
    before = read_folder()

    with pytest.raises(KeyboardInterrupt), undoing.open({"views.sql": TABLE, "b.sql": VIEW}, "views.sql,b.sql", ask):
        decline("Restore?")

    assert read_folder() == before


def test_old_files_stay_once_a_rebuild_has_begun(undoing):
    def begin_rebuild():
        undoing.deployment = DeploymentRecord(rebuilds={"texts": Rebuild("", 1)})
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), undoing.open({"views.sql": TABLE + VIEW}):
        begin_rebuild()

    assert Path("views.sql").read_text() == TABLE + VIEW


def test_edit_during_the_question_is_not_overwritten(undoing):
    with pytest.raises(KeyboardInterrupt), undoing.open({"views.sql": TABLE + VIEW}):
        decline(Path("views.sql").write_text("-- edited"))

    assert read_folder() == {"views.sql": "-- edited", "views.sql.before-undo-1": TABLE + ADDED_VIEW}


@pytest.mark.parametrize("mistake", [FUNCTION.replace("* 2", "* 3"), "def ("], ids=["edited", "invalid"])
@pytest.mark.parametrize("name", ["undone_functions", "undone_functions.py"])
def test_python_is_loaded_again(undoing, monkeypatch, tmp_path, name, mistake):
    monkeypatch.syspath_prepend(tmp_path)
    Path("undone_functions.py").write_text(mistake)

    with undoing.open({"views.sql": TABLE + VIEW, "/app/undone_functions.py": FUNCTION}, f"views.sql,{name}"):
        module = sys.modules.pop(name, None) or sys.modules.pop("fluvial_declared_undone_functions")

    assert module.twice(1) == 2


@pytest.mark.parametrize("obstacle", ["read-only", "file is not named"])
def test_files_are_exported_if_they_cannot_be_put_back(undoing, monkeypatch, obstacle):
    if obstacle == "read-only":
        monkeypatch.setattr(os, "access", lambda *_: False)  # root may write anything

    with pytest.raises(StorageError) as refusal, undoing.open({"views.sql": TABLE, "more.sql": VIEW}):
        pass

    assert Path("views.sql").read_text() == TABLE + ADDED_VIEW
    with undoing.open({}, refusal.value.hint.partition("worker.declarations=")[2].partition(";")[0]) as catalog:
        assert "texts" in catalog.results


def test_ambiguous_files_have_no_counterpart():
    paths = [Path("a/views.sql"), Path("b/views.sql"), Path("one.sql"), Path("two.sql")]

    assert match_files(paths, ["/app/b/views.sql", "/app/a/views.sql", "three.sql"]) == {
        Path("a/views.sql"): "/app/a/views.sql",
        Path("b/views.sql"): "/app/b/views.sql",
    }
