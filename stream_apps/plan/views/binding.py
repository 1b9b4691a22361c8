"""Checks the names and types in a view with DuckDB's binder, and explains its errors.

Each table is represented by a "stand-in": a temporary view with one row of typed nulls. An error becomes a `PipelineError` with
the location in the user's file and a hint. Some hints come from "habits", which are spellings from other SQL dialects that DuckDB
lacks.
"""

import re
from collections.abc import Hashable, Sequence
from dataclasses import replace
from functools import cache
from typing import Any, NamedTuple, NoReturn

import duckdb

from fluvial.base.formats.duckdb_extensions import explain_missing_extension
from fluvial.base.formats.parsing.duckdb_json import parse_duckdb_json
from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable, View
from fluvial.stream_apps.declare.sql.functions import restore_names
from fluvial.stream_apps.declare.sql.habits import NAME_HABITS, QUERY_HABITS, match_habit
from fluvial.stream_apps.declare.sql.nesting import is_depth_error, refuse_nesting
from fluvial.stream_apps.declare.sql.options import find_column
from fluvial.stream_apps.declare.sql.plan_cache import load_or_compute
from fluvial.stream_apps.declare.sql.tokens import tokenize
from fluvial.stream_apps.plan.views.clock import CLOCK_WORDS
from fluvial.stream_apps.plan.views.constants import check_constant_sizes, check_constants
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.plan.views.function_calls import UNKNOWN_FUNCTION_HINT, define_functions
from fluvial.stream_apps.plan.views.function_registry import install_functions
from fluvial.stream_apps.plan.views.literals import check_literals
from fluvial.stream_apps.plan.views.refusals import explain_outside_state
from fluvial.stream_apps.plan.views.syntax import PLANNING_BYTES, Tree

# A word such as current_date is a column if there is one, and otherwise calls a function. Only the binder knows which, so these
# functions are replaced by macros that it cannot bind.
_FUNCTIONS_BY_WORD = {
    **{word: word for word in ("user", "session_user", "current_user", "current_role")},
    **{word: word for word in ("current_catalog", "current_schema", "current_date")},
    **{word: f"get_{word}" for word in ("current_time", "current_timestamp")},
    **{word: f"current_{word}" for word in ("localtime", "localtimestamp")},
}
MAX_VALID_QUERIES = 1024


class _BoundQuery(NamedTuple):
    """A valid query, in which words for the clock have become calls, and its result columns."""

    select: str
    columns: tuple[SqlColumn, ...]


# A cache whose key is all that the binder sees. Services plan all views again at each edit. Errors are not kept, because they
# have locations.
_valid_queries: dict[Hashable, _BoundQuery] = {}


@cache
def _database() -> Any:
    database = open_database(PLANNING_BYTES)
    for word, function in _FUNCTIONS_BY_WORD.items():
        database.execute(f"CREATE MACRO {quote_name(function)}(__{word}) AS NULL")
    database.execute("CREATE MACRO ago(age) AS now() - age::INTERVAL")
    return database


def bind_view(view: View, tables: Sequence[SqlTable], upstream: Sequence[View]) -> View:
    """Check a view, and return it with its key spelled like its columns, and words such as ``current_date`` as calls.

    Raises:
        PipelineError: the query or the key is invalid.
    """
    inputs = (
        view.select,
        tuple((table.name, *((column.name, column.type) for column in table.columns)) for table in tables),
        tuple((other.name, other.select) for other in upstream),
        view.functions,
    )

    def bind() -> _BoundQuery:
        with install_functions(_database()).cursor() as cursor:
            define_functions(cursor, view.functions)
            for table in tables:
                create_stand_in(cursor, table.name, table.columns)
            for other in upstream:
                cursor.execute(f"CREATE TEMP VIEW {quote_name(other.name)} AS {other.select}")
            return bind_query(view, cursor)

    if (bound := _valid_queries.get(inputs)) is None:
        bound = bind() if view.functions else load_or_compute(bind, inputs)
        if len(_valid_queries) >= MAX_VALID_QUERIES:
            _valid_queries.clear()
        _valid_queries[inputs] = bound
    names = [column.name for column in bound.columns]
    key = None if view.key is None else tuple(find_column(name, names, view.key_location) for name in view.key)
    if view.former_text:
        former = bind_view(view.former, tables, upstream)
        view = replace(view, former_text=(former.select, former.location))
    return replace(view, select=bound.select, key=key)


