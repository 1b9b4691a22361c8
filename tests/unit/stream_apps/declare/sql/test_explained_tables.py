"""`fluvial explain` names the record key that producers of a table must use."""

import pytest

from fluvial import Declaration
from fluvial.cli.explain import _topic_lines, describe_graph
from fluvial.stream_apps.plan.graph import Catalog


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        (", PRIMARY KEY (a, b))", "record key (a, b), a changing table with primary key (a, b)"),
        (", PRIMARY KEY (a, b)) WITH (key = 'a')", "record key a, a changing table with primary key (a, b)"),
        (") WITH (key = 'a', time = 'seen')", "record key a, time seen"),
        (", day DATE NOT NULL) WITH (key = 'a', time = 'day')", "record key a, time day"),
        (") WITH (key = 'a')", "record key a, time none"),
        (", c DECIMAL PRIMARY KEY)", "record key c, a changing table with primary key (c)"),
    ],
)
def test_table_is_explained_with_its_record_key(ending, expected):
    catalog = Catalog([Declaration.from_sql(f"CREATE TABLE scores (a INT, b INT, seen TIMESTAMPTZ NOT NULL{ending};")])
    [topic] = describe_graph(catalog, ["scores"])
    assert _topic_lines(topic) == [
        f"topic scores: fluvial.tables.scores, {expected}",
        "└─ table scores: all columns are stored for ever, read by no view",
    ]
