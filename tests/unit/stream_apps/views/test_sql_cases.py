"""The expected rows of the SQL cases in tests/cases follow from their records. This is the quick check of a new case."""

import runpy

import pytest

from fluvial import Declaration
from fluvial.operations.audit.views.reference import list_rows
from fluvial.stream_apps.plan.graph import Catalog
from support.dataflows import assert_same_rows, open_reference
from support.sql_cases import FUNCTIONS, evaluate_rows, read_cases
from support.view_runs import naming

pytestmark = pytest.mark.slow


def test_expected_rows_are_those_of_duckdb():
    cases = read_cases()
    functions = [runpy.run_path(str(FUNCTIONS))["sentiment"]]
    catalog = Catalog([Declaration.from_sql(cases.declarations, functions=functions)])
    records = {name: evaluate_rows(cases.inputs[name], one.columns).to_pylist() for name, one in catalog.tables.items()}

    assert cases.expectations.keys() == {view.name for view in catalog.views}
    with open_reference(catalog.views, records) as reference:
        for view in catalog.views:
            with naming(view):
                expected = evaluate_rows(cases.expectations[view.name], view.columns)
                assert_same_rows(list_rows(reference.compute(view.name)), list_rows(expected))
