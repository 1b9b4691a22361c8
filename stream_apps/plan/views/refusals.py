"""Refuses queries whose result is not decided by the rows of their tables. Workers would disagree about it.

`check_deterministic` applies to materialized views. It refuses chance, outside state, unknown table functions, and results that
depend on an unspecified order of rows. `check_readable` is the weaker check for saved queries and macros, which run in a reader's
statement. A "habit" is a spelling from another SQL dialect, for which there is a better hint.
"""

from collections.abc import Collection, Iterator

from fluvial.stream_apps.declare.sql.definitions import View, check_name
from fluvial.stream_apps.declare.sql.habits import QUERY_HABITS, find_habit
from fluvial.stream_apps.declare.sql.outside_state import find_cause
from fluvial.stream_apps.declare.sql.tokens import tokenize
from fluvial.stream_apps.plan.views.clock import CLOCK_HINT, is_clock
from fluvial.stream_apps.plan.views.database import MACRO_PARAMETERS
from fluvial.stream_apps.plan.views.from_clause import macro_arguments
from fluvial.stream_apps.plan.views.references import locate, split_table_name
from fluvial.stream_apps.plan.views.single_rows import find_single_row_queries
from fluvial.stream_apps.plan.views.syntax import Tree, arguments_of, function_of, parse_query, walk
from fluvial.stream_apps.plan.views.time_series import SERIES_FUNCTIONS

# The part of a query, what is wrong with it, and the way out.
_Refusal = tuple[Tree, str, str]

_TABLE_FUNCTIONS = (*MACRO_PARAMETERS, "unnest", "range", "generate_series", "repeat", "json_each", "json_tree")
_PUBLIC_TABLE_FUNCTIONS = (*(name for name in _TABLE_FUNCTIONS if not name.startswith("_")), *SERIES_FUNCTIONS)
_READERS_TABLE_FUNCTIONS = ("fill_gaps", "pg_timezone_names")
_DATABASE = "the database that runs it"
_LISTS = ("list", "array_agg")
_SORTS = ("list_sort", "array_sort", "list_reverse_sort", "array_reverse_sort")
_ORDER_DEPENDENT = {
    **dict.fromkeys(("first", "last", *_LISTS), "write {}(value ORDER BY …)"),
    **dict.fromkeys(("any_value", "arbitrary"), "write min(value), or {}(value ORDER BY …)"),
    **dict.fromkeys(("string_agg", "group_concat", "listagg"), "write {}(value, ',' ORDER BY …)"),
    "variant_group_object": "write {}(name, value ORDER BY …)",
}
_ORDERED_WINDOW_FUNCTIONS = ("row_number", "ntile", "lag", "lead", "first_value", "last_value", "nth_value", "fill")
_HASH_HINT = "derive it from the row: hash(id) % 100 < 10 keeps a tenth, and md5(…) makes an id"
IMPORT_HINT = "declare a table, and fill it with `fluvial import`"


def check_deterministic(view: View) -> None:
    """Raise a `PipelineError` for the first part of a valid query that a view cannot have."""
    tokens = tokenize(view.select, view.location)
    for token in tokens:
        check_name(token.name, token.location)
    query = parse_query(view.select)
    unordered = find_irrelevant_orders(query)
    for part in walk(query):
        refusals = [*_check_sample(part), *_check_source(part), *_check_call(part)]
        refusals += () if id(part) in unordered else _check_order(part)
        for culprit, problem, hint in refusals:
            location = locate(view, culprit)
            habit = find_habit(tokens, QUERY_HABITS)
            location.refuse(
                f"view {view.name}: {problem}", habit.hint if habit and habit.location == location else hint
            )


def check_readable(view: View, subject: str, table_macros: Collection[str]) -> None:
    """Raise a `PipelineError` for the first part of a saved query or a macro that not even a reader's statement can have.

    ``subject`` begins the message, and ``table_macros`` names further table functions that are allowed.
    """
    for token in tokenize(view.select, view.location):
        check_name(token.name, token.location)
    for part in walk(parse_query(view.select)):
        function = function_of(part.get("function", {}))
        refusals = [] if function in (*table_macros, *_READERS_TABLE_FUNCTIONS) else [*_check_source(part)]
        refusals += [one for one in _check_call(part) if part["class"] == "PARAMETER" or one[1].endswith(_DATABASE)]
        for culprit, problem, hint in refusals:
            locate(view, culprit).refuse(f"{subject}: {problem}", hint)


def find_irrelevant_orders(query: Tree) -> set[int]:
    """Return the `id` of each list and subquery in a tree whose order changes no result."""
    parts = [child for part in walk(query) for child in _children_whose_order_is_lost(part)]
    return set(map(id, (*parts, *find_single_row_queries(query))))


