"""A rejection advises what helps, and nothing that would lose the value."""

import pytest

from fluvial import Declaration
from fluvial.producers.files.source_files import ImportFileError
from fluvial.stream_apps.plan.graph import Catalog
from support.table_producers import import_file

TABLE = Catalog([Declaration.from_sql("CREATE TABLE t (id INT NOT NULL, day DATE, celsius DOUBLE)")]).tables["t"]


def find_reason(tmp_path, line):
    (tmp_path / "t.csv").write_text(f"id,day,celsius\n{line}\n", encoding="utf-8")
    [rejected] = import_file(TABLE, tmp_path / "t.csv").rejected
    return rejected.reason


def test_day_number_of_a_spreadsheet_gets_its_option(tmp_path):
    assert "--time-format spreadsheet" in find_reason(tmp_path, "1,46095,1.5")


def test_number_in_other_digits_is_no_missing_value(tmp_path):
    assert "--null" not in find_reason(tmp_path, "1,2026-03-01,\uff12\uff11")


def test_empty_json_file_needs_no_mapping(tmp_path):
    (tmp_path / "t.json").write_text("")
    with pytest.raises(ImportFileError, match="has no records"):
        import_file(TABLE, tmp_path / "t.json")
