"""The values of sketches and hashtags in DuckDB, against exact computations in Python."""

import gzip
import json
import math
import random
import sys
from collections import defaultdict

import duckdb
import pyarrow as pa
import pytest

from fluvial.stream_apps.plan.views.built_in_macros import BUILT_IN_MACROS
from support.dataflows import reference_database
from support.real_data import wikipedia_edits
from support.sketches import assert_near_count, assert_near_quantile

FRACTIONS = [0, 0.01, 0.07, 0.25, 0.5, 0.55, 0.95, 0.999, 1]
DISTRIBUTIONS = {
    "latencies": lambda rng: rng.lognormvariate(3, 2),
    "temperatures": lambda rng: rng.gauss(0, 10),
    "few values": lambda rng: rng.choice([-1.0, -0.0, 0.0, 1.0, 1.02, None]),
    "all magnitudes": lambda rng: rng.choice([-1, 1]) * 10 ** rng.uniform(-307, 308),
    "extremes": lambda rng: rng.choice([-1, 1]) * rng.choice([sys.float_info.min, sys.float_info.max, math.inf]),
}


def query(select, **columns):
    with reference_database().cursor() as cursor:
        if columns:
            cursor.register("input", pa.table(columns))
        return cursor.execute(select).fetchall()


@pytest.mark.parametrize("name", DISTRIBUTIONS)
def test_quantiles_are_within_one_percent(name):
    rng = random.Random(name)
    groups = [[DISTRIBUTIONS[name](rng) for _ in range(size)] for size in (1, 2, 3, 100, 5_000)]
    rows = query(
        "SELECT x, fraction, sketch_quantile(s, fraction), sketch_count(s) "
        "FROM (SELECT x, quantile_sketch(value) AS s FROM input, unnest(x) AS items(value) GROUP BY x), "
        f"unnest({FRACTIONS}) AS fractions(fraction)",
        x=groups,
    )
    assert len(rows) == len(groups) * len(FRACTIONS)
    for values, fraction, estimate, count in rows:
        assert_near_quantile(estimate, values, fraction)
        assert count == len(values) - values.count(None)


def test_nan_is_the_greatest_value():
    select = "SELECT sketch_quantile(quantile_sketch(x), 0.5), sketch_quantile(quantile_sketch(x), 1) FROM input"
    [(middle, greatest)] = query(select, x=[math.nan, math.inf])
    assert middle == math.inf
    assert math.isnan(greatest)


@pytest.mark.parametrize("count", [1, 2, 10, 60, 150, 1_000, 20_000, 100_000, 500_000])
def test_distinct_counts_are_within_two_percent(count):
    [(estimate,)] = query(f"SELECT sketch_count(distinct_sketch('user ' || range % {count})) FROM range({count + 99})")
    assert_near_count(estimate, range(count))


@pytest.mark.parametrize("function", ["quantile_sketch", "distinct_sketch"])
@pytest.mark.parametrize("seed", range(3))
def test_sketch_depends_on_neither_order_nor_parts(function, seed):
    rng = random.Random(seed)
    values = [rng.choice([None, round(rng.gauss(0, 1_000))]) for _ in range(5_000)]
    whole = query(f"SELECT {function}(x) FROM input", x=values)
    rng.shuffle(values)
    parts = [int(rng.expovariate(0.1)) for _ in values]
    days = f"SELECT part, {function}(x) AS s FROM input GROUP BY part"
    weeks = f"SELECT merge_sketches(s) AS s FROM ({days}) GROUP BY part // 7"
    assert query(f"SELECT merge_sketches(s) FROM ({weeks})", x=values, part=parts) == whole