def explain_outside_state(function: str) -> tuple[str, str] | None:
    """Return what a function depends on besides its arguments, and the way out; None if there is nothing."""
    match find_cause(function):
        case "clock":
            return "the clock", f"write it with now(), and {CLOCK_HINT}"
        case "database":
            return _DATABASE, "write the value into the view"
        case "chance":
            return "chance or other outside state", "use quantile_disc()" if "quantile" in function else _HASH_HINT
    return None


def _check_sample(part: Tree) -> Iterator[_Refusal]:
    if part.get("sample"):
        yield part.get("from_table", part), "SAMPLE chooses rows by chance", _HASH_HINT


def _check_source(part: Tree) -> Iterator[_Refusal]:
    """Yield a refusal if a part of ``FROM`` is something that a view cannot read."""
    if part.get("type") == "SHOW_REF":
        yield part, "DESCRIBE, SHOW and SUMMARIZE read the catalog", "run them with `fluvial sql`"
    if part.get("at_clause"):
        yield part, "AT reads an earlier state of a table", "use ASOF JOIN with a table of events"
    if part.get("type") != "TABLE_FUNCTION":
        return
    function = function_of(part["function"])
    if function in ("query", "query_table"):
        yield part, f"{function}() hides which tables are read", "write the table or the query directly"
    elif function == "fill_gaps":
        yield part, "fill_gaps() is only for readers", "call it when you read, or in a saved query: CREATE VIEW"
    elif function not in _TABLE_FUNCTIONS:
        hint = f"{IMPORT_HINT}, or use one of {', '.join(_PUBLIC_TABLE_FUNCTIONS)}"
        yield part, f"{function}() cannot be read by a view", hint
    elif parameters := MACRO_PARAMETERS.get(function):
        arguments = macro_arguments(part["function"])
        is_name = bool(split_table_name(arguments.get("events", {})))
        if not is_name or set(arguments) != set(parameters) or len(arguments_of(part["function"])) > len(parameters):
            hint = f"write {function}({', '.join(parameters)}), with the name of a table, view or WITH query"
            yield part, f"{function}() has the wrong arguments", hint


def _check_call(part: Tree) -> Iterator[_Refusal]:
    """Yield a refusal if an expression is a parameter, or calls a function that depends on more than its arguments."""
    if part.get("class") == "PARAMETER":
        yield part, "a view has no parameters", "make the value a column, and filter when you read the view"
    function = part.get("function_name", "").lower()
    # With one argument, age counts from today. In a.age(b), the parser takes the first for a schema.
    if function == "age" and len(arguments_of(part)) + (len(part["qualified_name"]["path"]) > 1) == 2:
        return
    if function and not is_clock(part) and (cause := explain_outside_state(function)):
        yield part, f"{function}() depends on {cause[0]}", cause[1]


def _children_whose_order_is_lost(part: Tree) -> list[Tree]:
    if part.get("subquery_type") == "EXISTS":
        return [part["subquery"]["node"]]
    if function_of(part) in _SORTS:
        return [argument for argument in arguments_of(part) if function_of(argument) in _LISTS]
    return []


def _check_order(part: Tree) -> Iterator[_Refusal]:
    """Yield a refusal for each use of an unspecified order of rows.

    The expansion has already chosen an order wherever no choice could differ from what the user means.
    """
    problem = "depends on the order of the rows, which tables and subqueries don't keep"
    if part.get("ref_type") == "POSITIONAL":
        yield part["right"], f"POSITIONAL JOIN {problem}", "join on row_number() OVER (ORDER BY …)"
    modifiers = part.get("modifiers", ())
    if not any(modifier["type"] == "ORDER_MODIFIER" for modifier in modifiers):
        for modifier in modifiers:
            if modifier["type"].startswith("LIMIT"):
                yield modifier, f"{'LIMIT' if modifier.get('limit') else 'OFFSET'} {problem}", "add ORDER BY before it"
            elif modifier.get("distinct_on_targets"):
                yield modifier, f"DISTINCT ON {problem}", "add ORDER BY, which says what row is kept"
    function = part.get("function_name", "").lower()
    if function_of(part) in _ORDER_DEPENDENT and not part["order_bys"]["orders"]:
        yield part, f"{function}() {problem}", _ORDER_DEPENDENT[function].format(function)
    if part.get("class") == "WINDOW" and not part["orders"]:
        counts_rows = part["start"].endswith("ROWS") or part["end"].endswith("ROWS")
        is_ordered = function in (*_ORDERED_WINDOW_FUNCTIONS, *_ORDER_DEPENDENT)
        if counts_rows or (is_ordered and not part.get("arg_orders")):
            yield part, f"{function}() {problem}", "add ORDER BY to OVER (…)"
