"""The tables that the options ``order``, ``time`` and ``bucket`` ask for."""

import re

import pytest

from fluvial import Declaration
from fluvial.base.query.read_statement import format_read_statement
from fluvial.base.results.layout import ViewLayout
from fluvial.cli.explain_views import describe_view, format_view
from fluvial.deployment.changes.compare import describe_changes
from fluvial.errors import PipelineError
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import describe_view as describe_parts

EVENTS = "FROM posts"
TOTALS = "SELECT author, count(*) AS uses FROM posts GROUP BY ALL"
TOP = f"{TOTALS} ORDER BY uses DESC, author LIMIT 10"
LATEST = "FROM posts QUALIFY row_number() OVER (PARTITION BY author ORDER BY t DESC) <= 20"
DAYS = "SELECT author, t::DATE AS day, count(*) AS uses FROM posts GROUP BY ALL"
DAILY_TOP = f"FROM ({DAYS}) SELECT *, row_number() OVER (PARTITION BY day ORDER BY uses DESC) AS r QUALIFY r <= 3"


def plan(options, select):
    sql = f"""
        CREATE TABLE posts (author VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, score DOUBLE) WITH (key = 'author', time = 't');
        CREATE MATERIALIZED VIEW v WITH ({options}) AS {select};
        CREATE MATERIALIZED VIEW reader AS SELECT count(*) AS n FROM v;"""
    return Catalog([Declaration.from_sql(sql)])


def format_primary_key(layout):
    order = [name + " DESC" * (direction == "desc") for name, direction in layout.clustering_order[:-2]]
    return ", ".join([f"({', '.join(layout.partition_key)})", *order])


@pytest.mark.parametrize(
    ("options", "select", "primary_key"),
    [
        ("order = 'T desc'", EVENTS, "(author), t DESC"),
        ("order = ['score DESC NULLS LAST', '\"t\" ASC']", EVENTS, "(author), score DESC, t"),
        ("order = 'score'", EVENTS, "(author), score, t DESC"),
        ("bucket = 'none'", EVENTS, "(author), t DESC"),
        ("bucket = 'YEAR'", EVENTS, "(author, year), t DESC"),
        ("time = 't'", EVENTS, "(author, day), t DESC"),
        ("bucket = 'day'", "SELECT t, score FROM posts", "(day), t DESC"),
        ("order = 'author'", TOTALS, "(fluvial_shard), author"),
        ("time = 'day'", DAYS, "(author), day DESC"),
        ("time = 'h'", "SELECT date_trunc('hour', t) AS h, count(*) FROM posts GROUP BY h", "(month), h DESC"),
        ("bucket = 'day'", DAYS, "(author, day)"),
        ("bucket = 'day', order = 'day, uses DESC', key = ''", DAYS, "(day), uses DESC"),
        ("bucket = 'day'", "SELECT *, t::DATE AS Day FROM posts", "(author, Day), t DESC"),
        ("bucket = 'month'", "SELECT *, date_trunc('month', t)::DATE AS month FROM posts", "(author, month), t DESC"),
        (
            "bucket = 'day', time = 'hour'",
            "SELECT time_bucket('1 day', t) AS day, time_bucket(INTERVAL 2 HOUR, t) AS hour, count(*) FROM posts GROUP BY ALL",
            "(day), hour DESC",
        ),
        ("time = 't'", "SELECT *, day(t) AS day FROM posts", "(author, fluvial_day), t DESC"),
        ("order = 'uses DESC, author'", TOP, "(fluvial_shard), fluvial_place"),
        ("order = 'uses'", f"SELECT upper(author), uses FROM ({TOP}) WHERE uses > 1", "(fluvial_shard), fluvial_place"),
        ("bucket = 'none'", TOP, "(fluvial_shard)"),
        ("time = 't'", LATEST, "(author), fluvial_place"),
        ("order = 't DESC', retention = '1 day'", LATEST, "(author), t DESC"),
        ("order = 'uses DESC', bucket = 'day'", DAILY_TOP, "(day), fluvial_place"),
        ("order = 'day DESC, uses DESC'", DAILY_TOP, "(fluvial_shard), day DESC, fluvial_place"),
        ("order = 'r', bucket = 'day'", DAILY_TOP, "(day), r"),
    ],
)
def test_the_primary_key_follows_from_the_options(options, select, primary_key):
    layout = plan(options, select).views[0].layout

    assert format_primary_key(layout) == primary_key
    assert ViewLayout.from_comment(layout.comment) == layout


