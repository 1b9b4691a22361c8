"""Queries limit quantiles to the least and the greatest value of their window; stored rows keep the sketch's estimate."""

import math
from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.columnar.columns import doubles, repeat_text, spans_from_strings
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.base.query import QueryTable, TimeRange, describe_tables, plan
from fluvial.base.query.plan import QUANTILES, limited, limits
from fluvial.base.query.table_scan import WindowRange, plain_table
from fluvial.pipelines.aggregates import Count, Max, Min, Quantile
from fluvial.pipelines.alerts import check
from fluvial.pipelines.declare.pipelines import AGGREGATES, Pipeline
from fluvial.pipelines.declare.windows import Hopping
from fluvial.pipelines.oracle.sketches import quantile
from fluvial.pipelines.plan.result_table import table_spec
from fluvial.pipelines.replay.comparison import compare_rows
from fluvial.pipelines.replay.side_comparison import SideTableComparison
from fluvial.pipelines.shipped import DECLARATION
from fluvial.serving.api.live_topics import LiveRowEncoder
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.plan.graph import Catalog
from support.running_sink import CATALOG, SCHEMA_ID, encoded, minute_columns
from support.shipped import SENSOR_MINUTE

HOUR = TimeRange(datetime(2026, 3, 1, 12, tzinfo=UTC), datetime(2026, 3, 1, 13, tzinfo=UTC))
ALL = ("count", "min", "max", "p50", "p95", "p99")
HOPS = Pipeline(
    source="iot.readings",
    event="fluvial.iot.SensorReading",
    key=("sensor_id",),
    window=Hopping(HOUR_MS, 10 * MINUTE_MS),
    aggregates=("count", "last", "p95"),
    table=Table("own_hops", ("sensor_id",)),
    value="value",
)


def column(*values: float | None) -> pa.Array:
    return pa.array(values, pa.float64())


@given(st.lists(st.floats(allow_nan=False, allow_infinity=False), min_size=1, max_size=30))
def test_quantiles_are_within_their_bounds_and_in_order(values: list[float]) -> None:
    stored = {"min": min(values), "max": max(values)} | {
        name: quantile(values, q) for name, q in (("p50", 0.5), ("p95", 0.95), ("p99", 0.99))
    }
    shown = [c[0].as_py() for c in limited({n: column(v) for n, v in stored.items()}, ALL).values()]
    least, greatest, *quantiles = shown
    assert (least, greatest) == (min(values), max(values))
    assert [least, *quantiles, greatest] == sorted([least, *quantiles, greatest])


def test_only_estimates_beyond_a_bound_are_changed() -> None:
    rows = {
        "p95": column(16.95, -5.2, -4.9, 7.0, None, math.inf, 3.0),
        "min": column(1.0, -5.0, -5.0, 6.0, 1.0, 1.0, None),
        "max": column(16.86, -4.0, -5.0, 8.0, 2.0, 1.7e308, 2.5),
    }
    assert limited(rows, ALL)["p95"].to_pylist() == [16.86, -5.0, -5.0, 7.0, None, 1.7e308, 2.5]
    assert rows["p95"][0].as_py() == 16.95


def test_without_bounds_only_single_values_limit_quantiles() -> None:
    rows = {"count": pa.array([1, 2]), "last": column(16.86, 16.86), "p95": column(16.95, 16.95)}
    assert limited(rows, tuple(rows))["p95"].to_pylist() == [16.86, 16.95]
    rows = {"count": pa.array([1, 2]), "max": column(16.86, 16.86), "p50": column(16.8, 16.8)}
    assert limited(rows, tuple(rows))["p50"].to_pylist() == [16.86, 16.8]
    alone = {"p95": column(16.95)}
    assert limited(alone, ("p95",)) == alone


def test_only_aggregates_are_used_and_keep_their_type() -> None:
    rows = {"max": pa.array(["a"]), "p95": pa.array([16.95], pa.float32())}
    assert limited(rows, ("p95",)) == rows
    rows = {"max": column(16.86), "p95": pa.array([16.95], pa.float32())}
    assert limited(rows, ())["p95"] == rows["p95"]
    assert limited(rows, ("max", "p95"))["p95"] == pa.array([16.86], pa.float32())


def test_bounds_are_read_only_with_quantiles() -> None:
    assert limits(ALL, ["p95"]) == {"min", "max"}
    assert limits(ALL, ["count"]) == frozenset()
    assert limits(("count", "sum", "last", "p95"), ["p95"]) == {"count", "last"}
    assert limits(("count", "max", "p95"), ["p95"]) == {"count", "max"}
    assert limits(("p95",), ["p95"]) == frozenset()
    assert limits((), ["p95"]) == frozenset()
    named = SENSOR_MINUTE.named_aggregates
    assert {name for name in named if isinstance(named[name], Quantile)} == QUANTILES


