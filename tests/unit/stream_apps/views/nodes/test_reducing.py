"""NumPy's loops give picks, variances and quantile sketches exactly the values that DuckDB's statements give them."""

import math
import random
from datetime import timedelta
from unittest import mock

import numpy as np
import pyarrow as pa
import pytest

from fluvial.stream_apps.plan.views.memory_meter import DEFAULT_LIMITS
from fluvial.stream_apps.plan.views.nodes import ID, SIGN, Map, Node, Recompute, Reduce, Traits
from fluvial.stream_apps.plan.views.sketch_macros import GROWTH, SLOT_STEP
from fluvial.stream_apps.views.nodes import mapping, reducing
from fluvial.stream_apps.views.nodes.quantiles import find_slots
from support.dataflows import START, Partitions, assert_same_rows, plan, rows_by_sql, shared_workspace

SKETCH = "quantile_sketch(power)"
STATISTICS = "sum(power), avg(n), min(power), stddev_pop(power), var_samp(n) FILTER (power > 0)"
UNUSUAL = [0.0, -0.0, math.inf, -math.inf, math.nan, 5e-324, 1e-308, -1.7e308, 1.0, -1.0]


def draw_readings(count, powers=()):
    """Many readings of a meter tie in n, and one meter has only nulls."""
    rng = random.Random(count)

    def maybe(meter, value):
        return None if meter == "empty" or rng.random() < 0.15 else value

    return [
        {
            "meter": (meter := rng.choice(["a", "b", "c", "d", "empty"])),
            "t": START + timedelta(seconds=second),
            "site": maybe(meter, rng.choice(["north", "south", ""])),
            "power": maybe(meter, rng.choice([rng.gauss(20, 30), *powers])),
            "n": maybe(meter, rng.randrange(4)),
        }
        for second in rng.sample(range(10 * count), count)
    ]


