"""Random views are divided into nodes, and equal DuckDB."""

import pytest

from support.dataflows import check_view, plan, use_tiny_thresholds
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
