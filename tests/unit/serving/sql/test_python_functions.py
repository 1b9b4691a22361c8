"""Statements call Python functions in the process that has loaded them, unless they come through the API."""

import os
from datetime import datetime

import pytest

import fluvial
from fluvial import Declaration
from fluvial.serving.sql import Database, LimitError, StatementError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


@fluvial.function
def describe_hour(moment: datetime, words: list[str]) -> str:
    return f"{' '.join(words)} {moment.hour} in {os.getpid()}"


@fluvial.function
def invert(number: int) -> float:
    if number < 0:
        raise MemoryError
    return 1 / number


@pytest.fixture(scope="module")
def catalog():
    saved = "CREATE MACRO percent(x) AS 100 * invert(x); CREATE VIEW shares AS SELECT percent(4) AS share"
    return Catalog([Declaration.from_sql(saved, functions=[describe_hour, invert])])


@pytest.fixture(scope="module")
def database(catalog, shared_store):
    with Database(None, Settings(), catalog, store=shared_store, functions=catalog.functions) as database:
        yield database


def test_function_gets_the_rows_of_a_table(database):
    rows = database.query("SELECT invert(count), count FROM sensor_hour WHERE invert(count) < 0.3").to_pylist()
    assert rows
    assert all(row["invert(count)"] == 1 / row["count"] < 0.3 for row in rows)


def test_function_gets_times_in_utc_as_in_a_view(database):
    statement = "SELECT describe_hour(TIMESTAMPTZ '2026-01-01 12:00', ['at']) AS text"
    assert database.query(statement, zone="Europe/Berlin").to_pylist() == [{"text": f"at 11 in {os.getpid()}"}]


def test_exception_ends_the_statement_unless_try_catches_it(database):
    with pytest.raises(StatementError, match=r"^function invert failed: ZeroDivisionError"):
        database.query("SELECT invert(range) FROM range(2)")
    assert database.query("SELECT try(invert(range)) AS x FROM range(2)")["x"].to_pylist() == [None, 1.0]


def test_try_does_not_hide_a_lack_of_memory(database):
    with pytest.raises(LimitError, match="function invert has run out of memory"):
        database.query("SELECT try(invert(range - 1)) FROM range(2)")


def test_saved_view_and_macro_call_a_function(database):
    assert database.query("FROM shares").to_pylist() == [{"share": 25.0}]


@pytest.mark.parametrize("statement", ["SELECT INVERT(2)", "FROM shares"])
def test_database_of_the_api_explains_that_it_runs_no_function(catalog, shared_store, statement):
    with (
        Database(None, Settings(), catalog, store=shared_store) as database,
        pytest.raises(StatementError, match=r"invert is a Python function.*fluvial sql"),
    ):
        database.query(statement)
