"""Random views are divided into nodes, and equal DuckDB."""

import random
import re
from dataclasses import replace

import pytest

from fluvial import Declaration
from fluvial.plan.graph import Catalog
from support.dataflows import (
    TABLES,
    assert_same_rows,
    check_view,
    plan,
    random_records,
    rows_by_sql,
    run_view,
    use_tiny_thresholds,
)
from support.random_views import IncrementalGrammar, UnusualGrammar, draw_view
from support.seeds import split_seeds


@pytest.mark.parametrize("seed", split_seeds(range(100), default=3, unit=0))
def test_random_view_equals_sql(seed, monkeypatch):
    if seed % 2:
        use_tiny_thresholds(monkeypatch)
    select, earlier = draw_view(seed, depth=(1, 1, 2, 2, 3)[seed % 5])
    print(earlier, select)
    view = plan(select, **earlier)
    check_view(view, seed)
    assert not [node.kind for node in view.nodes if getattr(node, "kind", "").startswith("whole")]


@pytest.mark.parametrize("seed", split_seeds(range(20), default=2, unit=0))
def test_random_incremental_view_equals_sql(seed, monkeypatch):
    if seed % 2:
        use_tiny_thresholds(monkeypatch)
    select, earlier = draw_view(seed, (1, 1, 2, 2, 3)[seed % 5], IncrementalGrammar)
    print(earlier, select)
    view = plan(select, **earlier)
    check_view(view, seed)
    assert view.topics.keys() == view.original.topics.keys()


# The last seeds draw productions that the first ones miss.
@pytest.mark.parametrize("seed", split_seeds([*range(25), 31, 67, 25], default=2, unit=0))
def test_random_unusual_view_equals_sql(seed):
    select, earlier = draw_view(seed, (1, 1, 1, 2, 3)[seed % 5], UnusualGrammar)
    print(earlier, select)
    check_view(plan(select, **earlier), seed)


@pytest.mark.parametrize("seed", split_seeds(range(6), default=1, unit=0))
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
    [view] = Catalog([replace(Declaration.from_sql(text), tables=tuple(TABLES.values()))]).views
    records = random_records(random.Random(seed))
    assert_same_rows(list(run_view(view, records).rows.values()), rows_by_sql(plan(select, **earlier), records))
