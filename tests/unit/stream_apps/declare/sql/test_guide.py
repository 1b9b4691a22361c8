"""The examples of tables and views in the manual that need no server."""

import re
import runpy

import pytest

from fluvial import Declaration
from fluvial.stream_apps.declare.shipped import APPLICATIONS, load_shipped
from fluvial.stream_apps.plan.graph import Catalog
from support.markdown import DOCS, Command, File, Section, find_file, list_blocks, steps, tutorial_views

PAGE = DOCS / "views.md"

pytestmark = pytest.mark.slow


def test_example_is_explained_as_shown_and_passes_its_test(tmp_path, monkeypatch):
    tutorial_views().write(tmp_path)
    find_file(DOCS / "python.md", "test_views.py").write(tmp_path)
    [explain] = [step for step in steps(PAGE) if isinstance(step, Command) and "explain" in step.line]
    explain.run(tmp_path, {"FLUVIAL_WORKER__DECLARATIONS": "views.sql"})
    monkeypatch.chdir(tmp_path)
    runpy.run_path("test_views.py")["test_repeated_reading_counts_once"]()


def test_all_statements_are_valid_and_divided():
    blocks = [tutorial_views().text, *re.findall(r"```sql.*?\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.S)]
    blocks += list_blocks(DOCS / "reference" / "views.md", "sql")
    catalog = Catalog([load_shipped("iot"), *map(Declaration.from_sql, blocks)])
    assert len(catalog.views) == "".join(blocks).count("CREATE MATERIALIZED VIEW") + len(APPLICATIONS["iot"])
    assert catalog.notices == ()


def test_tables_are_valid():
    blocks = list_blocks(DOCS / "tables.md", "sql")
    assert blocks
    assert Catalog([Declaration.from_sql(sql) for sql in blocks]).notices == ()


def test_views_over_expiring_events_are_accepted():
    page = DOCS / "tables.md"
    [meters] = list_blocks(Section(page, "Store rows that change"), "sql")
    sql = meters + "".join(step.text for step in steps(page) if isinstance(step, File))
    catalog = Catalog([Declaration.from_sql(sql)])
    assert {view.name for view in catalog.views} == {
        "meter_day",
        "building_day",
        "meter_median",
        "recent_hours",
        "visits",
    }


def test_external_tables_fit_the_view_of_the_tutorial():
    tables = list_blocks(DOCS / "ingest.md", "sql")
    tables += list_blocks(Section(DOCS / "reference" / "sources.md", "Maxwell, Canal and compacted topics"), "sql")
    view = tutorial_views().text.split("\n\n")[-1]
    catalog = Catalog([Declaration.from_sql(sql) for sql in (*tables, view)])
    assert [view.name for view in catalog.views] == ["building_day"]
    assert catalog.notices == ()
