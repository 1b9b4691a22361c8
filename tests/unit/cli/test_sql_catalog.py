"""`fluvial sql` plans the views only for statements that can depend on them."""

import pytest

from fluvial.cli.sql_catalog import SqlCatalogs
from fluvial.errors import PipelineError
from fluvial.serving.sandbox_start import _early_sandboxes, starting_sandbox_early
from fluvial.serving.sql.sandbox import Sandbox
from fluvial.settings.loading import settings_from

# Planning fails, as in the middle of an edit.
SQL = """
CREATE TABLE Sales (shop VARCHAR, amount INT);
CREATE MATERIALIZED VIEW Totals AS SELECT shop, sum(misspelt) FROM sales GROUP BY ALL;
CREATE VIEW best AS FROM totals LIMIT 1;
CREATE MACRO twice(x) AS 2 * x;
CREATE MACRO all_sales() AS TABLE FROM sales;
"""


@pytest.fixture
def choose(tmp_path):
    path = tmp_path / "views.sql"
    path.write_text(SQL)
    own = {"worker.declarations": str(path), "worker.shipped": False, "kafka.topic_prefix": "own."}
    return lambda text, wait=None, more=None: SqlCatalogs(settings_from(own, more or {}), wait).choose(text)


@pytest.mark.parametrize(
    "text",
    [
        "FROM totals",
        "DESCRIBE totals",
        'WITH own AS (FROM "TOTALS") FROM own JOIN sales USING (shop); SELECT 1',
        "INSERT INTO sales VALUES ('a', 1)",
        "INSERT INTO sales FROM totals",
    ],
)
def test_tables_and_materialized_views_need_no_plans(choose, text):
    assert not choose(text).views


@pytest.mark.parametrize(
    "text",
    [
        "FROM totals WHERE shop IN (SELECT shop FROM best)",
        "WITH best AS (FROM best) FROM best",
        "FROM tumble(best, t, INTERVAL 1 DAY)",
        "DESCRIBE best",
        "SELECT amount.TWICE() FROM sales",
        "FROM all_sales()",
        "FROM archived_totals",
        "FROM fill_gaps('sensor_minute', 'zero')",
        "SHOW TABLES",
        "FROM information_schema.tables",
        "INSERT INTO sales VALUES ('a', twice(1))",
        "INSERT INTO totals VALUES ('a', 1)",
        "FROM sales; DELETE FROM sales",
        "FROM WHERE",
        "FROM sales\0",
    ],
)
def test_anything_else_gets_all_declarations(choose, text):
    with pytest.raises(PipelineError, match="misspelt"):
        choose(text)


def test_a_wait_needs_the_plans_before_a_query_but_not_before_an_insert(choose):
    assert not choose("INSERT INTO sales VALUES ('a', 1)", wait=1).views
    with pytest.raises(PipelineError, match="misspelt"):
        choose("FROM totals", wait=1)


@pytest.mark.parametrize("more", [{"worker.pipelines": "Totals"}, {"gateway.dropped_fields": "iot.readings:unit"}])
def test_settings_with_other_names_get_all_declarations(choose, more):
    with pytest.raises(PipelineError, match="misspelt"):
        choose("INSERT INTO sales VALUES ('a', 1)", more=more)


def test_the_early_sandbox_is_used_or_ended():
    with starting_sandbox_early(64):
        unused = _early_sandboxes[64].process
    assert unused.poll() is not None
    with starting_sandbox_early(64):
        early = _early_sandboxes[64].process
        Sandbox(64).close()
        assert early.poll() is not None
