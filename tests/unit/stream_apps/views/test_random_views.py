"""Random views are divided into nodes, and equal DuckDB."""

import random
import re
from dataclasses import replace

import pytest

from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import DynamicFilter
from fluvial.stream_apps.plan.views.obstacles import Obstacle
from support.dataflows import TABLES, assert_same_rows, plan, random_records, rows_by_sql, use_tiny_thresholds
from support.random_views import (
    CorrelatedGrammar,
    GlobalValueGrammar,
    Grammar,
    IncrementalGrammar,
    JoinGrammar,
    SketchGrammar,
    UnusualGrammar,
    draw_view,
)
from support.seeds import split_seeds
from support.view_runs import check_views, plan_catalog, run_views, split_groups

GROUP_SIZE = 10


def split_by_parity(count, default):
    """Odd seeds run with tiny thresholds, which apply to a whole worker."""
    groups = []
    for parity in (0, 1):
        seeds = range(parity, count, 2)
        default_count = sum(seed < default for seed in seeds)
        ci_count = default_count + 2
        groups += split_groups(seeds[:default_count], seeds[default_count:ci_count], GROUP_SIZE, seeds[ci_count:])
    return groups


def check_seeds(seeds, grammar_class, depths):
    """Run the views of some seeds in one worker, and return them."""
    selects = {}
    for seed in seeds:
        grammar = grammar_class(seed, prefix=f"input_{seed}_")
        select = grammar.draw_query(depths[seed % len(depths)])
        selects |= grammar.earlier | {f"seed_{seed}": select}
    catalog = plan_catalog(selects)
    views = [view for view in catalog.views if view.name.startswith("seed_")]
    check_views(catalog, seeds[0], views)
    return views


@pytest.mark.parametrize("seeds", split_by_parity(100, default=3))
def test_random_views_equal_sql(seeds, monkeypatch):
    if seeds[0] % 2:
        use_tiny_thresholds(monkeypatch)
    for view in check_seeds(seeds, Grammar, depths=(1, 1, 2, 2, 3)):
        assert not [node.kind for node in view.nodes if getattr(node, "kind", "").startswith("whole")], view.name


@pytest.mark.parametrize("seeds", split_by_parity(20, default=2))
def test_random_incremental_views_equal_sql(seeds, monkeypatch):
    if seeds[0] % 2:
        use_tiny_thresholds(monkeypatch)
    for view in check_seeds(seeds, IncrementalGrammar, depths=(1, 1, 2, 2, 3)):
        assert view.topics.keys() == view.outline.topics.keys(), view.name


@pytest.mark.parametrize("seeds", split_by_parity(100, default=8))
def test_random_subqueries_equal_sql(seeds, monkeypatch):
    if seeds[0] % 2:
        use_tiny_thresholds(monkeypatch)
    for view in check_seeds(seeds, CorrelatedGrammar, depths=(1, 1, 1, 1, 2)):
        fallbacks = [node.fallback.obstacle for node in view.nodes if getattr(node, "fallback", None)]
        assert set(fallbacks) <= {Obstacle.RECURSION}, view.name


@pytest.mark.parametrize("seeds", split_by_parity(60, default=6))
def test_random_comparisons_with_global_values_equal_sql(seeds, monkeypatch):
    if seeds[0] % 2:
        use_tiny_thresholds(monkeypatch)
    views = check_seeds(seeds, GlobalValueGrammar, depths=(1, 1, 1, 1, 3))
    assert any(isinstance(node, DynamicFilter) for view in views for node in view.nodes)


@pytest.mark.parametrize("seeds", split_by_parity(120, default=6))
def test_random_joins_equal_sql(seeds, monkeypatch):
    if seeds[0] % 2:
        use_tiny_thresholds(monkeypatch)
    for view in check_seeds(seeds, JoinGrammar, depths=(1, 1, 2)):
        assert not [node for node in view.nodes if getattr(node, "fallback", None)], view.name


@pytest.mark.parametrize("seeds", split_by_parity(20, default=2))
def test_random_sketches_equal_sql(seeds, monkeypatch):
    if seeds[0] % 2:
        use_tiny_thresholds(monkeypatch)
    for view in check_seeds(seeds, SketchGrammar, depths=(1, 1, 2)):
        assert not [node for node in view.nodes if getattr(node, "fallback", None)], view.name


# Seeds 31 and 67 draw productions that the first ones miss.
@pytest.mark.parametrize("seeds", split_groups([0, 1], [*range(2, 10), 31, 67], GROUP_SIZE, range(10, 26)))
def test_random_unusual_views_equal_sql(seeds):
    assert len(check_seeds(seeds, UnusualGrammar, depths=(1, 1, 1, 2, 3))) == len(seeds)


@pytest.mark.parametrize("seed", split_seeds(range(6), default=1, unit=0, ci=2))
def test_random_view_in_macros_and_saved_queries_equals_its_plain_text(seed):
    select, earlier = draw_view(seed, (1, 2, 2)[seed % 3], (IncrementalGrammar, UnusualGrammar)[seed % 2])

    def use_macros(text):
        return re.sub(r"\b(sum|max|count)\((n|x)\)(?! FILTER)", r"my_\1(\2)", text)

    statements = [
        "MATERIALIZED VIEW v AS FROM whole()",
        f"MACRO whole() AS TABLE {use_macros(select)}",
        *(f"VIEW {name} AS {use_macros(text)}" for name, text in earlier.items()),
        *(f"MACRO my_{function}(value) AS {function}(value)" for function in ("sum", "max", "count")),
    ]
    text = "".join(f"CREATE {statement};\n" for statement in statements)
    print(text)
    catalog = Catalog([replace(Declaration.from_sql(text), tables=tuple(TABLES.values()))])
    records = random_records(random.Random(seed))
    assert_same_rows(run_views(catalog, records)["v"], rows_by_sql(plan(select, **earlier), records))
