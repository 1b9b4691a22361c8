"""Translated pipelines and the shipped applications give the rows and alerts that the engine of release 0.6 gave."""

import gzip
import json
import math
import re

import pytest

from fluvial.stream_apps.declare.shipped import APPLICATIONS, load_shipped
from support.recorded_pipelines import RECORDING, describe, list_cases, run_case, run_shipped

pytestmark = pytest.mark.slow

CASES = list_cases()
# Release 0.6 estimated these within 1 %, and a view may estimate them within 1 % too.
QUANTILE = re.compile(r"median|p\d\d")


def is_same(value, recorded, tolerance):
    if isinstance(recorded, list):
        return len(value) == len(recorded) and all(
            is_same(*pair, tolerance) for pair in zip(value, recorded, strict=True)
        )
    if isinstance(recorded, float) and isinstance(value, float):
        return math.isclose(value, recorded, rel_tol=tolerance, abs_tol=1e-9)
    return (type(value), value) == (type(recorded), recorded)


def index_rows(rows):
    names = list(rows[0])
    return {tuple(row[name] for name in names[: names.index("window_start") + 1]): row for row in rows}


def assert_same_tables(actual, name):
    expected = json.loads(gzip.decompress(RECORDING.read_bytes()))[name]
    assert {table: list(rows[0]) for table, rows in actual.items()} == {
        table: list(rows[0]) for table, rows in expected.items()
    }
    # One example for each column keeps the message short.
    differences = {}
    for table in expected:
        rows, recorded = (index_rows(tables[table]) for tables in (actual, expected))
        assert len(rows) == len(actual[table])
        differences |= {(table, key): key in rows for key in list(rows.keys() ^ recorded.keys())[:3]}
        differences |= {
            f"{table}.{column}": (key, rows[key][column], value)
            for key in rows.keys() & recorded.keys()
            for column, value in recorded[key].items()
            if not is_same(rows[key][column], value, 0.021 if QUANTILE.fullmatch(column) else 1e-9)
        }
    assert not differences, "\n".join(map(str, differences.items()))


@pytest.mark.parametrize("name", CASES)
def test_pipelines_give_the_recorded_rows(name):
    result = run_case(name, CASES[name])

    assert result.dead_letters == []
    assert_same_tables(describe(result), name)


@pytest.mark.parametrize(("application", "topic"), [("iot", "iot.readings"), ("social", "social.posts")])
def test_the_shipped_applications_give_the_recorded_rows(application, topic):
    tables = describe(run_shipped(load_shipped(application), topic))

    assert tables.keys() == set(APPLICATIONS[application])
    assert_same_tables(tables, application)
