"""The reference that audit and simulation share."""

import math

import numpy as np
import pyarrow as pa
import pytest

from fluvial.base.formats.avro.sql_types import TOMBSTONE
from fluvial.operations.audit.views.reference import ViewReference, compare_rows, list_rows
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable, View
from fluvial.stream_apps.plan.views.database import open_database
from support.dataflows import reference_database

COLUMNS = (SqlColumn("a", "BIGINT"), SqlColumn("b", "BIGINT"), SqlColumn("gone", "BOOLEAN"))


@pytest.mark.parametrize(
    ("options", "records", "expected"),
    [
        ({}, [(1, 1, False)] * 2, [(1, 1)] * 2),
        ({"identity": ("a",)}, [(1, 1, False), (1, 2, False), *[(None, 3, False)] * 2], [(1, 1), (None, 3), (None, 3)]),
        ({"identity": (("a", "b"),)}, [(1, 2, False), (1, 3, False), *[(None, 1, False)] * 2], [(1, 2), (None, 1)]),
        ({"primary_key": ("a",)}, [(1, 2, False), (1, 1, False)], [(1, 1)]),
        (
            {"primary_key": ("a",), "version": ("b",), "deleted": "gone"},
            [(1, 2, True), (1, 1, False), (2, 2, None), (2, None, True)],
            [(2, 2)],
        ),
    ],
)
def test_tables_have_first_events_and_newest_versions(options, records, expected):
    with reference_database().cursor() as cursor:
        reference = ViewReference(cursor, [SqlTable("t", "t", COLUMNS, **options)], [View("v", "SELECT a, b FROM t")])
        for record in records:
            reference.add_records("t", pa.table([[value] for value in record], ["a", "b", "gone"]))
        assert not compare_rows(expected, list_rows(reference.compute("v")))


@pytest.mark.parametrize("version", [("b",), ("b", "a")])
def test_tombstone_without_version_deletes_what_precedes_it(version):
    records = {"a": [1, 1, 1, 2, 2, 2], "b": [5, None, 4, 5, None, 6], TOMBSTONE: [False, True, False] * 2}
    with reference_database().cursor() as cursor:
        reference = ViewReference(cursor, [SqlTable("t", "t", COLUMNS, primary_key=("a",), version=version)])
        reference.add_records("t", pa.table(records))
        assert list_rows(reference.compute("t")) == [(2, 6, None)]


def test_doubles_agree_within_a_tolerance_in_any_order():
    expected = [(0.3, 1.0, [math.nan]), (0.1 + 0.2, 2.0, [math.nan])]
    assert not compare_rows(expected, [(0.3, 2.0, [float("nan")]), (0.1 + 0.2, 1.0, [float("nan")])])


@pytest.mark.parametrize("other", [1.000001, None, math.nan, math.inf, "1.0"])
def test_other_values_and_counts_differ(other):
    difference = compare_rows([("a", 1.0)] * 2, [("a", 1.0), ("a", other)])
    assert (difference.missing, difference.unexpected) == ([("a", 1.0)], [("a", other)])


@pytest.mark.extended
def test_stored_rows_replace_earlier_ones_and_may_exceed_the_memory(tmp_path):
    table = SqlTable("t", "t", COLUMNS, identity=("a",))
    numbers = np.random.default_rng(0).integers(1 << 62, size=100_000)
    part = pa.table({"a": numbers, "b": numbers, "gone": numbers < 0, "former": numbers})
    with open_database(64 << 20, str(tmp_path)) as database:
        reference = ViewReference(database, [table], [View("v", "SELECT count(b) FROM t")])
        for count in (80, 1):
            reference.replace_rows(table, [part] * count)
            assert list_rows(reference.compute("v")) == [(count * len(part),)]
