"""Checks literals that DuckDB reads only when a row arrives: times and regular expressions. Every row would fail on them."""

import re
from collections.abc import Iterator

import duckdb

from fluvial.base.formats.quoting import quote_text
from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.plan.views.references import locate
from fluvial.stream_apps.plan.views.syntax import Tree, fetch_value, walk

_TIME_TYPE = re.compile(r"DATE|INTERVAL|TIME(STAMP)?( WITH TIME ZONE)?")
_REGEX_FUNCTION = re.compile(r"regexp_\w+|\w+_split_regex")
# With the option l, a pattern is a plain text.
_PLAIN_TEXT_OPTIONS = re.compile(r"[cgikmnps\s]*l[cgiklmnps\s]*")


def check_literals(view: View, bound_plan: Tree) -> None:
    """Raise a `PipelineError` for the first invalid literal outside of ``TRY``.

    ``bound_plan`` is DuckDB's logical plan of the view as JSON. Unlike the syntax tree, it has the implicit casts.
    """
    parts = list(walk(bound_plan))
    guarded = {id(inner) for part in parts if part.get("type") == "OPERATOR_TRY" for inner in walk(part)}
    for part in parts:
        if id(part) in guarded:
            continue
        for expression, problem, hint in (*_probe_cast(part), *_probe_pattern(part)):
            try:
                fetch_value(expression)
            except duckdb.Error as error:
                reason = str(error).partition(": ")[2].splitlines()[0].rstrip(".!")
                locate(view, part).refuse(f"view {view.name}: {problem}: {reason}", hint)


def _probe_cast(part: Tree) -> Iterator[tuple[str, str, str]]:
    """For a cast of a text literal to a time, yield SQL that tries it, with the problem and the hint for a failure."""
    if part.get("type") != "OPERATOR_CAST" or part.get("function_data", {}).get("try_cast", True):
        return
    sql_type = part["return_type"]["id"]
    text = _text_of(part["children"][0])
    if text is not None and _TIME_TYPE.fullmatch(sql_type):
        hint = "write it like '2026-03-01', '2026-03-01 13:30:00+01' or '5 minutes'"
        yield f"CAST({quote_text(text)} AS {sql_type})::VARCHAR", f"invalid {sql_type}", hint


def _probe_pattern(part: Tree) -> Iterator[tuple[str, str, str]]:
    """For a call with a literal pattern, yield SQL that compiles it, with the problem and the hint for a failure."""
    if part.get("type") != "BOUND_FUNCTION" or not _REGEX_FUNCTION.fullmatch(part["qname"]["path"][-1]):
        return
    pattern, *others = [_text_of(child) for child in part["children"][1:]] or [None]
    if pattern is not None and not any(_PLAIN_TEXT_OPTIONS.fullmatch(text or "") for text in others):
        hint = "use the syntax of RE2, which has no lookarounds or backreferences"
        yield f"regexp_matches('', {quote_text(pattern)})", "invalid regular expression", hint


def _text_of(expression: Tree) -> str | None:
    if expression.get("expression_class") != "BOUND_CONSTANT":
        return None
    constant = expression["value"]
    return str(constant["value"]) if constant["type"]["id"] == "VARCHAR" and not constant["is_null"] else None