def run_in_batches(view, readings):
    partitions = Partitions(view)
    for batch in (slice(len(readings) // 2), slice(len(readings) // 2, -3), slice(-3, None)):
        partitions.send("readings", readings[batch])
        partitions.settle()
        partitions.restart()
    return partitions


@pytest.mark.parametrize(
    ("aggregates", "powers", "is_folded"),
    [
        ("count(*), sum(n), max(t), arg_max(site, t), arg_min_null(n, t), arg_min(n + NULL, t)", (), True),
        (
            "first(t ORDER BY n NULLS FIRST, t), last(t ORDER BY n, site, power, t), any_value(site ORDER BY t DESC)",
            (),
            True,
        ),
        (f"{STATISTICS}, last(power ORDER BY t)", (), True),
        (f"{STATISTICS}, {SKETCH}, quantile_sketch(n), quantile_sketch(n::DECIMAL(4, 1) / 3)", (), True),
        (f"{SKETCH}, first(power ORDER BY power, t)", UNUSUAL, True),
        (f"{SKETCH}, max(site)", (), False),
        ("arg_max(site, t), arg_max(n, t) FILTER (power > 0)", (), False),
    ],
)
def test_loops_give_the_rows_of_the_statement(monkeypatch, aggregates, powers, is_folded):
    view = plan(f"SELECT meter, date_trunc('hour', t) AS hour, {aggregates} FROM readings GROUP BY ALL")
    readings = draw_readings(6_000, powers)
    assert [type(node) for node in view.nodes if isinstance(node, Recompute)] == [Reduce]
    monkeypatch.setattr(reducing, "MIN_FOLDED_ROWS", 1)
    with mock.patch.object(reducing, "fold_groups", wraps=reducing.fold_groups) as fold_groups:
        folded = run_in_batches(view, readings).rows
    assert fold_groups.called == is_folded
    with mock.patch.object(reducing.ReduceRunner, "_fold", return_value=None):
        assert repr(sorted(folded.items())) == repr(sorted(run_in_batches(view, readings).rows.items()))
    assert_same_rows(list(folded.values()), rows_by_sql(view, {"readings": readings}))


def test_variance_of_infinity_is_left_to_the_statement(monkeypatch):
    view = plan("SELECT meter, stddev(power) AS spread FROM readings GROUP BY meter")
    readings = draw_readings(200, [math.inf, 1e200])
    expected = run_in_batches(view, readings).rows
    monkeypatch.setattr(reducing, "MIN_FOLDED_ROWS", 1)
    assert repr(sorted(run_in_batches(view, readings).rows.items())) == repr(sorted(expected.items()))


def test_erasure_takes_values_out_of_a_sketch():
    view = plan(f"SELECT meter, {SKETCH} AS q, count(*) AS c FROM readings GROUP BY meter")
    readings = draw_readings(200)
    partitions = run_in_batches(view, readings)
    partitions.erase("site", "north")
    partitions.settle()
    remaining = [reading for reading in readings if reading["site"] != "north"]
    assert_same_rows(list(partitions.rows.values()), rows_by_sql(view, {"readings": remaining}))


def test_values_at_the_bounds_of_bins_get_the_slots_of_sql():
    bounds = GROWTH ** np.arange(-35_000, 35_000, 7.0)
    values = np.concatenate([bounds, np.nextafter(bounds, 0), -np.nextafter(bounds, np.inf), UNUSUAL])
    query = "SELECT __quantile_slot(x) AS slot FROM __input0"
    expected = shared_workspace().run(query, [pa.table({"x": values})], {"x": "DOUBLE"})
    assert np.array_equal(find_slots(values), expected["slot"].to_numpy())


@pytest.mark.parametrize(
    ("expression", "unusual_sketch", "needs_lambdas"),
    [
        ("sketch_quantile(__c0, __c1) + sketch_quantile(__c0, 0.55)", None, False),
        ("sketch_quantile(__c0, 1 / nullif(sketch_count(__c0), 0)) * sketch_count(__c0)", None, False),
        ("sketch_count(__c0) + 1", None, False),
        ("sketch_quantile(__c0, __c1)", [], True),
        ("sketch_quantile(__c0, __c1)", [SLOT_STEP + 1, None], True),
        ("sketch_quantile(__c0, __c1) + sketch_count(__c0)", [1 - SLOT_STEP], True),
        ("sketch_quantile(__c0, 2 * __c1)", None, True),
        ("sketch_quantile(__c0, concat(__c1, 'x')::DOUBLE)", None, True),
        ("concat(sketch_quantile(__c0, __c1), 'x')::DOUBLE", None, True),
        ("list_transform([0.5], lambda q: sketch_quantile(__c0, q))[1]", None, True),
    ],
)
def test_sketches_are_read_as_in_sql(expression, unusual_sketch, needs_lambdas):
    workspace = shared_workspace()
    types = {ID: "BIGINT", SIGN: "TINYINT", "__c0": "BIGINT[]", "__c1": "DOUBLE", "__c2": "DOUBLE"}
    source = Node(columns=("__c0", "__c1"), traits=Traits("t"))
    node = Map(inputs=(source,), columns=("__c2",), traits=source.traits, computed={"__c2": expression})
    hundred = [slot * SLOT_STEP + 1 for slot in range(112_000, 112_100)]
    extremes = [slot * SLOT_STEP + 3 for slot in sorted(set(find_slots(np.array(UNUSUAL)).tolist()))]
    sketches = (hundred, unusual_sketch, extremes, hundred[:1], None)
    pairs = [(sketch, fraction) for sketch in sketches for fraction in (0.0, 0.07, 0.55, 0.9, 1.0, None)]
    columns = [range(len(pairs)), [1] * len(pairs), *zip(*pairs, strict=True)]
    changes = pa.table(list(map(list, columns)), schema=workspace.schema_of([ID, SIGN, *source.columns], types))[1:]

    def map_changes():
        failures = []
        return repr(
            (mapping.Mapper(node, types, workspace).apply(changes, failures, DEFAULT_LIMITS).to_pylist(), failures)
        )

    with mock.patch.object(mapping, "may_read_sketches", return_value=False):
        expected = map_changes()
    with mock.patch.object(workspace, "run", wraps=workspace.run) as run:
        assert map_changes() == expected
    assert any(expression in call.args[0] for call in run.call_args_list) == needs_lambdas
