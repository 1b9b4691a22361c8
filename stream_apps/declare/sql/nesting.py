"""Explains a query that is nested more deeply than DuckDB or the planner can follow."""

from typing import NoReturn

from fluvial.stream_apps.declare.sql.definitions import Location
from fluvial.stream_apps.declare.sql.tokens import NESTING_HINT, tokenize

# Each of these makes what precedes it one level deeper: a + b + c is (a + b) + c.
_CHAINING = ("+", "-", "*", "/", "//", "%", "||", "::", "->", "->>", "&", "|", "NOT", "JOIN", "EXCEPT", "INTERSECT")


def is_depth_error(message: str) -> bool:
    """Return whether an error of DuckDB is about its limit of nesting."""
    return "max_expression_depth" in message or "maximum nesting depth" in message


def refuse_nesting(select: str, location: Location, subject: str) -> NoReturn:
    """Raise a `PipelineError` at the deepest place of a query. It may have no syntax tree, so this reads its tokens."""
    outer_depths = [0]
    depth = 0
    max_depth = 0
    deepest = location
    for token in tokenize(select, location):
        if token.word in ("(", "[", "{", "CASE"):
            depth += 1
            outer_depths.append(depth)
        elif token.word in (")", "]", "}", "END") and len(outer_depths) > 1:
            depth = outer_depths.pop() - 1
        elif token.word in _CHAINING:
            depth += 1
        elif token.word in (",", "WHEN", "WHERE"):
            depth = outer_depths[-1]
        if depth > max_depth:
            max_depth = depth
            deepest = token.location
    deepest.refuse(
        f"{subject} is nested too deeply: each operator, call, join, subquery and layer of views adds a level",
        NESTING_HINT,
    )