def test_merged_hours_of_real_edits_give_the_results_of_each_wiki():
    with gzip.open(wikipedia_edits(), "rt", encoding="utf-8") as file:
        edits = [json.loads(line) for line in file]
    by_channel = defaultdict(list)
    for edit in edits:
        by_channel[edit["channel"]].append(edit)
    hours = (
        'SELECT channel, time[:13], quantile_sketch(delta) AS q, distinct_sketch("user") AS d FROM input GROUP BY ALL'
    )
    rows = query(
        "SELECT channel, sketch_quantile(merge_sketches(q), 0.05), sketch_quantile(merge_sketches(q), 0.95), "
        f"sketch_count(merge_sketches(d)) FROM ({hours}) GROUP BY channel",
        **{name: [edit[name] for edit in edits] for name in ("channel", "time", "delta", "user")},
    )
    assert len(rows) == len(by_channel)
    for channel, low, high, users in rows:
        deltas = [edit["delta"] for edit in by_channel[channel]]
        assert_near_quantile(low, deltas, 0.05)
        assert_near_quantile(high, deltas, 0.95)
        assert_near_count(users, [edit["user"] for edit in by_channel[channel]])


def test_stored_sketches_keep_their_meaning():
    """Views have stored such lists, and merge them with those that later releases compute."""
    quantiles = [1301839359472828417, 1970342429160636417, 1970975747858235393]
    distinct = [-18542164090552320, -8866461765861376, -2532725034582016]
    assert query("SELECT quantile_sketch(range), distinct_sketch(range) FROM range(3)") == [(quantiles, distinct)]
    [row] = query(f"SELECT sketch_quantile({quantiles}, 1), sketch_count({quantiles}), sketch_count({distinct})")
    assert row == (pytest.approx(2 * 1.02**36 / 2.02), 3, 3)


@pytest.mark.parametrize("rows", [0, 2])
def test_sketch_without_values_is_null(rows):
    select = "quantile_sketch(NULL) AS q, distinct_sketch(NULL) AS d, merge_sketches(NULL)"
    assert query(f"SELECT {select}, sketch_quantile(q, 0.5), sketch_count(d) FROM range({rows})") == [
        (None, None, None, None, 0)
    ]


@pytest.mark.parametrize(
    ("select", "problem"),
    [
        ("sketch_quantile(quantile_sketch(1), 95)", "needs a fraction from 0 to 1"),
        ("sketch_quantile(distinct_sketch(1), 0.5)", "has got a distinct sketch"),
        ("sketch_count([1, 2])", "not a sketch"),
        ("merge_sketches(s) FROM (SELECT quantile_sketch(1) AS s UNION ALL SELECT distinct_sketch(1))", "of one kind"),
        ("quantile_sketch('text'::VARCHAR)", r"quantile_sketch\(x DOUBLE\)"),
        ("sketch_count(1.5)", r"sketch_count\(sketch BIGINT\[\]\)"),
    ],
)
def test_wrong_argument_is_an_error(select, problem):
    with pytest.raises(duckdb.Error, match=problem):
        query(f"SELECT {select}")


def test_estimate_can_be_tried_and_named():
    select = "try(sketch_count([1, 2])), sketch_count(quantile_sketch(range)) AS n, n + 1"
    assert query(f"SELECT {select} FROM range(3) HAVING n > 2") == [(None, 3, 4)]


@pytest.mark.parametrize(
    ("text", "tags"),
    [
        ("#Wind, #rain and #RAIN!", ["#rain", "#wind"]),
        ("#münchen #Mu\u0308nchen", ["#münchen"]),
        ("#東京、\uff03大阪 #서울", ["#大阪", "#東京", "#서울"]),
        ("#Москва #مصر #हिन्दी #ไม่", ["#москва", "#مصر", "#हिन्दी", "#ไม่"]),
        ("#می\u200cروم #col·legi· #ポケモン・ゴー", ["#col·legi", "#می\u200cروم", "#ポケモン・ゴー"]),
        ("#2026 #1 #_ #4ever #web_3", ["#4ever", "#web_3"]),
        ("it&#39;s &#x27; C#sharp हिन्दी#no https://example.org/#top", []),
        ("❤\ufe0f#love (#in) #\ufe0f\u20e3key\n#line", ["#in", "#line", "#love"]),
        ("", []),
    ],
)
def test_hashtags_are_found_in_every_script(text, tags):
    assert query("SELECT hashtags(text) FROM input", text=[text, None]) == [(tags,), (None,)]


def test_no_macro_calls_one_that_a_declaration_can_replace():
    public_names = [name for name in BUILT_IN_MACROS if not name.startswith("__")]
    assert not [name for name in public_names for definition in BUILT_IN_MACROS.values() if f"{name}(" in definition]
