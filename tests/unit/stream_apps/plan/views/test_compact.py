"""The compact plan has the rows of the regular one. A view only runs it if a retention needs it."""

import random

import pytest

from fluvial import Declaration
from fluvial.errors import PipelineError
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing import run
from support.released_plans import list_continued_digests, list_versions
from support.view_runs import check_views, plan_catalog

JOINS = [
    "readings r {kind} JOIN orders o ON {on}",
    "orders o {kind} JOIN readings r ON {on}",
    "(SELECT * REPLACE (coalesce(n, 0) AS n) FROM readings) r {kind} JOIN orders o ON {on}",
    "readings r {kind} JOIN orders o ON {on} {other_kind} JOIN orders p ON p.id = r.n",
    "orders p {other_kind} JOIN (orders o {kind} JOIN readings r ON {on}) ON p.id = o.id + 1",
]
KINDS = ["INNER", "LEFT", "RIGHT", "FULL"]
CONDITIONS = [
    "r.meter = o.meter",
    "r.n = o.id",
    "r.meter = o.meter AND r.power > 0",
    "r.meter = o.meter AND o.amount > 20",
    "r.t::DATE = o.placed::DATE AND r.site <> o.meter",
    "r.n + 1 IS NOT DISTINCT FROM o.id",
]
FILTERS = ["true", "r.n IS NULL", "o.weight > 0", "(r.n > 2 OR o.id < 5)", "r.site <> o.meter", "r.n < 4 AND o.id > 2"]
GROUPS = ["o.id", "o.meter", "r.site", "r.t::DATE", "coalesce(r.site, 'none')", "coalesce(o.meter, r.site)", "r.n > 2"]
NUMBERS = [
    "r.n", "r.power", "o.amount", "o.weight", "coalesce(r.n, 7)", "r.n * o.amount", "r.power / o.id", "o.amount - r.n",
    "r.power * o.weight", "-(r.n + o.id) * 2", "o.weight / r.n", "(r.n - o.id) / (o.id % 3)", "r.n::BIGINT * 1.5",
    "CASE WHEN r.n > 2 THEN o.amount WHEN o.id > 5 THEN r.n + 1 END", "coalesce(r.power, o.weight) * r.n",
]  # fmt: skip
AGGREGATES = [
    "count(*)", "count({x})", "sum({x})", "avg({x})", "min({x})", "max({x})", "count(DISTINCT r.n)", "bool_and(r.n > 1)",
    "count(DISTINCT o.meter)", "sum(DISTINCT r.n)", "var_samp(r.power)", "var_pop(r.n * o.weight)", "count_if(r.n > 1)",
    "arg_max(r.site, r.t)", "arg_min_null(r.power, r.t)", "first(r.n * o.amount ORDER BY o.id DESC, r.t NULLS FIRST)",
]  # fmt: skip


def draw_select(rng):
    calls = [
        f"{rng.choice(AGGREGATES).format(x=rng.choice(NUMBERS))} FILTER ({rng.choice(FILTERS)})".removesuffix(
            " FILTER (true)"
        )
        for _ in range(2)
    ]
    items = [*rng.sample(GROUPS, rng.randrange(3)), *calls]
    source = rng.choice(JOINS).format(kind=rng.choice(KINDS), other_kind=rng.choice(KINDS), on=rng.choice(CONDITIONS))
    columns = ", ".join(f"{item} AS c{number}" for number, item in enumerate(items))
    return f"SELECT {columns} FROM {source} WHERE {rng.choice(['true', 'true', *FILTERS])} GROUP BY ALL"


@pytest.mark.trial
@pytest.mark.parametrize("seed", range(2))
def test_random_aggregates_over_joins_equal_sql(seed):
    rng = random.Random(seed)
    catalog = plan_catalog({f"v{number}": draw_select(rng) for number in range(6)})
    digests = {view.name: view.compact.digest for view in catalog.views if view.compact is not view}
    assert len(digests) > 1
    compact = catalog.with_versions(digests)
    check_views(compact, seed, [view for view in compact.views if view.name in digests])


