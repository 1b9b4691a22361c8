"""Finds out which of DuckDB's functions depend on more than their arguments. Neither views nor constraints can call them."""

import re
from functools import cache
from typing import Literal

from fluvial.stream_apps.declare.sql.grammar import list_built_ins

Cause = Literal["clock", "database", "chance"]

_CLOCK = re.compile(r"now|today|age|transaction_timestamp|(get_)?(current_|local|current_local)(date|time|timestamp)")
_ENVIRONMENT = re.compile(
    r"current_\w+|(session_)?user|version|getvariable|getenv|in_search_path|txid_current|json_serialize_plan|(duckdb|pragma)_\w+"
)


@cache
def find_cause(function: str) -> Cause | None:
    """Return what a function depends on, also through macros; None if there is nothing."""
    if _CLOCK.fullmatch(function):
        return "clock"
    if _ENVIRONMENT.fullmatch(function):
        return "database"
    overloads = [one for one in list_built_ins() if one.name == function]
    # ``error`` counts as volatile, but only fails, and always does.
    if (any(one.is_volatile for one in overloads) and function != "error") or function == "reservoir_quantile":
        return "chance"
    definition = next((one.definition for one in reversed(overloads) if one.kind == "macro"), "")
    called = sorted(set(re.findall(r'\w+(?="?\()|current_\w+', definition.lower())) - {function})
    return next(filter(None, map(find_cause, called)), None)