@pytest.mark.parametrize(
    ("options", "select", "problem", "hint"),
    [
        ("order = 'scor'", EVENTS, "no column scor", "did you mean score?"),
        ("order = 'score DOWN'", EVENTS, "order is", "score DESC, name"),
        ("order = 'abs(score)'", EVENTS, "order is", "compute expressions"),
        ("order = 'score,'", EVENTS, "order is", "give columns"),
        ("order = ''", EVENTS, "order is", "give columns"),
        ("order = 1", EVENTS, "order is", "give columns"),
        ("order = 'score, SCORE DESC'", EVENTS, "twice", "remove one"),
        ("order = 'score NULLS FIRST'", EVENTS, "nulls always come last", "score IS NULL"),
        ("order = 'author', key = 'AUTHOR'", EVENTS, "both in the order and in the key", "remove it"),
        ("order = 'age'", "SELECT t - t AS age FROM posts", "is INTERVAL", "epoch"),
        ("order_by = 'score'", EVENTS, "unknown option", "order = "),
        ("bucket = 'week'", EVENTS, "bucket is 'week'", "'none', 'day', 'month' or 'year'"),
        ("bucket = 'day'", "SELECT max(t) AS seen FROM posts", "has no time", "set time = 'seen'"),
        ("bucket = 'day', key = 'day', time = 't'", "SELECT t, t::DATE AS day FROM posts", "both the bucket", "remove"),
        (
            "bucket = 'day'",
            "SELECT *, (t AT TIME ZONE 'Asia/Tokyo')::DATE AS day FROM posts",
            "not known to be the UTC day of t",
            "key = 'author, day'",
        ),
        ("bucket = 'month'", "SELECT *, t::DATE AS month FROM posts", "not known to be the UTC month", "rename"),
    ],
)
def test_invalid_options_are_refused(options, select, problem, hint):
    with pytest.raises(PipelineError, match=f"<sql>:3:.*{problem}") as refusal:
        plan(options, select)

    assert hint in refusal.value.hint


@pytest.mark.parametrize(
    ("options", "select", "statement"),
    [
        ("order = 't DESC'", EVENTS, "author, t, score FROM shop.v WHERE author = ? LIMIT 20"),
        ("bucket = 'day'", DAYS, "author, day, uses FROM shop.v WHERE author = ? AND day = ?"),
        ("order = 'uses DESC'", TOP, "author, uses FROM shop.v"),
        ("", 'SELECT score AS "a ""b" FROM posts', '"a ""b" FROM shop.v'),
        ("", "SELECT t FROM posts", f"t FROM shop.v WHERE day = ? AND fluvial_shard IN {tuple(range(16))}"),
    ],
)
def test_the_example_statement_names_a_whole_partition(options, select, statement):
    assert format_read_statement(plan(options, select).views[0].layout, "shop") == f"SELECT {statement}"


@pytest.mark.parametrize(
    ("options", "select", "warnings"),
    [
        ("order = 't DESC'", EVENTS, ["the same author in one Cassandra partition, without a bound.*set bucket = "]),
        ("", "SELECT author, score FROM posts", ["without a bound.*select a time"]),
        ("", "SELECT author, t + INTERVAL 1 DAY AS due FROM posts", ["without a bound.*set time = 'due'"]),
        ("order = 'author'", TOTALS, ["keeps all rows in one Cassandra partition.*LIMIT"]),
        ("order = 'uses DESC'", TOTALS, ["has no effect"]),
        ("order = 'uses DESC', bucket = 'day', key = ''", DAYS, ["is ordered by uses.*LIMIT"]),
        ("order = 't DESC', retention = '1 day'", LATEST, ["is ordered by t"]),
        ("order = 't DESC', retention = '1 day'", EVENTS, []),
        ("order = 't DESC'", "FROM posts WHERE t > now() - INTERVAL 1 HOUR", []),
        ("order = 'score', bucket = 'year'", EVENTS, []),
        ("order = 'day DESC'", DAYS, []),
        ("order = 'h DESC'", "SELECT author, date_trunc('hour', t) AS h, count(*) FROM posts GROUP BY ALL", []),
        ("order = 'uses DESC'", TOP, []),
        ("order = 't DESC'", LATEST, []),
        ("order = 'day DESC, r'", DAILY_TOP, []),
        *(("", select, []) for select in (EVENTS, TOTALS, LATEST, DAYS, "SELECT score FROM posts")),
        ("order = 'began'", "SELECT author, score, min(t) AS began FROM posts GROUP BY ALL", ["has no effect"]),
        ("key = 'author', order = 'began'", "SELECT author, score, min(t) AS began FROM posts GROUP BY ALL", []),
        (
            "key = 'author', order = 'ended'",
            "SELECT author, score, max(t) AS ended FROM posts GROUP BY ALL",
            ["is ordered by"],
        ),
    ],
)
def test_partitions_that_fill_up_get_a_warning(options, select, warnings):
    catalog = plan(options, select)

    explained = "\n".join(format_view(describe_view(catalog.views[0], WorkerSettings(), "shop")))

    assert len(catalog.notices) == len(warnings)
    for warning, notice in zip(warnings, catalog.notices, strict=True):
        assert re.search(f"view v .*{warning}", notice)
        assert re.search(f"warning +it .*{warning}", explained)
    assert re.search("read in CQL +SELECT .* FROM shop.v", explained)