def described(catalog: Catalog, *more: Any) -> dict[str, QueryTable]:
    """Return the tables of a keyspace that has those of all pipelines, and others."""

    def columns(names: Any, types: dict[str, str]) -> list[Any]:
        return [SimpleNamespace(name=n, cql_type=types[n]) for n in names]

    def table(name: str, types: dict[str, str], key: Any, clustering: Any, comment: str = "") -> Any:
        return SimpleNamespace(
            name=name,
            options={"comment": comment},
            columns=dict(zip(types, columns(types, types), strict=True)),
            partition_key=columns(key, types),
            clustering_key=columns(clustering, types),
        )

    specs = [table_spec(p, catalog.schema_of(p.result_topic)) for p in catalog.engine.pipelines]
    made = [table(s.name, dict(s.columns), s.partition_key, [n for n, _ in s.clustering], s.note) for s in specs]
    made += [table(*m) for m in more]
    space = SimpleNamespace(tables={t.name: t for t in made})
    cluster = SimpleNamespace(metadata=SimpleNamespace(keyspaces={"k": space}))
    return {t.name: t for t in describe_tables(SimpleNamespace(cluster=cluster), "k")}


@pytest.mark.parametrize(
    ("others", "is_limited"),
    [
        ({"max": Max("value"), "count": Count(), "peak": Max("sequence")}, True),
        ({"max": Max("sequence")}, False),
        ({"min": Min("value", where=lambda events: events["value"] > 0)}, False),
        ({"count": Count(), "last": Max("sequence")}, False),
    ],
)
def test_named_quantile_is_limited_only_by_columns_of_the_same_values(others: dict[str, Any], is_limited: bool) -> None:
    aggregates = {"p95": Quantile("value", 0.95), **others}
    pipeline = replace(SENSOR_MINUTE, aggregates=aggregates, value=None, table="named")
    assert ("p95" in described(Catalog([Declaration((pipeline,))]))["named"].aggregates) == is_limited
    assert ("p95" in pipeline.short_form_columns) == is_limited


def test_only_tables_of_pipelines_have_aggregates() -> None:
    catalog = Catalog([DECLARATION, Declaration((HOPS,))])
    foreign = {"id": "text", "day": "date", "at": "timestamp", "p95": "double", "max": "double"}
    side = table_spec(SENSOR_MINUTE, catalog.schema_of(SENSOR_MINUTE.result_topic))
    found = described(
        catalog,
        ("measured", foreign, ("id", "day"), ("at",)),
        ("sensor_minute_fixed", dict(side.columns), side.partition_key, ("window_start",)),
    )
    for p in catalog.engine.pipelines:
        assert set(found[p.name].aggregates) == set(p.aggregates) & set(AGGREGATES) - {"top"}
    assert found["sensor_minute_fixed"].aggregates == found["sensor_minute"].aggregates
    assert found["measured"].aggregates == ()


def test_query_of_a_quantile_reads_its_bounds() -> None:
    found = described(Catalog([DECLARATION, Declaration((HOPS,))]))

    def fetched(table: str, key: str, column: str) -> tuple[str, ...]:
        return plan(found[table], [list(key)], HOUR, columns=[column]).fetched

    assert fetched("sensor_minute", "ab", "p95") == ("window_start", "min", "max", "p95")
    assert fetched("own_hops", "a", "p95") == ("window_start", "count", "last", "p95")
    assert fetched("sensor_minute", "ab", "mean") == ("window_start", "mean")


def test_live_rows_are_limited() -> None:
    columns = minute_columns([("s", 0, 16.86, 0, 1)]) | {"p95": doubles([16.95])}
    schema = CATALOG.schema_of(SENSOR_MINUTE.result_topic)
    [value] = encoded(SENSOR_MINUTE.result_topic, columns)
    texts = LiveRowEncoder(SENSOR_MINUTE, schema, decoder := Decoder(schema, StaticSchemas({SCHEMA_ID: schema})))
    one = np.zeros(1, np.int64)
    records = RecordColumns("t", 0, one, one, repeat_text("", 1), spans_from_strings([value]), one, 1)
    [row] = texts.of_columns(records, decoder.decode(records), 1).rows
    assert '"max":16.86,' in row.json
    assert '"p95":16.86,' in row.json


def test_comparison_shows_limited_rows_and_keeps_stored_ones() -> None:
    shape = replace(described(CATALOG)["sensor_minute"], columns=())
    row = {"sensor_id": ["s"], "metric": ["m"], "window_start": [0], "min": [1.0], "max": [16.86], "p95": [16.95]}
    left, right = plain_table(pa.table(row)), plain_table(pa.table(row | {"max": [17.5], "p95": [17.2]}))
    keys = ["sensor_id", "metric", "window_start"]
    nothing = np.zeros(0, np.int64)
    found = compare_rows(keys, left, right)
    compared = SideTableComparison(shape, "side", WindowRange(0, 1), None, left, right, found, nothing, 0)
    assert [(c.column, c.table, c.side) for c in compared.changes(1)] == [("max", 16.86, 17.5), ("p95", 16.86, 17.2)]
    assert compared.left["p95"].to_pylist() == [16.95]


def test_alerts_are_checked_against_stored_estimates(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []

    def read(_: Any, query: Any) -> pa.Table:
        asked.append(query)
        return pa.table(
            {name: pa.array([], pa.float64()) for name in query.columns} | {"final": pa.array([], pa.bool_())}
        )

    monkeypatch.setattr(check, "read", read)
    rule: Any = SimpleNamespace(column="p95", where=())
    check._rows(None, described(CATALOG)["sensor_minute"], rule, SENSOR_MINUTE, ("s", "m"), HOUR)
    assert asked[0].table.aggregates == ()
