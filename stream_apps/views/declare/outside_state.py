"""Which of DuckDB's functions depend on more than their arguments. Neither views nor constraints can call them."""

import re
from collections.abc import Mapping
from typing import Literal

Cause = Literal["clock", "database", "chance"]

# Selects the definition of each macro, and null for each volatile function. ``error`` only fails, and always does.
DEFINITIONS = """list([function_name, macro_definition]) FROM duckdb_functions()
WHERE function_type = 'macro' OR (stability = 'VOLATILE' AND function_name <> 'error')"""
_CLOCK = re.compile(r"now|today|age|transaction_timestamp|(get_)?(current_|local|current_local)(date|time|timestamp)")
_ENVIRONMENT = re.compile(
    r"current_\w+|(session_)?user|version|getvariable|getenv|in_search_path|txid_current|json_serialize_plan|(duckdb|pragma)_\w+"
)


def find_cause(function: str, definitions: Mapping[str, str | None]) -> Cause | None:
    """Return what a function depends on, also through the macros in `DEFINITIONS`; None if there is nothing."""
    if _CLOCK.fullmatch(function):
        return "clock"
    if _ENVIRONMENT.fullmatch(function):
        return "database"
    definition = definitions.get(function, "")
    if definition is None or function == "reservoir_quantile":
        return "chance"
    called = sorted(set(re.findall(r'\w+(?="?\()|current_\w+', definition.lower())) - {function})
    return next(filter(None, (find_cause(name, definitions) for name in called)), None)
