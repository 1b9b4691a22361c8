"""SQL that is too large or too deep is refused with its position, before it is expanded."""

import pytest

from fluvial import Declaration
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.sql.tokens import MAX_STATEMENT_TOKENS
from fluvial.stream_apps.plan.graph import Catalog

pytestmark = pytest.mark.extended
TABLE = "CREATE TABLE v0 (k BIGINT PRIMARY KEY, n BIGINT);\n"
SELF_JOIN = "SELECT a.k, a.n + b.n AS n FROM v{0} a JOIN v{0} b ON a.k = b.n"
TOO_DEEP = "nested too deeply"


def in_layers(count, select):
    layers = ", ".join(f"v{number + 1} AS ({select.format(number)})" for number in range(count))
    return f"WITH {layers} FROM v{count}"


def plan_view(select):
    return Catalog([Declaration.from_sql(f"{TABLE}CREATE MATERIALIZED VIEW v AS\n{select}")]).views[0]


REFUSED = {
    "doubling layers": (in_layers(30, SELF_JOIN), "reads tables more than"),
    "many layers": (in_layers(300, "FROM v{0}"), "200 layers"),
    "100 subqueries": (f"{'FROM (' * 100}FROM v0{')' * 100}", TOO_DEEP),
    "300 subqueries": (f"{'FROM (' * 300}FROM v0{')' * 300}", TOO_DEEP),
    **{f"{count} terms": (f"SELECT n{' + n' * count} AS x FROM v0", TOO_DEEP) for count in (160, 250, 600, 2_000)},
    "macros": (f"SELECT {'nullif(' * 30}n{', 1)' * 30} AS x FROM v0", "macros such as nullif"),
    "aliases": (f"SELECT n AS c0, {', '.join(f'c{n} + c{n} AS c{n + 1}' for n in range(40))} FROM v0", "aliases"),
    "cube": (f"SELECT count(*) FROM v0 GROUP BY CUBE ({', '.join(f'n + {n}' for n in range(13))})", "grouping sets"),
    "list": (f"FROM v0 WHERE n IN ({'1, ' * 60_000}2)", "words and symbols"),
    "text": (f"SELECT '{'x' * 10_000_000}'", "characters"),
    "constant": ("SELECT n + list_sum(range(20000000)) AS x FROM v0", "a constant needs"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_refusal_has_position_and_reason(case):
    select, reason = REFUSED[case]
    with pytest.raises(PipelineError, match=rf"^<sql>:3:\d+: .*{reason}"):
        plan_view(select)


def test_views_that_double_are_refused_before_any_is_planned(monkeypatch):
    monkeypatch.setattr(
        "fluvial.stream_apps.plan.views.planner.plan_view", lambda request, *_: pytest.fail(request.view.name)
    )
    views = "".join(f"CREATE MATERIALIZED VIEW v{n + 1} AS {SELF_JOIN.format(n)};\n" for n in range(20))
    with pytest.raises(PipelineError, match=r":12:\d+: view v11 is too large"):
        Catalog([Declaration.from_sql(TABLE + views)])


def test_eight_doubling_layers_are_planned():
    view = plan_view(in_layers(8, SELF_JOIN))
    assert len(view.outline_nodes) > 1_000
    assert len(view.nodes) < 100


@pytest.mark.parametrize("comment", ["--\n", "/* a word */"])
def test_comments_are_no_words_of_a_statement(comment):
    comments = comment * (MAX_STATEMENT_TOKENS + 1)
    assert plan_view(f"SELECT k {comments} FROM v0").name == "v"
