"""Neighbours, ranks, time buckets and matches of keys are computed without DuckDB where that gives the same rows."""

import random
from datetime import UTC, datetime
from decimal import Decimal
from unittest import mock

import pyarrow as pa
import pytest

from fluvial.stream_apps.plan.views.memory_meter import DEFAULT_LIMITS
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN, Access, Map, Node, Traits
from fluvial.stream_apps.views.nodes import joining, mapping
from fluvial.stream_apps.views.nodes.buckets import Bucket, compute_buckets
from fluvial.stream_apps.views.nodes.neighbours import NeighbourStatement
from fluvial.stream_apps.views.storage.hashing import positions_of
from fluvial.stream_apps.views.storage.segments import serialize_rows
from fluvial.stream_apps.views.storage.workspace import Workspace
from support.dataflows import Partitions, assert_same_rows, plan, random_records, rows_by_sql, shared_workspace

RECORDS = random_records(random.Random(3))
BY_METER = "OVER (PARTITION BY meter ORDER BY t)"


@pytest.fixture
def statements(monkeypatch):
    queries = []
    run = Workspace.run

    def record(workspace, query, *arguments):
        queries.append(query)
        return run(workspace, query, *arguments)

    monkeypatch.setattr(Workspace, "run", record)
    return queries


def check_in_two_refreshes(select, records=RECORDS):
    partitions = Partitions(plan(select))
    for half in (slice(40), slice(40, None)):
        partitions.send("readings", records["readings"][half])
        partitions.settle()
    assert_same_rows(list(partitions.rows.values()), rows_by_sql(partitions.view, records))


@pytest.mark.parametrize(
    "select",
    [
        f"SELECT t, lag(site) {BY_METER} AS a, lead(tags, 2) {BY_METER} AS b, lag(n, 0) {BY_METER} AS c FROM readings",
        f"SELECT t FROM readings QUALIFY site <> lag(site) {BY_METER}",
        "SELECT t, lag(power, 3) OVER (PARTITION BY site ORDER BY t DESC) AS a FROM readings",
        "SELECT t, lead(n, 500) OVER (ORDER BY t) AS a FROM readings",
    ],
)
def test_neighbours_need_no_window(statements, select):
    check_in_two_refreshes(select)
    assert not [query for query in statements if " OVER " in query]


@pytest.mark.parametrize(
    "call",
    [
        f"lag(n, 1, 7) {BY_METER}",
        f"lag(n IGNORE NULLS) {BY_METER}",
        f"lag(n, n) {BY_METER}",
        f"lag(n ORDER BY t DESC) {BY_METER}",
        "lag(n) OVER (PARTITION BY meter ORDER BY t::DATE, t DESC)",
    ],
)
def test_other_windows_are_left_to_duckdb(statements, call):
    check_in_two_refreshes(f"SELECT t, {call} AS a FROM readings")
    assert [query for query in statements if " OVER " in query]


def test_buckets_need_no_calendar_unless_a_time_is_unusual(statements):
    select = """
        SELECT date_trunc('week', t) AS a, time_bucket(INTERVAL 7 MINUTE, t) AS b, time_bucket(INTERVAL 3 DAY, t) AS c,
               date_trunc('month', t) AS d, n + 1 AS e
        FROM readings WHERE power > 0"""
    check_in_two_refreshes(select)
    assert not [query for query in statements if "time_bucket" in query or "week" in query]
    ancient = RECORDS["readings"][0] | {"t": datetime(1500, 3, 1, tzinfo=UTC), "power": 1.0}
    check_in_two_refreshes(select, {"readings": [ancient, *RECORDS["readings"]]})
    assert [query for query in statements if "time_bucket" in query]


def test_dates_need_no_statement(statements):
    check_in_two_refreshes("SELECT t, t::DATE AS day FROM readings")
    assert not [query for query in statements if "AS DATE" in query]


@pytest.mark.parametrize("condition", ["<= 2", "= 2", "<= 2 AND n % 2 = 0", "<= 20 AND n % 2 = 0"])
def test_top_that_is_no_longer_than_its_limit_keeps_its_other_conditions(condition):
    check_in_two_refreshes(f"""
        FROM (SELECT meter, count(*) AS n FROM readings GROUP BY meter)
        QUALIFY row_number() OVER (ORDER BY n DESC, meter) {condition}""")


@pytest.mark.parametrize(("order", "has_ties"), [("t DESC, n", False), ("n % 2, t", True)])
def test_only_ties_of_a_top_need_a_statement(statements, order, has_ties):
    check_in_two_refreshes(
        f"SELECT t, rank() OVER (PARTITION BY meter ORDER BY {order}) AS place FROM readings QUALIFY place <= 3"
    )
    assert any(" OVER " in query for query in statements) == has_ties