@pytest.mark.parametrize(("options", "cql_type"), [("", "text"), (", bucket = 'none'", "uuid")])
def test_explain_names_the_cql_type_of_a_key(options, cql_type):
    sql = f"CREATE TABLE t (id UUID PRIMARY KEY); CREATE MATERIALIZED VIEW v WITH (key = 'id'{options}) AS FROM t;"
    [view] = Catalog([Declaration.from_sql(sql)]).views
    assert f"with id as {cql_type}" in "\n".join(format_view(describe_view(view, WorkerSettings())))


def test_each_other_table_needs_a_rebuild_of_only_that_view():
    options = ["", "time = 't'", "order = 't DESC'", "order = 't'", "bucket = 'year'", "order = 'score'"]
    views, readers = zip(*(plan(one, EVENTS).views for one in options), strict=True)

    assert len({view.digest for view in views}) == len(options)
    assert len({reader.digest for reader in readers}) == 1
    assert describe_changes(describe_parts(views[2]), describe_parts(views[3])) == [
        "order changes from t DESC to t ASC"
    ]


def test_the_comment_of_a_view_without_options_is_that_of_0_3():
    assert plan("", TOTALS).views[0].layout.comment == (
        'Rows of a view: {"name": "v", "columns": [["author", "VARCHAR"], ["uses", "BIGINT"]], "key": ["author"], '
        '"time": null, "bucket": null, "shards": 0}'
    )


@pytest.mark.parametrize(
    ("options", "select", "key", "order"),
    [
        ("", TOP, "fluvial_shard", "uses desc, author asc"),
        ("", f"FROM ({TOP}) WHERE uses > 1", "fluvial_shard", "uses desc, author asc"),
        ("", f"{TOTALS} ORDER BY author", "fluvial_shard", "author asc"),
        ("", f"{DAYS} ORDER BY author, day", "author", "day asc"),
        ("", "FROM posts ORDER BY t DESC LIMIT 5", "fluvial_shard", "t desc"),
        ("", "SELECT author, score, count(*) AS n FROM posts GROUP BY ALL ORDER BY 1, 3, 3 DESC", "author", "n asc"),
        ("", """SELECT score AS "it's" FROM posts ORDER BY 1 LIMIT 5""", "fluvial_shard", "it's asc"),
        ("key = 'author', ", "FROM posts ORDER BY score DESC", "author", "score desc, t desc"),
        (
            "retention = '1 day', ",
            "SELECT *, t + INTERVAL 1 DAY AS due FROM posts ORDER BY due",
            "author",
            "due asc, t desc",
        ),
    ],
)
def test_the_advised_options_store_the_order_of_the_query(options, select, key, order):
    [notice] = plan(options.rstrip(", "), select).notices
    [advice] = re.findall(r"has an ORDER BY that plain CQL will not return; add WITH \((.*)\)", notice)

    catalog = plan(options + advice, select)

    layout = catalog.views[0].layout
    assert (layout.partition_key, ", ".join(map(" ".join, layout.order))) == ((key,), order)
    assert layout.shards <= 1
    assert "will not return" not in str(catalog.notices)


@pytest.mark.parametrize(
    ("options", "select", "advice"),
    [
        ("", f"{DAYS} ORDER BY author, day DESC", []),
        ("", f"{TOTALS} ORDER BY uses LIMIT 1", []),
        ("", "SELECT DISTINCT ON (author) * FROM posts ORDER BY author, t DESC", []),
        ("key = 'author'", f"{TOTALS} ORDER BY uses", []),
        ("", "FROM posts ORDER BY score NULLS FIRST LIMIT 5", ["Cassandra keeps nulls last"]),
        (
            "",
            "SELECT max(t) - min(t) AS span FROM posts GROUP BY author ORDER BY 1",
            ["Cassandra cannot sort INTERVAL"],
        ),
    ],
)
def test_no_option_is_advised_that_would_be_useless_or_refused(options, select, advice):
    assert re.findall("will not return; (.*?),", str(plan(options, select).notices)) == advice
