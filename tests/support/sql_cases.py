"""Reads the SQL cases in tests/cases. They know nothing of the scenarios in `support.scenarios`, under which they run.

A case is a file with three kinds of statements, each of which ends a line with a semicolon:

    CREATE …                      its tables and views, whose names no other case has
    INSERT INTO table VALUES …    the records of a table, in the order of their arrival; or with a SELECT
    EXPECT view VALUES …          the rows of a view after all records
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa

from fluvial.stream_apps.declare.sql.definitions import SqlColumn

FOLDER = Path(__file__).parents[1] / "cases"
FUNCTIONS = FOLDER / "functions.py"

_COMMENT = re.compile(r"^--.*\n", re.M)
_ROWS = re.compile(r"(INSERT INTO|EXPECT) (\w+)\s(.*)", re.S)

Record = dict[str, Any]


@dataclass(frozen=True)
class Cases:
    """All cases together. ``inputs`` and ``expectations`` have the query of each table and view."""

    declarations: str
    inputs: dict[str, str]
    expectations: dict[str, str]


@cache
def read_cases() -> Cases:
    declarations = []
    values = {"INSERT INTO": {}, "EXPECT": {}}
    for path in sorted(FOLDER.glob("*.sql")):
        for statement in _split_statements(path.read_text(encoding="utf-8")):
            if match := _ROWS.fullmatch(statement):
                kind, name, rows = match.groups()
                assert name not in values[kind], f"{path.name} has a second {kind} {name}"
                values[kind][name] = rows
            else:
                declarations.append(f"{statement};\n")
    return Cases("".join(declarations), values["INSERT INTO"], values["EXPECT"])


def _split_statements(text: str) -> Iterator[str]:
    return filter(None, map(str.strip, _COMMENT.sub("", text).split(";\n")))


def evaluate_rows(query: str, columns: Sequence[SqlColumn]) -> pa.Table:
    """Return the rows of a query in their order, with the types of some columns."""
    definitions = ", ".join(f'"{column.name}" {column.type}' for column in columns)
    with _open_database().cursor() as cursor:
        cursor.execute(f"CREATE TEMP TABLE typed_rows ({definitions}); INSERT INTO typed_rows {query}")
        return cursor.table("typed_rows").to_arrow_table()


@cache
def _open_database() -> Any:
    database = duckdb.connect(config={"threads": 1})
    database.execute("SET GLOBAL TimeZone = 'UTC'")
    return database


def divide_into_rounds(records: Sequence[Record], count: int) -> list[Sequence[Record]]:
    """Return so many consecutive parts of about equal length. The first one is not empty."""
    bounds = [-(-len(records) * number // count) for number in range(count + 1)]
    return [records[bounds[number] : bounds[number + 1]] for number in range(count)]