def test_infinity_is_left_to_duckdb():
    rows = pa.table({"t": pa.array([0, 2**63 - 1], pa.timestamp("us"))})
    assert compute_buckets(rows, {"second": Bucket("t", 1_000_000)}) is None
    positions = pa.table({POSITION: positions_of(rows, Access(position="t"))})
    assert not NeighbourStatement("", {}, {}, ()).accepts(positions)


def test_keys_with_the_same_hash_are_left_to_duckdb():
    rows = pa.table({SCOPE: [1, 1, 2, 2], POSITION: [1, 2, 3, 4], "meter": [None, None, "a", "b"]})
    statement = NeighbourStatement("", {}, {}, ("meter",))
    assert statement.accepts(rows[:3])
    assert not statement.accepts(rows)


@pytest.mark.parametrize(
    ("condition", "needs_statement"),
    [
        ("a.meter = b.meter", False),
        ("a.meter = b.meter AND a.t = b.t", False),
        ("a.meter = b.meter AND a.t < b.t", True),
        ("[a.meter, NULL] = [b.meter, NULL]", True),
    ],
)
def test_equal_keys_are_joined_without_a_statement(statements, condition, needs_statement):
    check_in_two_refreshes(f"SELECT a.meter, a.t, b.t AS other FROM readings a JOIN readings b ON {condition}")
    assert any(" JOIN " in query for query in statements) == needs_statement


def test_joined_doubles_are_equal_as_in_sql():
    key = "['nan', '-nan', '0.0', '-0.0', NULL][1 + second(t) % 5]::DOUBLE"
    keyed = f"(SELECT t, {key} AS key FROM readings)"
    check_in_two_refreshes(f"SELECT a.t, b.t AS other FROM {keyed} a JOIN {keyed} b USING (key)")


def test_keys_are_not_copied_for_each_pair(monkeypatch):
    taken_rows = []
    take_rows = joining.take_rows

    def record_texts(rows, chosen):
        if pa.large_string() in rows.schema.types:
            taken_rows.append(len(chosen))
        return take_rows(rows, chosen)

    monkeypatch.setattr(joining, "take_rows", record_texts)
    check_in_two_refreshes("SELECT a.t, b.t AS other FROM readings a JOIN readings b ON a.site = b.site")
    assert not taken_rows


@pytest.mark.parametrize(
    ("expression", "value_type", "result_type", "counter", "value", "is_copied"),
    [
        ("coalesce(__c1, 0)", "BIGINT", "BIGINT", 1, 5, True),
        ("coalesce(__c1, 0)", "BIGINT", "BIGINT", 1, None, False),
        ("CASE WHEN __c0 > 0 THEN __c1 END", "DOUBLE", "DOUBLE", 1, -0.0, True),
        ("CASE WHEN __c0 > 0 THEN __c1 END", "DECIMAL(38,2)", "DECIMAL(38,2)", 1, Decimal("-0.25"), True),
        ("CASE WHEN __c0 > 0 THEN __c1 END", "DOUBLE", "DOUBLE", 0, 0.0, False),
        ("CASE WHEN __c0 > 0 THEN __c1 END", "DOUBLE", "DOUBLE", None, 0.0, False),
        ("CASE WHEN __c0 > 0 THEN __c1::DOUBLE / __c0 END", "DOUBLE", "DOUBLE", 3, 0.1, True),
        ("CASE WHEN __c0 > 0 THEN __c1::DOUBLE / __c0 END", "DOUBLE", "DOUBLE", 0, 0.1, False),
        ("CASE WHEN __c0 > 0 THEN __c1::DOUBLE / __c0 END", "BIGINT", "DOUBLE", 3, 1, False),
        ("CAST(__c1 AS BIGINT)", "HUGEINT", "BIGINT", 1, -(1 << 63), True),
        ("CAST(__c1 AS BIGINT)", "HUGEINT", "BIGINT", 1, 1 << 63, False),
        ("CAST(__c1 AS BIGINT)", "DOUBLE", "DOUBLE", 1, 1.5, False),
    ],
)
def test_copied_columns_have_the_bytes_of_the_statement(expression, value_type, result_type, counter, value, is_copied):
    workspace = shared_workspace()
    types = {ID: "BIGINT", SIGN: "TINYINT", "__c0": "BIGINT", "__c1": value_type, "__c2": result_type}
    source = Node(columns=("__c0", "__c1"), traits=Traits("t"))
    node = Map(inputs=(source,), columns=("__c2",), traits=source.traits, computed={"__c2": expression})
    schema = workspace.schema_of([ID, SIGN, *source.columns], types)
    changes = pa.table([[1, 2], [1, 1], [1, counter], [7, value]], schema=schema)

    def map_changes():
        failures = []
        output = mapping.Mapper(node, types, workspace).apply(changes, failures, DEFAULT_LIMITS)
        return serialize_rows(output).to_pybytes() if is_copied else output, failures

    with mock.patch.object(mapping, "find_copies", return_value={}):
        expected = map_changes()
    with mock.patch.object(workspace, "run", wraps=workspace.run) as run:
        assert map_changes() == expected
    assert run.called != is_copied
