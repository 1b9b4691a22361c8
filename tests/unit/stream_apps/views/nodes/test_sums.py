"""Sums of changing doubles are updated without DuckDB, with the result of their statement."""

import random

import pytest

from fluvial.stream_apps.plan.views.nodes import SCOPE
from fluvial.stream_apps.views.nodes.totals import TotalRunner
from support.dataflows import Partitions, assert_same_rows, plan, random_records, rows_by_sql

SELECT = """
    SELECT readings % 3 AS remainder, count(*) AS meters, sum(n) AS n, sum(power) AS power
    FROM (SELECT meter, count(*) AS readings, max(n) AS n, arg_max(power, t) AS power FROM readings GROUP BY meter)
    GROUP BY ALL"""


@pytest.mark.parametrize("unusual", [-0.0, 1e9, 1e20, float("inf"), None])
def test_sums_equal_those_of_the_statement(monkeypatch, unusual):
    add = TotalRunner._add_without_statement
    compared_rows = []

    def add_and_compare(runner, changes, old):
        if (new := add(runner, changes, old)) is not None:
            expected = runner._workspace.run(runner._query, [changes, old], runner._types).sort_by(SCOPE).to_pylist()
            for row, expected_row in zip(new.sort_by(SCOPE).to_pylist(), expected, strict=True):
                for name, value in expected_row.items():
                    assert row[name] == (pytest.approx(value, rel=1e-14) if isinstance(value, float) else value)
            compared_rows.extend(expected)
        return new

    monkeypatch.setattr(TotalRunner, "_add_without_statement", add_and_compare)
    records = random_records(random.Random(3))
    powers = [0.1, -2.7, 1e-7, 33.3, 5.0, unusual]
    readings = [reading | {"power": powers[reading["t"].minute % len(powers)]} for reading in records["readings"]]
    partitions = Partitions(plan(SELECT))
    for first in range(0, len(readings), 8):
        partitions.send("readings", readings[first : first + 8])
        partitions.settle()
    assert compared_rows
    assert_same_rows(list(partitions.rows.values()), rows_by_sql(partitions.view, {"readings": readings}))
