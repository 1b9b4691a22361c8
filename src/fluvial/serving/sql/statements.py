"""Checks that a SQL statement only reads, and finds the tables and functions that it names.

The syntax tree is DuckDB's own, so that what is checked is what runs. This is the first of three guards, and the one with useful
messages: `fluvial.serving.sql.demands` checks the plan, and the sandbox has no access to anything. The module also turns DuckDB's
errors into messages with a line and a column.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from fluvial.base.formats.duckdb_extensions import explain_missing_extension
from fluvial.errors import PipelineError
from fluvial.serving.sql.errors import NotUnderstoodError, StatementError

MAX_LENGTH = 200_000
FILL_GAPS = "fill_gaps"
WINDOW_FUNCTIONS = frozenset({"tumble", "hop", "session", "_ts_next_readings", "_ts_counter_steps"})
SERIES_FUNCTIONS = ("hold", "increase", "resample")
_SERIES_CALL = re.compile(rf'\b({"|".join(SERIES_FUNCTIONS)})"?\s*\(', re.IGNORECASE)
TABLE_FUNCTIONS = frozenset({"range", "generate_series", "unnest", "json_each", "json_tree", "pg_timezone_names"})
_REFUSED_FUNCTIONS = frozenset(
    {"current_setting", "getvariable", "write_log", "sleep_ms", "pg_sleep", "json_serialize_plan", "get_block_size"}
)
_READING_NODES = frozenset({"SELECT_NODE", "SET_OPERATION_NODE", "RECURSIVE_CTE_NODE", "CTE_NODE"})
_FILL_EXAMPLE = "fill_gaps('sensor_minute', 'previous', max_age := '10m')"

Node = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class FilledTable:
    """The arguments of a call of ``fill_gaps``."""

    table: str
    method: str
    max_age: str = ""
    step: str = ""

    @property
    def name(self) -> str:
        """The name of the table that the call reads."""
        return f"{self.table} {self.method} {self.max_age} {self.step}".lower()


@dataclass(frozen=True, slots=True)
class References:
    """What a statement names, in lower case.

    Attributes:
        tables: the names in its FROM clauses.
        own_tables: the names among ``tables`` that need not exist: the statement defines them by WITH, or passes them to a macro.
        filled: its calls of ``fill_gaps``.
        lists_tables: whether it uses SHOW TABLES or ``information_schema``.
        uses_windows: whether it calls one of `WINDOW_FUNCTIONS`.
        table_offsets: where the tables of its FROM clauses are named, for `find_position`.
        functions: the names of all functions that it calls.
    """

    tables: frozenset[str]
    own_tables: frozenset[str]
    filled: frozenset[FilledTable]
    lists_tables: bool
    uses_windows: bool = False
    table_offsets: Mapping[str, int | None] = field(default_factory=dict)
    functions: frozenset[str] = frozenset()

    @property
    def required_tables(self) -> frozenset[str]:
        """The tables that must exist."""
        return self.tables - self.own_tables


def check_text(statement: str) -> None:
    """Check what DuckDB's parser cannot.

    Raises:
        StatementError: the text is too long, or is not valid Unicode without NUL.
    """
    if len(statement) > MAX_LENGTH:
        raise StatementError(
            f"the statement has {len(statement):,} characters; the limit is {MAX_LENGTH:,}", hint="shorten it"
        )
    if "\0" in statement or statement.encode(errors="ignore").decode() != statement:
        raise StatementError("the statement contains a NUL or is not valid UTF-8", hint="remove the character")


def expand_series_calls(text: str, own_names: Collection[str], table_parameters: Collection[str] = ()) -> str:
    """Return SQL in which each call of one of the `SERIES_FUNCTIONS` is replaced by a subquery.

    ``own_names`` are the user's macros and functions, which take precedence. ``table_parameters`` are the parameters if the text
    is the body of a macro. Wrong arguments raise a `StatementError`.
    """
    if not _SERIES_CALL.search(text):
        return text
    from fluvial.stream_apps.plan.views.time_series import expand_series  # loads DuckDB

    try:
        expanded = expand_series(text, own_names, table_parameters)
    except PipelineError as error:
        raise StatementError(error.message, hint=error.hint) from None
    check_text(expanded)
    return expanded


def find_references(statement: str, parsed: Node, table_macros: Collection[str] = ()) -> References:
    """Return what a statement names; ``parsed`` is the result of DuckDB's ``json_serialize_sql``.

    Raises:
        StatementError: it is invalid, is not exactly one statement, or does more than read tables.
    """
    if parsed["error"]:
        raise _not_reading() if parsed["error_type"] == "not implemented" else located_error(statement, parsed)
    if len(parsed["statements"]) != 1:
        raise StatementError(f"{len(parsed['statements'])} statements were given", hint="send one SELECT at a time")
    table_offsets = {}
    own_tables = set()
    filled = set()
    lists_tables = False
    windowed = set()
    passed_names = set()
    functions = set()
    for node in walk(parsed["statements"]):
        kind = node.get("type")
        if "function_name" in node:
            functions.add(node["function_name"].lower())
        if "cte_map" in node:
            if kind not in _READING_NODES:
                raise _not_reading()
            own_tables |= {entry["key"].lower() for entry in node["cte_map"]["map"]}
        elif kind == "BASE_TABLE":
            *qualifiers, name = (part.lower() for part in node["qualified_name"]["path"])
            if qualifiers == ["information_schema"]:
                lists_tables = True
            elif qualifiers:
                raise NotUnderstoodError(f"there is no schema {'.'.join(qualifiers)}", hint=f"write only {name}")
            else:
                table_offsets[name] = node.get("query_location")
        elif kind == "SHOW_REF" and "query" not in node:
            if node.get("table_name", "").strip('"').lower() not in ("tables", "__show_tables_expanded"):
                raise StatementError("SHOW only lists tables", hint="use SHOW TABLES, or DESCRIBE and a table")
            lists_tables = True
        elif kind == "TABLE_FUNCTION":
            name = node["function"].get("function_name", "").lower()
            if name == FILL_GAPS:
                filled.add(_filled_table(node["function"]["arguments"]))
            elif name in WINDOW_FUNCTIONS:
                windowed.add(_windowed_table(name, node["function"]["arguments"]))
            elif name in table_macros:
                passed_names |= {_name_of(one["expression"]).lower() for one in node["function"].get("arguments", ())}
            elif name not in TABLE_FUNCTIONS:
                raise refused_function(name)
        elif kind == "FUNCTION" and node["function_name"].lower() in _REFUSED_FUNCTIONS:
            raise refused_function(node["function_name"])
    tables = table_offsets.keys() | windowed
    return References(
        frozenset(tables | passed_names),
        frozenset(own_tables | (passed_names - tables)),
        frozenset(filled),
        lists_tables,
        bool(windowed),
        table_offsets,
        frozenset(functions),
    )


def walk(tree: Any) -> Iterator[Node]:
    """Yield all objects in a JSON value."""
    pending = [tree]
    while pending:
        value = pending.pop()
        if isinstance(value, dict):
            yield value
            value = value.values()
        pending += [child for child in value if isinstance(child, dict | list)]


def find_position(statement: str, byte_offset: int | str | None) -> int | None:
    """Return the index in a statement of one of DuckDB's offsets, which count UTF-8 bytes; None if there is no offset."""
    if byte_offset is None or not str(byte_offset).isdigit():
        return None
    return len(statement.encode()[: int(byte_offset)].decode(errors="ignore"))


