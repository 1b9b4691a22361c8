"""Literals on which no row fails are accepted. The refused ones are in ../declare/mistakes.txt."""

from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog

SQL = """
CREATE TABLE notes (note VARCHAR PRIMARY KEY);
CREATE MATERIALIZED VIEW checked AS
SELECT try_cast('x' AS DATE), try('x'::DATE), DATE 'infinity', NULL::VARCHAR::DATE, regexp_escape('('),
       regexp_matches(note, '(', 'l'), regexp_matches('(', note), regexp_replace(note, '''', '(')
FROM notes;
"""


def test_guarded_casts_and_plain_patterns_are_accepted():
    [view] = Catalog([Declaration.from_sql(SQL)]).views
    assert len(view.columns) == 8


def test_constants_that_json_lacks_are_accepted():
    sql = SQL + "CREATE MATERIALIZED VIEW odd AS SELECT ['nan'::DOUBLE, '-inf'::DOUBLE][len(note)], 1e999 FROM notes;"
    assert len(Catalog([Declaration.from_sql(sql)]).views[1].columns) == 2