def declare(select, retention="30 days"):
    option = f", retention = '{retention}'" if retention else ""
    return Declaration.from_sql(f"""
        CREATE TABLE sales (id BIGINT NOT NULL, shop VARCHAR NOT NULL, sold TIMESTAMPTZ NOT NULL, kg DOUBLE, wei DECIMAL(38,0))
        WITH (key = 'shop', time = 'sold', identity = 'id'{option});
        CREATE TABLE shops (shop VARCHAR PRIMARY KEY, town VARCHAR, capacity DOUBLE, opened TIMESTAMPTZ);
        CREATE MATERIALIZED VIEW v AS {select}
    """)


def plan(select, retention="30 days"):
    return Catalog([declare(select, retention)]).views[0]


def test_retention_rebuilds_only_the_plans_that_do_not_suit_it():
    select = "SELECT town, stddev(kg) AS s FROM sales JOIN shops USING (shop) GROUP BY ALL"
    regular = plan(select, retention=None)
    compact = plan(select)
    assert compact.digest == regular.compact.digest != regular.digest
    assert list_continued_digests(compact).isdisjoint(plan.digest for plan in (regular, *list_versions(regular)))
    assert regular.as_deployed([compact.digest]).digest == compact.digest


@pytest.mark.parametrize(("join", "continued_versions"), [("JOIN", [1, 2, 3, 5, 6, 7, 8]), ("LEFT JOIN", [6, 7, 8])])
def test_view_keeps_its_regular_plan_if_that_suits_the_retention(join, continued_versions):
    select = f"SELECT town, count(*) AS c FROM sales {join} shops USING (shop) GROUP BY ALL"
    regular = plan(select, retention=None)
    view = plan(select)
    assert view.digest == regular.digest
    assert [plan.version for plan in list_versions(regular) if view.can_continue(plan.digest)] == continued_versions


@pytest.mark.parametrize("outputs", ["l.kg", "h.town"])
def test_star_in_a_lateral_subquery_reads_only_the_columns_that_the_view_uses(outputs):
    latest = "SELECT {} FROM sales s WHERE s.shop = h.shop ORDER BY sold DESC LIMIT 1"
    views = [plan(f"SELECT {outputs} FROM shops h, LATERAL ({latest.format(items)}) l") for items in ("*", "sold, kg")]
    assert "wei" not in views[0].fields_of("sales")
    assert views[0].digest == views[1].digest


@pytest.mark.parametrize(
    "aggregate",
    [
        "count(*) FILTER (kg > capacity)",
        "count(*) FILTER (sold > opened)",
        "count(DISTINCT id)",
        "sum(round(kg * capacity))",
        "sum(kg::FLOAT * capacity::FLOAT)",
        "median(capacity)",
    ],
)
def test_view_is_refused_if_each_event_would_have_its_own_summary(aggregate):
    with pytest.raises(PipelineError, match="needs events beyond the retention"):
        plan(f"SELECT town, {aggregate} AS x FROM sales LEFT JOIN shops USING (shop) GROUP BY ALL")


@pytest.mark.extended
def test_overflow_of_a_wide_sum_costs_only_its_group():
    amounts = [("a", 9 * 10**37), ("a", 9 * 10**37), ("b", 9 * 10**37), ("b", -1)]
    sales = [
        {"id": number, "shop": shop, "sold": "2026-06-01T12:00:00Z", "wei": str(wei)}
        for number, (shop, wei) in enumerate(amounts)
    ]
    result = run(declare("SELECT shop, sum(wei) AS wei FROM sales GROUP BY ALL"), {"sales": sales})
    assert result.tables["v"] == [{"shop": "b", "wei": 9 * 10**37 - 1}]
    assert result.dead_letters