def located_error(statement: str, error: Node) -> StatementError:
    """Return an error of DuckDB's parser or binder, with its place in the statement."""
    message = error["error_message"][:1_000]
    position = find_position(statement, error.get("position"))
    if "max_expression_depth" in message:  # DuckDB advises a setting that statements cannot change
        return nested_too_deeply(position)
    hint = "correct the statement; SHOW TABLES and DESCRIBE list tables and columns"
    if extension := explain_missing_extension(message):
        message = extension.problem
        hint = extension.hint
    problem = message
    if position is not None:
        before = statement[:position].split("\n")
        message = f"line {len(before)}, column {len(before[-1]) + 1}: {message}"
    column = message.partition('Referenced column "')[2].partition('"')[0]
    if column and f'"{column}"' in statement:
        hint = f"if you mean a text, write '{column}': double quotes name a column; DESCRIBE lists the columns"
    located = NotUnderstoodError(message, hint=hint, position=position)
    located.problem = problem
    return located


def nested_too_deeply(position: int | None = None) -> StatementError:
    """Return the error of a statement with more levels than DuckDB or its checks can follow."""
    return StatementError(
        "the statement is nested too deeply: each operator, call, join and subquery adds a level",
        hint="compute parts as columns of a WITH query, or group long chains as in (a + b) + (c + d)",
        position=position,
    )


def refused_function(name: str) -> StatementError:
    """Return the error of a function that reaches beyond the tables."""
    allowed = {*TABLE_FUNCTIONS, *WINDOW_FUNCTIONS, *SERIES_FUNCTIONS, FILL_GAPS}
    return StatementError(
        f"the function {name[:100]} is not allowed: statements have no access to files, network, extensions or settings",
        hint=f"read tables, or use {', '.join(sorted(name for name in allowed if name[0] != '_'))}",
    )


def _not_reading() -> StatementError:
    return StatementError(
        "statements can only read",
        hint="send one SELECT, SHOW TABLES or DESCRIBE; a PIVOT needs its values in IN (…); "
        "only the command `fluvial sql` runs INSERT and DELETE",
    )


def _windowed_table(function: str, arguments: list[Node]) -> str:
    """Return the table that a call reads. It must be a plain name, because DuckDB parses it again."""
    table: Node = next((one["expression"] for one in arguments if one.get("name", "").lower() in ("", "events")), {})
    name = _name_of(table)
    if not name.isidentifier():
        raise StatementError(f"the first argument of {function} must name a table", hint="name a subquery with WITH")
    return name.lower()


def _name_of(argument: Node) -> str:
    return ".".join(argument.get("column_names", ())) or str(argument.get("literal", {}).get("text", ""))


def _filled_table(arguments: list[Node]) -> FilledTable:
    literals = [argument["expression"].get("literal", {}) for argument in arguments]
    names = [argument.get("name", "").lower() for argument in arguments]
    options = ["max_age", *names[3:]] if names[2:3] == [""] else names[2:]
    has_valid_names = names[:2] == ["", ""] and sorted(options) in ([], ["max_age"], ["step"], ["max_age", "step"])
    if not has_valid_names or any(literal.get("kind") != "STRING" for literal in literals):
        raise StatementError(
            "fill_gaps takes a view, a method and optionally max_age and step, all in single quotes",
            hint=_FILL_EXAMPLE,
        )
    table, method, *texts = (literal["text"] for literal in literals)
    return FilledTable(table, method, **dict(zip(options, texts, strict=True)))