def bind_query(view: View, cursor: Any) -> _BoundQuery:
    """Check the query of a view or saved query with a cursor that has all that it reads.

    Raises:
        PipelineError: the query is invalid.
    """
    check_constant_sizes(view, cursor)
    try:
        relation = cursor.sql(f"FROM ({view.select}\n)")
    except duckdb.Error as error:
        if is_depth_error(str(error)):
            refuse_nesting(view.select, view.location, f"view {view.name}")
        if (select := _spell_out_clock(view, str(error))) != view.select:
            view = replace(view, select=select)
            return bind_query(view, cursor)
        # Only this function tells the position of the error.
        _refuse(view, {"error_message": str(error)} | _serialize_plan(cursor, view))
    check_constants(view)
    check_literals(view, _serialize_plan(cursor, view))
    return _BoundQuery(view.select, tuple(map(SqlColumn, relation.columns, map(str, relation.types), strict=True)))


def create_stand_in(cursor: Any, name: str, columns: Sequence[SqlColumn]) -> None:
    """Let a cursor bind queries of a table with these columns."""
    nulls = ", ".join(f"NULL::{column.type} AS {quote_name(column.name)}" for column in columns)
    cursor.execute(f"CREATE TEMP VIEW {quote_name(name)} AS SELECT {nulls}")


def _spell_out_clock(view: View, message: str) -> str:
    """Return the query with a call for the word that the binder has taken for the clock, if its error is about one."""
    select = view.select
    tokens = tokenize(select, view.location)
    for previous, token, following in zip(tokens, tokens[1:], tokens[2:], strict=False):
        word = token.text.lower().removeprefix("get_")
        if word in CLOCK_WORDS and f"(__{word})" in message and previous.word not in (".", "AS"):
            call = CLOCK_WORDS[word].removesuffix("()" if following.text == "(" else "")
            select = select[: token.start] + call.ljust(len(token.text)) + select[token.start + len(token.text) :]
    return select


def _serialize_plan(cursor: Any, view: View) -> Tree:
    text = cursor.execute(f"SELECT json_serialize_plan({quote_text(view.select)})").fetchall()[0][0]
    return dict(parse_duckdb_json(text))


def _refuse(view: View, error: dict[str, Any]) -> NoReturn:
    """Raise a `PipelineError` for an error of DuckDB's binder, with its location in the view and the best hint."""
    message = restore_names(error["error_message"])
    tokens = tokenize(view.select, view.location)
    location = view.location.at_byte(view.select, int(error.get("position", 0)))
    for token in tokens:
        word = token.name.lower()
        if word in _FUNCTIONS_BY_WORD and f"(__{word})" in message and (cause := explain_outside_state(word)):
            token.location.refuse(f"view {view.name}: {word} is no column, and depends on {cause[0]}", cause[1])
    if extension := explain_missing_extension(message):
        location = next((token.location for token in tokens if token.name.lower() == extension.name.lower()), location)
        location.refuse(f"view {view.name}: {extension.problem}", extension.hint)
    problem, *advice = re.split(r"[.!]?\n\s*|\. (?=You might|In order to)", message.strip())
    hint = advice[0] if advice else "correct the query, whose dialect is DuckDB's"
    rest = next((tokens[index:] for index, token in enumerate(tokens) if token.location == location), tokens)
    missing = re.search(r'(?:Referenced column|column named) "([^"]+)"', problem)
    is_unknown = missing or error.get("error_subtype") == "MISSING_ENTRY" or "is a table function" in problem
    if is_unknown and (habit := match_habit(rest, QUERY_HABITS | NAME_HABITS)):
        hint = habit.hint
    elif is_unknown and error.get("type") == "Scalar Function":
        similar = restore_names(error.get("candidates", "").split(",")[0])
        hint = f"did you mean {similar}? Or {UNKNOWN_FUNCTION_HINT}" if similar else UNKNOWN_FUNCTION_HINT
    elif is_unknown and error.get("candidates"):
        hint = f"did you mean {error['candidates'].split(',')[0]}?"
        if rest[0].text.startswith('"'):
            hint += " (a text needs single quotes)"
    elif "must appear in the GROUP BY" in problem:
        hint = "add it there, or write GROUP BY ALL"
    elif macro := re.search(r'recursively expand table macro "(tumble|hop|session)"', problem):
        problem = f"DuckDB cannot apply {macro[1]} directly to a view that also uses {macro[1]}"
        hint = f"read that view in a WITH clause, as in: WITH earlier AS (FROM that_view) SELECT … FROM {macro[1]}(earlier, …)"
    location.refuse(f"view {view.name}: {problem.rstrip('.!')}", hint.rstrip("."))
